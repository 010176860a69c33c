//! The client's memory budget for file data: uncommitted writes and reads in progress. The client does not cache data
//! after a read completes; in a mount, the kernel does.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// Read memory is reserved in units of this many bytes.
const UNIT_LEN: u64 = 64 << 10;

/// Minimum read budget, however small the total: enough to keep several dataservers busy.
const READS_LEAST: u64 = 4 << 20;

/// A cooperative memory limit: three quarters for writes, one quarter for reads.
///
/// Sequential readers may use another eighth to read further ahead, and up to a half while writes leave that unused. No
/// task waits for that part, so an idle reader that holds it blocks no one.
#[derive(Debug)]
pub struct MemoryBudget {
    written_max: u64,
    written: AtomicU64,
    /// Notified when write memory is released.
    fewer: Notify,
    reads: Arc<Semaphore>,
    reads_max: u32,
    read_ahead: Arc<Semaphore>,
}

/// A reservation of read memory, released on drop. See
/// [`Client::reserve_read_memory`](crate::Client::reserve_read_memory).
#[derive(Debug)]
pub struct MemoryPermit {
    _units: Option<OwnedSemaphorePermit>,
}

impl MemoryBudget {
    /// Creates a budget of `most` bytes.
    pub fn new(most: u64) -> MemoryBudget {
        let reads = (most / 4).max(READS_LEAST) / UNIT_LEN;
        // Clamp a limit that is larger than any machine's memory.
        let reads_max = u32::try_from(reads).unwrap_or(u32::MAX >> 4);
        MemoryBudget {
            // With a limit of zero, no write would ever be admitted.
            written_max: (most - most / 4).max(1),
            written: AtomicU64::new(0),
            fewer: Notify::new(),
            reads: Arc::new(Semaphore::new(reads_max as usize)),
            reads_max,
            read_ahead: Arc::new(Semaphore::new(reads_max as usize * 2)),
        }
    }

    /// Returns whether the write budget allows more data.
    pub fn has_space(&self) -> bool {
        self.written.load(Ordering::Relaxed) < self.written_max
    }

    /// Records that a writer's buffered data changed from `before` to `after` bytes.
    pub fn change(&self, before: u64, after: u64) {
        match after.checked_sub(before) {
            Some(more) => self.written.fetch_add(more, Ordering::Relaxed),
            None => {
                let all = self.written.fetch_sub(before - after, Ordering::Relaxed);
                if all >= self.written_max {
                    self.fewer.notify_waiters();
                }
                all
            }
        };
    }

    /// Waits until memory is released from an exhausted write budget. A release between a check and this call is
    /// missed.
    pub async fn wait(&self) {
        self.fewer.notified().await;
    }

    /// Waits until `len` bytes of read memory are free, and reserves them.
    pub async fn read(&self, len: u64) -> MemoryPermit {
        let units = len.div_ceil(UNIT_LEN).min(u64::from(self.reads_max)) as u32;
        let units = self.reads.clone().acquire_many_owned(units).await;
        MemoryPermit {
            // The semaphore is never closed.
            _units: units.ok(),
        }
    }

    /// The bytes that read-ahead may still reserve.
    pub(crate) fn read_ahead_left(&self) -> u64 {
        let quarter = u64::from(self.reads_max) * UNIT_LEN;
        let unwritten = self
            .written_max
            .saturating_sub(self.written.load(Ordering::Relaxed));
        let withheld = (quarter * 3 / 2).saturating_sub(unwritten);
        (self.read_ahead.available_permits() as u64 * UNIT_LEN).saturating_sub(withheld)
    }

    /// Reserves `len` bytes of additional read-ahead, if they are free.
    pub fn try_read_ahead(&self, len: u64) -> Option<MemoryPermit> {
        let units = u32::try_from(len.div_ceil(UNIT_LEN))
            .ok()
            .filter(|_| len <= self.read_ahead_left())?;
        let units = self.read_ahead.clone().try_acquire_many_owned(units).ok()?;
        Some(MemoryPermit {
            _units: Some(units),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const MIB: u64 = 1 << 20;

    #[tokio::test]
    async fn a_reader_waits_for_others_and_never_for_itself() {
        let budget = MemoryBudget::new(64 * MIB);
        let half = budget.read(8 * MIB).await;
        let other = budget.read(8 * MIB).await;
        let soon = Duration::from_millis(10);
        assert!(tokio::time::timeout(soon, budget.read(1)).await.is_err());
        drop(half);
        budget.read(1).await;
        drop(other);
        // A read that exceeds the budget runs alone.
        budget.read(u64::MAX).await;
    }

    #[test]
    fn the_smallest_budget_admits_one_write_at_a_time() {
        let budget = MemoryBudget::new(0);
        assert!(budget.has_space());
        budget.change(0, 1);
        assert!(!budget.has_space());
    }

    #[tokio::test]
    async fn a_waiting_writer_wakes_when_memory_is_released() {
        let budget = Arc::new(MemoryBudget::new(4 * MIB));
        budget.change(0, 3 * MIB);
        assert!(!budget.has_space());
        let waiting = budget.clone();
        let waiting = tokio::spawn(async move { waiting.wait().await });
        tokio::time::sleep(Duration::from_millis(10)).await;
        budget.change(3 * MIB, MIB);
        waiting.await.unwrap();
        assert!(budget.has_space());
    }
}
