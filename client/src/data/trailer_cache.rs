//! Caches the original checksums of erasure-coded chunks, so that only the first read of a chunk fetches them.

use crate::data::chunk_range::ChunkRange;
use quarry_common::checksum::Crc;
use quarry_common::erasure::Trailer;
use quarry_common::ids::ChunkId;
use quarry_common::sync::lock;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

/// The trailers of up to 32 GiB of data, in about 2 MiB.
const TRAILERS_MAX: usize = 512;

/// A chunk, with the committed length and CRC against which its trailer was checked.
type Key = (ChunkId, u32, Crc);

fn key(range: &ChunkRange) -> Key {
    (range.chunk, range.chunk_len, range.chunk_crc)
}

/// The most recently fetched trailers.
#[derive(Default)]
pub struct TrailerCache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    trailers: HashMap<Key, Arc<Trailer>>,
    oldest_first: VecDeque<Key>,
}

impl TrailerCache {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        lock(&self.0)
    }

    /// Returns the trailer of the range's chunk.
    pub fn get(&self, range: &ChunkRange) -> Option<Arc<Trailer>> {
        self.entries().trailers.get(&key(range)).cloned()
    }

    /// Adds the trailer of the range's chunk, and evicts the oldest one if the cache is full.
    pub fn insert(&self, range: &ChunkRange, trailer: Arc<Trailer>) {
        let mut entries = self.entries();
        if entries.trailers.insert(key(range), trailer).is_none() {
            entries.oldest_first.push_back(key(range));
        }
        if entries.oldest_first.len() > TRAILERS_MAX
            && let Some(oldest) = entries.oldest_first.pop_front()
        {
            entries.trailers.remove(&oldest);
        }
    }
}
