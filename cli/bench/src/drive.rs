//! Runs a benchmark operation from many concurrent callers and records its latencies.

use super::cpu::Processes;
use super::events::EventCounters;
use super::report::{Figure, Work};
use anyhow::Result;
use hdrhistogram::Histogram;
use quarry_common::note;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const HOUR_MICROS: u64 = 3_600_000_000;

/// A histogram of latencies in microseconds, with three significant digits.
pub struct Latencies(Histogram<u64>);

impl Latencies {
    /// Creates an empty histogram.
    pub fn new() -> Latencies {
        // Fixed bounds keep it at about 200 KiB. Longer latencies are recorded as an hour.
        let bounds = Histogram::new_with_bounds(1, HOUR_MICROS, 3);
        Latencies(bounds.expect("the histogram bounds are valid"))
    }

    /// Records the latency of one operation.
    pub fn record(&mut self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.0.saturating_record(micros);
    }

    fn add(&mut self, other: &Latencies) {
        self.0.add(&other.0).expect("both have the same bounds");
    }

    /// Median latency in microseconds.
    pub fn p50(&self) -> u64 {
        self.0.value_at_quantile(0.5)
    }

    /// 99th percentile latency in microseconds.
    pub fn p99(&self) -> u64 {
        self.0.value_at_quantile(0.99)
    }

    /// Maximum latency in microseconds.
    pub fn max(&self) -> u64 {
        self.0.max()
    }
}

/// Measures the time, CPU time and events that operations take.
pub struct Meter {
    processes: Processes,
    counters: EventCounters,
}

impl Meter {
    /// Measures these processes, and the devices that hold the directories `disks`.
    pub fn new(processes: Processes, disks: &[PathBuf]) -> Meter {
        let counters = EventCounters::new(processes.pids(), disks);
        Meter {
            processes,
            counters,
        }
    }

    /// Describes which processes are measured.
    pub fn note(&self) -> String {
        self.processes.note()
    }

    /// Runs `count` operations, `callers` at a time. `operation` gets the caller's number and its own. `work` is the
    /// total amount, and `best` the rate that this machine could reach.
    ///
    /// # Errors
    /// The first error of any operation.
    pub async fn drive<F, W>(
        &self,
        name: &str,
        (callers, count): (u32, u64),
        work: Work,
        best: Option<f64>,
        operation: F,
    ) -> Result<Figure>
    where
        F: Fn(u32, u64) -> W + Clone + Send + 'static,
        W: Future<Output = Result<()>> + Send,
    {
        note!("{name}");
        let counted = self.counters.read();
        let before = self.processes.so_far();
        let started = Instant::now();
        let next = Arc::new(AtomicU64::new(0));
        let mut running = JoinSet::new();
        for caller in 0..callers {
            let next = next.clone();
            let operation = operation.clone();
            running.spawn(async move {
                let mut latencies = Latencies::new();
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= count {
                        return Ok::<_, anyhow::Error>(latencies);
                    }
                    let started = Instant::now();
                    operation(caller, number).await?;
                    latencies.record(started.elapsed());
                }
            });
        }
        let mut latencies = Latencies::new();
        while let Some(ended) = running.join_next().await {
            latencies.add(&ended??);
        }
        Ok(Figure {
            name: name.to_owned(),
            work,
            elapsed: started.elapsed(),
            spent: self.processes.since(before),
            events: self.counters.read().since(&counted),
            latencies,
            best,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_of_every_length_are_kept() {
        let mut latencies = Latencies::new();
        for millis in [1, 20, 3_000] {
            latencies.record(Duration::from_millis(millis));
        }
        let about = |micros: u64, wanted: u64| micros.abs_diff(wanted) * 100 < wanted;
        assert!(about(latencies.p50(), 20_000), "{}", latencies.p50());
        assert!(about(latencies.max(), 3_000_000), "{}", latencies.max());
    }
}
