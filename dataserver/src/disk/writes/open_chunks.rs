//! Tracks the chunks that are being written and the ids of abandoned writes, so that no chunk id is
//! used twice.

use crate::disk::format::entry::Entry;
use crate::disk::format::name::ChunkName;
use quarry_common::Result;
use quarry_common::sync::lock;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

/// Limit on remembered ids of abandoned writes. An older id could be reused, which is harmless: it
/// left no data, and the client that owns it never reuses it.
const SPENT_MAX: usize = 65_536;

/// The open chunks of a disk.
#[derive(Default)]
pub struct OpenChunks(Mutex<State>);

#[derive(Default)]
struct State {
    /// The durable prefix of each open chunk, as the entry that it would have if sealed at its last flush.
    open: HashMap<ChunkName, Option<Arc<Entry>>>,
    /// The durable prefixes of chunks whose writers ended but could not seal them. The next start recovers them.
    kept: HashMap<ChunkName, Arc<Entry>>,
    /// Claimed ids that have not been looked up in the index yet, and so may already be on the disk.
    reserved: HashSet<ChunkName>,
    spent: HashSet<ChunkName>,
    spent_order: VecDeque<ChunkName>,
}

impl OpenChunks {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Reserves an id for a writer. Returns `None` if it is claimed or was abandoned. The caller checks that the
    /// disk does not have the chunk, and then calls [`ChunkGuard::open`].
    pub fn reserve(self: &Arc<Self>, name: ChunkName) -> Option<ChunkGuard> {
        let mut state = self.state();
        if state.is_taken(name) || state.spent.contains(&name) {
            return None;
        }
        state.reserved.insert(name);
        Some(ChunkGuard {
            open_chunks: Arc::clone(self),
            name,
        })
    }

    /// Claims a chunk to delete or replace it, even if its id was abandoned. Returns `None` if it is already
    /// claimed.
    ///
    /// `look` runs under the claim, so no other task can make its result stale. Readers see that result as the
    /// chunk's durable state until the claim is released.
    ///
    /// # Errors
    /// Those of `look`.
    pub fn claim_again(
        self: &Arc<Self>,
        name: ChunkName,
        look: impl FnOnce() -> Result<Option<Entry>>,
    ) -> Result<Option<ChunkGuard>> {
        let mut state = self.state();
        if state.is_taken(name) {
            return Ok(None);
        }
        state.reserved.insert(name);
        drop(state);
        let claim = ChunkGuard {
            open_chunks: Arc::clone(self),
            name,
        };
        claim.open_with(look()?);
        Ok(Some(claim))
    }

    /// The durable state of an open chunk: `None` if it is not open, `Some(None)` before its first flush.
    pub fn get(&self, name: ChunkName) -> Option<Option<Arc<Entry>>> {
        let state = self.state();
        let kept = || state.kept.get(&name).cloned().map(Some);
        state.open.get(&name).cloned().or_else(kept)
    }

    /// Every open chunk with its durable state.
    pub fn all(&self) -> Vec<(ChunkName, Option<Arc<Entry>>)> {
        let state = self.state();
        let open = state
            .open
            .iter()
            .map(|(name, entry)| (*name, entry.clone()));
        let kept = state
            .kept
            .iter()
            .map(|(name, entry)| (*name, Some(Arc::clone(entry))));
        open.chain(kept).collect()
    }

    /// The number of chunks that are being written.
    pub fn count(&self) -> usize {
        self.state().open.len()
    }
}

impl State {
    fn is_taken(&self, name: ChunkName) -> bool {
        self.open.contains_key(&name)
            || self.kept.contains_key(&name)
            || self.reserved.contains(&name)
    }

    fn spend(&mut self, name: ChunkName) {
        if self.spent.insert(name) {
            self.spent_order.push_back(name);
        }
        if self.spent_order.len() > SPENT_MAX
            && let Some(oldest) = self.spent_order.pop_front()
        {
            self.spent.remove(&oldest);
        }
    }
}

/// The exclusive right to write one chunk, released on drop.
pub struct ChunkGuard {
    open_chunks: Arc<OpenChunks>,
    name: ChunkName,
}

impl ChunkGuard {
    /// The claimed chunk.
    pub fn name(&self) -> ChunkName {
        self.name
    }

    /// Turns a reservation into an open chunk without durable data. The caller has checked that the id is unused.
    pub fn open(&self) {
        self.open_with(None);
    }

    fn open_with(&self, durable: Option<Entry>) {
        let mut state = self.open_chunks.state();
        if state.reserved.remove(&self.name) {
            state.open.insert(self.name, durable.map(Arc::new));
        }
    }

    /// The chunk's durable prefix.
    pub fn durable(&self) -> Option<Arc<Entry>> {
        self.open_chunks.get(self.name).flatten()
    }

    /// Publishes a new durable prefix to readers.
    pub fn set_durable(&self, entry: Entry) {
        self.open_chunks
            .state()
            .open
            .insert(self.name, Some(Arc::new(entry)));
    }

    /// Abandons the chunk. New writes with its id are refused.
    pub fn spend(self) {
        self.open_chunks.state().spend(self.name);
    }

    /// Releases a chunk that cannot be sealed. Its durable prefix may have been acknowledged, so it stays open for
    /// reads and listings until the process ends. A chunk without durable data is abandoned.
    pub fn keep(self) {
        let mut state = self.open_chunks.state();
        match state.open.remove(&self.name).flatten() {
            Some(durable) => drop(state.kept.insert(self.name, durable)),
            None => state.spend(self.name),
        }
    }
}

impl Drop for ChunkGuard {
    fn drop(&mut self) {
        let mut state = self.open_chunks.state();
        state.open.remove(&self.name);
        state.reserved.remove(&self.name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{ChunkId, PoolId};

    #[test]
    fn a_claimed_or_abandoned_id_cannot_be_reserved() {
        let open_chunks = Arc::new(OpenChunks::default());
        let name = ChunkName {
            pool: PoolId(1),
            chunk: ChunkId(1),
        };
        let claim = open_chunks.reserve(name).unwrap();
        assert!(open_chunks.reserve(name).is_none());
        assert!(
            open_chunks
                .claim_again(name, || Ok(None))
                .unwrap()
                .is_none()
        );
        assert_eq!((open_chunks.get(name), open_chunks.count()), (None, 0));
        claim.open();
        assert!(open_chunks.reserve(name).is_none());
        assert_eq!(
            (open_chunks.get(name), open_chunks.count()),
            (Some(None), 1)
        );
        drop(claim);
        open_chunks.reserve(name).unwrap().spend();
        assert!(open_chunks.reserve(name).is_none());
        assert_eq!(open_chunks.count(), 0);
    }

    #[test]
    fn a_chunk_that_cannot_be_sealed_keeps_its_durable_prefix_open() {
        let open_chunks = Arc::new(OpenChunks::default());
        let name = |chunk| ChunkName {
            pool: PoolId(1),
            chunk: ChunkId(chunk),
        };
        let durable = Entry::File {
            len: 5,
            crc: Default::default(),
            cuts: vec![],
            blocks: vec![Default::default()],
        };
        for chunk in [1, 2] {
            let claim = open_chunks.reserve(name(chunk)).unwrap();
            claim.open();
            if chunk == 1 {
                claim.set_durable(durable.clone());
            }
            claim.keep();
            assert!(open_chunks.reserve(name(chunk)).is_none());
        }
        let found = Some(Arc::new(durable));
        assert_eq!(open_chunks.get(name(1)), Some(found.clone()));
        assert_eq!(open_chunks.get(name(2)), None);
        assert_eq!(open_chunks.all(), [(name(1), found)]);
        assert_eq!(open_chunks.count(), 0, "the chunk has no writer");
        let again = |name| open_chunks.claim_again(name, || Ok(None)).unwrap();
        assert!(again(name(1)).is_none() && again(name(2)).is_some());
    }

    /// Without the claim, the lookup could return an entry that another task has just replaced.
    #[test]
    fn claim_again_runs_its_lookup_under_the_claim() {
        let open_chunks = Arc::new(OpenChunks::default());
        let name = ChunkName {
            pool: PoolId(1),
            chunk: ChunkId(1),
        };
        let claim = open_chunks.claim_again(name, || {
            assert!(open_chunks.reserve(name).is_none());
            assert_eq!(
                open_chunks.get(name),
                None,
                "readers use the index during the lookup"
            );
            Ok(None)
        });
        assert_eq!(open_chunks.get(name), Some(None));
        drop(claim);
        let failed = || Err(quarry_common::Error::bug("a look"));
        assert!(open_chunks.claim_again(name, failed).is_err());
        assert!(open_chunks.reserve(name).is_some(), "it is free again");
    }
}
