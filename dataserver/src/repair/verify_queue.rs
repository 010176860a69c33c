//! Queues chunks that failed a read, so that they are verified and, if bad, replaced.

use crate::disk::ChunkName;
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use tokio::sync::watch;

/// Limit on queued chunks. Others are dropped, and the next failed read queues them again.
const WAITING_MAX: usize = 4_096;

/// Chunks that are waiting for verification, by disk.
#[derive(Default)]
pub struct VerifyQueue {
    /// For each replica, the highest end offset of its failed reads.
    waiting: Mutex<BTreeMap<(DiskId, ChunkName), u32>>,
    came: watch::Sender<()>,
}

impl VerifyQueue {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(DiskId, ChunkName), u32>> {
        lock(&self.waiting)
    }

    /// Queues a replica that could not be read or fetched. Returns false if the queue is full.
    pub fn put(&self, disk: DiskId, pool: PoolId, chunk: ChunkId) -> bool {
        self.put_wanted(disk, pool, chunk, 0)
    }

    /// Like `put`, and also requests a check that the replica has at least `end` bytes.
    pub fn put_wanted(&self, disk: DiskId, pool: PoolId, chunk: ChunkId, end: u32) -> bool {
        let mut waiting = self.lock();
        if waiting.len() >= WAITING_MAX {
            return false;
        }
        let known = waiting
            .entry((disk, ChunkName { pool, chunk }))
            .or_default();
        *known = end.max(*known);
        self.came.send_replace(());
        true
    }

    /// Removes and returns the queued replicas of one disk, each with the highest end offset of its failed reads.
    pub fn take(&self, disk: DiskId) -> Vec<(ChunkName, u32)> {
        let mut waiting = self.lock();
        let all = std::mem::take(&mut *waiting).into_iter();
        let (ours, others): (Vec<_>, Vec<_>) = all.partition(|((of, _), _)| *of == disk);
        waiting.extend(others);
        ours.into_iter()
            .map(|((_, name), end)| (name, end))
            .collect()
    }

    /// Signals each addition to the queue, for any disk.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.came.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_disk_dequeues_its_own_chunks_once() {
        let suspects = VerifyQueue::default();
        for (disk, chunk) in [(1, 5), (2, 6), (1, 5), (1, 7)] {
            suspects.put(DiskId(disk), PoolId(1), ChunkId(chunk));
        }
        for end in [10, 30, 20] {
            suspects.put_wanted(DiskId(2), PoolId(1), ChunkId(6), end);
        }
        let taken = |disk| -> Vec<(u64, u32)> {
            let names = suspects.take(DiskId(disk));
            names
                .iter()
                .map(|(name, end)| (name.chunk.0, *end))
                .collect()
        };
        assert_eq!(taken(1), [(5, 0), (7, 0)]);
        assert_eq!(taken(1), []);
        assert_eq!(taken(2), [(6, 30)], "the most that was wanted");
    }
}
