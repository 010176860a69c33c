//! The speed of a scrub's reads: full speed while the dataserver is idle, and a small share of the disk otherwise.

use crate::node::Node;
use quarry_common::{Code, Error, Result};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The dataserver is idle once none of its disks was used for this long.
const IDLE_AFTER: Duration = Duration::from_millis(750);

/// While it is in use, a scrub occupies its disk for at most one part in this many of the time.
const SHARE: u32 = 12;

/// The most bytes per second that a scrub reads from a disk in use, which limits the CPU time on fast disks.
const BUSY_BYTES_PER_SECOND: u64 = 32 << 20;

/// The interval at which a pause checks for idleness and shutdown.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Notices whether clients or repair are using the dataserver.
#[derive(Clone, Copy, Debug)]
pub struct Activity {
    io_count: u64,
    changed_at: Option<Instant>,
    checked_at: Instant,
}

impl Activity {
    /// Assumes that the dataserver was idle so far.
    pub fn new() -> Activity {
        Activity {
            io_count: 0,
            changed_at: None,
            checked_at: Instant::now(),
        }
    }

    /// Whether any disk was used recently.
    pub fn is_busy(&mut self, node: &Node) -> bool {
        let now = Instant::now();
        let io_count = node.disks.list().iter().map(|disk| disk.io_count()).sum();
        if io_count != self.io_count {
            // The IO happened at some time since the last check. If it goes on, the next check sees it.
            (self.io_count, self.changed_at) = (io_count, Some(self.checked_at));
        }
        self.checked_at = now;
        self.changed_at.is_some_and(|at| now - at < IDLE_AFTER)
    }
}

/// The limits of a scrub on a disk that is in use.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The rate below which the disk would miss its interval. It overrides the other limits.
    needed_bytes_per_second: u64,
}

impl Limits {
    /// The limits for a disk on which `len` bytes must be read within `interval`.
    pub fn new(len: u64, interval: Duration) -> Limits {
        // A round takes eight tenths of the interval, and each slice must fit into its share of that.
        let seconds = (interval.as_secs() * 7 / 10).max(1);
        Limits {
            needed_bytes_per_second: (len / seconds).max(1),
        }
    }

    /// The pause after reading and verifying `len` bytes, which took `took`.
    fn pause(self, len: u64, took: Duration) -> Duration {
        let at = |rate: u64| Duration::from_secs_f64(len as f64 / rate as f64);
        let gentle = at(BUSY_BYTES_PER_SECOND).max(took * SHARE);
        gentle
            .min(at(self.needed_bytes_per_second))
            .saturating_sub(took)
    }
}

/// Paces the reads of one step, on a thread that may sleep.
pub struct Pacer<'a> {
    /// The dataserver.
    pub node: &'a Node,
    /// Whether it is in use.
    pub activity: &'a mut Activity,
    /// The limits while it is.
    pub limits: Limits,
    /// Signals the shutdown.
    pub stop: &'a CancellationToken,
}

impl Pacer<'_> {
    /// Pauses after `len` bytes that took `took`, for as long as the limits ask and the dataserver is in use.
    ///
    /// # Errors
    /// `Stopping` after a shutdown was requested.
    pub fn pause(&mut self, len: u64, took: Duration) -> Result<()> {
        let until = Instant::now() + self.limits.pause(len, took);
        loop {
            if self.stop.is_cancelled() {
                return Err(Error::new(Code::Stopping, "this dataserver is stopping"));
            }
            let now = Instant::now();
            if !self.activity.is_busy(self.node) || now >= until {
                return Ok(());
            }
            std::thread::sleep(CHECK_EVERY.min(until - now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_disk_is_read_gently_unless_the_interval_needs_more() {
        let rate = |disk_len: u64, read_ms: u64| {
            let limits = Limits::new(disk_len, Duration::from_secs(14 * 24 * 3600));
            let took = Duration::from_millis(read_ms);
            (4.0 / (took + limits.pause(4 << 20, took)).as_secs_f64()).round() as u64
        };
        assert_eq!(rate(1 << 40, 2), 32, "MiB/s on flash");
        assert_eq!(rate(1 << 40, 30), 11, "on a hard disk");
        assert_eq!(rate(20 << 40, 30), 25, "on a large hard disk");
        assert_eq!(rate(20 << 40, 400), 10, "on one that is too slow: no pause");
        assert_eq!(rate(0, 2), 32);
    }
}
