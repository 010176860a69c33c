//! Builds a process's runtime so that a light load stays on one worker thread.
//!
//! Tokio wakes an idle worker whenever a second task becomes ready. A request passes through several short tasks, so with
//! one request at a time these wake-ups cost as much as the work. While the load is light, all workers but one therefore
//! run a *standby* task, which blocks its thread. Tokio takes such a worker for busy, and does not wake it.
//!
//! The standby ends as soon as the remaining worker is nearly saturated, is stuck in a long task, or has little to do. Only
//! speed depends on this judgement: a wrong one delays a task by two checks of the load.

use crate::sync::lock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Handle, Runtime};

/// How many wake-ups of workers lie between two measurements of the load, outside a standby.
const WAKE_UPS_PER_SAMPLE: u32 = 64;

/// The interval between measurements of the load during a standby.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// How long a standby task blocks before it yields. Tasks that have yielded on its thread wait for that.
const BLOCK_MAX: Duration = Duration::from_millis(100);

/// Workers that park less often than this have too few wake-ups to be worth saving, or are stuck.
const PARK_INTERVAL_MAX: Duration = Duration::from_millis(3);

/// The most cores that a light load keeps busy.
const CORES_MAX: f64 = 0.9;

/// How long a blocking thread waits for more work before it exits. Idle threads get work in rotation, so with Tokio's ten
/// seconds, a few tasks a second would keep every thread that the largest burst has started.
const KEEP_ALIVE: Duration = Duration::from_millis(100);

/// Builds a multi-threaded runtime with IO and timers.
///
/// # Errors
/// The runtime's threads or descriptors cannot be created.
pub fn build(builder: &mut Builder) -> std::io::Result<Runtime> {
    let governor = Governor::default();
    let builder = builder.on_thread_unpark(move || governor.handle_wake_up());
    builder.thread_keep_alive(KEEP_ALIVE).enable_all().build()
}

/// The totals of all workers. A worker updates its share when it parks.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    busy: Duration,
    parks: u64,
}

impl Sample {
    fn take() -> Sample {
        let metrics = Handle::current().metrics();
        let workers = || 0..metrics.num_workers();
        Sample {
            at: Instant::now(),
            busy: workers()
                .map(|worker| metrics.worker_total_busy_duration(worker))
                .sum(),
            parks: workers()
                .map(|worker| metrics.worker_park_count(worker))
                .sum(),
        }
    }

    fn is_light_since(&self, earlier: &Sample) -> bool {
        let elapsed = self.at - earlier.at;
        let parks = u32::try_from(self.parks - earlier.parks).unwrap_or(u32::MAX);
        PARK_INTERVAL_MAX * parks > elapsed && self.busy - earlier.busy < elapsed.mul_f64(CORES_MAX)
    }
}

/// Starts a standby when the load is light.
#[derive(Default)]
struct Governor {
    wake_ups: AtomicU32,
    /// The last sample, and the standby while any of its tasks is left.
    state: Mutex<(Option<Sample>, Weak<Standby>)>,
}

impl Governor {
    fn handle_wake_up(&self) {
        let count = self.wake_ups.fetch_add(1, Ordering::Relaxed);
        if !count.is_multiple_of(WAKE_UPS_PER_SAMPLE) {
            return;
        }
        let (last, running) = &mut *lock(&self.state);
        if running.strong_count() > 0 {
            *last = None;
            return;
        }
        let now = Sample::take();
        let earlier = last.replace(now);
        if earlier.is_some_and(|earlier| now.is_light_since(&earlier)) {
            let standby = Arc::new(Standby::default());
            *running = Arc::downgrade(&standby);
            for number in 1..Handle::current().metrics().num_workers() {
                tokio::spawn(standby.clone().occupy_worker(number == 1));
            }
        }
    }
}

/// One period in which all workers but one are blocked.
#[derive(Default)]
struct Standby {
    is_over: Mutex<bool>,
    ended: Condvar,
}

impl Standby {
    /// Blocks a worker until the standby is over. One such task checks the load for all.
    async fn occupy_worker(self: Arc<Standby>, checks_load: bool) {
        while !*lock(&self.is_over) {
            tokio::task::yield_now().await;
            // No other worker can take the task in this one's LIFO slot, so the first spawn displaces it. The second wakes
            // the remaining worker, which then polls for IO if this one did so last.
            tokio::spawn(async {});
            tokio::spawn(async {});
            if checks_load {
                self.check_load();
            } else {
                let guard = lock(&self.is_over);
                let waited = (self.ended).wait_timeout_while(guard, BLOCK_MAX, |is_over| !*is_over);
                drop(waited.unwrap_or_else(PoisonError::into_inner));
            }
        }
    }

    /// Blocks for [`BLOCK_MAX`], or ends the standby once the load is not light. That includes a shutdown.
    fn check_load(&self) {
        let mut last = Sample::take();
        let until = last.at + BLOCK_MAX;
        while last.at < until {
            std::thread::sleep(CHECK_INTERVAL);
            let now = Sample::take();
            if !now.is_light_since(&last) {
                *lock(&self.is_over) = true;
                return self.ended.notify_all();
            }
            last = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    const WORKERS: usize = 4;

    /// Runs one short task at a time until the tasks of a standby exist.
    fn runtime_in_standby() -> Runtime {
        let runtime = build(Builder::new_multi_thread().worker_threads(WORKERS)).unwrap();
        let mut seen = 0;
        while seen < 20 {
            runtime.block_on(runtime.spawn(async {})).unwrap();
            std::thread::sleep(Duration::from_micros(200));
            let is_standby = runtime.metrics().num_alive_tasks() >= WORKERS - 1;
            seen = if is_standby { seen + 1 } else { 0 };
        }
        runtime
    }

    #[test]
    fn every_worker_returns_when_tasks_need_them() {
        let (runtime, barrier) = (runtime_in_standby(), Arc::new(Barrier::new(WORKERS)));
        let wait = |barrier: Arc<Barrier>| runtime.spawn(async move { barrier.wait().is_leader() });
        let tasks = Vec::from_iter(std::iter::repeat_n(barrier, WORKERS).map(wait));
        let leaders = tasks
            .into_iter()
            .map(|task| runtime.block_on(task).unwrap());
        assert_eq!(leaders.filter(|is_leader| *is_leader).count(), 1);
    }

    #[test]
    fn the_threads_of_a_burst_exit_under_a_light_load() {
        const BURST: usize = 200;
        let exits = Arc::new(AtomicU32::new(0));
        let counter = exits.clone();
        let mut builder = Builder::new_multi_thread();
        builder.on_thread_stop(move || _ = counter.fetch_add(1, Ordering::Relaxed));
        let runtime = build(&mut builder).unwrap();
        let barrier = Arc::new(Barrier::new(BURST + 1));
        for barrier in std::iter::repeat_n(barrier.clone(), BURST) {
            runtime.spawn_blocking(move || barrier.wait());
        }
        barrier.wait();
        let most_have_exited = (0..6_000).any(|_| {
            runtime.block_on(runtime.spawn_blocking(|| {})).unwrap();
            std::thread::sleep(Duration::from_millis(10));
            exits.load(Ordering::Relaxed) as usize > BURST * 3 / 4
        });
        assert!(most_have_exited, "only {exits:?} threads have exited");
    }

    #[test]
    fn a_shutdown_ends_the_standby() {
        let runtime = runtime_in_standby();
        let metrics = runtime.metrics();
        drop(runtime);
        assert_eq!(metrics.num_alive_tasks(), 0);
    }
}
