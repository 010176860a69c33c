//! Suspends deletion on a disk while the metadata may be rolled back, or has been.

use crate::disk::Disk;
use crate::disk::directory::health::io_error;
use quarry_common::{Result, durable};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Exists in a data directory during the hold after a restore. It is empty, so that it fits on a full disk.
const HELD_FILE: &str = "held";

/// Whether the disk at `root` was held when it last ran. A disk opens before the metaservers can be asked.
pub(in crate::disk) fn is_saved(root: &Path) -> bool {
    root.join(HELD_FILE).exists()
}

/// The reasons for which a disk keeps what it would otherwise delete.
#[derive(Debug, Default)]
pub struct Hold {
    restore: AtomicBool,
    outage: AtomicBool,
}

impl Hold {
    /// After a restore of the metadata, the disk deletes no chunk, compacts no segment and keeps its whole trash.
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

    pub(in crate::disk) fn keeps_old_trash(&self) -> bool {
        self.outage.load(Ordering::Acquire)
    }
}

impl Disk {
    /// The switches that suspend deletion on this disk.
    pub fn hold(&self) -> Arc<Hold> {
        Arc::clone(&self.0.shared.trash.hold)
    }

    /// Records for the next start whether the disk is held. Blocks.
    pub(crate) fn save_hold(&self) -> Result<()> {
        let path = self.path().join(HELD_FILE);
        let saved = match (self.is_held(), is_saved(self.path())) {
            (true, false) => durable::replace(&path, &[]),
            (false, true) => fs::remove_file(&path),
            _ => Ok(()),
        };
        saved.map_err(|error| io_error("update", &path, error))
    }

    /// Whether all deletion is suspended after a restore of the metadata.
    pub fn is_held(&self) -> bool {
        self.0.shared.trash.hold.keeps_all()
    }
}
