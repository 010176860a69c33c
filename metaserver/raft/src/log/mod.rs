//! The Raft log on disk: a separate RocksDB in which every write is synced before it is acknowledged.
//!
//! It has two column families: `entries` (index → [`record`]) and `meta` (owner, vote, purged). Opening reads the whole
//! log and fails on damage or a gap, because a metaserver that has lost acknowledged entries must not vote
//! (Protocol-Aware Recovery, FAST '18). [`synced`] detects the loss of its end.

mod marks;
mod reader;
mod record;
mod stored;
mod synced;
mod tail;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use marks::{Flushed, Growth};
pub use reader::{LogReader, next_index};
pub(crate) use stored::StoredLog;
pub use synced::SYNCED;
pub(crate) use synced::Synced;

use crate::pipeline::Pipeline;
use crate::sync_times::SyncTimes;
use crate::types::{Fatal, LogEntry, LogId, NodeId, Open, StorageError, Types, any};
use openraft::storage::LogFlushed;
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader, StorageIOError, Vote};
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::limits::RAFT_ENTRY_LEN_MAX;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result, codec, invariant};
use quarry_metaserver_store::{blocking, rocks_error};
use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBRecoveryMode, Options,
};
use serde::{Serialize, de::DeserializeOwned};
use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Instant;
use synced::SyncedFile;
use tail::Tail;
use writer::{Change, Durability, Writer};

const ENTRIES: &str = "entries";
const META: &str = "meta";
const META_VERSION: u8 = 1;
const OWNER: &[u8] = b"owner";
const VOTE: &[u8] = b"vote";
const PURGED: &[u8] = b"purged";

/// The log. Clones read and write the same one.
#[derive(Clone)]
pub(crate) struct LogStore {
    shared: Arc<Shared>,
}

struct Shared {
    db: Arc<DB>,
    name: String,
    writer: Writer,
    ends: Mutex<Ends>,
    /// The vote that is on disk.
    given: Mutex<Option<Vote<NodeId>>>,
    synced: OnceLock<Arc<SyncedFile>>,
    tail: Mutex<Tail>,
    pipeline: Arc<Pipeline>,
    /// This member's id, if it sends its entries before it has synced them.
    early_sender: OnceLock<NodeId>,
    flushed: Arc<Flushed>,
    growth: Arc<Growth>,
    fatal: Fatal,
    /// Dropped last, when the log is closed.
    _open: Open,
}

#[derive(Clone, Copy, Debug, Default)]
struct Ends {
    purged: Option<LogId>,
    /// The last entry, or the last purged one.
    last: Option<LogId>,
    /// A purge that has not been written yet, because the snapshot being installed must first be durable in the state.
    owed: Option<LogId>,
    /// The last entry that was committed since the log was opened.
    committed: Option<LogId>,
}

impl Ends {
    /// Whether an entry at `index` continues the log.
    fn is_next(&self, index: u64) -> bool {
        let ends = [self.purged, self.last].into_iter().flatten();
        ends.map(|end| end.index + 1).max().unwrap_or(0) == index
    }
}

impl LogStore {
    /// Opens the log in `dir`, or makes an empty one for `owner`, and checks every entry.
    ///
    /// Fails with `ChecksumMismatch` when anything is damaged or missing, with `Configuration`
    /// when the log belongs to another metaserver or shard, and with `Io` when it is in use.
    pub(crate) fn open(
        dir: &Path,
        owner: (ServerId, ShardId),
        flushed: Arc<Flushed>,
        growth: Arc<Growth>,
        fatal: Fatal,
        open: Open,
    ) -> Result<LogStore> {
        let name = format!("the Raft log {}", dir.display());
        let (options, families) = db_options();
        let db = DB::open_cf_descriptors(&options, dir, families)
            .map_err(|error| refused(&name, rocks_error("it", "cannot be opened", error)))?;
        let db = Arc::new(db);
        let stored = StoredLog::of(&db, &name).map_err(|error| refused(&name, error))?;
        stored.check_owner(owner)?;
        if stored.owner.is_none() {
            write_owner(&db, &name, owner)?;
        }
        let ends = Ends {
            purged: stored.purged,
            last: stored.last,
            owed: None,
            committed: None,
        };
        let writer = Writer::start(Arc::clone(&db), name.clone(), Arc::clone(&fatal))?;
        let shared = Shared {
            db,
            name,
            writer,
            ends: Mutex::new(ends),
            given: Mutex::new(stored.vote),
            synced: OnceLock::new(),
            tail: Mutex::default(),
            pipeline: Arc::default(),
            early_sender: OnceLock::new(),
            flushed,
            growth,
            fatal,
            _open: open,
        };
        Ok(LogStore {
            shared: Arc::new(shared),
        })
    }

    /// From now on, records in `dir` how far the log is synced.
    pub(crate) fn record_syncs(&self, dir: &Path) -> Result<()> {
        let file = SyncedFile::create(dir, self.last(), self.vote())?;
        self.shared.synced.get_or_init(|| Arc::new(file));
        Ok(())
    }

    /// From now on, member `own` sends the entries that it creates before it syncs them. It must not lead yet.
    pub(crate) fn allow_head_starts(&self, own: NodeId) {
        self.shared.early_sender.get_or_init(|| own);
    }

    pub(crate) fn pipeline(&self) -> Arc<Pipeline> {
        Arc::clone(&self.shared.pipeline)
    }

    /// The measurements of this log's syncs.
    pub(crate) fn sync_times(&self) -> Arc<SyncTimes> {
        Arc::clone(&self.shared.writer.times)
    }

    /// The stored vote.
    pub(crate) fn vote(&self) -> Option<Vote<NodeId>> {
        *self.shared.given()
    }

    /// Some entries from `index` on; at least one if there is one.
    pub(crate) fn entries_from(&self, index: u64) -> Result<Vec<LogEntry>> {
        self.shared.read(index, u64::MAX, RAFT_ENTRY_LEN_MAX)
    }

    /// The last entry that was purged.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.shared.ends().purged
    }

    /// The last entry, or the last purged one.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.shared.ends().last
    }

    /// A handle for reading the last log id, which does not keep the log open.
    pub(crate) fn end(&self) -> LogEnd {
        LogEnd(Arc::downgrade(&self.shared))
    }
}

/// A handle for reading the last log id.
pub(crate) struct LogEnd(Weak<Shared>);

impl LogEnd {
    /// The last entry that is on disk, or the last purged one; `None` also if the log is closed.
    pub(crate) fn get(&self) -> Option<LogId> {
        self.0.upgrade()?.ends().last
    }
}

/// Names the log in an error, and the consequence of damage.
fn refused(name: &str, error: Error) -> Error {
    let remedy = match error.code {
        Code::ChecksumMismatch => "; a metaserver that has lost part of its log must not vote",
        _ => "",
    };
    let Error { code, text, source } = error;
    Error {
        code,
        text: format!("cannot use {name}: {text}{remedy}"),
        source,
    }
}

fn db_options() -> (Options, [ColumnFamilyDescriptor; 3]) {
    let mut family = Options::default();
    family.set_compression_type(DBCompressionType::Lz4);
    family.set_write_buffer_size(quarry_common::memory::share(64 << 20, 32) as usize);
    family.set_max_write_buffer_number(4);

    let mut db = family.clone();
    db.create_if_missing(true);
    db.create_missing_column_families(true);
    db.set_paranoid_checks(true);
    // Every checksum mismatch is an error. Only a torn record at the very end is dropped, which was never synced and so
    // never acknowledged. `AbsoluteConsistency` would reject that too, and fail to start after a power cut.
    // `PointInTime`, the default, silently drops everything after a damaged record. RocksDB does not recycle WAL files
    // in the chosen mode, because it could not tell an old record from a damaged one.
    db.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    // A WAL file that is missing or shorter than its synced length is an error too.
    db.set_track_and_verify_wals_in_manifest(true);
    db.set_max_total_wal_size(512 << 20);
    db.set_max_background_jobs(2);
    db.set_keep_log_file_num(4);
    db.set_max_log_file_size(16 << 20);
    let families =
        [ENTRIES, META, "default"].map(|name| ColumnFamilyDescriptor::new(name, family.clone()));
    (db, families)
}

fn write_owner(db: &DB, name: &str, owner: (ServerId, ShardId)) -> Result<()> {
    let record = codec::encode_record(META_VERSION, &owner);
    let mut options = rocksdb::WriteOptions::default();
    options.set_sync(true);
    db.put_cf_opt(column(db, META)?, OWNER, record, &options)
        .map_err(|error| rocks_error(name, "cannot be written", error))
}

fn column<'a>(db: &'a DB, name: &str) -> Result<&'a ColumnFamily> {
    db.cf_handle(name).ok_or_else(|| {
        Error::bug(format!(
            "column family {name} of the Raft log was not opened"
        ))
    })
}

fn read_meta<T: DeserializeOwned>(db: &DB, key: &[u8]) -> Result<Option<T>> {
    let what = String::from_utf8_lossy(key);
    let record = db
        .get_pinned_cf(column(db, META)?, key)
        .map_err(|error| rocks_error(&format!("its {what}"), "cannot be read", error))?;
    match record {
        Some(record) => {
            let (value, _) = codec::decode_record(&format!("its {what}"), META_VERSION, &record)?;
            Ok(Some(value))
        }
        None => Ok(None),
    }
}

fn put_meta<T: Serialize>(key: &'static [u8], value: &T) -> Change {
    Change::PutMeta {
        key,
        record: codec::encode_record(META_VERSION, value),
    }
}

impl Shared {
    fn ends(&self) -> MutexGuard<'_, Ends> {
        lock(&self.ends)
    }

    fn given(&self) -> MutexGuard<'_, Option<Vote<NodeId>>> {
        lock(&self.given)
    }

    /// The change that updates `DIR/synced` after a write.
    fn then_record(
        &self,
        update: impl FnOnce(&SyncedFile) -> Result<()> + Send + 'static,
    ) -> Option<Change> {
        let synced = Arc::clone(self.synced.get()?);
        Some(Change::Then(Box::new(move || update(&synced))))
    }

    /// Checks an [`invariant`] of the log, and stops this member if it is broken.
    fn require(&self, holds: bool, invariant: &str) -> Result<()> {
        invariant::check(holds, invariant).inspect_err(|error| (self.fatal)(error))
    }

    fn sends_early(&self, leader: NodeId) -> bool {
        self.early_sender.get() == Some(&leader)
    }

    /// Tells the pipeline of entries that are about to be written. Only commands get a head start.
    fn announce(&self, entries: &[LogEntry]) {
        let before = self.ends().last;
        if let ([entry], Some(before)) = (entries, before) {
            self.pipeline.handle_appending(entry.log_id, Instant::now());
            if matches!(entry.payload, EntryPayload::Normal(_))
                && self.sends_early(entry.log_id.leader_id.node_id)
            {
                self.pipeline.offer(before, entry);
            }
        }
    }

    fn tail(&self) -> MutexGuard<'_, Tail> {
        lock(&self.tail)
    }

    /// Entries from `from` to `to` (exclusive) until their payloads are longer than `len_max`;
    /// at least one if there is one.
    fn read(&self, from: u64, to: u64, len_max: usize) -> Result<Vec<LogEntry>> {
        let mut found = Vec::new();
        let mut len = 0;
        let mut entries = self.db.raw_iterator_cf(column(&self.db, ENTRIES)?);
        entries.seek(record::key(from));
        while let Some((key, value)) = entries.item() {
            let entry = record::decode(key, value)?;
            len += value.len();
            if entry.log_id.index >= to || (len > len_max && !found.is_empty()) {
                return Ok(found);
            }
            found.push(entry);
            entries.next();
        }
        entries
            .status()
            .map_err(|error| rocks_error(&self.name, "cannot be read", error))?;
        Ok(found)
    }

    /// Writes a deferred purge, after waiting until a flush of the state covers the purged entries.
    #[expect(
        clippy::result_large_err,
        reason = "the callers return openraft's error"
    )]
    async fn settle(&self) -> Result<(), StorageError> {
        let Some(log_id) = self.ends().owed else {
            return Ok(());
        };
        self.flushed.wait_for(log_id.index).await;
        self.require(
            self.flushed.holds(log_id.index),
            "only flushed entries are purged",
        )
        .map_err(write_failed)?;
        let changes = vec![
            Change::DeleteEntries {
                from: 0,
                to: log_id.index.saturating_add(1),
            },
            put_meta(PURGED, &log_id),
        ];
        self.writer
            .write(changes, Durability::Now)
            .await
            .map_err(write_failed)?;
        // Files that hold only purged entries are removed at once rather than compacted.
        let dropped = column(&self.db, ENTRIES).and_then(|entries| {
            self.db
                .delete_file_in_range_cf(entries, record::key(0), record::key(log_id.index))
                .map_err(|error| rocks_error(&self.name, "cannot be purged", error))
        });
        dropped.map_err(write_failed)?;
        self.ends().owed = None;
        Ok(())
    }

    fn entries(&self, from: u64, to: u64, len_max: usize) -> Result<Vec<LogEntry>> {
        if from >= to {
            return Ok(Vec::new());
        }
        if let Some(found) = self.tail().range(from, to) {
            return Ok(found);
        }
        blocking(|| self.read(from, to, len_max))
    }
}

fn write_failed(error: Error) -> StorageError {
    StorageIOError::write_logs(any(error)).into()
}

fn read_failed(error: Error) -> StorageError {
    StorageIOError::read_logs(any(error)).into()
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<LogEntry>, StorageError> {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(to) => *to,
            Bound::Unbounded => u64::MAX,
        };
        self.shared
            .entries(from, to, usize::MAX)
            .map_err(read_failed)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<LogEntry>, StorageError> {
        self.shared
            .entries(start, end, RAFT_ENTRY_LEN_MAX)
            .map_err(read_failed)
    }
}

impl openraft::storage::RaftLogStorage<Types> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError> {
        let Ends { purged, last, .. } = *self.shared.ends();
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last,
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<NodeId>) -> Result<(), StorageError> {
        // A power cut may take entries that this leader has sent. If it resumed its term, it would give their ids to
        // other entries. So the log never records that it won, and it needs a new election under any release.
        let vote = &Vote {
            committed: vote.committed && !self.shared.sends_early(vote.leader_id.node_id),
            ..*vote
        };
        let given = *self.shared.given();
        self.shared
            .require(
                given.is_none_or(|given| given.leader_id <= vote.leader_id),
                "votes and terms never go back",
            )
            .map_err(write_failed)?;
        // A new vote is synced before the reply. Saving it again for the same leader only records that a majority
        // granted it, which no other member relies on. That write becomes durable with the leader's first entry, which
        // saves two syncs per election.
        let is_given = given.is_some_and(|given| given.leader_id == vote.leader_id);
        let durability = if is_given { Durability::WithTheNext } else { Durability::Now };
        let mut changes = vec![put_meta(VOTE, vote)];
        if !is_given {
            let vote = *vote;
            changes.extend(self.shared.then_record(move |file| file.voted(vote)));
        }
        let written = self.shared.writer.write(changes, durability).await;
        written.map_err(|error| StorageIOError::write_vote(any(error)))?;
        *self.shared.given() = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<NodeId>>, StorageError> {
        read_meta(&self.shared.db, VOTE)
            .map_err(|error| StorageIOError::read_vote(any(error)).into())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let before = std::mem::replace(&mut self.shared.ends().committed, committed);
        self.shared
            .require(before <= committed, "a commit is final")
            .map_err(write_failed)?;
        self.shared
            .pipeline
            .handle_committed(committed, Instant::now());
        Ok(())
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<Types>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // Finish a deferred purge first. Otherwise a crash could leave a gap between the old entries and those after
        // the snapshot.
        self.shared.settle().await?;
        let entries: Vec<LogEntry> = entries.into_iter().collect();
        // openraft's storage tests leave gaps.
        let is_next = entries.is_empty() || self.shared.ends().is_next(entries[0].log_id.index);
        self.shared
            .require(cfg!(test) || is_next, "the log has no gaps")
            .map_err(write_failed)?;
        self.shared.announce(&entries);
        let mut len = 0;
        let mut changes: Vec<Change> = entries
            .iter()
            .map(|entry| {
                let record = record::encode(entry);
                len += record.len() as u64;
                Change::PutEntry {
                    index: entry.log_id.index,
                    record,
                }
            })
            .collect();
        if let Some(last) = entries.last().map(|entry| entry.log_id) {
            changes.extend(self.shared.then_record(move |file| file.appended(last)));
        }
        if let Err(error) = self.shared.writer.write(changes, Durability::Now).await {
            callback.log_io_completed(Err(error.clone().into()));
            return Err(write_failed(error));
        }
        if let Some(last) = entries.last() {
            self.shared.ends().last = Some(last.log_id);
        }
        {
            let mut tail = self.shared.tail();
            entries.into_iter().for_each(|entry| tail.push(entry));
        }
        self.shared.growth.add(len);
        // Only after the sync, because this callback lets Raft count this replica towards the quorum.
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let ends = *self.shared.ends();
        self.shared
            .require(
                ends.committed.max(ends.purged).map(|id| id.index) < Some(log_id.index),
                "no committed entry is truncated",
            )
            .map_err(write_failed)?;
        self.shared.settle().await?;
        let before = match log_id.index.checked_sub(1) {
            Some(before) => {
                let found = self.shared.entries(before, log_id.index, usize::MAX);
                found.map_err(read_failed)?.pop()
            }
            None => None,
        };
        let last = before.map(|entry| entry.log_id).or(self.purged());
        // Lower `DIR/synced` first. Otherwise a crash would leave it ahead of the log, which would look like lost
        // entries.
        if let Some(lower) = self.shared.then_record(move |file| file.truncating(last)) {
            let lowered = self
                .shared
                .writer
                .write(vec![lower], Durability::WithTheNext);
            lowered.await.map_err(write_failed)?;
        }
        let changes = vec![Change::DeleteEntries {
            from: log_id.index,
            to: u64::MAX,
        }];
        let written = self.shared.writer.write(changes, Durability::Now).await;
        written.map_err(write_failed)?;
        self.shared.tail().truncate(log_id.index);
        self.shared.ends().last = last;
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.shared.tail().purge(log_id.index);
        {
            let mut ends = self.shared.ends();
            self.shared
                .require(ends.purged <= Some(log_id), "a purge is final")
                .map_err(write_failed)?;
            ends.purged = Some(log_id);
            ends.last = ends.last.max(Some(log_id));
            ends.owed = Some(log_id);
        }
        // openraft purges concurrently with installing a snapshot. The entries must stay on disk until the state that
        // replaces them is durable, so the purge is deferred. The next append or truncation completes it.
        if !self.shared.flushed.holds(log_id.index) {
            return Ok(());
        }
        self.shared.settle().await
    }
}
