//! Detects a hung disk by the age of its oldest unfinished IO.
//!
//! Ages are counted in ticks of the disk's monitor, so the time for which the whole process was suspended does not count.

use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;
use tokio::sync::watch;

/// A disk that completes other IO at this interval is busy, not slow. A hard disk needs half of it for a seek and 1 MiB.
const BUSY_IO_EVERY_MS: u64 = 30;

/// Whether the operations that a disk has completed meanwhile explain the time that one took.
pub fn is_busy(took_ms: u64, completed_meanwhile: u64) -> bool {
    completed_meanwhile > (took_ms / BUSY_IO_EVERY_MS).max(1)
}

/// The unfinished IO of one disk.
#[derive(Default)]
pub struct Watchdog {
    state: Mutex<State>,
    /// The age of the oldest IO in seconds, while it exceeds the timeout.
    hung_for: watch::Sender<Option<u64>>,
}

#[derive(Default)]
struct State {
    now: u64,
    /// The number of unfinished operations, by the tick in which they began.
    running: BTreeMap<u64, usize>,
    completed: u64,
    syncs: u64,
}

/// An operation, which is unfinished until this is dropped.
pub struct InFlight<'a> {
    watchdog: &'a Watchdog,
    began: u64,
}

impl Watchdog {
    /// Records the start of an operation that a healthy disk finishes quickly.
    pub fn begin(&self) -> InFlight<'_> {
        let mut state = lock(&self.state);
        let began = state.now;
        *state.running.entry(began).or_default() += 1;
        InFlight {
            watchdog: self,
            began,
        }
    }

    /// Records that a second has passed.
    pub fn tick(&self, timeout_seconds: u64) {
        let mut state = lock(&self.state);
        state.running.retain(|_, count| *count > 0);
        let age = state.running.keys().next().map(|began| state.now - began);
        state.now += 1;
        let age = age.filter(|age| *age >= timeout_seconds);
        self.hung_for
            .send_if_modified(|known| std::mem::replace(known, age) != age);
    }

    /// Records a successful sync of data.
    pub fn note_sync(&self) {
        lock(&self.state).syncs += 1;
    }

    /// The number of those syncs.
    pub fn syncs(&self) -> u64 {
        lock(&self.state).syncs
    }

    /// The number of finished operations.
    pub fn completed(&self) -> u64 {
        lock(&self.state).completed
    }

    /// For how many seconds the disk has not responded, if it is hung.
    pub fn hung_for(&self) -> Option<u64> {
        *self.hung_for.borrow()
    }

    /// Waits until the disk is hung.
    pub async fn hung(&self) {
        // The sender outlives this call.
        drop(self.hung_for.subscribe().wait_for(Option::is_some).await);
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.watchdog.state);
        state.completed += 1;
        if let Some(count) = state.running.get_mut(&self.began) {
            *count -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_stuck_operation_marks_the_disk_as_hung_until_it_ends() {
        let watchdog = Watchdog::default();
        let stuck = watchdog.begin();
        for expected in [None, None, Some(2), Some(3)] {
            drop(watchdog.begin());
            watchdog.tick(2);
            assert_eq!(watchdog.hung_for(), expected);
        }
        drop(stuck);
        for _ in 0..5 {
            let _always_busy = watchdog.begin();
            watchdog.tick(2);
            assert_eq!(watchdog.hung_for(), None);
        }
    }
}
