//! A test's control of the hosts and the network.

use crate::kernel::address_of;
use crate::trap::with_kernel;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

/// Unoptimized futures are large.
pub const STACK_LEN: usize = 16 << 20;

/// The true time since the start of the run.
pub fn now() -> Duration {
    Duration::from_nanos(with_kernel(|kernel| kernel.now))
}

/// The quality of all links. Shares are between 0 and 1.
#[derive(Clone, Copy, Debug)]
pub struct Links {
    /// The mean delay in one direction.
    pub delay: Duration,
    /// The share of datagrams that are lost.
    pub loss: f64,
    /// The share that arrive twice.
    pub duplication: f64,
    /// The share that later ones may overtake.
    pub reordering: f64,
    /// The longest extra delay of those.
    pub lateness: Duration,
    /// The largest packet between two hosts.
    pub mtu: usize,
}

impl Default for Links {
    fn default() -> Links {
        Links {
            delay: Duration::from_micros(100),
            loss: 0.0,
            duplication: 0.0,
            reordering: 0.0,
            lateness: Duration::from_millis(20),
            mtu: 9_000,
        }
    }
}

/// Applies to the datagrams that are sent from now on.
pub fn set_links(links: Links) {
    with_kernel(|kernel| kernel.network.links = links);
}

/// How a host's process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// Unsynced data stays in the page cache, and the host reports its ports as closed.
    Kill,
    /// Unsynced data is lost or torn, and the host is silent.
    PowerCut,
}

/// A machine with one address, clock, disk and process. Threads belong to the host of the thread that starts them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(usize);

impl Host {
    /// The host of the run's first thread.
    pub const TEST: Host = Host(0);

    /// Adds a host whose clocks gain `drift_ppm` microseconds per second.
    pub fn new(name: &str, drift_ppm: i64) -> Host {
        Host(with_kernel(|kernel| kernel.add_host(name, drift_ppm)))
    }

    /// The host's name.
    pub fn name(self) -> String {
        with_kernel(|kernel| kernel.hosts[self.0].name.clone())
    }

    /// The host's address.
    pub fn ip(self) -> Ipv4Addr {
        address_of(self.0)
    }

    /// The mount point of its disk, which every host can use. A crash changes it, because RocksDB remembers the paths
    /// that are open in the real process.
    pub fn disk(self) -> PathBuf {
        Path::new("/").join(with_kernel(|kernel| kernel.hosts[self.0].mount_point()))
    }

    /// Starts a thread on it, and switches it on.
    pub fn spawn<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        with_kernel(|kernel| {
            kernel.hosts[self.0].has_power = true;
            kernel.thread().host_of_child = Some(self.0);
        });
        std::thread::Builder::new()
            .stack_size(STACK_LEN)
            .spawn(work)
            .expect("cannot start a thread")
    }

    /// Ends all its threads, without running destructors.
    pub fn crash(self, crash: Crash) {
        with_kernel(|kernel| kernel.crash(self.0, crash));
    }

    /// Stops its threads for at least this long. Its clocks go on.
    pub fn pause(self, duration: Duration) {
        with_kernel(|kernel| {
            let until = &mut kernel.hosts[self.0].paused_until;
            *until = (*until).max(kernel.now + duration.as_nanos() as u64);
        });
    }

    /// Drops its datagrams to another host for a while. A later call replaces an earlier one.
    pub fn cut(self, to: Host, duration: Duration) {
        with_kernel(|kernel| {
            kernel
                .network
                .cuts
                .insert((self.0, to.0), kernel.now + duration.as_nanos() as u64)
        });
    }

    /// Makes its link to another host lose this share of the datagrams, and carry at most `rate` bytes per second.
    pub fn degrade(self, to: Host, loss: f64, rate: Option<u64>) {
        with_kernel(|kernel| kernel.network.degraded.insert((self.0, to.0), (loss, rate)));
    }

    /// Makes its writes to files fail with this error number.
    pub fn set_write_error(self, errno: Option<i32>) {
        with_kernel(|kernel| kernel.hosts[self.0].write_error = errno);
    }

    /// Gives its disk a size, beyond which writes fail with `ENOSPC`.
    pub fn set_disk_size(self, bytes: u64) {
        with_kernel(|kernel| {
            kernel
                .files
                .set_capacity(&kernel.hosts[self.0].mount_point(), bytes)
        });
    }

    /// Sets its wall clock ahead by this much.
    pub fn set_clock_offset(self, millis: i64) {
        with_kernel(|kernel| kernel.hosts[self.0].wall_offset = millis * 1_000_000);
    }

    /// Sets how long its syncs take.
    pub fn set_sync_time(self, time: RangeInclusive<Duration>) {
        let nanos = time.start().as_nanos() as u64..=time.end().as_nanos() as u64;
        with_kernel(|kernel| kernel.hosts[self.0].sync_time = nanos);
    }

    /// Whether one of its threads waits for a sync.
    pub fn is_syncing(self) -> bool {
        with_kernel(|kernel| !kernel.syncing(self.0).is_empty())
    }
}
