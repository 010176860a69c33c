//! The inodes that a client has open, which its session reports so that they outlive their last name. This module
//! performs no IO and reads no clock.

use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use std::collections::BTreeMap;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(super) struct OpenInodes {
    /// How often each is open, and since when.
    open: BTreeMap<InodeId, (u32, Instant)>,
    /// Whether a task checks how long they stay open.
    is_watched: bool,
}

impl OpenInodes {
    /// Increments an inode's open count. Fails if more than `max` inodes would be open.
    pub fn handle_opened(&mut self, inode: InodeId, now: Instant, max: usize) -> Result<()> {
        if self.open.len() >= max && !self.open.contains_key(&inode) {
            let text = format!(
                "too many open files: this client has {} files open, which is the limit; close some, or use another client",
                self.open.len()
            );
            return Err(Error::new(Code::TooManyOpenFiles, text));
        }
        self.open.entry(inode).or_insert((0, now)).0 += 1;
        Ok(())
    }

    /// Decrements an inode's open count.
    pub fn handle_closed(&mut self, inode: InodeId) {
        if let Some((count, _)) = self.open.get_mut(&inode) {
            *count -= 1;
            if *count == 0 {
                self.open.remove(&inode);
            }
        }
    }

    pub fn all(&self) -> Vec<InodeId> {
        self.open.keys().copied().collect()
    }

    /// Returns whether the caller must start the watching task.
    pub fn begin_watching(&mut self) -> bool {
        !std::mem::replace(&mut self.is_watched, true)
    }

    /// Returns when the inode that has been open longest was opened. After `None` the watching task must end.
    pub fn oldest_or_unwatch(&mut self) -> Option<Instant> {
        self.is_watched = !self.open.is_empty();
        self.open.values().map(|(_, since)| *since).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_inodes_are_open_than_can_be_announced() {
        let (mut open, now) = (OpenInodes::default(), Instant::now());
        for inode in [1, 2, 1] {
            open.handle_opened(InodeId(inode), now, 2).unwrap();
        }
        let refused = open.handle_opened(InodeId(3), now, 2).unwrap_err();
        assert_eq!(refused.code, Code::TooManyOpenFiles);
        assert!(refused.text.contains("2 files open"), "{refused}");
        open.handle_opened(InodeId(2), now, 2).unwrap();
        for inode in [1, 2, 1] {
            open.handle_closed(InodeId(inode));
        }
        assert_eq!(open.all(), [InodeId(2)]);
    }
}
