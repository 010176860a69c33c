//! Decides how much of the log to purge after a snapshot. openraft's own purging is disabled.
//!
//! openraft purges without regard to a member that is receiving an older snapshot. If the transfer takes longer than
//! the interval between snapshots, that member needs another snapshot as soon as it has installed one, for ever. So the
//! leader keeps the entries that a responsive member still needs, within a budget that protects its disk.
//!
//! While the log is archived, every member also keeps the entries of the last minute, within the same budget.

use crate::acknowledged::Acknowledged;
use crate::election::METRICS_PAUSE;
use crate::group::{RaftOptions, failed};
use crate::log::Growth;
use crate::types::Types;
use openraft::ServerState;
use quarry_common::Result;
use quarry_common::sync::lock;
use quarry_metaserver_store::DiskSpace;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch::error::RecvError;

/// The interval at which a postponed purge is reconsidered. A new snapshot is acted on at once.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// A purge is a synced write, so fewer entries than this are left for the next one.
const BATCH_ENTRIES: u64 = 64;

/// How long applied entries are kept for the archive. If it stalls for longer, it may need a new checkpoint.
const WINDOW: Duration = Duration::from_secs(60);

/// The age of [`Window::recent`]: more than an election takes, and far from being purged.
const RECENT: Duration = Duration::from_secs(15);

/// The entries that were applied recently.
#[derive(Default)]
pub(crate) struct Window {
    pub(crate) is_kept: bool,
    samples: VecDeque<Sample>,
}

struct Sample {
    at: Instant,
    /// The first entry that had not been applied.
    next: u64,
    appended_len: u64,
}

impl Window {
    /// Moves the window, which may span `len_max` bytes. Returns the first entry that must be kept.
    fn advance(&mut self, now: Sample, len_max: u64) -> u64 {
        self.samples.retain(|then| {
            now.at.duration_since(then.at) <= WINDOW
                && now.appended_len - then.appended_len <= len_max
        });
        self.samples.push_back(now);
        let oldest = self.samples.front().filter(|_| self.is_kept);
        oldest.map_or(u64::MAX, |oldest| oldest.next)
    }

    /// The first entry that was applied in the last seconds.
    pub(crate) fn recent(&self, now: Instant) -> u64 {
        let mut samples = self.samples.iter();
        let found = samples.find(|then| now.duration_since(then.at) <= RECENT);
        found.map_or(0, |then| then.next)
    }
}

/// The log at one moment. Positions are entry indexes.
struct LogState {
    /// The first entry that has not been purged.
    first: u64,
    /// The first entry that the newest snapshot does not hold.
    snapshot_end: u64,
    /// For each responsive member, the first entry that it lacks.
    needed: Vec<u64>,
    /// The first entry that the archive may need.
    window_start: u64,
    /// The bytes appended since startup.
    appended_len: u64,
    /// The free bytes on the log's disk.
    free_len: u64,
}

/// The purge policy. It does no IO.
struct Policy {
    kept_entries: u64,
    kept_len_max: u64,
    batch_entries: u64,
    /// [`LogState::appended_len`] when a member began to postpone the purge.
    held_since: Option<u64>,
}

impl Policy {
    /// The last entry to purge, if a purge is due.
    fn purge_through(&mut self, log: &LogState) -> Option<u64> {
        let mut end = log
            .snapshot_end
            .saturating_sub(self.kept_entries)
            .min(log.window_start);
        // A member that needs purged entries gets a snapshot anyway.
        let needed = log
            .needed
            .iter()
            .filter(|next| (log.first..end).contains(*next));
        match needed.min().copied() {
            None => self.held_since = None,
            Some(needed) => {
                let held_len = log.appended_len - *self.held_since.get_or_insert(log.appended_len);
                // The second bound leaves at least half of the available space free.
                if held_len <= self.kept_len_max.min(log.free_len) {
                    end = needed;
                } else if end >= log.first + self.batch_entries {
                    tracing::warn!(
                        "purging the Raft log although a metaserver is still catching up, because {} MiB were \
                         written meanwhile and {} MiB are free: it needs a new snapshot; if this repeats, give \
                         it a faster link or disk, reduce the load, or free some space here",
                        held_len >> 20,
                        log.free_len >> 20
                    );
                    self.held_since = None;
                }
            }
        }
        (end >= log.first + self.batch_entries).then(|| end - 1)
    }
}

/// Purges the log of a running member.
pub(crate) struct Retention {
    inner: openraft::Raft<Types>,
    acknowledged: Arc<Acknowledged>,
    growth: Arc<Growth>,
    dir: PathBuf,
    policy: Mutex<Policy>,
    pub(crate) window: Arc<Mutex<Window>>,
}

impl Retention {
    pub(crate) fn new(
        inner: openraft::Raft<Types>,
        acknowledged: Arc<Acknowledged>,
        growth: Arc<Growth>,
        options: &RaftOptions,
    ) -> Retention {
        Retention {
            inner,
            acknowledged,
            growth,
            dir: options.dir.clone(),
            window: Arc::default(),
            policy: Mutex::new(Policy {
                kept_entries: options.kept_entries,
                kept_len_max: options.kept_len_max,
                batch_entries: options.snapshot_entries.clamp(1, BATCH_ENTRIES),
                held_since: None,
            }),
        }
    }

    /// Purges whenever that is due, until Raft stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut metrics = self.inner.metrics();
        loop {
            let before = metrics.borrow().snapshot;
            if self.purge().await.is_err() {
                return;
            }
            let taken = async {
                while metrics.borrow_and_update().snapshot == before {
                    tokio::time::sleep(METRICS_PAUSE).await;
                    metrics.changed().await?;
                }
                Ok::<(), RecvError>(())
            };
            if let Ok(Err(_)) = tokio::time::timeout(CHECK_EVERY, taken).await {
                return;
            }
        }
    }

    /// Queues a purge in openraft, if one is due.
    ///
    /// # Errors
    /// Raft has stopped.
    pub(crate) async fn purge(&self) -> Result<()> {
        let last = {
            let mut policy = lock(&self.policy);
            let log = self.log_state(policy.kept_len_max);
            policy.purge_through(&log)
        };
        match last {
            Some(last) => self.inner.trigger().purge_log(last).await.map_err(failed),
            None => Ok(()),
        }
    }

    fn log_state(&self, kept_len_max: u64) -> LogState {
        let metrics = self.inner.metrics().borrow().clone();
        let needed = match metrics.state {
            ServerState::Leader => self.acknowledged.needed(metrics.vote, Instant::now()),
            _ => Vec::new(),
        };
        let appended_len = self.growth.total_len();
        let free_len = DiskSpace::of(&self.dir).map_or(0, |space| space.free);
        let now = Sample {
            at: Instant::now(),
            next: metrics.last_applied.map_or(0, |last| last.index + 1),
            appended_len,
        };
        LogState {
            first: metrics.purged.map_or(0, |last| last.index + 1),
            snapshot_end: metrics.snapshot.map_or(0, |last| last.index + 1),
            needed,
            window_start: lock(&self.window).advance(now, kept_len_max.min(free_len)),
            appended_len,
            free_len,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy() -> Policy {
        Policy {
            kept_entries: 100,
            kept_len_max: 5_000,
            batch_entries: 64,
            held_since: None,
        }
    }

    /// A log from entry 1,000 on, with a snapshot of the entries before 2,100.
    fn log(needed: &[u64], appended_len: u64) -> LogState {
        LogState {
            first: 1_000,
            snapshot_end: 2_100,
            needed: needed.to_vec(),
            window_start: u64::MAX,
            appended_len,
            free_len: u64::MAX,
        }
    }

    #[test]
    fn entries_that_a_member_needs_are_kept() {
        let through = |needed: &[u64]| policy().purge_through(&log(needed, 0));
        assert_eq!(through(&[]), Some(1_999));
        assert_eq!(through(&[2_500]), Some(1_999));
        assert_eq!(through(&[2_500, 1_500]), Some(1_499));
        assert_eq!(through(&[1_000]), None);
        assert_eq!(through(&[1_010]), None, "too few for a purge");
        assert_eq!(through(&[999]), Some(1_999), "it needs a snapshot anyway");
    }

    #[test]
    fn the_archive_keeps_a_minute_of_entries_within_the_budget() {
        let (start, mut window) = (Instant::now(), Window::default());
        let mut through = |is_kept, seconds, next, appended_len| {
            window.is_kept = is_kept;
            let at = start + Duration::from_secs(seconds);
            let window_start = window.advance(
                Sample {
                    at,
                    next,
                    appended_len,
                },
                5_000,
            );
            policy().purge_through(&LogState {
                window_start,
                ..log(&[], 0)
            })
        };
        assert_eq!(through(false, 0, 1_100, 0), Some(1_999));
        assert_eq!(through(true, 60, 1_200, 100), Some(1_099));
        assert_eq!(through(true, 61, 1_300, 200), Some(1_199));
        assert_eq!(through(true, 62, 2_500, 5_150), Some(1_299));
    }

    #[test]
    fn a_member_cannot_keep_more_than_the_budget() {
        let mut policy = policy();
        assert_eq!(policy.purge_through(&log(&[1_000], 10_000)), None);
        assert_eq!(policy.purge_through(&log(&[1_000], 15_000)), None);
        assert_eq!(policy.purge_through(&log(&[1_000], 15_001)), Some(1_999));
        assert_eq!(
            policy.purge_through(&log(&[1_000], 20_000)),
            None,
            "a new budget"
        );
        let nearly_full = LogState {
            free_len: 999,
            ..log(&[1_000], 21_000)
        };
        assert_eq!(policy.purge_through(&nearly_full), Some(1_999));
    }
}
