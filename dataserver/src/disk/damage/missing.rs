//! Chunks whose files were missing at startup, because they were lost or deleted just before a
//! crash.
//!
//! They count as bad copies. Their index entries stay, so that every start detects them again,
//! until each is repaired or deleted.

use crate::disk::format::name::ChunkName;
use quarry_common::sync::lock;
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};

/// The missing chunks of a disk.
pub struct Missing(Mutex<State>);

struct State {
    all: BTreeSet<ChunkName>,
    /// The chunks that have not been reported yet.
    untold: Vec<ChunkName>,
}

impl Missing {
    /// Tracks the chunks that recovery found missing.
    pub fn new(found: Vec<ChunkName>) -> Missing {
        Missing(Mutex::new(State {
            all: found.iter().copied().collect(),
            untold: found,
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Whether a chunk is missing.
    pub fn contains(&self, name: ChunkName) -> bool {
        self.state().all.contains(&name)
    }

    /// All missing chunks.
    pub fn names(&self) -> Vec<ChunkName> {
        self.state().all.iter().copied().collect()
    }

    /// Takes up to `limit` chunks that have not been reported yet.
    pub fn take_untold(&self, limit: usize) -> Vec<ChunkName> {
        let untold = &mut self.state().untold;
        let rest = untold.len().saturating_sub(limit);
        untold.split_off(rest)
    }

    /// Stops tracking a chunk that was repaired or deleted.
    pub fn forget(&self, name: ChunkName) {
        self.state().all.remove(&name);
    }
}
