//! Per-disk repair statistics for status reports.

use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::sync::lock;
use quarry_common::wire::meta::DiskReport;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

/// Repair statistics for each disk.
#[derive(Default)]
pub struct RepairStats(Mutex<BTreeMap<DiskId, OfDisk>>);

#[derive(Default)]
struct OfDisk {
    /// Referenced chunks that the disk should have and that no disk can supply.
    lost: u64,
    /// Bytes of chunks that were copied to it.
    copied: u64,
}

impl RepairStats {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<DiskId, OfDisk>> {
        lock(&self.0)
    }

    /// Sets a disk's count of lost chunks from the complete list of them.
    pub fn set_lost(&self, disk: DiskId, chunks: impl Iterator<Item = (PoolId, ChunkId)>) {
        self.lock().entry(disk).or_default().lost = chunks.count() as u64;
    }

    /// Counts a chunk that was copied to a disk.
    pub fn add_copied(&self, disk: DiskId, bytes: u32) {
        self.lock().entry(disk).or_default().copied += u64::from(bytes);
    }

    /// Adds a disk's statistics to its report.
    pub fn complete(&self, report: &mut DiskReport) {
        let all = self.lock();
        if let Some(known) = report.disk.and_then(|disk| all.get(&disk)) {
            report.lost = known.lost;
            report.copied = known.copied;
        }
    }
}
