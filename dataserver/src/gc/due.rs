//! Fetches the chunks that a disk should delete, when the leader announces some.

use super::{Chunks, call, unexpected_reply};
use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::node::notices::{NoticeBoard, NoticeReceiver};
use quarry_common::Result;
use quarry_common::ids::DiskId;
use quarry_common::wire::meta::notices::Notices;
use quarry_common::wire::meta::{MetaBody, MetaReply};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// How often a disk asks below feature level 4, where nothing is announced.
const EVERY: Duration = Duration::from_secs(2);

/// How often it asks while writers may be waiting for the space.
const URGENT_EVERY: Duration = Duration::from_millis(200);

/// Decides when a disk asks for due chunks.
pub struct Trigger<'a> {
    board: &'a NoticeBoard,
    notices: NoticeReceiver,
    disk: DiskId,
    every: Duration,
}

impl Trigger<'_> {
    /// `every` is the setting `collect_every_seconds`.
    pub fn new(node: &Node, disk: DiskId, every: Duration) -> Trigger<'_> {
        Trigger {
            board: &node.notices,
            notices: node.notices.subscribe(),
            disk,
            every: every.min(EVERY),
        }
    }

    /// Waits for two seconds at most, and returns whether to ask. `is_busy` says that the disk has deleted chunks lately.
    pub async fn wait(&mut self, is_busy: bool) -> bool {
        if !self.board.is_enabled() {
            sleep(if is_busy { URGENT_EVERY } else { self.every }).await;
            return true;
        }
        if self.is_among(|notices| &notices.urgent) {
            sleep(URGENT_EVERY).await;
            return true;
        }
        // Notices that arrived during the last round are outdated.
        self.notices.mark_unchanged();
        timeout(self.every, self.notices.changed()).await.is_ok()
            && self.is_among(|notices| &notices.due)
    }

    fn is_among(&self, list: fn(&Notices) -> &Vec<DiskId>) -> bool {
        let notices = self.notices.borrow();
        notices
            .as_ref()
            .is_some_and(|notices| list(notices).contains(&self.disk))
    }
}

/// Passes each page of due chunks to `delete`, and reports those that it returns as gone. Returns whether there were any.
///
/// # Errors
/// Those of the leader and of `delete`.
pub async fn drain<F: Future<Output = Result<Chunks>>>(
    metaservers: &Metaservers,
    disk: DiskId,
    cancel: &CancellationToken,
    mut delete: impl FnMut(Chunks) -> F,
) -> Result<bool> {
    let mut from = None;
    let mut has_deleted = false;
    loop {
        let reply = call(metaservers, cancel, MetaBody::Due { disk, from }).await?;
        let MetaReply::Due { chunks, next } = reply else {
            return Err(unexpected_reply());
        };
        if !chunks.is_empty() {
            let chunks = delete(chunks).await?;
            has_deleted |= !chunks.is_empty();
            // Report only after the moves to the trash, because the metaservers may then drop the pending deletes.
            call(metaservers, cancel, MetaBody::Gone { disk, chunks }).await?;
        }
        from = next;
        if from.is_none() {
            return Ok(has_deleted);
        }
    }
}
