//! Handles requests about users, groups and revocation.

use super::Service;
use super::caller::Peer;
use quarry_common::Result;
use quarry_common::wire::meta::account::{AccountOp, AccountReply};

impl Service {
    pub(super) async fn account(&self, _peer: &Peer, op: AccountOp) -> Result<AccountReply> {
        match op {}
    }
}
