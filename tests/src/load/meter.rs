//! Counts completed operations and measures the longest gap between them.

use quarry_common::error::{Code, Error, Result};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The kinds of operations. Each has dedicated clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Reading files that were stored before the faults.
    Read,
    /// Publishing, replacing, overwriting, renaming and removing files.
    Write,
    /// Appending records.
    Append,
    /// Changing and listing names.
    Metadata,
    /// Uploading and downloading trees.
    Tree,
}

impl Kind {
    /// All of them.
    pub const ALL: [Kind; 5] = [
        Kind::Read,
        Kind::Write,
        Kind::Append,
        Kind::Metadata,
        Kind::Tree,
    ];
}

/// The statistics of one kind of operation.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    /// Operations that were acknowledged.
    pub done: u64,
    /// Operations that were retried with the same bytes, as the library requested.
    pub again: u64,
    /// Operations whose outcome the library reported as unknown.
    pub unknown: u64,
    /// The longest time without an acknowledged operation.
    pub gap: Duration,
    /// The longest time that an operation took.
    pub slowest: Duration,
    /// A description of the slowest operation.
    pub slowest_what: String,
}

/// The outcome of an operation.
#[derive(Debug)]
pub enum Outcome<T> {
    /// The operation was acknowledged.
    Done(T),
    /// The operation may have been applied.
    Unknown,
    /// The operation failed, which is recorded as a defect.
    Failed,
}

/// The counters that all clients share.
#[derive(Debug)]
pub struct Meter {
    tallies: Mutex<Tallies>,
}

#[derive(Debug)]
struct Tallies {
    since: Instant,
    kinds: BTreeMap<Kind, Tally>,
    failures: Vec<String>,
}

#[derive(Debug, Default)]
struct Tally {
    figures: Figures,
    last: Option<Instant>,
}

impl Meter {
    /// Creates counters for these kinds.
    pub fn new(kinds: impl IntoIterator<Item = Kind>) -> Meter {
        let kinds = kinds.into_iter().map(|kind| (kind, Tally::default()));
        Meter {
            tallies: Mutex::new(Tallies {
                since: Instant::now(),
                kinds: kinds.collect(),
                failures: Vec::new(),
            }),
        }
    }

    fn tallies(&self) -> MutexGuard<'_, Tallies> {
        self.tallies.lock().expect("no holder of the lock panics")
    }

    /// Runs and times an operation. Retries it up to three times if the library requests that, because the members of
    /// its chunks changed or its session was lost.
    pub async fn measure<T, F: Future<Output = Result<T>>>(
        &self,
        kind: Kind,
        what: &str,
        op: impl Fn() -> F,
    ) -> Outcome<T> {
        let begun = Instant::now();
        let mut again = 0;
        loop {
            match op().await {
                Ok(done) => {
                    self.tallies().handle_done(kind, what, begun, again);
                    return Outcome::Done(done);
                }
                Err(error)
                    if matches!(error.code, Code::OldReceipt | Code::SessionLost) && again < 3 =>
                {
                    again += 1;
                }
                Err(error) => return self.handle_error(kind, what, begun, &error),
            }
        }
    }

    fn handle_error<T>(&self, kind: Kind, what: &str, begun: Instant, error: &Error) -> Outcome<T> {
        let took = begun.elapsed().as_secs_f64();
        let mut tallies = self.tallies();
        // A restore fails the files that are open, whether or not their last request was applied.
        let is_restored = error.code == Code::Io && error.text.contains("metadata was restored");
        if error.code == Code::UnknownOutcome || is_restored {
            tallies.kinds.entry(kind).or_default().figures.unknown += 1;
            return Outcome::Unknown;
        }
        let failure = format!("{what} failed after {took:.1} s: {error}");
        tallies.failures.push(failure);
        Outcome::Failed
    }

    /// Records a wrong result that an operation has found.
    pub fn handle_fault(&self, fault: String) {
        self.tallies().failures.push(fault);
    }

    /// Operations of a kind so far.
    pub fn done(&self, kind: Kind) -> u64 {
        self.tallies()
            .kinds
            .get(&kind)
            .map_or(0, |tally| tally.figures.done)
    }

    /// The failures so far.
    pub fn failures(&self) -> Vec<String> {
        self.tallies().failures.clone()
    }

    /// Resets the gaps and the slowest operations. The counts continue.
    pub fn begin_period(&self) {
        let mut tallies = self.tallies();
        tallies.since = Instant::now();
        for tally in tallies.kinds.values_mut() {
            tally.figures.gap = Duration::ZERO;
            tally.figures.slowest = Duration::ZERO;
            tally.last = None;
        }
    }

    /// The statistics. Gaps are those of the current period, including one in progress.
    pub fn figures(&self) -> BTreeMap<Kind, Figures> {
        let tallies = self.tallies();
        let now = Instant::now();
        let figures = |(kind, tally): (&Kind, &Tally)| {
            let mut figures = tally.figures.clone();
            figures.gap = figures.gap.max(now - tally.last.unwrap_or(tallies.since));
            (*kind, figures)
        };
        tallies.kinds.iter().map(figures).collect()
    }
}

impl Tallies {
    fn handle_done(&mut self, kind: Kind, what: &str, begun: Instant, again: u64) {
        let now = Instant::now();
        let since = self.since;
        let Tally { figures, last } = self.kinds.entry(kind).or_default();
        figures.done += 1;
        figures.again += again;
        figures.gap = figures.gap.max(now - last.unwrap_or(since));
        if now - begun > figures.slowest {
            figures.slowest = now - begun;
            figures.slowest_what = what.to_owned();
        }
        *last = Some(now);
    }
}
