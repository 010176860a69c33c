//! Vote eligibility: keeps a log that may have lost entries from voting (Protocol-Aware Recovery, FAST '18).
//!
//! An empty directory may belong to a new member, or to one that lost its disk and whose acknowledgements others rely
//! on. So a metaserver that starts with an empty log, for any reason, votes only in the group's first election, and
//! then not until its log holds every committed entry. The marker file `DIR/new` preserves this across restarts.

use crate::raft::types::{LogId, NodeId, Types};
use openraft::Vote;
use openraft::raft::AppendEntriesRequest;
use quarry_common::durable::{replace, sync_directory};
use quarry_common::{Code, Error, Result};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

/// The file that marks a new log.
const NEW: &str = "new";

/// Whether this metaserver's log is complete enough to vote with.
pub(in crate::raft) struct VoteEligibility {
    dir: PathBuf,
    is_new: AtomicBool,
}

impl VoteEligibility {
    /// Reads the marker of the log in `dir`, and creates it if the log is empty.
    pub(in crate::raft) fn open(dir: &Path, is_empty: bool) -> Result<VoteEligibility> {
        let path = dir.join(NEW);
        let mut is_new = path.exists();
        if is_empty && !is_new {
            replace(&path, b"").map_err(|error| failed(&path, "cannot be created", error))?;
            is_new = true;
        }
        Ok(VoteEligibility {
            dir: dir.to_owned(),
            is_new: AtomicBool::new(is_new),
        })
    }

    /// Whether the log is new: it may lack what this metaserver has acknowledged.
    pub(in crate::raft) fn is_new(&self) -> bool {
        self.is_new.load(Ordering::Acquire)
    }

    /// Checks that this metaserver may vote for a candidate whose log ends at `candidate`.
    ///
    /// # Errors
    /// `Overloaded` (retry later) until the log has caught up.
    pub(in crate::raft) fn check_vote(&self, candidate: Option<LogId>) -> Result<()> {
        // In the first election a candidate's log holds only the membership entry.
        let is_first = candidate.is_some_and(|last| last.index == 0);
        if !self.is_new() || is_first {
            return Ok(());
        }
        Err(Error::new(
            Code::Overloaded,
            "this metaserver started with an empty log: it cannot vote until it has caught up with a leader",
        ))
    }

    /// Records a synced append. Returns true if the log has just caught up.
    ///
    /// # Errors
    /// Fails if the marker cannot be removed.
    pub(in crate::raft) fn handle_appended(&self, request: &Appended) -> Result<bool> {
        if !self.is_new() || !request.has_all_committed() {
            return Ok(false);
        }
        self.mark_caught_up()
    }

    /// Removes the marker, because the log holds every committed entry. Returns true if the log was new.
    ///
    /// # Errors
    /// Fails if the marker cannot be removed.
    pub(in crate::raft) fn mark_caught_up(&self) -> Result<bool> {
        if !self.is_new() {
            return Ok(false);
        }
        let path = self.dir.join(NEW);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(failed(&path, "cannot be removed", error));
            }
            _ => {}
        }
        sync_directory(&self.dir).map_err(|error| failed(&self.dir, "cannot be synced", error))?;
        self.is_new.store(false, Ordering::Release);
        Ok(true)
    }
}

/// The position of the log after an append.
pub(in crate::raft) struct Appended {
    leader: Vote<NodeId>,
    last: Option<LogId>,
    leader_commit: Option<LogId>,
}

impl Appended {
    /// The position after `request` has been appended.
    pub(in crate::raft) fn of(request: &AppendEntriesRequest<Types>) -> Appended {
        let last = request.entries.last().map(|entry| entry.log_id);
        Appended {
            leader: request.vote,
            last: last.or(request.prev_log_id),
            leader_commit: request.leader_commit,
        }
    }

    /// Whether the log holds a committed entry of the leader's own term, and so every earlier committed entry.
    fn has_all_committed(&self) -> bool {
        self.leader_commit.is_some_and(|commit| {
            commit.leader_id == self.leader.leader_id
                && self.last.is_some_and(|last| last.index >= commit.index)
        })
    }
}

fn failed(path: &Path, what: &str, error: std::io::Error) -> Error {
    Error::new(Code::Io, format!("{} {what}", path.display())).with_source(error)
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
