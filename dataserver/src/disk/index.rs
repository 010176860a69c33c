//! A disk's index: a RocksDB database with the location of each sealed chunk.
//!
//! The index is derived from the chunk files and segments, so it has no write-ahead log: recovery
//! rescans whatever a crash loses. All keys are in one column family:
//!
//! | key | value |
//! | --- | --- |
//! | `i` | the disk's identity and the index format |
//! | `n` | chunk and byte counts |
//! | `f` folder (1) pool (2) chunk (8), big-endian | [`Entry::File`] |
//! | `s` folder (1) pool (2) chunk (8) | [`Entry::Small`] |
//! | `g` pool (2) order (8) chunk (8) | the chunk's length, CRC and kind: [`Brief`] |
//! | `p` segment (4) | [`SegmentState`], 8 bytes per field, big-endian; written with the segment's entries |
//! | `t`, `u`, `c` | see [`tracking`] |
//!
//! Files are ordered by folder so that recovery can compare them with one directory listing at a
//! time. `g` uses the order of the metaserver's `chunks` table, the bit-reversed hash of the chunk
//! id, so a placement group is one key range for any number of groups.

mod keys;
pub(super) mod options;
#[cfg(test)]
mod read_cost_tests;
mod removed;
mod scans;
mod snapshot;
#[cfg(test)]
mod tests;
mod tracking;

use self::keys::{
    COUNTS, FILE, IDENTITY, POSITION, SMALL, TRACKING, UNCONFIRMED, brief_key, key, kind_of,
    position_key,
};
use self::removed::Removed;
use super::directory::health::{Health, io_error};
use super::directory::identity::DiskIdentity;
use super::format::entry::Entry;
use super::format::name::ChunkName;
use super::format::segment_format::{RecordHead, SegmentId};
use quarry_common::checksum::Crc;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result, codec};
use rocksdb::{DB, IteratorMode, Options, WriteBatch, WriteOptions};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

/// The format of keys and values. An index with another format is rebuilt.
const FORMAT: u8 = 2;

/// The number and total size of a disk's sealed chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Chunks with a file of their own.
    pub files: u64,
    /// Chunks in segments.
    pub small: u64,
    /// The total length of all chunks in bytes.
    pub len: u64,
}

/// The index's record of a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SegmentState {
    /// The offset up to which the segment is indexed.
    pub read_until: u64,
    /// The bytes of its records that index entries point to.
    pub live: u64,
}

impl SegmentState {
    fn encode(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.read_until.to_be_bytes());
        bytes[8..].copy_from_slice(&self.live.to_be_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<SegmentState> {
        let (read_until, live) = bytes.split_first_chunk()?;
        Some(SegmentState {
            read_until: u64::from_be_bytes(*read_until),
            live: u64::from_be_bytes(live.try_into().ok()?),
        })
    }
}

/// The bytes that a record takes in its segment.
fn record_len(len: u32) -> u64 {
    RecordHead::record_len_of(len as usize) as u64
}

/// A disk's index.
pub struct Index {
    db: DB,
    write_options: WriteOptions,
    /// The marker file that is created when damage is detected, so that the next start rebuilds the index.
    mark: PathBuf,
    /// Set after recovery. From then on, damage to the index fails the disk.
    health: OnceLock<Arc<Health>>,
    /// The counts. Their lock also serializes all changes, because the counts are written in the same batch as the entries.
    counts: Mutex<Counts>,
    /// A copy of the stored segment states. Locked after `counts`.
    segments: Mutex<BTreeMap<SegmentId, SegmentState>>,
    /// Whether new replicas are recorded as unconfirmed. Changed under `counts`.
    is_tracking: AtomicBool,
    /// Locked last.
    removed: Mutex<Removed>,
    /// A test hook that runs just before the database is flushed.
    #[cfg(test)]
    flushing: Mutex<Option<FlushHook>>,
}

#[cfg(test)]
type FlushHook = Box<dyn FnOnce(&Index) + Send>;

/// The listing entry of a sealed chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Brief {
    /// Length in bytes.
    pub len: u32,
    /// CRC of those bytes.
    pub crc: Crc,
    /// Whether it is a record of a segment.
    pub small: bool,
}

impl Brief {
    /// Summarizes an entry.
    pub fn of(entry: &Entry) -> Brief {
        Brief {
            len: entry.len(),
            crc: entry.crc(),
            small: matches!(entry, Entry::Small { .. }),
        }
    }
}

/// The error for a damaged index. The index is derived data, so the remedy is always a rebuild.
fn damaged(error: impl std::fmt::Display) -> Error {
    Error::new(
        Code::ChecksumMismatch,
        format!("the disk index is unusable: {error}; restart the dataserver to rebuild it"),
    )
}

/// Recognizes the transient database errors, which do not imply damage: no space, and too many open files.
fn passing(text: &str) -> Option<Error> {
    let (code, remedy) = if text.contains("No space left on device") {
        (Code::DiskFull, "free some space on the disk")
    } else if text.contains("Too many open files") {
        (Code::Overloaded, "raise the open-file limit (ulimit -n)")
    } else {
        return None;
    };
    let text = format!("the disk index is temporarily unavailable: {text}; {remedy}");
    Some(Error::new(code, text))
}

/// Classifies a database error that occurs while opening the index.
fn refused(error: rocksdb::Error) -> Error {
    let text = error.into_string();
    passing(&text).unwrap_or_else(|| damaged(text))
}

fn read_segments(db: &DB) -> Result<BTreeMap<SegmentId, SegmentState>> {
    let mut segments = BTreeMap::new();
    for item in scans::scan(db, &[POSITION], &[POSITION]) {
        let (key, value) = item.map_err(refused)?;
        let segment = key.get(1..).and_then(|id| id.try_into().ok());
        let (Some(segment), Some(state)) = (segment, SegmentState::decode(&value)) else {
            return Err(damaged("malformed segment state"));
        };
        segments.insert(SegmentId(u32::from_be_bytes(segment)), state);
    }
    Ok(segments)
}

/// The path of the damage marker, next to the index directory.
fn mark_path(folder: &Path) -> PathBuf {
    folder.with_extension("damaged")
}

impl Index {
    /// Opens or creates the index in `folder` for the disk `identity`.
    ///
    /// After `ChecksumMismatch` the caller must move the index away and rebuild it. `DiskFull` and `Overloaded` are
    /// transient.
    pub fn open(folder: &Path, identity: DiskIdentity) -> Result<Index> {
        Index::open_with(folder, identity, &options::options())
    }

    fn open_with(folder: &Path, identity: DiskIdentity, options: &Options) -> Result<Index> {
        if mark_path(folder).exists() {
            return Err(damaged("damage was detected while it was in use"));
        }
        let db = DB::open(options, folder).map_err(refused)?;
        let mut write_options = WriteOptions::default();
        write_options.disable_wal(true);
        let expected = codec::encode_record(FORMAT, &identity);
        match db.get(IDENTITY).map_err(refused)? {
            Some(found) if found == expected => {}
            Some(_) => return Err(damaged("it belongs to another disk or has another format")),
            None if db.iterator(IteratorMode::Start).next().is_some() => {
                return Err(damaged("it has no disk identity"));
            }
            None => db
                .put_opt(IDENTITY, expected, &write_options)
                .map_err(refused)?,
        }
        let counts = match db.get(COUNTS).map_err(refused)? {
            Some(bytes) => codec::decode("disk index counters", &bytes).map_err(damaged)?,
            None => Counts::default(),
        };
        let segments = read_segments(&db)?;
        Ok(Index {
            is_tracking: AtomicBool::new(db.get(TRACKING).map_err(refused)?.is_some()),
            db,
            write_options,
            mark: mark_path(folder),
            health: OnceLock::new(),
            counts: Mutex::new(counts),
            segments: Mutex::new(segments),
            removed: Mutex::default(),
            #[cfg(test)]
            flushing: Mutex::default(),
        })
    }

    /// Removes the damage marker, after the index in `folder` was moved away.
    pub fn clear_mark(folder: &Path) -> Result<()> {
        match std::fs::remove_file(mark_path(folder)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(io_error("remove", &mark_path(folder), error))
            }
            _ => Ok(()),
        }
    }

    /// Marks the end of recovery. The index can no longer be rebuilt in this run, so damage now fails the disk.
    pub fn begin_use(&self, health: Arc<Health>) {
        self.health.get_or_init(|| health);
    }

    /// Marks the index as damaged, so that the next start rebuilds it. After recovery this also fails the disk: its
    /// contents are now unknown, and callers must not mistake the error for a single bad or missing chunk.
    fn damaged(&self, error: impl std::fmt::Display) -> Error {
        let error = damaged(error);
        if let Err(unmarked) = std::fs::write(&self.mark, &error.text) {
            tracing::error!(
                "{}: {unmarked}; remove the index manually before the next start",
                self.mark.display()
            );
        }
        match self.health.get() {
            Some(health) => health.fail(error.text),
            None => error,
        }
    }

    /// Classifies a database error that occurs while the index is open.
    fn refused(&self, error: rocksdb::Error) -> Error {
        let text = error.into_string();
        passing(&text).unwrap_or_else(|| self.damaged(text))
    }

    /// The entry of a chunk.
    pub fn get(&self, name: ChunkName) -> Result<Option<Entry>> {
        // Look up the record first, so that the chunk is found even if a file replaces its record between the two
        // lookups. A record never replaces an existing file.
        for kind in [SMALL, FILE] {
            if let Some(bytes) = self
                .db
                .get_pinned(key(kind, name))
                .map_err(|error| self.refused(error))?
            {
                return Entry::decode(&bytes)
                    .map(Some)
                    .map_err(|error| self.damaged(error));
            }
        }
        Ok(None)
    }

    /// Whether there is an entry.
    pub fn contains(&self, name: ChunkName) -> Result<bool> {
        for kind in [SMALL, FILE] {
            if self
                .db
                .get_pinned(key(kind, name))
                .map_err(|error| self.refused(error))?
                .is_some()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Damages the entry of a chunk that has a file.
    #[cfg(test)]
    pub fn spoil(&self, name: ChunkName) {
        let spoiled = self.db.put_opt(key(FILE, name), b"x", &self.write_options);
        spoiled.unwrap();
    }

    /// Inserts a malformed key after the entries of a folder.
    #[cfg(test)]
    pub fn spoil_folder(&self, folder: u8) {
        let at = [FILE, folder, 0xff];
        let spoiled = self.db.put_opt(at, b"x", &self.write_options);
        spoiled.unwrap();
    }

    /// Stores entries of chunks that have none.
    #[cfg(test)]
    pub fn put(&self, entries: &[(ChunkName, Entry)]) -> Result<()> {
        self.write(&[], entries, None)
    }

    /// Atomically stores entries, and the offset up to which their segment is indexed. Only the chunks in
    /// `replaced` may already have entries, which the same write removes.
    pub fn put_segment(
        &self,
        replaced: &[ChunkName],
        entries: &[(ChunkName, Entry)],
        segment: SegmentId,
        read_until: u64,
    ) -> Result<()> {
        self.write(replaced, entries, Some((segment, read_until)))
    }

    /// Stores a chunk's entry, replacing any existing one.
    pub fn replace(&self, name: ChunkName, entry: Entry) -> Result<()> {
        self.write(&[name], &[(name, entry)], None)
    }

    /// Removes the entry of a chunk.
    pub fn remove(&self, name: ChunkName) -> Result<()> {
        self.write(&[name], &[], None)
    }

    /// Applies all changes atomically, so a concurrent reader finds a replaced chunk under its old or its new
    /// entry.
    fn write(
        &self,
        removed: &[ChunkName],
        entries: &[(ChunkName, Entry)],
        position: Option<(SegmentId, u64)>,
    ) -> Result<()> {
        let mut counts = lock(&self.counts);
        let mut segments = self.segments_locked();
        let mut touched = BTreeMap::new();
        let state_of = |id: &SegmentId| segments.get(id).copied().unwrap_or_default();
        let mut changed = *counts;
        let mut batch = WriteBatch::default();
        let mut files = Vec::new();
        let mut gone = BTreeSet::new();
        let is_tracking = self.is_tracking.load(Ordering::Acquire);
        for name in removed {
            let Some(entry) = self.get(*name)? else {
                continue;
            };
            match &entry {
                Entry::File { .. } => {
                    changed.files = changed.files.saturating_sub(1);
                    files.push(*name);
                }
                Entry::Small { len, segment, .. } => {
                    changed.small = changed.small.saturating_sub(1);
                    let state = touched.entry(*segment).or_insert_with(|| state_of(segment));
                    state.live = state.live.saturating_sub(record_len(*len));
                }
            }
            changed.len = changed.len.saturating_sub(u64::from(entry.len()));
            batch.delete(key(kind_of(&entry), *name));
            batch.delete(brief_key(*name));
            gone.extend(is_tracking.then_some(*name));
        }
        for (name, entry) in entries {
            match entry {
                Entry::File { .. } => changed.files += 1,
                Entry::Small { len, segment, .. } => {
                    changed.small += 1;
                    let state = touched.entry(*segment).or_insert_with(|| state_of(segment));
                    state.live += record_len(*len);
                }
            }
            changed.len += u64::from(entry.len());
            batch.put(key(kind_of(entry), *name), entry.encode());
            batch.put(brief_key(*name), codec::encode(&Brief::of(entry)));
            // A replica that is moved or repaired stays confirmed.
            if is_tracking && !gone.remove(name) {
                batch.put(key(UNCONFIRMED, *name), b"");
            }
        }
        for name in gone {
            batch.delete(key(UNCONFIRMED, name));
        }
        if let Some((segment, read_until)) = position {
            let state = touched.entry(segment).or_insert_with(|| state_of(&segment));
            state.read_until = read_until;
        }
        if batch.is_empty() && touched.is_empty() {
            return Ok(());
        }
        for (segment, state) in &touched {
            batch.put(position_key(*segment), state.encode());
        }
        batch.put(COUNTS, codec::encode(&changed));
        self.db
            .write_opt(batch, &self.write_options)
            .map_err(|error| self.refused(error))?;
        *counts = changed;
        segments.extend(touched);
        // Record the removals after the write. Otherwise a concurrent flush that does not include them could mark
        // them as durable.
        let mut removed = self.removed_locked();
        files.into_iter().for_each(|name| removed.note(name));
        Ok(())
    }

    /// Whether a crash could restore a removed file entry of this chunk, because the removal is not flushed yet.
    pub fn may_come_back(&self, name: ChunkName) -> bool {
        self.removed_locked().may_contain(name)
    }

    fn removed_locked(&self) -> MutexGuard<'_, Removed> {
        lock(&self.removed)
    }

    fn segments_locked(&self) -> MutexGuard<'_, BTreeMap<SegmentId, SegmentState>> {
        lock(&self.segments)
    }

    /// The state of each segment.
    pub fn segments(&self) -> BTreeMap<SegmentId, SegmentState> {
        self.segments_locked().clone()
    }

    /// The bytes of a segment's records that index entries point to.
    pub fn live_in(&self, segment: SegmentId) -> u64 {
        let segments = self.segments_locked();
        segments.get(&segment).map_or(0, |state| state.live)
    }

    /// Removes the state of a segment without live records. This and all earlier changes are durable on return.
    pub fn forget_segment(&self, segment: SegmentId) -> Result<()> {
        let _no_change_meanwhile = lock(&self.counts);
        let mut segments = self.segments_locked();
        if segments.get(&segment).is_some_and(|state| state.live > 0) {
            let text = format!("segment {:08x} holds live chunks", segment.0);
            return Err(Error::bug(text));
        }
        self.db
            .delete_opt(position_key(segment), &self.write_options)
            .map_err(|error| self.refused(error))?;
        let state = segments.remove(&segment);
        let flushed = self.flush();
        if let (Err(_), Some(state)) = (&flushed, state) {
            segments.insert(segment, state);
            let state = state.encode();
            let kept = self
                .db
                .put_opt(position_key(segment), state, &self.write_options);
            return flushed.and(kept.map_err(|error| self.refused(error)));
        }
        flushed
    }

    /// The number and total size of the sealed chunks.
    pub fn counts(&self) -> Counts {
        *lock(&self.counts)
    }

    /// Makes the index durable, so that the next start need not rescan the indexed chunks.
    pub fn flush(&self) -> Result<()> {
        let begun = self.removed_locked().begin_flush();
        #[cfg(test)]
        if let Some(look) = self.flushing.lock().unwrap().take() {
            look(self);
        }
        self.db.flush().map_err(|error| self.refused(error))?;
        // Until the flush has finished, a crash could still restore the removed entries.
        self.removed_locked().end_flush(begun);
        Ok(())
    }
}
