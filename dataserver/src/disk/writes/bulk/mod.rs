//! Makes bulk writes yield to small work on the same file system. Every whole frame of every chunk file passes here.

mod rounds;
mod small_work;

pub use small_work::SmallWork;

use quarry_common::Result;
use quarry_common::ids::ClusterId;
use quarry_common::sync::lock;
use rounds::Rounds;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

/// Small work counts as in progress for this long after a sync, since a file needs several in turn.
const LINGER: Duration = Duration::from_millis(1);

/// A frame that has waited this long bypasses the rounds, so that they do not make its stream time out.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The interval at which a yielding writer checks for small work.
const POLL_EVERY: Duration = Duration::from_micros(500);

/// The time since the machine started.
fn now() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// The bulk writes of this process to one file system.
struct BulkQueue {
    key: (ClusterId, u64),
    /// Held by the writer that is admitted next. Tokio's mutex serves its waiters in order.
    head: tokio::sync::Mutex<()>,
    rounds: Mutex<Rounds>,
    reopened: Condvar,
    small_work: Arc<SmallWork>,
}

impl BulkQueue {
    /// The queue that a cluster's disks on this file system share.
    fn of(cluster: ClusterId, file_system: u64) -> Arc<BulkQueue> {
        static QUEUES: Mutex<Vec<Weak<BulkQueue>>> = Mutex::new(Vec::new());
        let (mut queues, key) = (lock(&QUEUES), (cluster, file_system));
        queues.retain(|queue| queue.strong_count() > 0);
        let found = queues
            .iter()
            .filter_map(Weak::upgrade)
            .find(|queue| queue.key == key);
        found.unwrap_or_else(|| {
            let queue = Arc::new(BulkQueue {
                key,
                head: tokio::sync::Mutex::default(),
                rounds: Mutex::default(),
                reopened: Condvar::new(),
                small_work: Arc::default(),
            });
            queues.push(Arc::downgrade(&queue));
            queue
        })
    }

    /// Waits until some of `len` bytes are admitted, and returns how many. `None` at the deadline.
    fn admit(&self, len: usize, deadline: Instant) -> Option<usize> {
        let _head = self.head.blocking_lock();
        let mut rounds = lock(&self.rounds);
        loop {
            if let Some(admitted) = rounds.admit(len, now()) {
                return Some(admitted);
            }
            let left = deadline.checked_duration_since(Instant::now())?;
            let woken = self.reopened.wait_timeout(rounds, left);
            rounds = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

/// One disk's access to the queue.
pub struct BulkWrites {
    queue: Arc<BulkQueue>,
    pub small_work: Arc<SmallWork>,
}

impl BulkWrites {
    /// For a disk whose device number is `file_system`.
    pub fn open(cluster: ClusterId, file_system: u64) -> BulkWrites {
        let queue = BulkQueue::of(cluster, file_system);
        let small_work = Arc::clone(&queue.small_work);
        BulkWrites { queue, small_work }
    }

    /// Calls `write` for consecutive ranges of `len` bytes as they are admitted, and `sync` where a round ends. Blocks.
    pub fn write(
        &self,
        len: usize,
        write: impl Fn(Range<usize>) -> Result<()>,
        sync: impl Fn() -> Result<()>,
    ) -> Result<()> {
        let mut at = 0;
        let deadline = Instant::now() + WAIT_MAX;
        while at < len {
            let Some(admitted) = self.queue.admit(len - at, deadline) else {
                return write(at..len);
            };
            let began = Instant::now();
            let written = write(at..at + admitted);
            self.check_contention(began);
            let is_last = lock(&self.queue.rounds).written(now());
            if is_last {
                // Also after a failure, because the other writers wait for the next round.
                self.close_round(|| written.and_then(|()| sync()))?
            } else {
                written?
            }
            at += admitted;
        }
        Ok(())
    }

    /// Only small work that overlaps with bulk writes counts, so that `cp` does not yield to its own creates.
    fn check_contention(&self, since: Instant) {
        if self.small_work.was_served_within(since.elapsed()) {
            lock(&self.queue.rounds).note_contention(now());
        }
    }

    /// Syncs, leaves the device to the small work in progress, and opens the next round.
    fn close_round(&self, sync: impl FnOnce() -> Result<()>) -> Result<()> {
        let began = Instant::now();
        let synced = sync();
        let credit = lock(&self.queue.rounds).synced(now());
        let synced_at = Instant::now();
        while synced_at.elapsed() < credit && self.small_work.was_syncing_within(LINGER) {
            std::thread::sleep(POLL_EVERY);
        }
        self.check_contention(began);
        lock(&self.queue.rounds).reopen(synced_at.elapsed(), now());
        self.queue.reopened.notify_one();
        synced
    }
}
