//! The simulated machines, with their clocks and crashes.

use super::{Kernel, SECOND};
use crate::Crash;
use rand::RngExt;
use std::ops::RangeInclusive;

/// The initial readings of the clocks.
const WALL_START: u64 = 1_800_000_000 * SECOND;
const UPTIME_START: u64 = 1_000_000 * SECOND;

pub struct HostState {
    pub name: String,
    /// The number of crashes so far.
    pub boot: u32,
    pub has_power: bool,
    pub paused_until: u64,
    pub wall_offset: i64,
    pub write_error: Option<i32>,
    pub sync_time: RangeInclusive<u64>,
    drift_ppm: i64,
}

impl HostState {
    /// The name of its disk's mount point in `/`.
    pub fn mount_point(&self) -> String {
        format!("{}.{}", self.name, self.boot)
    }

    /// The time after which this host's clock has advanced by at least `duration`.
    pub fn true_duration(&self, duration: u64) -> u64 {
        (duration as f64 / (1.0 + self.drift_ppm as f64 / 1e6)) as u64 + 1_000
    }
}

impl Kernel {
    pub fn add_host(&mut self, name: &str, drift_ppm: i64) -> usize {
        let host = HostState {
            name: name.to_owned(),
            boot: 0,
            has_power: true,
            paused_until: 0,
            wall_offset: 0,
            write_error: None,
            sync_time: 100_000..=2_000_000,
            drift_ppm,
        };
        self.files.mount(&host.mount_point());
        self.hosts.push(host);
        self.hosts.len() - 1
    }

    /// The caller's host.
    pub(super) fn host(&self) -> &HostState {
        &self.hosts[self.threads.all[self.threads.current].host]
    }

    pub(super) fn clock(&self, id: libc::clockid_t) -> u64 {
        let host = self.host();
        let start = match id {
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => {
                WALL_START.saturating_add_signed(host.wall_offset)
            }
            _ => UPTIME_START,
        };
        start + (self.now as f64 * (1.0 + host.drift_ppm as f64 / 1e6)) as u64
    }

    /// The threads of a host that wait for a sync.
    pub fn syncing(&self, host: usize) -> Vec<usize> {
        let all = &self.threads.all;
        (0..all.len())
            .filter(|&at| all[at].host == host && all[at].sync.is_some())
            .collect()
    }

    pub fn crash(&mut self, index: usize, crash: Crash) {
        assert_ne!(index, 0, "the test's own host cannot crash");
        let host = &mut self.hosts[index];
        let former = host.mount_point();
        host.boot += 1;
        (host.has_power, host.paused_until) = (crash == Crash::Kill, 0);
        let power_cut = (crash == Crash::PowerCut).then(|| self.random.random());
        self.files.remount(&former, &host.mount_point(), power_cut);
        self.network.close_ports(index);
        for thread in self.syncing(index) {
            self.threads.wake(thread);
        }
    }
}
