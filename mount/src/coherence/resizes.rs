//! Orders the changes to the kernel's size of a file. This module performs no IO.
//!
//! A *limit* keeps the size at or below a value while the kernel fills the rest of a page with zeros. A *growth* is
//! about to raise it. Neither can wait for the other, because a growth needs the pages that a limit keeps locked. So a
//! limit cancels every growth beyond it, and that growth starts again from current attributes.

use crate::coherence::in_flight::{InFlight, Ticket};
use quarry_common::ids::InodeId;

/// The limits and growths in progress.
pub type Resizes = InFlight<SizeChange>;

/// A limit or a growth, which ends when this is dropped.
pub type Resize = Ticket<SizeChange>;

/// The state of a limit or a growth.
#[derive(Debug, Default)]
pub struct SizeChange {
    size: u64,
    is_limit: bool,
    is_sent: bool,
    is_cancelled: bool,
}

impl Resizes {
    /// Begins a limit.
    pub fn limit(&self, inode: InodeId, size: u64) -> Resize {
        self.resize(inode, size, true)
    }

    /// Begins a growth.
    pub fn growth(&self, inode: InodeId, size: u64) -> Resize {
        self.resize(inode, size, false)
    }

    fn resize(&self, inode: InodeId, size: u64, is_limit: bool) -> Resize {
        let mut new = SizeChange::default();
        (new.size, new.is_limit) = (size, is_limit);
        self.begin(inode, new, |new, other| {
            other.is_cancelled |= new.is_limit && new.size < other.size;
            new.is_cancelled |= other.is_limit && other.size < new.size;
        })
    }

    /// The size of the largest growth, or zero.
    pub fn largest_growth(&self, inode: InodeId) -> u64 {
        let sizes = self.visit(inode, |change| (!change.is_limit).then_some(change.size));
        sizes.into_iter().max().unwrap_or(0)
    }

    /// Whether a growth beyond `size` is on its way to the kernel.
    pub fn is_growing_past(&self, inode: InodeId, size: u64) -> bool {
        self.any(inode, |change| change.is_sent && change.size > size)
    }
}

impl Resize {
    /// Records that a growth is about to be sent. Returns false if it was cancelled.
    pub fn try_send(&self) -> bool {
        self.update(|change| change.is_sent = true);
        !self.is_cancelled()
    }

    /// Whether a lower limit has overlapped this growth.
    pub fn is_cancelled(&self) -> bool {
        self.update(|change| change.is_cancelled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_cancels_the_larger_growths_of_its_file_that_it_overlaps() {
        let (all, file) = (Resizes::default(), InodeId(7));
        let (earlier, equal) = (all.growth(file, 11), all.growth(file, 10));
        let limit = all.limit(file, 10);
        let (during, elsewhere) = (all.growth(file, 12), all.growth(InodeId(8), 99));
        drop(limit);
        let later = all.growth(file, 13);
        let cancelled = [&earlier, &equal, &during, &elsewhere, &later].map(Resize::is_cancelled);
        assert_eq!(cancelled, [true, false, true, false, false]);
        assert!(!earlier.try_send());
        assert!(all.is_growing_past(file, 10) && !all.is_growing_past(file, 11));
        assert_eq!(all.largest_growth(file), 13);
    }
}
