//! Follows the cluster's setting of read encryption.

use crate::metaservers::Metaservers;
use crate::node::Node;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::read_encryption::ReadEncryptionOp;
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply};
use quarry_common::{Error, Result};
use std::time::{Duration, Instant};

/// The timeout before trying another metaserver.
const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// A dataserver that cannot confirm the setting for this long encrypts, because an admin may have switched it on.
const TRUSTED_FOR: Duration = Duration::from_secs(10);

/// Fetches the setting whenever the leader's count of account changes has moved, which every switch does.
#[derive(Default)]
pub(super) struct Follower {
    /// The count for which the setting was fetched, and when the leader last reported that count.
    confirmed: Option<(u64, Instant)>,
}

impl Follower {
    /// Handles a poll of the leader. `changes` is the count that it returned, if any.
    pub(super) async fn update(
        &mut self,
        node: &Node,
        metaservers: &Metaservers,
        changes: Option<u64>,
    ) {
        if let Some(changes) = changes {
            let is_known = self.confirmed.is_some_and(|(known, _)| known == changes);
            let fetched = if is_known {
                Ok(())
            } else {
                fetch(metaservers)
                    .await
                    .map(|on| node.tcp.set_encrypted(on))
            };
            match fetched {
                Ok(()) => self.confirmed = Some((changes, Instant::now())),
                Err(error) => tracing::debug!("cannot fetch the read encryption setting: {error}"),
            }
        }
        let expired = self
            .confirmed
            .take_if(|(_, at)| at.elapsed() >= TRUSTED_FOR);
        if expired.is_some() {
            node.tcp.set_encrypted(true);
        }
    }
}

async fn fetch(metaservers: &Metaservers) -> Result<bool> {
    let request = MetaBody::Admin(AdminOp::ReadEncryption(ReadEncryptionOp::Status));
    match metaservers.call(request, ANSWER_WAIT).await? {
        MetaReply::Admin(AdminReply::ReadEncryption(on)) => Ok(on),
        _ => Err(Error::malformed("unexpected reply type")),
    }
}
