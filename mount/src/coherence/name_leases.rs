//! Decides in which directories the kernel must not cache dentries. This module performs no IO and reads no clock.
//!
//! Removing a dentry takes the lock that a local change of its directory holds. If two mounts change each other's cached
//! names at once, neither can acknowledge. So a directory is not cached while it is changed both here and elsewhere.

use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long a change, or a late invalidation, is remembered.
const RECENT: Duration = Duration::from_secs(5);

/// The limit on remembered directories.
const DIRS_MAX: usize = 1 << 14;

/// The origin of the changes to a directory.
#[derive(Clone, Copy)]
pub enum Side {
    Here,
    Elsewhere,
}

/// The recent changes of directories.
#[derive(Default)]
pub struct NameLeases {
    changed_at: Mutex<HashMap<InodeId, [Option<Instant>; 2]>>,
    /// The number of late invalidations, and the time of the last.
    late: Mutex<(u32, Option<Instant>)>,
}

fn are_recent(times: &[Option<Instant>], now: Instant) -> bool {
    (times.iter()).all(|at| at.is_some_and(|at| now < at + RECENT))
}

impl NameLeases {
    /// Records a change. Returns whether the directory's dentries must be expired.
    pub fn handle_changed(&self, dir: InodeId, side: Side, now: Instant) -> bool {
        let mut dirs = lock(&self.changed_at);
        if dirs.len() >= DIRS_MAX {
            dirs.retain(|_, times| are_recent(times, now));
        }
        let times = dirs.entry(dir).or_default();
        let was_shared = are_recent(times, now);
        times[side as usize] = Some(now);
        !was_shared && are_recent(times, now)
    }

    /// Records that a dentry could not be removed in time, which stops all caching of dentries.
    pub fn handle_late(&self, now: Instant) {
        let mut late = lock(&self.late);
        *late = (late.0.wrapping_add(1), Some(now));
    }

    /// The number of late invalidations so far.
    pub fn late_count(&self) -> u32 {
        lock(&self.late).0
    }

    /// Whether dentries in a directory may get a long TTL.
    pub fn allows(&self, dir: InodeId, now: Instant) -> bool {
        let times = lock(&self.changed_at).get(&dir).copied();
        !are_recent(&times.unwrap_or_default(), now) && !are_recent(&[lock(&self.late).1], now)
    }
}
