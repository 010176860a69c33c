//! The budget of one disk, without IO or clock.
//!
//! The disk's *load* is the recent fraction of the time in which it had a client's request. Background work gets a
//! *share* of the time, which falls from all of it without load to the pace under heavy load. A transfer is charged the
//! time that it takes, so the share is the same on fast and slow hardware, and a congested network counts too.

use quarry_common::wire::meta::workers::SharedUsage;
use std::time::Duration;

/// The time constant of the load's moving average, in seconds.
const LOAD_SECONDS: f64 = 3.0;

/// From this load on, background work gets only its pace.
const HEAVY_LOAD: f64 = 0.5;

/// Above this share, nothing is limited or charged.
const UNLIMITED_SHARE: f64 = 0.995;

/// This many disks on one device or core keep their whole share, because one job occupies several disks at once.
const DISKS_PER_SHARE: f64 = 4.0;

/// A disk saves up its share of this many seconds, which covers the delay of a waiting job.
const CREDIT_SECONDS: f64 = 0.5;

/// The longest rest in seconds, before crowding. A transfer only earns a longer one if it has waited for a timeout.
const REST_SECONDS_MAX: f64 = 120.0;

/// Transfers start until this many bytes are under way, so that small chunks share their syncs. The limit rises as the
/// clients' part of the time falls below `WIDENS_BELOW`.
const BURST_LEN: f64 = (8 << 20) as f64;
const WIDENS_BELOW: f64 = 0.8;

/// Admitted bytes count as under way for this long before their transfer begins.
const RESERVED_FOR: Duration = Duration::from_millis(250);

/// Admitted bytes beyond this belong to jobs that have failed.
const ADMITTED_LEN_MAX: u64 = 512 << 20;

/// The limits of the delay after a refusal. The load or the pace may change meanwhile.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// The time that one disk has for background work. All times count from the same arbitrary start.
#[derive(Clone, Debug, Default)]
pub struct DiskBudget {
    updated_at: Duration,
    /// The clients' requests in progress.
    requests: u32,
    load: f64,
    /// The load and the number of disks on its device, or on each core of its computer if that is more.
    shared_load: f64,
    shared_by: f64,
    /// The pace of the latest job that asked, in percent.
    pace: u8,
    /// The seconds that background work may still use. Negative while it rests.
    balance: f64,
    /// Admitted bytes whose transfer has not begun, and the recent ones among them.
    admitted: u64,
    reserved: u64,
    reserved_until: Duration,
    /// The bytes of the charged transfers in progress.
    running: u64,
}

impl DiskBudget {
    /// The factor by which the disk rests longer because it shares its hardware.
    fn crowding(&self) -> f64 {
        (self.shared_by / DISKS_PER_SHARE).max(1.0)
    }

    fn share(&self) -> f64 {
        let load = self.load.max(self.shared_load);
        let pressure = (load / HEAVY_LOAD).min(1.0);
        let rest = pressure * (1.0 - f64::from(self.pace.clamp(1, 100)) / 100.0);
        (1.0 - rest) / (1.0 - rest + rest * self.crowding())
    }

    fn advance(&mut self, now: Duration) {
        let seconds = now.saturating_sub(self.updated_at).as_secs_f64();
        self.updated_at = self.updated_at.max(now);
        let used_by_clients = match (self.requests, self.running) {
            (0, _) => 0.0,
            (_, 0) => 1.0,
            // Otherwise the time that clients wait for background work would count as their load.
            _ => 0.5,
        };
        self.load =
            used_by_clients + (self.load - used_by_clients) * (-seconds / LOAD_SECONDS).exp();
        let share = self.share();
        let spent = if self.running > 0 { seconds } else { 0.0 };
        let debt_max = REST_SECONDS_MAX * self.crowding() * share;
        self.balance = if share > UNLIMITED_SHARE {
            0.0
        } else {
            (self.balance + seconds * share - spent).clamp(-debt_max, CREDIT_SECONDS * share)
        };
        if now >= self.reserved_until {
            self.reserved = 0;
        }
    }

    /// Records that a client's request begins.
    pub fn begin_request(&mut self, now: Duration) {
        self.advance(now);
        self.requests += 1;
    }

    /// Records that it ends.
    pub fn end_request(&mut self, now: Duration) {
        self.advance(now);
        self.requests -= 1;
    }

    /// Adds the estimated time of a client's reads that bypass the dataserver.
    pub fn add_load(&mut self, time: Duration, now: Duration) {
        self.advance(now);
        self.load = (self.load + time.as_secs_f64() / LOAD_SECONDS).min(1.0);
    }

    /// This disk's part in the usage of a device or a computer.
    pub fn usage(&mut self, key: u64, now: Duration) -> SharedUsage {
        self.advance(now);
        let load = (self.load * 1_000.0) as u32;
        SharedUsage {
            key,
            load,
            disks: 1,
        }
    }

    /// Takes the total usage of the disk's device and of its computer.
    pub fn set_shared(&mut self, device: SharedUsage, computer: SharedUsage, cores: usize) {
        let larger = |device: u32, computer: u32| {
            f64::from(device).max(f64::from(computer) / cores.max(1) as f64)
        };
        // The disk's own load is more recent.
        let device_load = if device.disks > 1 { device.load } else { 0 };
        self.shared_load = larger(device_load, computer.load) / 1_000.0;
        self.shared_by = larger(device.disks, computer.disks);
    }

    /// Admits a job that transfers `len` bytes, and has `pace` percent of the time under heavy load.
    ///
    /// # Errors
    /// The delay after which to ask again.
    pub fn admit(&mut self, len: u32, pace: u8, now: Duration) -> Result<(), Duration> {
        // The time so far counts at the previous pace.
        self.advance(now);
        self.pace = pace;
        let share = self.share();
        let is_full = || {
            (self.running + self.reserved) as f64
                >= BURST_LEN * (WIDENS_BELOW / (1.0 - share)).max(1.0)
        };
        if share <= UNLIMITED_SHARE && (self.balance < 0.0 || is_full()) {
            let rest = Duration::from_secs_f64(self.balance.min(0.0).abs() / share);
            return Err(rest.clamp(RETRY_MIN, RETRY_MAX));
        }
        self.admitted = (self.admitted + u64::from(len)).min(ADMITTED_LEN_MAX);
        if self.reserved == 0 {
            self.reserved_until = now + RESERVED_FOR;
        }
        self.reserved += u64::from(len);
        Ok(())
    }

    /// Takes back an admission.
    pub fn cancel(&mut self, len: u32) {
        self.admitted = self.admitted.saturating_sub(len.into());
        self.reserved = self.reserved.saturating_sub(len.into());
    }

    /// Records that a transfer for a server begins, and returns the bytes that are charged. Transfers are charged only
    /// while admitted bytes are left, so that work outside the budget cannot starve the work within it.
    pub fn begin_transfer(&mut self, len: u32, now: Duration) -> u32 {
        self.advance(now);
        let charged = if self.admitted > 0 { len } else { 0 };
        self.cancel(charged);
        self.running += u64::from(charged);
        charged
    }

    /// Records that it ends.
    pub fn end_transfer(&mut self, charged: u32, now: Duration) {
        self.advance(now);
        self.running -= u64::from(charged);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn under_heavy_load() -> DiskBudget {
        let mut budget = DiskBudget::default();
        budget.begin_request(Duration::ZERO);
        budget
    }

    #[test]
    fn the_pace_is_the_same_share_of_slow_and_fast_hardware() {
        for (len, millis) in [(4_096, 10), (4_096, 500), (64 << 20, 30), (64 << 20, 4_000)] {
            for pace in [5, 50, 100] {
                let (mut budget, takes) = (under_heavy_load(), Duration::from_millis(millis));
                let (mut now, mut busy) = (MINUTE, Duration::ZERO);
                while now < 31 * MINUTE {
                    if let Err(delay) = budget.admit(len, pace, now) {
                        now += delay;
                        continue;
                    }
                    let charged = budget.begin_transfer(len, now);
                    (now, busy) = (now + takes, busy + takes);
                    budget.end_transfer(charged, now);
                }
                let percent = 100.0 * busy.div_duration_f64(30 * MINUTE);
                assert!(
                    (percent - f64::from(pace)).abs() < 0.5,
                    "{len} B in {millis} ms at {pace}%: {percent}"
                );
            }
        }
    }

    #[test]
    fn a_rest_ends_when_the_clients_stop_or_the_pace_is_raised() {
        let mut budget = under_heavy_load();
        budget.admit(1, 1, MINUTE).unwrap();
        let charged = budget.begin_transfer(1, MINUTE);
        budget.end_transfer(charged, 2 * MINUTE);
        assert!(budget.admit(1, 1, 3 * MINUTE).is_err());
        assert!(budget.clone().admit(1, 100, 3 * MINUTE).is_ok());
        budget.end_request(3 * MINUTE);
        assert!(budget.admit(1, 1, 3 * MINUTE + MINUTE / 6).is_ok());
    }

    #[test]
    fn work_outside_the_budget_starves_no_job() {
        let mut budget = under_heavy_load();
        assert_eq!(budget.begin_transfer(64 << 20, MINUTE), 0);
        assert!(budget.admit(64 << 20, 5, 2 * MINUTE).is_ok());
    }
}
