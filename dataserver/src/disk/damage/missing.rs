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
    /// Those of which nobody was told yet.
    untold: Vec<ChunkName>,
}

impl Missing {
    /// Those that a start found.
    pub fn new(found: Vec<ChunkName>) -> Missing {
        Missing(Mutex::new(State {
            all: found.iter().copied().collect(),
            untold: found,
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Whether a chunk is one of them.
    pub fn contains(&self, name: ChunkName) -> bool {
        self.state().all.contains(&name)
    }

    /// All of them.
    pub fn names(&self) -> Vec<ChunkName> {
        self.state().all.iter().copied().collect()
    }

    /// Takes up to `limit` of those of which nobody was told yet.
    pub fn take_untold(&self, limit: usize) -> Vec<ChunkName> {
        let untold = &mut self.state().untold;
        let rest = untold.len().saturating_sub(limit);
        untold.split_off(rest)
    }

    /// The chunk is here again, or is not to be.
    pub fn forget(&self, name: ChunkName) {
        self.state().all.remove(&name);
    }
}
