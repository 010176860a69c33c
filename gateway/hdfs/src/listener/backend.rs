//! Connects the IPC server to authentication and to the table of calls.

use crate::auth::{Proof, Session, policy};
use crate::call::Call;
use crate::error::{Class, Result};
use crate::gateway::Gateway;
use crate::ipc::{Backend, Execution, Offer, Request};
use crate::namenode;
use crate::sasl::digest::{DigestResponse, Verified};
use quarry_common::ids::Uid;
use std::net::SocketAddr;
use std::sync::Arc;

const DATANODE_PROTOCOL: &str = "org.apache.hadoop.hdfs.protocol.ClientDatanodeProtocol";

const PROTOCOLS: [&str; 5] = [
    "org.apache.hadoop.hdfs.protocol.ClientProtocol",
    DATANODE_PROTOCOL,
    "org.apache.hadoop.ha.HAServiceProtocol",
    "org.apache.hadoop.security.RefreshUserMappingsProtocol",
    "org.apache.hadoop.tools.GetUserMappingsProtocol",
];

/// A gateway as one peer sees it.
pub(super) struct GatewayBackend {
    pub gateway: Arc<Gateway>,
    pub peer: SocketAddr,
}

impl Backend for GatewayBackend {
    type Session = Session;

    fn offer(&self) -> Offer<'_> {
        Offer {
            simple: policy::simple_for(&self.gateway.config, self.peer.ip()).is_ok(),
            kerberos: self.gateway.kerberos.as_ref(),
            protection: &self.gateway.config.protection,
        }
    }

    async fn log_in_by_name(&self, name: &str) -> Result<Session> {
        Session::new(&self.gateway, Proof::Name(self.peer.ip()), name).await
    }

    async fn log_in_by_ticket(&self, name: &str) -> Result<Session> {
        Session::new(&self.gateway, Proof::Ticket, name).await
    }

    async fn act_as(&self, session: Session, name: &str) -> Result<Session> {
        session.act_as(&self.gateway, name, self.peer.ip()).await
    }

    async fn log_in_by_token(&self, response: &DigestResponse) -> Result<(Session, Verified)> {
        Session::by_token(&self.gateway, response).await
    }

    async fn check(&self, session: &mut Session) -> Result<()> {
        session.check(&self.gateway).await
    }

    fn user(session: &Session) -> Uid {
        session.caller.uid
    }

    fn call(&self, session: &Session, request: Request) -> Execution {
        let call = Call {
            is_retry: request.is_retry,
            ..Call::new(&self.gateway, session, self.peer, request.key)
        };
        Box::pin(async move {
            let (protocol, method) = (request.protocol.as_str(), request.method.as_str());
            let outcome = match check_allowed(&call.proof, protocol, method) {
                Ok(()) => namenode::dispatch(&call, method, request.body).await,
                Err(error) => Err(error),
            };
            let error = outcome.as_ref().err().map(tracing::field::display);
            tracing::debug!(peer = %call.peer, user = %call.user, method, error, "call");
            outcome
        })
    }
}

fn check_allowed(proof: &Proof, protocol: &str, method: &str) -> Result<()> {
    if !PROTOCOLS.contains(&protocol) {
        let text = format!("a Quarry gateway does not serve the protocol {protocol}");
        return Err(Class::NoSuchProtocol.error(text));
    }
    if matches!(proof, Proof::BlockToken(_))
        && (protocol, method) != (DATANODE_PROTOCOL, "getReplicaVisibleLength")
    {
        return Err(Class::AccessControl.error(format!("a block token does not allow {method}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_token_allows_one_call() {
        let block = Proof::BlockToken([1].into());
        let name = Proof::Name([127, 0, 0, 1].into());
        let check = |proof: &Proof, protocol: &str, method: &str| {
            check_allowed(proof, protocol, method).map_err(|error| error.class)
        };
        let length = "getReplicaVisibleLength";
        assert_eq!(check(&block, DATANODE_PROTOCOL, length), Ok(()));
        for protocol in PROTOCOLS {
            let refused = check(&block, protocol, "delete");
            assert_eq!(refused, Err(Class::AccessControl));
        }
        assert_eq!(check(&name, PROTOCOLS[0], "delete"), Ok(()));
        assert_eq!(check(&name, "x", "y"), Err(Class::NoSuchProtocol));
    }
}
