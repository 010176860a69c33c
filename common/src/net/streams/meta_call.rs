//! Sends one request to one metaserver, which may run an older release.

use crate::codec;
use crate::error::{Code, Error, Result};
use crate::ids::{ShardId, Version};
use crate::net::connect::peers::Peer;
use crate::wire::Revision;
use crate::wire::meta::{AdminOp, MetaAnswer, MetaBody, MetaRequest};
use bytes::Bytes;
use std::time::Duration;

/// An encoded request to the metaservers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MetaCall {
    bytes: Bytes,
    needs: Revision,
}

impl MetaCall {
    /// Encodes a request.
    pub fn new(request: &MetaRequest) -> MetaCall {
        MetaCall {
            bytes: codec::encode(request).into(),
            needs: request.body.revision(),
        }
    }

    /// Encodes a request that has no user, session or open files.
    pub fn of(body: MetaBody) -> MetaCall {
        MetaCall::new(&MetaRequest {
            shard: ShardId::FIRST,
            seen: Version(0),
            act_as: None,
            opened: Vec::new(),
            body,
        })
    }

    /// Sends the request. A metaserver that is too old to decode it gets an older request instead, which only finds out
    /// whether it leads: the reply is then its redirect, or `NotSupported`.
    ///
    /// # Errors
    /// No reply arrived.
    pub async fn send(&self, peer: &Peer, timeout: Duration) -> Result<MetaAnswer> {
        let connection = &peer.connection;
        if connection.revision() >= self.needs {
            return MetaAnswer::decode(&peer.requests.call(self.bytes.clone(), timeout).await?);
        }
        let probe = MetaCall::of(MetaBody::Admin(AdminOp::Settings));
        let mut answer = MetaAnswer::decode(&peer.requests.call(probe.bytes, timeout).await?)?;
        // The leader refuses the probe of a peer that is not a user.
        if answer
            .result
            .as_ref()
            .err()
            .is_none_or(|error| error.code == Code::WrongRole)
        {
            let text = format!(
                "metaserver {}, the leader, runs quarry {}, which does not support this request: upgrade the metaservers first",
                connection.peer().id(),
                connection.peer_build().version
            );
            answer.result = Err(Error::new(Code::NotSupported, text));
        }
        Ok(answer)
    }
}
