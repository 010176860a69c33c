//! Scrubbing finds damaged and missing replicas before a client needs them.
//!
//! Each disk has a [`scrubber`]. Its [`cursor`] says which range of chunk hashes is due. For that range it compares the
//! disk's [`inventory`] with the metadata, reads everything from the device at a [`pace`] that yields to clients, and
//! hands bad replicas to repair. [`orders`] exchanges progress and requests with the leader, and [`inspect`] answers
//! `quarry fsck`.

mod cursor;
pub mod inspect;
mod inventory;
pub mod orders;
mod pace;
pub mod scrubber;

use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::scrub::{ScrubOp, ScrubReply};
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply};
use quarry_common::{Error, Result};
use std::time::Duration;

/// The timeout before trying another metaserver. It is longer than the leader's wait for another shard.
const ANSWER_WAIT: Duration = Duration::from_secs(4);

/// Sends a request about scrubbing to the leader.
async fn ask(metaservers: &crate::metaservers::Metaservers, op: ScrubOp) -> Result<ScrubReply> {
    let body = MetaBody::Admin(AdminOp::Scrub(op));
    match metaservers.call(body, ANSWER_WAIT).await? {
        MetaReply::Admin(AdminReply::Scrub(reply)) => Ok(reply),
        _ => Err(Error::malformed("unexpected reply type")),
    }
}
