//! Divides a device's bulk writes into rounds while it has small work, without IO or clock.
//!
//! A round admits a window of bytes and ends with a sync, because a small sync would otherwise have to flush those bytes
//! from the device's cache. The window is sized so that a round takes a few times as long as the shortest possible one.

use std::time::Duration;

/// The smallest window. All windows are multiples of it.
const UNIT_LEN: usize = 64 << 10;
const WINDOW_LEN_MAX: usize = 256 << 20;

/// Writes are bulk work once this many bytes have come without a pause.
const RUN_LEN_MIN: usize = 8 << 20;
const PAUSE: Duration = Duration::from_millis(250);

/// A round takes this many times the device's latency, so that syncs cost at most a quarter of the rate.
const LATENCIES_PER_ROUND: u32 = 4;

/// Shorter rounds would lose too much to thread wake-ups, and longer ones delay small writes too much.
const ROUND_MIN: Duration = Duration::from_millis(4);
const ROUND_MAX: Duration = Duration::from_millis(500);

/// Rounds grow by this fraction of the time since the latest small work, and end when that reaches `ROUNDS_FOR`. Rare
/// small work thus costs little.
const GROWTH_DIVISOR: u32 = 8;
const ROUNDS_FOR: Duration = Duration::from_secs(2);

/// The latency is the fastest of a few rounds of one unit. All processes measure it at the same multiples of the
/// interval, or each would take the others' rounds for the device's latency.
const PROBES: u8 = 4;
const PROBE_EVERY_SECONDS: u64 = 2;

/// A device whose latency allows no rounds is tried again at the next multiple of this interval.
const RETRY_EVERY_SECONDS: u64 = 30;

/// Small work saves up this much of the time that it has left unused.
const CREDIT_MAX: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// Writes are not limited.
    #[default]
    Free,
    /// A round admits this many more bytes.
    Open(usize),
    /// The round's last writer syncs, and then yields.
    Closing,
}

/// The bulk writes of one device. All times are those of the machine's monotonic clock.
#[derive(Debug, Default)]
pub struct Rounds {
    phase: Phase,
    updated_at: Duration,
    in_flight: usize,
    /// The bytes since the latest pause.
    run_len: usize,
    /// When small work last met a bulk write.
    contended_at: Option<Duration>,
    /// The bytes of this round, and the time that they have occupied the device. The first round has no window: it
    /// drains the unlimited writes.
    window: usize,
    busy: Duration,
    /// The moving average over recent rounds.
    seconds_per_byte: Option<f64>,
    latency: Duration,
    probed_in: Option<u64>,
    probes_left: u8,
    suspended_until: Duration,
    /// The time for which bulk writes may still yield.
    credit: Duration,
}

impl Rounds {
    fn advance(&mut self, now: Duration) {
        let passed = now.saturating_sub(self.updated_at);
        self.updated_at += passed;
        if self.in_flight > 0 || self.phase == Phase::Closing {
            self.busy += passed;
        } else if passed >= PAUSE {
            self.run_len = 0;
        }
    }

    fn quiet_for(&self) -> Duration {
        self.contended_at
            .map_or(ROUNDS_FOR, |at| self.updated_at.saturating_sub(at))
    }

    fn needs_rounds(&self) -> bool {
        self.run_len >= RUN_LEN_MIN
            && self.quiet_for() < ROUNDS_FOR
            && self.updated_at >= self.suspended_until
    }

    /// Records that small work was served while bulk writes were in progress.
    pub fn note_contention(&mut self, now: Duration) {
        self.contended_at = Some(now);
    }

    /// Begins a write, and returns how many of its `len` bytes are admitted. `None` if it must wait for the next round.
    pub fn admit(&mut self, len: usize, now: Duration) -> Option<usize> {
        self.advance(now);
        if !self.needs_rounds() {
            self.phase = Phase::Free;
        }
        let admitted = match self.phase {
            Phase::Free => len,
            Phase::Open(0) | Phase::Closing => return None,
            Phase::Open(left) => {
                self.phase = Phase::Open(left.saturating_sub(len));
                len.min(left)
            }
        };
        self.in_flight += 1;
        self.run_len = self.run_len.saturating_add(admitted);
        Some(admitted)
    }

    /// Ends a write. If this returns true, the caller syncs, and calls [`Rounds::synced`] and [`Rounds::reopen`].
    pub fn written(&mut self, now: Duration) -> bool {
        self.advance(now);
        self.in_flight -= 1;
        if self.phase == Phase::Free && self.needs_rounds() {
            (self.phase, self.window, self.busy) = (Phase::Open(0), 0, Duration::ZERO);
        }
        let is_last = self.phase == Phase::Open(0) && self.in_flight == 0;
        if is_last {
            self.phase = Phase::Closing;
        }
        is_last
    }

    /// Measures the round, and returns the longest time to yield. Bulk writes keep half of the device's time.
    pub fn synced(&mut self, now: Duration) -> Duration {
        self.advance(now);
        if self.window > 0 && self.probes_left > 0 {
            self.probes_left -= 1;
            self.latency = self.latency.min(self.busy);
            if self.probes_left == 0 && self.latency * LATENCIES_PER_ROUND > ROUND_MAX {
                let retry_at = (now.as_secs() + 1).next_multiple_of(RETRY_EVERY_SECONDS);
                self.suspended_until = Duration::from_secs(retry_at);
            }
        } else if self.window > 0 {
            let latest = self.busy.as_secs_f64() / self.window as f64;
            let earlier = self.seconds_per_byte.unwrap_or(latest);
            self.seconds_per_byte = Some(0.75 * earlier + 0.25 * latest);
        }
        self.credit = self.credit.min(CREDIT_MAX) + self.busy.min(ROUND_MAX);
        self.credit
    }

    /// Opens the next round, after a pause of `yielded`.
    pub fn reopen(&mut self, yielded: Duration, now: Duration) {
        self.advance(now);
        self.credit = self.credit.saturating_sub(yielded);
        if self.phase != Phase::Closing {
            return;
        }
        let interval = now.as_secs() / PROBE_EVERY_SECONDS;
        if self.probes_left == 0 && self.probed_in.replace(interval) != Some(interval) {
            (self.probes_left, self.latency) = (PROBES, ROUND_MAX);
        }
        self.window = self.next_window();
        (self.phase, self.busy) = (Phase::Open(self.window), Duration::ZERO);
    }

    fn next_window(&self) -> usize {
        if self.probes_left > 0 {
            return UNIT_LEN;
        }
        let target = (self.latency * LATENCIES_PER_ROUND).max(ROUND_MIN);
        let target = target + self.quiet_for() / GROWTH_DIVISOR;
        let len = match self.seconds_per_byte {
            Some(seconds) => (target.as_secs_f64() / seconds) as usize,
            None => RUN_LEN_MIN / 4,
        };
        len.clamp(UNIT_LEN, WINDOW_LEN_MAX) / UNIT_LEN * UNIT_LEN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const SECOND: Duration = Duration::from_secs(1);

    /// A model device with one writer that never pauses.
    #[derive(Default)]
    struct Device {
        sync: Duration,
        mib_per_second: f64,
        rounds: Rounds,
        now: Duration,
    }

    impl Device {
        fn new(sync_micros: u64, mib_per_second: f64) -> Device {
            Device {
                sync: Duration::from_micros(sync_micros),
                mib_per_second,
                ..Device::default()
            }
        }

        /// Runs for ten seconds, beside small work that takes all the time it gets, or alone. Returns the writer's share
        /// of the full rate, and the longest round.
        fn run(&mut self, has_small_work: bool) -> (f64, Duration) {
            let (began, mut opened) = (self.now, self.now);
            let (mut writing, mut longest) = (Duration::ZERO, Duration::ZERO);
            while self.now < began + 10 * SECOND {
                let len = self.rounds.admit(MIB, self.now).unwrap();
                let takes = SECOND.mul_f64(len as f64 / MIB as f64 / self.mib_per_second);
                (self.now, writing) = (self.now + takes, writing + takes);
                if has_small_work {
                    self.rounds.note_contention(self.now);
                }
                if self.rounds.written(self.now) {
                    self.now += self.sync;
                    longest = longest.max(self.now - opened);
                    let yielded = self.rounds.synced(self.now) * u32::from(has_small_work);
                    self.now += yielded;
                    if has_small_work {
                        self.rounds.note_contention(self.now);
                    }
                    self.rounds.reopen(yielded, self.now);
                    opened = self.now;
                }
            }
            (writing.div_duration_f64(self.now - began), longest)
        }
    }

    #[test]
    fn rounds_follow_the_latency_of_any_device_and_end_with_the_small_work() {
        // A hard disk, a SATA SSD, an NVMe drive, and two throttled volumes.
        for (sync, rate) in [
            (25_000, 150.0),
            (2_000, 450.0),
            (50, 3_000.0),
            (1_500, 125.0),
            (3_000, 30.0),
        ] {
            let mut device = Device::new(sync, rate);
            assert_eq!(device.run(false), (1.0, Duration::ZERO));
            device.run(true);
            let (share, longest) = device.run(true);
            assert!(share > 0.3, "{sync} µs: {share}");
            assert!(
                longest <= (7 * device.sync).max(2 * ROUND_MIN),
                "{sync} µs: {longest:?}"
            );
            assert!(device.run(false).0 > 0.9);
            assert_eq!(device.run(false), (1.0, Duration::ZERO));
        }
    }

    #[test]
    fn slow_syncs_caused_by_another_program_do_not_starve_bulk_writes() {
        let mut device = Device::new(500, 400.0);
        device.run(true);
        for sync in [50, 100, 200, 1_000] {
            device.sync = Duration::from_millis(sync);
            let share = (0..6).map(|_| device.run(true).0).sum::<f64>() / 6.0;
            assert!(share > 0.2, "{sync} ms: {share}");
        }
    }

    #[test]
    fn a_round_waits_for_all_writers_but_not_for_a_hung_one() {
        let mut rounds = Rounds::default();
        rounds.note_contention(SECOND);
        for _ in 0..12 {
            assert_eq!(rounds.admit(MIB, SECOND), Some(MIB));
        }
        for left in (0..12).rev() {
            assert_eq!(rounds.written(SECOND), left == 0);
            assert_eq!(rounds.admit(MIB, SECOND), None);
        }
        assert_eq!(rounds.admit(MIB, SECOND + ROUNDS_FOR), Some(MIB));
    }

    #[test]
    fn occasional_files_of_a_few_mib_are_not_limited() {
        let mut rounds = Rounds::default();
        for now in (0..100).map(|write| write / 4 * SECOND) {
            rounds.note_contention(now);
            assert_eq!(rounds.admit(MIB, now), Some(MIB));
            assert!(!rounds.written(now));
        }
    }
}
