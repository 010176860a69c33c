//! Decides which short writes are staged: sent inline with their commit, for the leader to move to a chunk later.
//!
//! That saves the writer one of two waits. A move costs several commands per window of 64 MiB, so staging pays only
//! where short commits are frequent, or where the cluster is distant.

use super::assembler::{Written, window_of};
use quarry_common::error::{Code, Error};
use quarry_common::limits::INLINE_LEN_MAX;
use quarry_common::sync::lock;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A window is hot after this many recent short commits.
const HOT_COMMITS: usize = 16;

/// The limits on the age and the number of recent commits.
const RECENT_FOR: Duration = Duration::from_secs(5);
const RECENT_MAX: usize = 512;

/// The pause after a leader's budget was exhausted, and after a leader did not accept staged writes at all.
const PAUSE_OVER_BUDGET: Duration = Duration::from_secs(1);
const PAUSE_UNSUPPORTED: Duration = Duration::from_secs(60);

/// The commits per second that are staged only for the distance. A client with more of them overlaps its waits.
const DISTANT_PER_SECOND_MAX: u32 = 100;

/// The windows of a file's latest short commits, oldest first.
#[derive(Default)]
pub(super) struct RecentCommits(VecDeque<(u64, Instant)>);

impl RecentCommits {
    /// Records a short commit with writes at `offsets`, and returns whether all of them are in hot windows.
    pub fn record(&mut self, offsets: impl Iterator<Item = u64>, now: Instant) -> bool {
        while let Some((_, at)) = self.0.front()
            && (self.0.len() >= RECENT_MAX || now - *at > RECENT_FOR)
        {
            self.0.pop_front();
        }
        let mut windows: Vec<u64> = offsets.map(window_of).collect();
        windows.dedup();
        let is_hot = |window: &u64| {
            let mut same = self.0.iter().filter(|(other, _)| other == window);
            same.nth(HOT_COMMITS - 1).is_some()
        };
        let are_hot = !windows.is_empty() && windows.iter().all(is_hot);
        self.0.extend(windows.iter().map(|window| (*window, now)));
        are_hot
    }
}

/// The limits on the staged writes of a client.
#[derive(Default)]
pub struct StagingLimits {
    /// Whether the user has said that the cluster is distant.
    pub(crate) is_distant: AtomicBool,
    paused_until: Mutex<Option<Instant>>,
    /// The end of the current second, and the commits that it has staged for the distance.
    distant: Mutex<Option<(Instant, u32)>>,
}

impl StagingLimits {
    pub(crate) fn is_distant(&self) -> bool {
        self.is_distant.load(Ordering::Relaxed)
    }

    pub(super) fn is_allowed(&self, now: Instant) -> bool {
        lock(&self.paused_until).is_none_or(|until| until <= now)
    }

    /// Counts a commit to a distant leader, and returns whether it may be staged.
    pub(super) fn take_distant(&self, now: Instant) -> bool {
        let mut distant = lock(&self.distant);
        distant.take_if(|(end, _)| *end <= now);
        let (_, count) = distant.get_or_insert((now + Duration::from_secs(1), 0));
        *count += 1;
        *count <= DISTANT_PER_SECOND_MAX
    }

    /// Handles a failed commit. Returns whether it was refused for staged data, which must then go to chunks.
    pub fn handle_refusal(&self, written: &[Written], error: &Error) -> bool {
        let pause = match error.code {
            Code::TooBig => PAUSE_OVER_BUDGET,
            Code::Invalid => PAUSE_UNSUPPORTED,
            _ => return false,
        };
        let has_staged = written.iter().any(
            |range| matches!(range, Written::Inline(_, bytes) if bytes.len() > INLINE_LEN_MAX),
        );
        if has_staged {
            tracing::debug!(%error, "pausing staged writes");
            *lock(&self.paused_until) = Some(Instant::now() + pause);
        }
        has_staged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staging_for_the_distance_is_limited_per_second() {
        let (limits, now) = (StagingLimits::default(), Instant::now());
        assert!((0..DISTANT_PER_SECOND_MAX).all(|_| limits.take_distant(now)));
        assert!(!limits.take_distant(now));
        assert!(limits.take_distant(now + Duration::from_secs(1)));
    }

    #[test]
    fn only_frequent_commits_to_the_same_window_are_staged() {
        let (mut recent, now) = (RecentCommits::default(), Instant::now());
        for window in 0..1_000 {
            assert!(!recent.record([(window % 100 + 1) << 26].into_iter(), now));
        }
        for _ in 0..HOT_COMMITS {
            assert!(!recent.record([0, 100].into_iter(), now));
        }
        assert!(recent.record([5_000].into_iter(), now));
        assert!(!recent.record([0, 1 << 26].into_iter(), now));
        assert!(!recent.record([0].into_iter(), now + 2 * RECENT_FOR));
    }
}
