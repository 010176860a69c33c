//! Limits how often the leader announces its commit index to a follower.
//!
//! openraft announces every commit at once, in an empty append of its own. That doubles the messages per entry, and the
//! follower applies and writes each entry separately. No client waits for that, because followers serve no reads. So
//! after one announcement the next is held back for an interval. It travels with the first append or heartbeat after
//! that, and the follower applies the entries in bulk.

use crate::election::Appended;
use crate::types::Types;
use openraft::raft::AppendEntriesRequest;
use std::time::{Duration, Instant};

/// How to treat one of openraft's append requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    /// Send it as it is. The follower then holds every committed entry, and a new interval begins.
    Announce,
    /// Send it as it is. A follower with a new log cannot vote until it has seen an `Announce`, so none is delayed.
    CatchUp,
    /// Send its entries without the commit index.
    Withhold,
    /// Report success without sending it.
    Skip,
}

/// The announcements to one follower.
pub(crate) struct CommitPacer {
    interval: Duration,
    /// Only a replication stream carries entries. A read barrier needs a real reply, so it is never paced.
    is_replicating: bool,
    /// When the last accepted announcement was sent.
    announced_at: Option<Instant>,
}

impl CommitPacer {
    pub(crate) fn new(interval: Duration) -> CommitPacer {
        CommitPacer {
            interval,
            is_replicating: false,
            announced_at: None,
        }
    }

    /// Decides about a request.
    ///
    /// openraft counts a skipped request as contact with the follower, up to one interval after the real one. That only
    /// delays the moment at which a partitioned leader redirects its clients.
    pub(crate) fn pace(&mut self, request: &AppendEntriesRequest<Types>, now: Instant) -> Pace {
        self.is_replicating |= !request.entries.is_empty();
        let is_recent = self.announced_at.is_some_and(|at| now < at + self.interval);
        match (self.is_replicating && is_recent, request.entries.is_empty()) {
            (true, true) => Pace::Skip,
            (true, false) => Pace::Withhold,
            (false, _) if Appended::of(request).has_all_committed() => Pace::Announce,
            (false, _) => Pace::CatchUp,
        }
    }

    /// Records the outcome of a request that was sent at `sent_at`.
    pub(crate) fn handle_reply(&mut self, pace: Pace, sent_at: Instant, is_success: bool) {
        if !is_success {
            self.announced_at = None;
        } else if pace == Pace::Announce {
            self.announced_at = Some(sent_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LogEntry, LogId};
    use openraft::{CommittedLeaderId, EntryPayload, Vote};
    use std::ops::Range;

    const INTERVAL: Duration = Duration::from_millis(50);

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term, 1), index)
    }

    fn request(entries: Range<u64>, commit: LogId) -> AppendEntriesRequest<Types> {
        let entry = |index| LogEntry {
            log_id: id(2, index),
            payload: EntryPayload::Blank,
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(2, 1),
            prev_log_id: Some(id(2, entries.start - 1)),
            entries: entries.map(entry).collect(),
            leader_commit: Some(commit),
        }
    }

    /// Plays requests at the given milliseconds, with their outcomes, and checks the decisions.
    fn check(steps: &[(u64, Range<u64>, LogId, bool, Pace)]) {
        let (mut pacer, start) = (CommitPacer::new(INTERVAL), Instant::now());
        for (millis, entries, commit, is_success, expected) in steps.iter().cloned() {
            let now = start + Duration::from_millis(millis);
            let pace = pacer.pace(&request(entries, commit), now);
            assert_eq!(pace, expected, "at {millis} ms");
            pacer.handle_reply(pace, now, is_success);
        }
    }

    #[test]
    fn the_commit_index_is_announced_once_per_interval() {
        check(&[
            (0, 5..6, id(2, 4), true, Pace::Announce),
            (1, 6..6, id(2, 5), true, Pace::Skip),
            (2, 6..7, id(2, 5), true, Pace::Withhold),
            (49, 7..7, id(2, 6), true, Pace::Skip),
            (50, 7..7, id(2, 6), true, Pace::Announce),
            (51, 7..8, id(2, 6), false, Pace::Withhold),
            (52, 7..8, id(2, 6), true, Pace::Announce),
        ]);
    }

    #[test]
    fn read_barriers_always_reach_the_follower() {
        check(&[
            (0, 5..5, id(2, 4), true, Pace::Announce),
            (1, 5..5, id(2, 4), true, Pace::Announce),
        ]);
    }

    #[test]
    fn nothing_is_held_back_until_the_follower_has_caught_up_in_this_term() {
        check(&[
            (0, 5..6, id(1, 3), true, Pace::CatchUp),
            (1, 6..7, id(2, 9), true, Pace::CatchUp),
            (2, 7..10, id(2, 9), true, Pace::Announce),
            (3, 10..10, id(2, 9), true, Pace::Skip),
        ]);
    }
}
