//! Tracks recent failures and latencies of disks and dataservers, to choose which to avoid and which to prefer.

use quarry_common::ids::{DiskId, ServerId};
use quarry_common::retry::Backoff;
use quarry_common::wire::meta::faults::Trouble;
use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How long a disk is avoided after its first failure. Each further failure doubles it.
const AVOID_FIRST: Duration = Duration::from_millis(500);

/// The longest time that a disk is avoided after a failure.
const AVOID_LONGEST: Duration = Duration::from_secs(15);

/// How long a disk counts as full after it reported so.
const FULL_FOR: Duration = Duration::from_secs(20);

/// Minimum interval between reports of the same unresponsive dataserver.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// Number of latency samples from which the 95th percentile is taken.
const SAMPLES: usize = 128;

/// Minimum delay before a hedged read.
const HEDGE_AFTER_MIN: Duration = Duration::from_millis(100);

/// Maximum delay before a hedged read.
const HEDGE_AFTER_MAX: Duration = Duration::from_secs(2);

/// Recent observations. Their size is bounded by the number of disks in the cluster.
#[derive(Debug, Default)]
pub struct Health {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    disks: HashMap<DiskId, Disk>,
    servers: HashMap<ServerId, Duration>,
    reported_at: HashMap<(Trouble, Option<ServerId>), Instant>,
    answers: VecDeque<Duration>,
    since_computed: usize,
    hedge_after: Option<Duration>,
}

#[derive(Debug, Default)]
struct Disk {
    reads: Failures,
    writes: Failures,
    full_until: Option<Instant>,
}

/// Consecutive failures of a disk.
#[derive(Debug, Default)]
struct Failures {
    count: u32,
    avoid_until: Option<Instant>,
}

/// The kind of operation that a disk performed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoKind {
    /// A chunk read.
    Read,
    /// A chunk write.
    Write,
}

impl Disk {
    fn failures(&mut self, kind: IoKind) -> &mut Failures {
        match kind {
            IoKind::Read => &mut self.reads,
            IoKind::Write => &mut self.writes,
        }
    }
}

impl Health {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock panics")
    }

    /// Records that an operation on a disk failed.
    pub fn handle_failure(&self, disk: DiskId, kind: IoKind, now: Instant) {
        let mut state = self.state();
        let failures = state.disks.entry(disk).or_default().failures(kind);
        let pause = Backoff::new(AVOID_FIRST, AVOID_LONGEST).delay_at(failures.count);
        failures.count += 1;
        failures.avoid_until = Some(now + pause);
    }

    /// Records that a server did not reply, and returns whether to report it. Reports are rate-limited.
    pub fn handle_silence(&self, server: ServerId, now: Instant) -> bool {
        self.is_report_due((Trouble::Failed, Some(server)), REPORT_EVERY, now)
    }

    /// Returns true at most once per `interval` for each kind of report.
    pub fn is_report_due(
        &self,
        kind: (Trouble, Option<ServerId>),
        interval: Duration,
        now: Instant,
    ) -> bool {
        let mut state = self.state();
        let due = state
            .reported_at
            .get(&kind)
            .is_none_or(|at| now >= *at + interval);
        if due {
            state.reported_at.insert(kind, now);
        }
        due
    }

    /// Records that a disk reported being full.
    pub fn handle_full(&self, disk: DiskId, now: Instant) {
        self.state().disks.entry(disk).or_default().full_until = Some(now + FULL_FOR);
    }

    /// Records that an operation succeeded. A readable disk may still be full or fail writes.
    pub fn handle_success(&self, disk: DiskId, kind: IoKind) {
        let mut state = self.state();
        match (kind, state.disks.get_mut(&disk)) {
            (IoKind::Read, Some(disk)) => disk.reads = Failures::default(),
            (IoKind::Write, Some(_)) => drop(state.disks.remove(&disk)),
            (_, None) => {}
        }
    }

    /// Returns whether the disk failed recently.
    pub fn is_avoided(&self, disk: DiskId, now: Instant) -> bool {
        let state = self.state();
        let failed = |failures: &Failures| failures.avoid_until.is_some_and(|until| until > now);
        let disk = state.disks.get(&disk);
        disk.is_some_and(|disk| failed(&disk.reads) || failed(&disk.writes))
    }

    /// Returns whether the disk recently reported being full.
    pub fn is_full(&self, disk: DiskId, now: Instant) -> bool {
        let state = self.state();
        let until = state.disks.get(&disk).and_then(|disk| disk.full_until);
        until.is_some_and(|until| until > now)
    }

    /// Records the latency of a read.
    pub fn handle_answer(&self, server: ServerId, took: Duration) {
        let mut state = self.state();
        let mean = state.servers.entry(server).or_insert(took);
        *mean = (*mean * 7 + took) / 8;
        if state.answers.len() == SAMPLES {
            state.answers.pop_front();
        }
        state.answers.push_back(took);
        state.since_computed += 1;
        if state.since_computed >= SAMPLES / 8 {
            state.since_computed = 0;
            let mut sorted: Vec<Duration> = state.answers.iter().copied().collect();
            sorted.sort_unstable();
            let p95 = sorted[(sorted.len() * 95 / 100).min(sorted.len() - 1)];
            state.hedge_after = Some((p95 * 2).clamp(HEDGE_AFTER_MIN, HEDGE_AFTER_MAX));
        }
    }

    /// Returns the delay after which to send a hedged read.
    pub fn hedge_after(&self) -> Duration {
        self.state().hedge_after.unwrap_or(HEDGE_AFTER_MIN * 5)
    }

    /// Returns the server's typical read latency, if known.
    pub fn usual(&self, server: ServerId) -> Option<Duration> {
        self.state().servers.get(&server).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_fails_again_is_avoided_longer_and_one_success_clears_it() {
        let health = Health::default();
        let (disk, start) = (DiskId(1), Instant::now());
        for kind in [IoKind::Read, IoKind::Write] {
            health.handle_failure(disk, kind, start);
            assert!(health.is_avoided(disk, start));
            assert!(!health.is_avoided(disk, start + AVOID_FIRST));
            health.handle_failure(disk, kind, start);
            assert!(health.is_avoided(disk, start + AVOID_FIRST));
            health.handle_success(disk, kind);
            assert!(!health.is_avoided(disk, start));
        }
    }

    #[test]
    fn a_readable_disk_may_still_be_full_and_fail_writes() {
        let health = Health::default();
        let (disk, start) = (DiskId(1), Instant::now());
        health.handle_full(disk, start);
        health.handle_failure(disk, IoKind::Write, start);
        health.handle_success(disk, IoKind::Read);
        assert!(health.is_full(disk, start) && health.is_avoided(disk, start));
        health.handle_success(disk, IoKind::Write);
        assert!(!health.is_full(disk, start) && !health.is_avoided(disk, start));
    }

    #[test]
    fn an_unresponsive_server_is_reported_once_a_second() {
        let health = Health::default();
        let (one, start) = (ServerId(1), Instant::now());
        assert!(health.handle_silence(one, start));
        assert!(!health.handle_silence(one, start + REPORT_EVERY / 2));
        assert!(health.handle_silence(ServerId(2), start));
        assert!(health.handle_silence(one, start + REPORT_EVERY));
    }

    #[test]
    fn the_hedge_delay_exceeds_nearly_all_latencies() {
        let health = Health::default();
        for _ in 0..SAMPLES {
            health.handle_answer(ServerId(1), Duration::from_millis(300));
        }
        assert_eq!(health.hedge_after(), Duration::from_millis(600));
        for _ in 0..SAMPLES {
            health.handle_answer(ServerId(1), Duration::from_micros(300));
        }
        assert_eq!(health.hedge_after(), HEDGE_AFTER_MIN);
    }
}
