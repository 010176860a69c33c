//! Handles requests about join tokens.

use super::Service;
use super::caller::Peer;
use quarry_common::Result;
use quarry_common::wire::meta::join::{JoinOp, JoinReply};

impl Service {
    pub(super) async fn join(&self, _peer: &Peer, op: JoinOp) -> Result<JoinReply> {
        match op {}
    }
}
