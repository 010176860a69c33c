//! The runner of a server's background work. Each worker has a name, a pace, progress and its last error, which
//! `quarry status` shows.
//!
//! A worker is a loop in a task of its owner, who also decides when it stops. It is listed for as long as its
//! [`Worker`] exists, so the leader's workers disappear with its leadership.

use crate::error::{Code, Error, Result};
use crate::ids::DiskId;
use crate::sync::lock;
use crate::wire::meta::workers::{TEXT_LEN_MAX, WORKERS_MAX, WorkerError, WorkerReport, millis};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

pub use crate::wire::meta::workers::{Pace, Progress, Unit};

/// The pause between rounds if the pace has no interval.
const DEFAULT_PAUSE: Duration = Duration::from_secs(1);

/// How often a persistent failure is logged.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// The workers of one server. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct Workers(Arc<Mutex<Vec<Weak<Mutex<State>>>>>);

/// One background job. It is listed until it is dropped.
#[derive(Debug)]
pub struct Worker(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    name: &'static str,
    disk: Option<DiskId>,
    pace: Pace,
    running_since: Option<Instant>,
    rounds: u64,
    progress: Option<Progress>,
    failing_since: Option<Instant>,
    last_error: Option<(Instant, String)>,
    /// When the current run of failures was last logged.
    logged_at: Option<Instant>,
}

impl Workers {
    /// Adds a worker.
    pub fn register(&self, name: &'static str, pace: Pace) -> Worker {
        self.add(name, None, pace)
    }

    /// Adds a worker of which each disk has one.
    pub fn register_for_disk(&self, name: &'static str, disk: DiskId, pace: Pace) -> Worker {
        self.add(name, Some(disk), pace)
    }

    fn add(&self, name: &'static str, disk: Option<DiskId>, pace: Pace) -> Worker {
        let state = Arc::new(Mutex::new(State {
            name,
            disk,
            pace,
            running_since: None,
            rounds: 0,
            progress: None,
            failing_since: None,
            last_error: None,
            logged_at: None,
        }));
        let mut all = lock(&self.0);
        all.retain(|worker| worker.strong_count() > 0);
        all.push(Arc::downgrade(&state));
        Worker(state)
    }

    /// The current state of every worker, ordered by disk and name.
    pub fn reports(&self) -> Vec<WorkerReport> {
        let now = Instant::now();
        let all: Vec<_> = lock(&self.0).iter().filter_map(Weak::upgrade).collect();
        let mut reports: Vec<_> = all.iter().map(|state| lock(state).report(now)).collect();
        reports.sort_by(|a, b| (a.disk, &a.name).cmp(&(b.disk, &b.name)));
        reports.truncate(WORKERS_MAX);
        reports
    }
}

impl Worker {
    /// Waits until the next round is due: for the interval of [`Pace::Every`], and otherwise for a second.
    pub async fn tick(&self) {
        let pause = match lock(&self.0).pace {
            Pace::Every(interval) => interval,
            _ => DEFAULT_PAUSE,
        };
        tokio::time::sleep(pause).await;
    }

    /// Runs one round. An error is recorded and logged, and gives `None`.
    pub fn step<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> impl Future<Output = Option<T>> {
        // Keeps the callers' futures small.
        let work = Box::pin(work);
        async move {
            lock(&self.0).running_since = Some(Instant::now());
            let outcome = work.await;
            self.record(outcome.as_ref().map(drop));
            outcome.inspect_err(|error| self.log(error)).ok()
        }
    }

    /// Runs rounds at the worker's pace until it is dropped.
    pub async fn run<F: Future<Output = Result<()>>>(&self, mut round: impl FnMut() -> F) {
        loop {
            self.tick().await;
            self.step(round()).await;
        }
    }

    /// Records the end of a round without logging it, for loops that cannot use [`Worker::step`].
    pub fn record(&self, outcome: Result<(), &Error>) {
        let (mut state, now) = (lock(&self.0), Instant::now());
        state.running_since = None;
        state.rounds += 1;
        match outcome {
            Ok(()) => (state.failing_since, state.logged_at) = (None, None),
            Err(error) => {
                state.failing_since.get_or_insert(now);
                state.last_error = Some((now, shortened(error.to_string())));
            }
        }
    }

    /// Shows how far the current job is, or that there is none.
    pub fn set_progress(&self, progress: Option<Progress>) {
        lock(&self.0).progress = progress;
    }

    /// Changes the pace.
    pub fn set_pace(&self, pace: Pace) {
        lock(&self.0).pace = pace;
    }

    fn log(&self, error: &Error) {
        let mut state = lock(&self.0);
        let is_recent = state.logged_at.is_some_and(|at| at.elapsed() < LOG_EVERY);
        if is_recent || error.code == Code::Stopping {
            return;
        }
        state.logged_at = Some(Instant::now());
        let (name, disk) = (state.name, state.disk);
        drop(state);
        match disk {
            Some(disk) => {
                tracing::warn!("worker '{name}' of disk {disk} failed and will retry: {error}");
            }
            None => tracing::warn!("worker '{name}' failed and will retry: {error}"),
        }
    }
}

impl State {
    fn report(&self, now: Instant) -> WorkerReport {
        let age = |at: Instant| millis(now.saturating_duration_since(at));
        WorkerReport {
            name: self.name.to_owned(),
            disk: self.disk,
            pace: self.pace,
            running_ms: self.running_since.map(age),
            rounds: self.rounds,
            progress: self.progress,
            failing_ms: self.failing_since.map(age),
            last_error: self.last_error.as_ref().map(|(at, text)| WorkerError {
                text: text.clone(),
                ms_ago: age(*at),
            }),
        }
    }
}

fn shortened(mut text: String) -> String {
    while text.len() > TEXT_LEN_MAX {
        text.pop();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_is_listed_until_it_is_dropped() {
        let workers = Workers::default();
        let names = || -> Vec<String> { workers.reports().into_iter().map(|w| w.name).collect() };
        let backfill = workers.register_for_disk("backfill", DiskId(1), Pace::OnDemand);
        let _clock = workers.register("clock", Pace::OnDemand);
        assert_eq!(names(), ["clock", "backfill"]);
        drop(backfill);
        assert_eq!(names(), ["clock"]);
    }

    #[tokio::test]
    async fn the_last_error_outlives_the_failure() {
        let workers = Workers::default();
        let worker = workers.register("test", Pace::OnDemand);
        let long = Error::new(Code::Io, "é".repeat(TEXT_LEN_MAX));
        assert_eq!(worker.step::<u8>(async { Err(long) }).await, None);
        assert!(workers.reports()[0].failing_ms.is_some());

        let during = worker.step(async { Ok(workers.reports()) }).await.unwrap();
        assert!(during[0].running_ms.is_some());
        let after = workers.reports().remove(0);
        assert_eq!(
            (after.rounds, after.running_ms, after.failing_ms),
            (2, None, None)
        );
        let text = after.last_error.unwrap().text;
        assert!(text.len() <= TEXT_LEN_MAX && text.ends_with('é'));
    }

    #[tokio::test]
    async fn a_worker_goes_on_after_errors() {
        let workers = Workers::default();
        let worker = workers.register("test", Pace::Every(Duration::from_millis(1)));
        let third = async {
            while workers.reports()[0].rounds < 3 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            () = worker.run(|| async { Err(Error::bug("always")) }) => panic!("it ended"),
            () = third => {}
        }
    }
}
