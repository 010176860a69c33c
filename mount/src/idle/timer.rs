//! Decides when a mount is idle. This module performs no IO and reads no clock.
//!
//! Keeping the caches costs pings, and dropping them costs requests if the mount is used again. The
//! mount cannot see the kernel's cache hits, so it waits the longer, the more it would have to fetch
//! again.

use std::time::{Duration, Instant};

/// The quiet time for each cached inode. A ping is sent every 200 ms, and listings fetch several
/// inodes with each request.
const QUIET_PER_INODE: Duration = Duration::from_millis(50);

/// The shortest quiet time. It far exceeds the time in which the kernel processes a reply.
const QUIET_MIN: Duration = Duration::from_secs(5);

/// The longest quiet time, and so the longest time that an idle mount holds registrations.
const QUIET_MAX: Duration = Duration::from_secs(300);

/// A mount's activity at one time.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The number of requests so far.
    pub requests: u64,
    /// A request is in flight, or a file is open for reading.
    pub is_busy: bool,
    /// The number of inodes in the metadata cache.
    pub cached_inodes: usize,
}

/// Measures how long a mount has been quiet.
#[derive(Debug)]
pub struct IdleTimer {
    requests: Option<u64>,
    quiet_since: Instant,
}

impl IdleTimer {
    /// Creates a timer for a mount that is active now.
    pub fn new(now: Instant) -> IdleTimer {
        IdleTimer {
            requests: None,
            quiet_since: now,
        }
    }

    /// Records a sample, and returns whether the mount has been quiet for long enough.
    pub fn is_idle(&mut self, sample: Sample, now: Instant) -> bool {
        if sample.is_busy || self.requests != Some(sample.requests) {
            (self.requests, self.quiet_since) = (Some(sample.requests), now);
        }
        let inodes = u32::try_from(sample.cached_inodes).unwrap_or(u32::MAX);
        let needed = (QUIET_PER_INODE * inodes).clamp(QUIET_MIN, QUIET_MAX);
        now.saturating_duration_since(self.quiet_since) >= needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::limits::INVALIDATION_PING_INTERVAL;

    /// The second at which a mount becomes idle, if it does within ten minutes.
    fn idle_at(sample_at: impl Fn(u64) -> Sample) -> Option<u64> {
        let start = Instant::now();
        let mut timer = IdleTimer::new(start);
        (0..600)
            .find(|second| timer.is_idle(sample_at(*second), start + Duration::from_secs(*second)))
    }

    fn quiet(cached_inodes: usize) -> Sample {
        Sample {
            requests: 7,
            is_busy: false,
            cached_inodes,
        }
    }

    #[test]
    fn a_larger_cache_is_kept_longer() {
        let idle = [0, 100, 1_000, 6_000, usize::MAX].map(|inodes| idle_at(|_| quiet(inodes)));
        assert_eq!(idle, [5, 5, 50, 300, 300].map(Some));
    }

    #[test]
    fn requests_and_open_readers_restart_the_timer() {
        let requests_until_40 = |second: u64| Sample {
            requests: second.min(40) / 4,
            ..quiet(0)
        };
        assert_eq!(idle_at(requests_until_40), Some(45));
        let busy_until_40 = |second| Sample {
            is_busy: second <= 40,
            ..quiet(0)
        };
        assert_eq!(idle_at(busy_until_40), Some(45));
    }

    #[test]
    fn of_5_000_mounts_only_the_busy_ones_keep_pinging() {
        let (mounts, busy) = (5_000, 10);
        let idle_times = (0..mounts).map(|mount| {
            idle_at(|second| Sample {
                requests: if mount < busy { second } else { 0 },
                ..quiet(mount * 10)
            })
        });
        let idle_times: Vec<Option<u64>> = idle_times.collect();
        let pings_per_second = |second| {
            let has_stream = |idle_at: &&Option<u64>| idle_at.is_none_or(|at| second < at);
            let streams = idle_times.iter().filter(has_stream).count() as u128;
            streams * 1_000 / INVALIDATION_PING_INTERVAL.as_millis()
        };
        assert_eq!(pings_per_second(0), 25_000);
        assert_eq!(pings_per_second(300), 50);
    }
}
