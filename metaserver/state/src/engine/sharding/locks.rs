//! The locks of prepared transactions: their modes, their records and when they conflict.
//!
//! | held \ wanted | path | read | write | write that moves |
//! | --- | --- | --- | --- | --- |
//! | path | | | | conflict |
//! | read | | | conflict | conflict |
//! | write | | conflict | conflict | conflict |
//! | write that moves | conflict | conflict | conflict | conflict |

use super::footprint::Footprint;
use crate::engine::txn::{Txn, load};
use crate::format::keys::{self, SystemKey};
use crate::format::records::Record;
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::time::Nanos;
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The limit on the transactions that are prepared in one shard. Each usually lasts a few milliseconds.
const PREPARED_MAX: u32 = 1_024;

/// A lock lists this many changed names of a directory. Beyond that, reads of all its names wait.
const NAMES_MAX: usize = 64;

/// How long a shard that had to refuse a snapshot admits no other transaction, so that the snapshot's retry finds it
/// free. An equal time passes before the next pause, or a snapshot that cannot succeed would starve all others.
pub(crate) const PAUSE: Duration = Duration::from_millis(500);

/// Something that can be locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Resource {
    /// An inode or shadow with its names, extents, attributes, removed names, snapshots and schedules.
    Inode(InodeId),
    /// A session. Only its end writes it.
    Session(SessionId),
}

impl Resource {
    fn key(self) -> Vec<u8> {
        keys::system(match self {
            Resource::Inode(inode) => SystemKey::InodeLock(inode),
            Resource::Session(session) => SystemKey::SessionLock(session),
        })
    }
}

/// How a resource is used. Each mode excludes at least what the one before it excludes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Mode {
    /// Only its place in the tree and its policy matter.
    Path,
    /// The resource is checked.
    Read,
    /// The resource is changed.
    Write(Change),
}

/// The keys that a write changes, so that reads of everything else need not wait.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Change {
    /// Whether the change writes a file, or creates, moves or removes a directory, or changes a directory's policy.
    pub moves: bool,
    /// One bit for each family in which it writes, by [`Family::index`].
    families: u32,
    /// The names that it writes in the directory, or none if they are too many to list.
    names: Vec<Vec<u8>>,
}

impl Change {
    /// Adds a written key, of which `rest` follows the inode id. Each key is added once.
    pub(crate) fn add(&mut self, family: Family, rest: &[u8]) {
        if family == Family::Dentries && !self.has_all_names() {
            self.names.push(rest.to_vec());
            if self.names.len() > NAMES_MAX {
                self.names = Vec::new();
            }
        }
        self.families |= 1 << family.index();
    }

    /// Whether it writes any of the inode's keys in a family.
    pub(crate) fn has(&self, family: Family) -> bool {
        self.families & (1 << family.index()) != 0
    }

    /// Whether it may write this name of the directory.
    pub(crate) fn has_name(&self, name: &[u8]) -> bool {
        self.has_all_names() || self.names.iter().any(|known| known == name)
    }

    fn has_all_names(&self) -> bool {
        self.has(Family::Dentries) && self.names.is_empty()
    }
}

/// One lock of a prepared transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// The locked resource.
    pub resource: Resource,
    /// The mode of the lock.
    pub mode: Mode,
}

/// `system`: all locks on one resource. It exists only while there are any.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockSetRecord {
    /// The number of path locks.
    pub paths: u32,
    /// The number of read locks.
    pub readers: u32,
    /// The write lock.
    pub writer: Option<Change>,
}

impl Record for LockSetRecord {
    const WHAT: &'static str = "a lock of a transaction";
}

impl LockSetRecord {
    /// The locks on a resource.
    pub(crate) fn of(state: &dyn KvRead, resource: Resource) -> Result<LockSetRecord> {
        Ok(load(state, Family::System, &resource.key())?.unwrap_or_default())
    }

    fn excludes(&self, wanted: &Mode) -> bool {
        match wanted {
            Mode::Path => self.writer.as_ref().is_some_and(|change| change.moves),
            Mode::Read => self.writer.is_some(),
            Mode::Write(change) => {
                self.writer.is_some() || self.readers > 0 || (change.moves && self.paths > 0)
            }
        }
    }
}

/// `system`: the summary of all prepared transactions. A shard that has never voted has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SummaryRecord {
    /// The number of prepared transactions.
    pub count: u32,
    /// Whether one of them locks the whole shard. It is then the only one.
    pub is_locked: bool,
    /// When the shard last began to hold transactions back for a snapshot.
    pub paused_at: Option<Nanos>,
}

impl Record for SummaryRecord {
    const WHAT: &'static str = "the summary of prepared transactions";
}

impl SummaryRecord {
    fn of(state: &dyn KvRead) -> Result<SummaryRecord> {
        let key = keys::system(SystemKey::PreparedSummary);
        Ok(load(state, Family::System, &key)?.unwrap_or_default())
    }

    fn put(&self, txn: &mut Txn<'_>) {
        let key = keys::system(SystemKey::PreparedSummary);
        txn.put(Family::System, key, self);
    }

    /// Whether a pause began less than `period` ago. One that begins in the future is over: the time was set back.
    fn paused_within(&self, period: Duration, now: Nanos) -> bool {
        (self.paused_at).is_some_and(|at| at <= now && now.since(at) < period)
    }
}

/// Whether any transaction is prepared in this shard.
pub fn any(state: &dyn KvRead) -> Result<bool> {
    Ok(SummaryRecord::of(state)?.count > 0)
}

/// Whether a prepared transaction needs a session, which therefore cannot end.
pub fn uses_session(state: &dyn KvRead, session: SessionId) -> Result<bool> {
    Ok(LockSetRecord::of(state, Resource::Session(session))? != LockSetRecord::default())
}

/// Whether a command with this footprint must wait for a prepared transaction.
pub(super) fn conflict(state: &dyn KvRead, footprint: &Footprint) -> Result<bool> {
    if footprint.changes_namespace() && SummaryRecord::of(state)?.is_locked {
        return Ok(true);
    }
    for dir in footprint.snapshots() {
        if LockSetRecord::of(state, Resource::Inode(*dir))?.paths > 0 {
            return Ok(true);
        }
    }
    for (resource, mode) in footprint.modes() {
        if LockSetRecord::of(state, *resource)?.excludes(mode) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a transaction with this footprint may be prepared now. If it is a snapshot and may not, a pause begins.
pub(crate) fn admit(txn: &mut Txn<'_>, footprint: &Footprint) -> Result<bool> {
    let mut summary = SummaryRecord::of(txn.state())?;
    let now = txn.entry_time;
    if footprint.takes_snapshot() {
        if summary.count > 0 && !summary.paused_within(2 * PAUSE, now) {
            summary.paused_at = Some(now);
            summary.put(txn);
        }
        return Ok(summary.count == 0);
    }
    if summary.is_locked || summary.count >= PREPARED_MAX || summary.paused_within(PAUSE, now) {
        return Ok(false);
    }
    Ok(summary.count == 0 || !conflict(txn.state(), footprint)?)
}

/// Takes the locks of a transaction that was admitted.
pub(crate) fn acquire(txn: &mut Txn<'_>, locks: &[Lock], locks_shard: bool) -> Result<()> {
    for Lock { resource, mode } in locks {
        let mut record = LockSetRecord::of(txn.state(), *resource)?;
        match mode {
            Mode::Path => record.paths += 1,
            Mode::Read => record.readers += 1,
            Mode::Write(change) => record.writer = Some(change.clone()),
        }
        txn.put(Family::System, resource.key(), &record);
    }
    let mut summary = SummaryRecord::of(txn.state())?;
    summary.count += 1;
    summary.is_locked = locks_shard;
    summary.put(txn);
    Ok(())
}

/// Releases what [`acquire`] took.
pub(crate) fn release(txn: &mut Txn<'_>, locks: &[Lock], locks_shard: bool) -> Result<()> {
    let one_less = |count: u32| {
        let missing = || Error::bug("a prepared transaction releases a lock that is not recorded");
        count.checked_sub(1).ok_or_else(missing)
    };
    for Lock { resource, mode } in locks {
        let mut record = LockSetRecord::of(txn.state(), *resource)?;
        match mode {
            Mode::Path => record.paths = one_less(record.paths)?,
            Mode::Read => record.readers = one_less(record.readers)?,
            Mode::Write(_) => record.writer = None,
        }
        if record == LockSetRecord::default() {
            txn.delete(Family::System, resource.key())
        } else {
            txn.put(Family::System, resource.key(), &record)
        }
    }
    let mut summary = SummaryRecord::of(txn.state())?;
    summary.count = one_less(summary.count)?;
    if locks_shard {
        (summary.is_locked, summary.paused_at) = (false, None);
    }
    summary.put(txn);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(moves: bool) -> Change {
        Change {
            moves,
            ..Change::default()
        }
    }

    #[test]
    fn modes_conflict_as_the_table_says() {
        let held = |paths, readers, writer| LockSetRecord {
            paths,
            readers,
            writer,
        };
        let wanted = [
            Mode::Path,
            Mode::Read,
            Mode::Write(write(false)),
            Mode::Write(write(true)),
        ];
        for (record, conflicts) in [
            (held(0, 0, None), [false, false, false, false]),
            (held(1, 0, None), [false, false, false, true]),
            (held(0, 1, None), [false, false, true, true]),
            (held(0, 0, Some(write(false))), [false, true, true, true]),
            (held(0, 0, Some(write(true))), [true, true, true, true]),
        ] {
            let found = wanted.each_ref().map(|mode| record.excludes(mode));
            assert_eq!(found, conflicts, "{record:?}");
        }
    }

    #[test]
    fn a_change_of_too_many_names_covers_all_names() {
        let mut change = Change::default();
        change.add(Family::Inodes, b"");
        assert!(!change.has_name(b"0"));
        for number in 0..2 * NAMES_MAX {
            change.add(Family::Dentries, number.to_string().as_bytes());
            assert!(change.has_name(b"0"));
            assert_eq!(change.has_name(b"other"), number >= NAMES_MAX);
        }
        assert!(change.names.is_empty());
    }
}
