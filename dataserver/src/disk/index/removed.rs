//! Tracks the file entries that were removed since the last flush, and would reappear after a crash.

use crate::disk::format::name::ChunkName;
use std::collections::HashMap;

/// Limit on tracked removals. Beyond it, any chunk is assumed to be one.
const REMOVED_MAX: usize = 65_536;

/// Removals that are not durable yet.
#[derive(Default)]
pub struct Removed {
    /// The removed chunks, each with the number of flushes that had begun at its last removal.
    names: HashMap<ChunkName, u64>,
    /// The number of flushes that had begun at the last removal that was not tracked.
    more: Option<u64>,
    /// Flushes that have begun.
    flushes: u64,
}

impl Removed {
    /// Records a removal.
    pub fn note(&mut self, name: ChunkName) {
        let has_space = self.names.len() < REMOVED_MAX || self.names.contains_key(&name);
        if has_space {
            self.names.insert(name, self.flushes);
        } else {
            self.more = Some(self.flushes)
        }
    }

    /// Returns whether the chunk may have a removal that is not durable.
    pub fn may_contain(&self, name: ChunkName) -> bool {
        self.more.is_some() || self.names.contains_key(&name)
    }

    /// Records the start of a flush, and returns its number.
    pub fn begin_flush(&mut self) -> u64 {
        self.flushes += 1;
        self.flushes
    }

    /// Records the end of a flush. Removals from before its start are durable; later ones may not be.
    pub fn end_flush(&mut self, begun: u64) {
        self.names.retain(|_, at| *at >= begun);
        self.more = self.more.filter(|at| *at >= begun);
    }
}
