//! Decides how much of the log to purge after a snapshot. openraft's own purging is disabled.
//!
//! openraft purges without regard to a member that is receiving an older snapshot. If the transfer takes longer than
//! the interval between snapshots, that member needs another snapshot as soon as it has installed one, for ever. So the
//! leader keeps the entries that a responsive member still needs, within a budget that protects its disk.
//!
//! While the log is archived, every member also keeps the entries of the last minute, within the same budget. With a
//! large state it keeps half an hour of them, so that a member that reboots needs no snapshot, under any leader.

use crate::acknowledged::Acknowledged;
use crate::election::METRICS_PAUSE;
use crate::group::{RaftOptions, failed};
use crate::log::Growth;
use crate::machine::StateSize;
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

/// From this size on, a state is costly to send.
const LARGE_STATE_LEN: u64 = 256 << 20;

/// How long entries of a large state are kept for an absent member. Every start reads the whole log, hence the limit.
const ABSENCE: Duration = Duration::from_secs(1_800);
const ABSENCE_LEN_MAX: u64 = 1 << 30;

/// The entries that were applied recently.
#[derive(Default)]
pub(crate) struct Window {
    pub(crate) is_kept: bool,
    samples: VecDeque<Sample>,
}

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    /// The first entry that had not been applied.
    next: u64,
    appended_len: u64,
}

impl Window {
    /// Moves the window, which may cover `span` and `len_max` bytes. Returns the first entry that must be kept.
    fn advance(&mut self, now: Sample, span: Duration, len_max: u64) -> u64 {
        self.samples.retain(|then| {
            now.at.duration_since(then.at) <= span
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
    /// The first entry that the archive or an absent member may need.
    window_start: u64,
    /// The bytes appended since startup.
    appended_len: u64,
    /// The free bytes on the log's disk.
    free_len: u64,
    /// The bytes of the state if it is large, and otherwise 0.
    large_len: u64,
}

/// The purge policy. It does no IO.
struct Policy {
    kept_entries: u64,
    kept_len_max: u64,
    batch_entries: u64,
    /// The end of each purge that a member postpones, with [`LogState::appended_len`] when it became due.
    postponed: VecDeque<(u64, u64)>,
    absence: Window,
}

impl Policy {
    /// The first entry that is kept for members that are absent.
    fn kept_for_absent(&mut self, now: Sample, large_len: u64, free_len: u64) -> u64 {
        // A restore keeps no entries, and waits for their purge.
        self.absence.is_kept = large_len > 0 && self.kept_entries > 0;
        let len_max = (large_len.min(free_len) / 4).min(ABSENCE_LEN_MAX);
        self.absence.advance(now, ABSENCE, len_max)
    }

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
            None => self.postponed.clear(),
            Some(needed) => {
                // A member that advances is charged only for the entries that it still holds back.
                self.postponed.retain(|(end, _)| *end > needed);
                if self.postponed.back().is_none_or(|(last, _)| *last < end) {
                    self.postponed.push_back((end, log.appended_len));
                }
                let held_len = log.appended_len - self.postponed[0].1;
                // The second bound leaves at least half of the available space free.
                if held_len <= self.kept_len_max.max(2 * log.large_len).min(log.free_len) {
                    end = needed;
                } else if end >= log.first + self.batch_entries {
                    tracing::warn!(
                        "purging the Raft log although a metaserver is still catching up, because {} MiB were \
                         written meanwhile and {} MiB are free: it needs a new snapshot; if this repeats, give \
                         it a faster link or disk, reduce the load, or free some space here",
                        held_len >> 20,
                        log.free_len >> 20
                    );
                    self.postponed.clear();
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
    state: StateSize,
    dir: PathBuf,
    policy: Mutex<Policy>,
    pub(crate) window: Arc<Mutex<Window>>,
}

impl Retention {
    pub(crate) fn new(
        inner: openraft::Raft<Types>,
        acknowledged: Arc<Acknowledged>,
        growth: Arc<Growth>,
        state: StateSize,
        options: &RaftOptions,
    ) -> Retention {
        Retention {
            inner,
            acknowledged,
            growth,
            state,
            dir: options.dir.clone(),
            window: Arc::default(),
            policy: Mutex::new(Policy {
                kept_entries: options.kept_entries,
                kept_len_max: options.kept_len_max,
                batch_entries: options.snapshot_entries.clamp(1, BATCH_ENTRIES),
                postponed: VecDeque::new(),
                absence: Window::default(),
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
            let log = self.log_state(&mut policy);
            policy.purge_through(&log)
        };
        match last {
            Some(last) => self.inner.trigger().purge_log(last).await.map_err(failed),
            None => Ok(()),
        }
    }

    fn log_state(&self, policy: &mut Policy) -> LogState {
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
        let large_len = self
            .state
            .on_disk()
            .filter(|len| *len >= LARGE_STATE_LEN)
            .unwrap_or(0);
        let archived = lock(&self.window).advance(now, WINDOW, policy.kept_len_max.min(free_len));
        LogState {
            large_len,
            first: metrics.purged.map_or(0, |last| last.index + 1),
            snapshot_end: metrics.snapshot.map_or(0, |last| last.index + 1),
            needed,
            window_start: archived.min(policy.kept_for_absent(now, large_len, free_len)),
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
            postponed: VecDeque::new(),
            absence: Window::default(),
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
            large_len: 0,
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
                WINDOW,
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

    #[test]
    fn a_member_that_advances_is_not_cut_off() {
        let mut policy = policy();
        for round in 0..20 {
            let needed = 1_500 + 1_000 * round;
            let log = LogState {
                snapshot_end: needed + 3_000,
                ..log(&[needed], 2_000 * round)
            };
            assert_eq!(policy.purge_through(&log), Some(needed - 1));
        }
    }

    #[test]
    fn the_budget_grows_with_the_state() {
        let mut policy = policy();
        let mut through = |len| {
            policy.purge_through(&LogState {
                large_len: 50_000,
                ..log(&[1_000], len)
            })
        };
        assert_eq!(
            [through(0), through(100_000), through(100_001)],
            [None, None, Some(1_999)]
        );
    }

    #[test]
    fn a_large_state_keeps_entries_for_a_member_that_reboots() {
        let (start, mut policy) = (Instant::now(), policy());
        let mut first = |seconds, appended_len, large_len| {
            let at = start + Duration::from_secs(seconds);
            policy.kept_for_absent(
                Sample {
                    at,
                    next: seconds,
                    appended_len,
                },
                large_len,
                u64::MAX,
            )
        };
        assert_eq!(first(0, 0, 0), u64::MAX);
        assert_eq!(first(600, 500, 4_000), 0);
        assert_eq!(first(700, 1_001, 4_000), 600);
        assert_eq!(first(2_401, 1_001, 4_000), 700);
    }
}
