//! Vote eligibility: keeps a log that may have lost entries from voting (Protocol-Aware Recovery, FAST '18).
//!
//! An empty directory may belong to a new member, or to one that lost its disk and whose acknowledgements others rely
//! on. So a metaserver that starts with an empty log, for any reason, votes only in the group's first election, and
//! then not until its log holds every committed entry. The marker file `DIR/new` preserves this across restarts.
//! A log that was copied or rolled back is marked in the same way.

use crate::recovery::Roster;
use crate::recovery::small_file::{self, Stored};
use crate::types::{LogId, NodeId, Types};
use openraft::Vote;
use openraft::raft::AppendEntriesRequest;
use quarry_common::durable::{replace, sync_directory};
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::io_error;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

/// The file that marks a new log. It is empty, or holds a [`Rebuild`]. The first release only checks that it exists.
const NEW: &str = "new";

/// Why a log may lack entries that it once held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Loss {
    /// The files were damaged, and have been set aside.
    Damaged,
    /// Another member has seen the log hold more.
    RolledBack,
    /// The files are a copy, which may or may not be current.
    Copied,
}

/// A rebuild in progress.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Rebuild {
    pub(crate) loss: Loss,
    /// The members when it began, if another member has reported them.
    pub(crate) roster: Roster,
}

impl Rebuild {
    /// Marks the log in `dir` as new, durably.
    pub(crate) fn store(&self, dir: &Path) -> Result<()> {
        small_file::write(&dir.join(NEW), self)
    }
}

/// The longest log and the highest term among all other voters.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Floor {
    pub(super) end: Option<LogId>,
    pub(super) term: u64,
}

/// Whether this metaserver's log is complete enough to vote with.
pub(crate) struct VoteEligibility {
    dir: PathBuf,
    /// Changes only while `details` is locked.
    is_new: AtomicBool,
    /// False from the start until the other members have had the chance to report a rollback.
    is_checked: AtomicBool,
    details: Mutex<Details>,
}

/// The rebuild and the voting floor of a new log.
#[derive(Default)]
struct Details {
    rebuild: Option<Rebuild>,
    floor: Option<Floor>,
}

impl VoteEligibility {
    /// Reads the marker of the log in `dir`, and creates it if the log is empty.
    pub(crate) fn open(dir: &Path, is_empty: bool) -> Result<VoteEligibility> {
        let path = dir.join(NEW);
        let (is_new, rebuild) = match small_file::read(&path)? {
            Stored::Valid(rebuild) => (true, Some(rebuild)),
            Stored::Invalid => (true, None),
            Stored::Missing if is_empty => {
                replace(&path, b"").map_err(|error| io_error(&path, "cannot be created", error))?;
                (true, None)
            }
            Stored::Missing => (false, None),
        };
        Ok(VoteEligibility {
            dir: dir.to_owned(),
            is_new: AtomicBool::new(is_new),
            is_checked: AtomicBool::new(true),
            details: Mutex::new(Details {
                rebuild,
                floor: None,
            }),
        })
    }

    fn details(&self) -> MutexGuard<'_, Details> {
        lock(&self.details)
    }

    /// Whether the log is new, and so may lack entries that this metaserver has acknowledged.
    pub(crate) fn is_new(&self) -> bool {
        self.is_new.load(Ordering::Acquire)
    }

    /// The rebuild in progress. `None` also for the new log of a new member.
    pub(crate) fn rebuild(&self) -> Option<Rebuild> {
        self.is_new().then(|| self.details().rebuild.clone())?
    }

    /// Whether the log is known to have lost entries, so that the members in it may be outdated.
    pub(crate) fn has_lost_entries(&self) -> bool {
        self.rebuild()
            .is_some_and(|rebuild| rebuild.loss != Loss::Copied)
    }

    /// Stops voting until the log has caught up.
    ///
    /// # Errors
    /// Fails if the marker cannot be written. The log then counts as new until the next start.
    pub(crate) fn begin_rebuild(&self, rebuild: Rebuild) -> Result<()> {
        let mut details = self.details();
        self.is_new.store(true, Ordering::Release);
        details.floor = None;
        details.rebuild.insert(rebuild).store(&self.dir)
    }

    /// Withholds all votes until [`VoteEligibility::mark_checked`].
    pub(crate) fn await_check(&self) {
        self.is_checked.store(false, Ordering::Release);
    }

    /// Records that the other members have been asked about this log.
    pub(super) fn mark_checked(&self) {
        self.is_checked.store(true, Ordering::Release);
    }

    pub(super) fn is_checked(&self) -> bool {
        self.is_checked.load(Ordering::Acquire)
    }

    /// Lets a new log vote for candidates that reach `floor`. Returns false if it has caught up meanwhile.
    pub(super) fn set_floor(&self, floor: Floor) -> bool {
        let mut details = self.details();
        details.floor = self.is_new().then_some(floor);
        details.floor.is_some()
    }

    /// Whether a leader's term is at least the floor's.
    pub(super) fn is_above_floor(&self, leader: &Vote<NodeId>) -> bool {
        let floor = self.details().floor;
        floor.is_some_and(|floor| leader.leader_id.term >= floor.term)
    }

    /// Checks that this metaserver may vote for a candidate whose log ends at `candidate`.
    ///
    /// # Errors
    /// `Overloaded` (retry later) until the log has caught up.
    pub(crate) fn check_vote(&self, candidate: Option<LogId>) -> Result<()> {
        let details = self.details();
        // In the first election a candidate's log holds only the membership entry.
        let is_first = details.rebuild.is_none() && candidate.is_some_and(|last| last.index == 0);
        let reaches_floor = details.floor.is_some_and(|floor| candidate >= floor.end);
        if self.is_checked() && (!self.is_new() || is_first || reaches_floor) {
            return Ok(());
        }
        Err(Error::new(
            Code::Overloaded,
            "this metaserver may have lost entries: it cannot vote until it has caught up with a leader",
        ))
    }

    /// Records a synced append. Returns true if the log has just caught up.
    ///
    /// # Errors
    /// Fails if the marker cannot be removed.
    pub(crate) fn handle_appended(&self, request: &Appended) -> Result<bool> {
        if !self.is_new() || !request.has_all_committed() {
            return Ok(false);
        }
        self.mark_caught_up()
    }

    /// Removes the marker, because the log holds every committed entry. Returns true if the log was new.
    ///
    /// # Errors
    /// Fails if the marker cannot be removed.
    pub(crate) fn mark_caught_up(&self) -> Result<bool> {
        let mut details = self.details();
        if !self.is_new() {
            return Ok(false);
        }
        let path = self.dir.join(NEW);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(io_error(&path, "cannot be removed", error));
            }
            _ => {}
        }
        sync_directory(&self.dir)
            .map_err(|error| io_error(&self.dir, "cannot be synced", error))?;
        *details = Details::default();
        self.is_new.store(false, Ordering::Release);
        Ok(true)
    }
}

/// The position of the log after an append.
pub(crate) struct Appended {
    leader: Vote<NodeId>,
    last: Option<LogId>,
    leader_commit: Option<LogId>,
}

impl Appended {
    /// The position after `request` has been appended.
    pub(crate) fn of(request: &AppendEntriesRequest<Types>) -> Appended {
        let last = request.entries.last().map(|entry| entry.log_id);
        Appended {
            leader: request.vote,
            last: last.or(request.prev_log_id),
            leader_commit: request.leader_commit,
        }
    }

    /// Whether the log holds a committed entry of the leader's own term, and so every earlier committed entry.
    pub(crate) fn has_all_committed(&self) -> bool {
        self.leader_commit.is_some_and(|commit| {
            commit.leader_id == self.leader.leader_id
                && self.last.is_some_and(|last| last.index >= commit.index)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    fn at(term: u64, index: u64) -> Option<LogId> {
        Some(LogId::new(CommittedLeaderId::new(term, 2), index))
    }

    #[test]
    fn an_empty_log_votes_in_the_first_election_and_then_only_after_it_has_caught_up() {
        let dir = tempfile::tempdir().unwrap();
        let eligibility = VoteEligibility::open(dir.path(), true).unwrap();
        assert_eq!(eligibility.check_vote(at(0, 0)), Ok(()));
        assert!(eligibility.check_vote(at(3, 90)).is_err());
        let appended = |last, leader_commit| Appended {
            leader: Vote::new_committed(4, 2),
            last,
            leader_commit,
        };
        for behind in [
            appended(at(3, 50), at(4, 95)),
            // A leader that has committed nothing yet does not know how far its predecessors committed.
            appended(at(4, 95), at(3, 80)),
            appended(at(4, 95), None),
            appended(None, at(4, 95)),
        ] {
            assert!(!eligibility.handle_appended(&behind).unwrap());
        }
        // Still so after a restart, though the log is not empty any more.
        let eligibility = VoteEligibility::open(dir.path(), false).unwrap();
        assert!(eligibility.check_vote(at(3, 90)).is_err());
        assert!(
            eligibility
                .handle_appended(&appended(at(4, 95), at(4, 95)))
                .unwrap()
        );
        assert_eq!(eligibility.check_vote(at(3, 90)), Ok(()));
        let eligibility = VoteEligibility::open(dir.path(), false).unwrap();
        assert!(!eligibility.is_new());
    }
}
