//! Reads committed entries for the metadata archive.

use super::Shared;
use crate::Raft;
use crate::group::stopping;
use crate::machine::read_applied;
use crate::retention::Window;
use bytes::Bytes;
use openraft::EntryPayload;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::KvRead;
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

/// The limits of one read, which fits into a message. A longer entry is returned alone.
const PAGE_LEN_MAX: usize = 2 << 20;
const PAGE_ENTRIES_MAX: u64 = 8_192;

/// A handle on a member's log, which does not keep it open.
pub struct LogReader {
    log: Weak<Shared>,
    window: Arc<Mutex<Window>>,
}

/// The index of the first entry that has not been applied to `state`.
pub fn next_index(state: &dyn KvRead) -> Result<u64> {
    Ok(read_applied(state)?.map_or(0, |last| last.index + 1))
}

impl Raft {
    /// A reader of this member's log.
    #[doc(hidden)]
    pub fn log_reader(&self) -> LogReader {
        LogReader {
            log: Weak::clone(&self.timer.end.0),
            window: Arc::clone(&self.retention.window),
        }
    }
}

impl LogReader {
    /// Sets whether the entries of the last minute are exempt from purging, as far as the disk allows.
    pub fn keep_recent(&self, keeps: bool) {
        lock(&self.window).is_kept = keeps;
    }

    /// The index of the oldest entry, and that of one that was applied some seconds ago and is still in the log.
    pub fn first_and_recent(&self) -> (u64, u64) {
        let purged = self.log.upgrade().and_then(|log| log.ends().purged);
        let first = purged.map_or(0, |last| last.index + 1);
        (first, lock(&self.window).recent(Instant::now()).max(first))
    }

    /// The payloads of one or more entries from `from` to `to` (exclusive), which the caller knows to be committed.
    /// They are empty for the entries that concern only Raft.
    ///
    /// # Errors
    /// `NotFound` if the first one has been purged, or an error from reading the log.
    pub fn entries(&self, from: u64, to: u64) -> Result<Vec<Bytes>> {
        let log = self.log.upgrade().ok_or_else(stopping)?;
        let to = to.min(from.saturating_add(PAGE_ENTRIES_MAX));
        let mut page = Vec::new();
        let mut len = 0;
        for (index, entry) in (from..to).zip(log.entries(from, to, PAGE_LEN_MAX)?) {
            let payload = match entry.payload {
                EntryPayload::Normal(bytes) => bytes,
                EntryPayload::Blank | EntryPayload::Membership(_) => Bytes::new(),
            };
            len += payload.len();
            if entry.log_id.index != index || (len > PAGE_LEN_MAX && !page.is_empty()) {
                break;
            }
            page.push(payload);
        }
        if page.is_empty() {
            let text = format!("entry {from} is no longer in {}", log.name);
            return Err(Error::new(Code::NotFound, text));
        }
        Ok(page)
    }
}
