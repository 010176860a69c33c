//! Suspends deletion on a disk while the metadata may be rolled back, or has been.

use crate::disk::Disk;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The reasons for which a disk keeps what it would otherwise delete.
#[derive(Debug, Default)]
pub struct Hold {
    restore: AtomicBool,
    searched: AtomicBool,
    outage: AtomicBool,
}

impl Hold {
    /// After a restore of the metadata, the disk deletes no chunk, compacts no segment and keeps its trash.
    pub fn set_restore(&self, is_held: bool) {
        self.restore.store(is_held, Ordering::Release);
    }

    /// While the metaservers are unreachable, the trash is emptied only for space, because a restore may follow.
    pub fn set_outage(&self, is_held: bool) {
        self.outage.store(is_held, Ordering::Release);
    }

    pub(in crate::disk) fn keeps_all(&self) -> bool {
        self.restore.load(Ordering::Acquire)
    }

    /// Once the chunks that the restored metadata refers to have left the trash, the rest may go for space.
    pub(crate) fn set_searched(&self, is_searched: bool) {
        self.searched.store(is_searched, Ordering::Release);
    }

    pub(in crate::disk) fn awaits_search(&self) -> bool {
        self.keeps_all() && !self.searched.load(Ordering::Acquire)
    }

    pub(in crate::disk) fn keeps_old_trash(&self) -> bool {
        self.keeps_all() || self.outage.load(Ordering::Acquire)
    }
}

impl Disk {
    /// The switches that suspend deletion on this disk.
    pub fn hold(&self) -> Arc<Hold> {
        Arc::clone(&self.0.shared.trash.hold)
    }

    /// Whether all deletion is suspended after a restore of the metadata.
    pub fn is_held(&self) -> bool {
        self.0.shared.trash.hold.keeps_all()
    }
}
