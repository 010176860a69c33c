//! How much memory a client takes for bytes of files: those that were written and are not committed, and those that are being
//! read. What was read and answered is kept by nobody here, but by the kernel of a mount.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// What is read counts in units of this many bytes.
const UNIT_LEN: u64 = 64 << 10;

/// However little there is to be taken, so much may be read at a time: as much as keeps several servers busy.
const READS_LEAST: u64 = 4 << 20;

/// A count with a bound that each user is asked to respect: three quarters for what is written, one for what is read.
#[derive(Debug)]
pub struct MemoryBudget {
    written_max: u64,
    written: AtomicU64,
    /// Some of it was given back.
    fewer: Notify,
    reads: Arc<Semaphore>,
    reads_max: u32,
}

/// Room for bytes that are being read, given back when this is dropped.
#[derive(Debug)]
pub struct MemoryPermit {
    _units: Option<OwnedSemaphorePermit>,
}

impl MemoryBudget {
    /// Of so many bytes.
    pub fn new(most: u64) -> MemoryBudget {
        let reads = (most / 4).max(READS_LEAST) / UNIT_LEN;
        // More than a machine has would not be a number of units.
        let reads_max = u32::try_from(reads).unwrap_or(u32::MAX >> 4);
        MemoryBudget {
            written_max: most - most / 4,
            written: AtomicU64::new(0),
            fewer: Notify::new(),
            reads: Arc::new(Semaphore::new(reads_max as usize)),
            reads_max,
        }
    }

    /// Whether more may be written.
    pub fn has_space(&self) -> bool {
        self.written.load(Ordering::Relaxed) < self.written_max
    }

    /// Somebody who held `before` written bytes holds `after` now.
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

    /// Ends when some was given back of a budget that was used up. Who looks before it waits may miss that.
    pub async fn wait(&self) {
        self.fewer.notified().await;
    }

    /// Waits for room to read so many bytes.
    pub async fn read(&self, len: u64) -> MemoryPermit {
        let units = len.div_ceil(UNIT_LEN).min(u64::from(self.reads_max)) as u32;
        let units = self.reads.clone().acquire_many_owned(units).await;
        MemoryPermit {
            // It is never closed.
            _units: units.ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const MIB: u64 = 1 << 20;

    #[tokio::test]
    async fn who_reads_waits_for_others_and_never_for_itself() {
        let budget = MemoryBudget::new(64 * MIB);
        let half = budget.read(8 * MIB).await;
        let other = budget.read(8 * MIB).await;
        let soon = Duration::from_millis(10);
        assert!(tokio::time::timeout(soon, budget.read(1)).await.is_err());
        drop(half);
        budget.read(1).await;
        drop(other);
        // More than there is: alone.
        budget.read(u64::MAX).await;
    }

    #[tokio::test]
    async fn who_waits_to_write_hears_when_there_is_room() {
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
