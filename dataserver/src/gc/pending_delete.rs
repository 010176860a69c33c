//! The chunks that this dataserver has learned are pending delete since it started.
//!
//! Disks that have not deleted such a chunk yet still list it. This set keeps repair from fetching
//! it again.

use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::sync::lock;
use std::collections::{HashSet, VecDeque};
use std::sync::{Mutex, MutexGuard};

/// Limit on remembered chunks. A forgotten one may be fetched and deleted once more.
const REMEMBERED_MAX: usize = 65_536;

/// Chunks that are pending delete. The decision is final, so entries never become wrong.
#[derive(Default)]
pub struct PendingDeletes(Mutex<State>);

#[derive(Default)]
struct State {
    chunks: HashSet<(PoolId, ChunkId)>,
    order: VecDeque<(PoolId, ChunkId)>,
}

impl PendingDeletes {
    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Records that these chunks are pending delete.
    pub fn note(&self, chunks: &[(PoolId, ChunkId)]) {
        let mut state = self.lock();
        for chunk in chunks {
            if state.chunks.insert(*chunk) {
                state.order.push_back(*chunk);
            }
            if state.order.len() > REMEMBERED_MAX
                && let Some(oldest) = state.order.pop_front()
            {
                state.chunks.remove(&oldest);
            }
        }
        debug_assert!(state.chunks.len() <= REMEMBERED_MAX, "the set is bounded");
    }

    /// Forgets all chunks, because a restore of the metadata has undone the decisions.
    pub fn clear(&self) {
        *self.lock() = State::default();
    }

    /// Whether a chunk is known to be pending delete.
    pub fn contains(&self, pool: PoolId, chunk: ChunkId) -> bool {
        self.lock().chunks.contains(&(pool, chunk))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_recent_pending_deletes_are_remembered() {
        let doomed = PendingDeletes::default();
        let pool = PoolId(1);
        for chunk in 0..=REMEMBERED_MAX as u64 {
            doomed.note(&[(pool, ChunkId(chunk)); 2]);
        }
        assert!(!doomed.contains(pool, ChunkId(0)));
        assert!(doomed.contains(pool, ChunkId(1)) && !doomed.contains(PoolId(2), ChunkId(1)));
        assert!(doomed.contains(pool, ChunkId(REMEMBERED_MAX as u64)));
    }
}
