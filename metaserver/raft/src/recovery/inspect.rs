//! Checks the files of a metaserver without changing them: checksums, missing files, and gaps between log and state.

use crate::log::{SYNCED, StoredLog, Synced};
use crate::machine::read_applied;
use crate::snapshot;
use crate::types::{LogId, named};
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, as_damage, current_generation, open_read_only};
use std::ops::ControlFlow;
use std::path::Path;

/// One check of a metaserver's directory.
pub struct Inspection<'a> {
    /// The directory to check.
    pub dir: &'a Path,
    /// The metaserver that it must belong to.
    pub server: ServerId,
    /// The shard that it must belong to.
    pub shard: ShardId,
    /// Whether the metaserver is running. Its files then change during the check, which can fail for that reason.
    pub is_running: bool,
    /// Refuses a state that belongs to another cluster or release. That is a mistake of configuration, not damage.
    pub check_state: &'a dyn Fn(&dyn KvRead) -> Result<()>,
    /// Called with the length of each record of the state and the snapshot. `Break` skips the rest of them.
    pub pace: &'a mut dyn FnMut(usize) -> ControlFlow<()>,
}

/// The result of an inspection.
#[derive(Debug)]
pub enum Finding {
    /// Nothing is damaged.
    Intact,
    /// The snapshot is damaged, but the state and the log are complete without it.
    DamagedSnapshot(Error),
    /// The member cannot run from these files.
    Damaged(Error),
}

impl Inspection<'_> {
    /// Runs the check.
    ///
    /// # Errors
    /// The directory belongs to another metaserver, or cannot be read for a reason other than damage.
    pub fn run(mut self) -> Result<Finding> {
        match self.check() {
            Err(error) if error.code == Code::ChecksumMismatch => Ok(Finding::Damaged(error)),
            other => other,
        }
    }

    fn check(&mut self) -> Result<Finding> {
        // Each part is read before those that can only be ahead of it, in case the metaserver is running.
        let synced = Synced::read(self.dir)?;
        let log = StoredLog::read(&self.dir.join("log"));
        if let Ok(log) = &log {
            log.check_owner((self.server, self.shard))?;
        }
        let applied = self.check_stored_state()?;
        let log = log?;
        if self.is_running && !synced.is_original() {
            let path = self.dir.join(SYNCED);
            let text = format!("{} was replaced, damaged or removed", path.display());
            return Err(Error::new(Code::ChecksumMismatch, text));
        }
        synced.check(log.last, log.vote)?;
        let (snapshot, finding) = match self.check_snapshot() {
            Ok(end) => (end, Finding::Intact),
            Err(error) if error.code == Code::ChecksumMismatch => {
                (None, Finding::DamagedSnapshot(error))
            }
            Err(error) => return Err(error),
        };
        // A snapshot that is newer than the state replaces it at the next start.
        let applied = applied.max(snapshot);
        let last = if self.is_running { log.last.max(applied) } else { log.last };
        check_ends((log.purged, last), applied, snapshot)?;
        Ok(finding)
    }

    /// Returns the last entry in the state.
    fn check_stored_state(&mut self) -> Result<Option<LogId>> {
        let Some(path) = current_generation(&self.dir.join("state"))? else {
            return Ok(None);
        };
        let Some(state) = open_read_only(&path)? else {
            return Ok(None);
        };
        (self.check_state)(&*state).map_err(as_damage)?;
        self.scan(&*state)
    }

    /// Returns the last entry in the snapshot.
    fn check_snapshot(&mut self) -> Result<Option<LogId>> {
        let newest = snapshot::newest(&self.dir.join("snapshots")).map_err(|error| {
            match error.code {
                // No checksum covers the version byte, and a newer release would have raised the state's level.
                Code::TooNew => Error::new(Code::ChecksumMismatch, error.text),
                _ => as_damage(error),
            }
        });
        let Some((meta, path)) = newest? else {
            return Ok(None);
        };
        let applied = match open_read_only(&path)? {
            Some(copy) => self.scan(&*copy)?,
            None => None,
        };
        if applied == meta.last_log_id {
            return Ok(applied);
        }
        let text = format!(
            "the snapshot {} ends at {} instead of {}",
            path.display(),
            named(applied),
            named(meta.last_log_id)
        );
        Err(Error::new(Code::ChecksumMismatch, text))
    }

    /// Reads the records of a state, which verifies their checksums, and returns its last entry.
    fn scan(&mut self, state: &dyn KvRead) -> Result<Option<LogId>> {
        let applied = read_applied(state).map_err(as_damage)?;
        for family in Family::ALL {
            let mut visit = |key: &[u8], value: &[u8]| (self.pace)(key.len() + value.len());
            let scanned = state.scan(*family, &[], None, &mut visit);
            scanned.map_err(as_damage)?;
        }
        Ok(applied)
    }
}

/// Checks that the state reaches the start of the log, and that the log or a snapshot reaches the state.
pub(crate) fn check_ends(
    (purged, last): (Option<LogId>, Option<LogId>),
    applied: Option<LogId>,
    snapshot: Option<LogId>,
) -> Result<()> {
    let lost = |what: String| {
        let text = format!("{what}, so this metaserver must not vote");
        Err(Error::new(Code::ChecksumMismatch, text))
    };
    // The log is purged only up to the last flush of the state.
    if applied < purged {
        return lost(format!(
            "the state ends at {}, but the Raft log starts after {}: part of the state was lost",
            named(applied),
            named(purged)
        ));
    }
    // An entry is synced before it is applied, so the state can be ahead of the log only after installing a snapshot.
    // That snapshot then covers the state.
    if last < applied && snapshot < applied {
        return lost(format!(
            "the Raft log ends at {}, but the state ends at {}: part of the log was lost",
            named(last),
            named(applied)
        ));
    }
    Ok(())
}
