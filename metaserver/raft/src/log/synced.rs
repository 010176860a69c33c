//! The file `DIR/synced`, which records how far the log has been synced.
//!
//! A log that lost its end looks like one that a crash cut short. This second record tells them apart, like the persist
//! records of Protocol-Aware Recovery. It is overwritten after each sync of the log and is not synced itself: after a
//! power cut it may be behind the log, but never ahead.
//!
//! The file also holds its own creation time. A copy has a different one, which reveals that the directory may have been
//! replaced by an older version of itself.

use crate::recovery::small_file::{self, Stored};
use crate::types::{LogId, NodeId, named};
use openraft::{LeaderId, Vote};
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::io_error;
use serde::{Deserialize, Serialize};
use std::fs::{File, Metadata};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

/// The name of the file.
pub const SYNCED: &str = "synced";

/// The length of the file. It is fixed and within one sector, so that an overwrite is atomic.
const LEN: usize = 96;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    last: Option<LogId>,
    vote: Option<LeaderId<NodeId>>,
    /// The creation time of the file since 1970, if the file system keeps one.
    created: Option<Duration>,
}

fn creation_time(file: std::io::Result<Metadata>) -> Option<Duration> {
    let created = file.ok()?.created().ok()?;
    created.duration_since(SystemTime::UNIX_EPOCH).ok()
}

/// The file as it was found.
pub(crate) struct Synced {
    stored: Stored<Record>,
    created: Option<Duration>,
}

impl Synced {
    pub(crate) fn read(dir: &Path) -> Result<Synced> {
        let path = dir.join(SYNCED);
        Ok(Synced {
            stored: small_file::read(&path)?,
            created: creation_time(path.metadata()),
        })
    }

    /// Whether the file is a copy, or too damaged to tell. The first release has no such file.
    pub(crate) fn is_copy(&self) -> bool {
        match &self.stored {
            Stored::Missing => false,
            Stored::Invalid => true,
            Stored::Valid(record) => record.created.is_some() && record.created != self.created,
        }
    }

    /// Whether this is the file that a metaserver wrote.
    pub(crate) fn is_original(&self) -> bool {
        self.stored != Stored::Missing && !self.is_copy()
    }

    /// Checks that the log reaches the recorded entry and vote.
    ///
    /// # Errors
    /// `ChecksumMismatch` if its last entry or its vote is older.
    pub(crate) fn check(&self, last: Option<LogId>, vote: Option<Vote<NodeId>>) -> Result<()> {
        let Stored::Valid(record) = &self.stored else {
            return Ok(());
        };
        let what = if last < record.last {
            let last = named(last);
            let synced = named(record.last);
            format!("the Raft log ends at {last}, but it was synced up to {synced}")
        } else if vote.map(|vote| vote.leader_id) < record.vote {
            "the Raft log lacks the latest vote".to_owned()
        } else {
            return Ok(());
        };
        let text = format!("{what}: part of the log was lost, so this metaserver must not vote");
        Err(Error::new(Code::ChecksumMismatch, text))
    }
}

/// The file, open for updates.
pub(super) struct SyncedFile {
    file: File,
    path: PathBuf,
    record: Mutex<Record>,
}

impl SyncedFile {
    /// Writes the file anew, for a log that was just opened and is therefore durable.
    pub(super) fn create(
        dir: &Path,
        last: Option<LogId>,
        vote: Option<Vote<NodeId>>,
    ) -> Result<SyncedFile> {
        let path = dir.join(SYNCED);
        let failed = |error| io_error(&path, "cannot be written", error);
        let mut record = Record {
            last,
            vote: vote.map(|vote| vote.leader_id),
            created: None,
        };
        quarry_common::durable::replace(&path, &small_file::encode(&record, LEN))
            .map_err(failed)?;
        let file = File::options().write(true).open(&path).map_err(failed)?;
        record.created = creation_time(file.metadata());
        let synced = SyncedFile {
            file,
            path,
            record: Mutex::new(record),
        };
        synced.update(|_| ())?;
        Ok(synced)
    }

    /// Records that the entries up to `last` are durable.
    pub(super) fn appended(&self, last: LogId) -> Result<()> {
        self.update(|record| record.last = Some(last))
    }

    /// Records that a vote is durable.
    pub(super) fn voted(&self, vote: Vote<NodeId>) -> Result<()> {
        self.update(|record| record.vote = Some(vote.leader_id))
    }

    /// Records durably that the log is about to be truncated after `last`.
    pub(super) fn truncating(&self, last: Option<LogId>) -> Result<()> {
        self.update(|record| record.last = record.last.min(last))?;
        let synced = self.file.sync_data();
        synced.map_err(|error| io_error(&self.path, "cannot be synced", error))
    }

    fn update(&self, change: impl FnOnce(&mut Record)) -> Result<()> {
        let mut record = lock(&self.record);
        change(&mut record);
        let bytes = small_file::encode(&*record, LEN);
        let written = self.file.write_all_at(&bytes, 0);
        written.map_err(|error| io_error(&self.path, "cannot be written", error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> Option<LogId> {
        Some(LogId::new(LeaderId::new(term, 1), index))
    }

    #[test]
    fn a_log_may_be_ahead_of_the_record_but_not_behind_it() {
        let dir = tempfile::tempdir().unwrap();
        let vote = |term| Some(Vote::new(term, 1));
        let holds = |last, vote| Synced::read(dir.path()).unwrap().check(last, vote).is_ok();
        assert!(holds(None, None), "the first release has no record");
        let file = SyncedFile::create(dir.path(), id(1, 5), vote(1)).unwrap();
        file.appended(id(1, 9).unwrap()).unwrap();
        file.voted(Vote::new(2, 1)).unwrap();
        assert!(holds(id(1, 9), vote(2)) && holds(id(1, 10), vote(3)));
        assert!(holds(id(2, 7), vote(2)), "a later leader replaced the end");
        assert!(!holds(id(1, 8), vote(2)) && !holds(id(1, 9), vote(1)));
        file.truncating(id(1, 6)).unwrap();
        assert!(holds(id(1, 6), vote(2)) && !holds(id(1, 5), vote(2)));
    }

    #[test]
    fn the_largest_record_fits() {
        let leader = LeaderId::new(u64::MAX, u64::MAX);
        let record = Record {
            last: Some(LogId::new(leader, u64::MAX)),
            vote: Some(leader),
            created: Some(Duration::MAX),
        };
        assert_eq!(small_file::encode(&record, LEN).len(), LEN);
    }
}
