//! The context of one IPC call.

use crate::auth::{Proof, Session};
use crate::error::Result;
use crate::gateway::Gateway;
use quarry_client::Client;
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::{CallKey, Caller};
use std::net::SocketAddr;
use std::sync::Arc;

/// The caller and the identity of a call.
pub(crate) struct Call {
    pub gateway: Arc<Gateway>,
    /// Acts as the caller.
    pub client: Client,
    /// The name that the client has for itself. It differs from that of `caller.uid` for the fallback user.
    pub user: Arc<str>,
    pub caller: Caller,
    /// The client id and call id, which a retry repeats.
    pub key: CallKey,
    pub is_retry: bool,
    pub peer: SocketAddr,
    pub proof: Proof,
}

impl Call {
    pub fn new(gateway: &Arc<Gateway>, session: &Session, peer: SocketAddr, key: CallKey) -> Call {
        Call {
            gateway: Arc::clone(gateway),
            client: gateway.client.act_as(session.caller.clone()),
            user: Arc::clone(&session.user),
            caller: session.caller.clone(),
            key,
            is_retry: false,
            peer,
            proof: session.proof.clone(),
        }
    }

    /// Returns the name of an owner, or its number. The caller's own files carry the name that the caller has for
    /// itself, because MapReduce and YARN refuse a staging directory of any other owner.
    pub fn user_name(&self, uid: Uid) -> String {
        if uid == self.caller.uid {
            self.user.to_string()
        } else {
            self.gateway.users.directory().user_name(uid)
        }
    }

    /// Returns the name of a group, or its number.
    pub fn group_name(&self, gid: Gid) -> String {
        self.gateway.users.directory().group_name(gid)
    }

    /// The inverse of [`Call::user_name`].
    pub async fn uid_of(&self, name: &str) -> Result<Uid> {
        if name == &*self.user {
            Ok(self.caller.uid)
        } else {
            self.gateway.users.uid_of(name).await
        }
    }

    /// The inverse of [`Call::group_name`].
    pub async fn gid_of(&self, name: &str) -> Result<Gid> {
        self.gateway.users.gid_of(name).await
    }
}
