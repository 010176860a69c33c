//! Handles requests about the feature level.

use super::Service;
use super::caller::Peer;
use quarry_common::Result;
use quarry_common::wire::meta::upgrade::{UpgradeOp, UpgradeReply};

impl Service {
    pub(super) async fn upgrade(&self, _peer: &Peer, op: UpgradeOp) -> Result<UpgradeReply> {
        match op {}
    }
}
