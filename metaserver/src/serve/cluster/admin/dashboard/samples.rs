//! Combines the leader's request counters and the dataservers' reports into a history of the cluster's load.

use crate::serve::cluster::ClusterService;
use quarry_common::sync::lock;
use quarry_common::time::Nanos;
use quarry_common::trace::Class;
use quarry_common::wire::meta::dashboard::{Latency, SAMPLES_MAX, Sample};
use quarry_common::wire::meta::workers::Traffic;
use quarry_monitor::Histogram;
use std::collections::VecDeque;
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

/// The recent samples of this metaserver's time as the leader.
#[derive(Default)]
pub(super) struct History {
    samples: VecDeque<Sample>,
    /// The counters at the end of the last interval.
    previous: Option<Counters>,
}

/// This metaserver's requests since its start.
struct Counters {
    at: Instant,
    reads: Histogram,
    writes: Histogram,
}

impl History {
    /// The samples that are newer than `time`.
    pub(in crate::serve::cluster) fn after(&self, time: Nanos) -> Vec<Sample> {
        let newer = self.samples.iter().filter(|sample| sample.at > time);
        newer.copied().collect()
    }

    /// Ends an interval. `sample` has everything but the metadata requests.
    fn push(&mut self, mut sample: Sample, counters: Counters) {
        if let Some(previous) = &self.previous {
            let interval = counters.at.saturating_duration_since(previous.at);
            let mut requests = counters.reads.since(&previous.reads);
            let writes = counters.writes.since(&previous.writes);
            sample.meta_reads = rate(requests.count(), interval);
            sample.meta_writes = rate(writes.count(), interval);
            requests.add(&writes);
            sample.meta_latency = latency(&requests);
            if self.samples.len() == SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back(sample);
        }
        self.previous = Some(counters);
    }
}

fn rate(count: u64, interval: Duration) -> f64 {
    if interval.is_zero() { 0.0 } else { count as f64 / interval.as_secs_f64() }
}

fn latency(requests: &Histogram) -> Option<Latency> {
    Some(Latency {
        p50: requests.quantile(0.5)?,
        p99: requests.quantile(0.99)?,
    })
}

/// Adds up rates instead of counts, because each dataserver has intervals of its own.
fn sum_of(reports: &[Traffic]) -> Sample {
    let mut sample = Sample::default();
    let mut requests = Histogram::default();
    for traffic in reports {
        let interval = Duration::from_millis(traffic.interval_ms);
        sample.read_bytes += rate(traffic.read_bytes, interval);
        sample.written_bytes += rate(traffic.written_bytes, interval);
        sample.data_ops += rate(traffic.requests, interval);
        requests.add(&Histogram::from_counts(&traffic.latency));
    }
    sample.data_latency = latency(&requests);
    sample
}

impl ClusterService {
    pub(super) fn load_history(&self) -> MutexGuard<'_, History> {
        lock(&self.state.dashboard.history)
    }

    /// Adds a sample from the dataservers' current reports.
    pub(in crate::serve::cluster) fn sample_load(&self, reports: &[Traffic]) {
        let map = self.map();
        let repair_bytes = self.health().copy_rate(&map) as f64;
        let sample = Sample {
            at: self.clock.now(),
            repair_bytes,
            ..sum_of(reports)
        };
        let counters = Counters {
            at: Instant::now(),
            reads: self.request_metrics.latency(Class::Read),
            writes: self.request_metrics.latency(Class::Write),
        };
        self.load_history().push(sample, counters);
    }

    /// Forgets the samples, because another metaserver leads.
    pub(in crate::serve::cluster) fn forget_load(&self) {
        *self.load_history() = History::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn histogram(count: u64, each: Duration) -> Histogram {
        let mut histogram = Histogram::default();
        (0..count).for_each(|_| histogram.observe(each));
        histogram
    }

    #[test]
    fn dataservers_are_added_up_whatever_their_intervals() {
        let traffic = |interval_ms, requests, each| Traffic {
            interval_ms,
            read_bytes: 4_000,
            written_bytes: 8_000,
            requests,
            latency: histogram(requests, each).counts(),
        };
        let fast = traffic(2_000, 90, Duration::from_micros(200));
        let slow = traffic(4_000, 10, Duration::from_secs(1));
        let sample = sum_of(&[fast, slow, Traffic::default()]);
        assert_eq!(
            (sample.read_bytes, sample.written_bytes),
            (3_000.0, 6_000.0)
        );
        assert_eq!(sample.data_ops, 47.5);
        let Latency { p50, p99 } = sample.data_latency.unwrap();
        assert!(p50 < Duration::from_millis(1) && p99 > Duration::from_millis(100));
        assert_eq!(sum_of(&[]).data_latency, None);
    }

    #[test]
    fn a_sample_counts_only_its_interval_and_the_history_is_bounded() {
        let (mut history, start) = (History::default(), Instant::now());
        let last = SAMPLES_MAX as u64 + 10;
        for tick in 0..=last {
            let counters = Counters {
                at: start + Duration::from_secs(2 * tick),
                reads: histogram(100 + tick.min(last - 1), Duration::from_millis(1)),
                writes: histogram(100, Duration::from_millis(1)),
            };
            let at = Nanos(tick as i64);
            history.push(
                Sample {
                    at,
                    ..Sample::default()
                },
                counters,
            );
        }
        assert_eq!(history.after(Nanos(0)).len(), SAMPLES_MAX);
        let newest = history.after(Nanos(last as i64 - 2));
        assert_eq!((newest[0].meta_reads, newest[0].meta_writes), (0.5, 0.0));
        assert!(newest[0].meta_latency.is_some() && newest[1].meta_latency.is_none());
    }
}
