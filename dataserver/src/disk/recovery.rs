//! Startup recovery: brings the index up to date with the disk's contents.
//!
//! 1. Each segment is scanned from the position that the index has reached.
//! 2. Chunk files are compared with the index, folder by folder. A file without an entry is
//!    recovered from its footer if it was sealed, and otherwise from its longest flush record whose
//!    data verifies. An entry without a file stays and counts as a bad copy: only the metaservers
//!    know whether the chunk was deleted or lost.
//!
//! A footer is trusted without reading the data: nothing it covers was acknowledged before it was
//! synced, and readers verify every block against it. Files that may be torn are left to the scrubber as [`Unverified`].
//!
//! An index that is unusable, or ahead of the disk's contents, is moved away and rebuilt.

mod examine;
mod records;

pub use examine::part_of;

pub(super) use self::examine::{FileState, examine};
use self::records::{Found, read_with_gaps, scan};
use super::damage::quarantine::Quarantine;
use super::damage::unverified::Unverified;
use super::directory::data_file::Buffers;
use super::directory::health::{Health, io_error};
use super::directory::identity::{DiskIdentity, DiskPaths};
use super::format::entry::Entry;
use super::format::name::ChunkName;
use super::format::segment_format::{BATCHES_AT, RecordHead, SegmentHeader, SegmentId};
use super::index::{Index, SegmentState};
use super::reclaim::trash::Trash;
use super::shared::{COPY_SUFFIX, chunk_path, owner, parse_segment, segment_path};
use super::writes::chunk_file::ChunkFile;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::Mutex;

/// Limits how many segments are read at once, because each is read into memory.
static READING: [Mutex<()>; 4] = [const { Mutex::new(()) }; 4];

/// A summary of what recovery found and did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The index was moved to the trash and rebuilt.
    pub index_rebuilt: bool,
    /// Small chunks read from segments that the index did not have.
    pub small_found: u64,
    /// Sealed chunk files that the index did not have.
    pub files_found: u64,
    /// Open chunk files that were sealed at their last flush.
    pub files_finished: u64,
    /// Chunk files without anything durable, moved to the trash.
    pub files_trashed: u64,
    /// Chunks that failed verification and were quarantined.
    pub set_aside: u64,
    /// Entries whose file is missing.
    pub files_missing: u64,
}

impl fmt::Display for Report {
    /// Lists the counts that are not zero, and whether the index was rebuilt.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            (self.small_found, "small chunks were not in the index"),
            (self.files_found, "chunk files were not in the index"),
            (self.files_finished, "open chunks were closed"),
            (
                self.files_trashed,
                "empty chunk files were moved to the trash",
            ),
            (
                self.set_aside,
                "chunks failed verification and were quarantined",
            ),
            (self.files_missing, "chunk files are missing"),
        ];
        let said = counts.into_iter().filter(|(count, _)| *count > 0);
        let mut said: Vec<String> = said
            .map(|(count, what)| format!("{count} {what}"))
            .collect();
        if self.index_rebuilt {
            said.insert(0, "the index was rebuilt".to_owned());
        }
        f.write_str(&said.join(", "))
    }
}

/// The result of recovery.
pub struct Recovered {
    /// The index, up to date.
    pub index: Index,
    /// The next free segment.
    pub next_segment: SegmentId,
    /// The summary of the recovery.
    pub report: Report,
    /// Chunks that have an entry but no file, because they were deleted or lost.
    pub missing: Vec<ChunkName>,
}

/// The inputs of recovery.
pub struct Recovery<'a> {
    pub paths: &'a DiskPaths,
    pub identity: DiskIdentity,
    pub direct_io: bool,
    pub buffers: &'a Buffers,
    pub health: &'a Health,
    pub quarantine: &'a Quarantine,
    pub trash: &'a Trash,
    pub unverified: &'a Unverified,
}

impl Recovery<'_> {
    /// Brings the index up to date.
    pub fn run(&self) -> Result<Recovered> {
        let mut report = Report::default();
        let mut missing = Vec::new();
        let attempt = Index::open(&self.paths.index, self.identity).and_then(|index| {
            let next = self.catch_up(&index, &mut report, &mut missing)?;
            Ok((index, next))
        });
        let (index, next_segment) = match attempt {
            Ok(done) => done,
            // Only index damage has this code here. Errors of the disk itself have others.
            Err(error) if error.code == Code::ChecksumMismatch => {
                tracing::warn!(
                    "{error}; rebuilding the index of {}",
                    self.paths.root.display()
                );
                report = Report {
                    index_rebuilt: true,
                    ..Report::default()
                };
                // Quarantine the missing chunks first, because the rebuilt index will have no record of them.
                for name in missing.drain(..) {
                    self.quarantine
                        .put(name, "its file is missing", self.health)?;
                }
                if self.paths.index.exists() {
                    self.trash.put(&self.paths.index)?;
                }
                Index::clear_mark(&self.paths.index)?;
                fs::create_dir_all(&self.paths.index)
                    .map_err(|error| io_error("create", &self.paths.index, error))?;
                let index = Index::open(&self.paths.index, self.identity)?;
                let next = self.catch_up(&index, &mut report, &mut missing)?;
                (index, next)
            }
            Err(error) => return Err(error),
        };
        if report != Report::default() {
            // If the last process died before its sync, recovered data may be only in the page cache. Sync it
            // before the disk reports it as durable.
            let root = File::open(&self.paths.root)
                .map_err(|error| io_error("open", &self.paths.root, error))?;
            rustix::fs::syncfs(&root)
                .map_err(|error| self.health.sync_error(&self.paths.root, error.into()))?;
            index.flush()?;
            tracing::info!("{}: {report}", self.paths.root.display());
        }
        Ok(Recovered {
            index,
            next_segment,
            report,
            missing,
        })
    }

    fn catch_up(
        &self,
        index: &Index,
        report: &mut Report,
        missing: &mut Vec<ChunkName>,
    ) -> Result<SegmentId> {
        let next = self.read_segments(index, report)?;
        (0..=255).try_for_each(|folder| self.compare_folder(index, folder, report, missing))?;
        Ok(next)
    }

    fn read_segments(&self, index: &Index, report: &mut Report) -> Result<SegmentId> {
        let folder = &self.paths.segments;
        let mut found = BTreeMap::new();
        for item in fs::read_dir(folder).map_err(|error| io_error("list", folder, error))? {
            let item = item.map_err(|error| io_error("list", folder, error))?;
            let len = item
                .metadata()
                .map_err(|error| io_error("stat", &item.path(), error))?
                .len();
            match item.file_name().to_str().and_then(parse_segment) {
                Some(segment) => drop(found.insert(segment, len)),
                None => tracing::warn!("ignoring {}: not a segment", item.path().display()),
            }
        }
        let known = index.segments();
        for (segment, SegmentState { read_until, .. }) in &known {
            if found.get(segment).is_none_or(|len| len < read_until) {
                return Err(Error::new(
                    Code::ChecksumMismatch,
                    format!(
                        "the index covers segment {:08x} up to offset {read_until}, but the segment on disk is shorter",
                        segment.0
                    ),
                ));
            }
        }
        let last = found.keys().chain(known.keys()).max().copied();
        for (segment, len) in found {
            let from = known.get(&segment).map_or(0, |state| state.read_until);
            if from < len {
                self.read_segment(index, segment, from, report)?;
            }
        }
        Ok(SegmentId(last.map_or(0, |last| last.0 + 1)))
    }

    fn read_segment(
        &self,
        index: &Index,
        segment: SegmentId,
        from: u64,
        report: &mut Report,
    ) -> Result<()> {
        let path = segment_path(self.paths, segment);
        let failed = |error| io_error("read", &path, error);
        let file = File::open(&path).map_err(failed)?;
        let len = file.metadata().map_err(failed)?.len();
        let read = |bytes: &mut [u8], at| {
            let lacking = read_with_gaps(bytes, at, |part, at| file.read_exact_at(part, at));
            if let Ok(1..) = lacking {
                tracing::error!(
                    "{} has unreadable sectors, and the small chunks in them are missing from this disk; replace the disk soon",
                    path.display()
                );
            }
            lacking.map_err(failed)
        };
        let mut front = vec![0; len.min(BATCHES_AT) as usize];
        let is_readable = read(&mut front, 0)? == 0;
        let header = match SegmentHeader::decode(&front) {
            Ok(header) if header.is(self.identity.cluster, self.identity.disk, segment) => header,
            Err(error) if error.code == Code::TooNew => return Err(error.context(path.display())),
            other => {
                let why = other.err().map_or_else(
                    || "it belongs to another disk or segment".to_owned(),
                    |error| error.text,
                );
                let path = path.display();
                if len > BATCHES_AT {
                    // The writer syncs the header before the first batch, so a crash cannot explain this damage.
                    tracing::error!(
                        "cannot read {path}: {why}; its small chunks that are not in the index stay missing from this \
                 disk until a client reads them; if the disk has errors (dmesg), replace it with an empty one, \
                 which is backfilled with all of them"
                    )
                } else {
                    // Expected after a crash during the segment's creation.
                    tracing::warn!("{path} holds no data yet: {why}")
                }
                // The header may be readable at the next start. Leave the segment unindexed, so that recovery
                // retries it and compaction does not remove it.
                if !is_readable {
                    return Ok(());
                }
                return index.put_segment(&[], &[], segment, len);
            }
        };
        let from = from.max(BATCHES_AT);
        // All disks of a server are opened at once, and a segment may have 256 MiB.
        let turn = &READING[self.identity.disk.0 as usize % READING.len()];
        let _turn = lock(turn);
        let mut bytes = vec![0; len.saturating_sub(from) as usize];
        read(&mut bytes, from)?;
        // Repair and compaction append the new record after the old one, so the last intact record of a chunk wins.
        let mut found: BTreeMap<ChunkName, Found> = BTreeMap::new();
        for record in scan(&bytes, header.nonce, from) {
            let known = found.entry(record.name()).or_insert(record);
            if record.verifies {
                *known = record;
            }
        }
        // A killed process may have left these records only in the page cache. They must be durable before the index
        // points to them, and before they end a quarantine.
        if !found.is_empty() {
            file.sync_data()
                .map_err(|error| self.health.sync_error(&path, error))?;
        }
        let mut entries = Vec::with_capacity(found.len());
        let mut healed = Vec::new();
        let mut elsewhere = 0;
        for (name, Found { head, verifies }) in found {
            let is_marked = self.quarantine.reason(name).is_some();
            if let Some(known) = index.get(name)? {
                elsewhere += 1;
                if !verifies || !self.is_older(name, &known, segment, &head) {
                    continue;
                }
                index.remove(name)?;
                if is_marked {
                    healed.push(name);
                }
            }
            entries.push((
                name,
                Entry::Small {
                    len: head.len,
                    crc: head.crc,
                    segment,
                    at: head.at,
                },
            ));
            report.small_found += 1;
            if !verifies && !is_marked {
                self.quarantine
                    .put(name, "its segment record fails verification", self.health)?;
                report.set_aside += 1;
            }
        }
        if elsewhere > 0 {
            tracing::warn!(
                "{elsewhere} chunks of segment {:08x} are also stored elsewhere: using the latest record of each",
                segment.0
            );
        }
        // Mark the whole file as indexed, because the writer never appends to a segment of an earlier start.
        index.put_segment(&[], &entries, segment, len)?;
        if !healed.is_empty() {
            index.flush()?;
        }
        healed
            .into_iter()
            .try_for_each(|name| self.quarantine.remove(name, self.health))
    }

    /// Whether the record `head` in the segment `place` supersedes the chunk's index entry.
    fn is_older(
        &self,
        name: ChunkName,
        known: &Entry,
        place: SegmentId,
        head: &RecordHead,
    ) -> bool {
        match known {
            Entry::Small { segment, at, .. } => (*segment, *at) < (place, head.at),
            Entry::File { len, .. } => {
                is_deleted(*len, head.len) || !chunk_path(self.paths, name).exists()
            }
        }
    }

    fn compare_folder(
        &self,
        index: &Index,
        folder: u8,
        report: &mut Report,
        missing: &mut Vec<ChunkName>,
    ) -> Result<()> {
        let path = self.paths.folder(folder);
        let mut files = BTreeSet::new();
        for item in fs::read_dir(&path).map_err(|error| io_error("list", &path, error))? {
            let item = item.map_err(|error| io_error("list", &path, error))?;
            match item.file_name().to_str().and_then(ChunkName::parse) {
                Some(name) if name.folder() == folder => drop(files.insert(name)),
                // An unfinished copy skips the trash: it has no value, and occupies all its preallocated space.
                None if is_copy(&item.file_name()) => fs::remove_file(item.path())
                    .map_err(|error| io_error("remove", &item.path(), error))?,
                _ => tracing::warn!("ignoring {}: not a chunk file", item.path().display()),
            }
        }
        let indexed = index.files_in(folder)?;
        for name in &indexed {
            if !files.remove(name) {
                tracing::warn!("the file of {name} is missing");
                report.files_missing += 1;
                missing.push(*name);
            }
        }
        for name in files {
            let Some(entry) = self.recover(name, report)? else {
                continue;
            };
            let record = index.get(name)?;
            let has_better = record.is_some_and(|record| is_deleted(entry.len(), record.len()));
            if has_better && self.quarantine.reason(name).is_none() {
                self.trash
                    .put(&self.paths.folder(folder).join(name.file_name()))?;
                continue;
            }
            index.replace(name, entry)?;
        }
        Ok(())
    }

    /// Recovers a chunk file that has no entry. Quarantines a damaged file, and trashes one without durable data.
    fn recover(&self, name: ChunkName, report: &mut Report) -> Result<Option<Entry>> {
        let path = chunk_path(self.paths, name);
        let owner = owner(self.identity, name);
        // Retry once, because an IO error may be transient and a quarantine marker is persistent.
        let again = |error: Error| match error.code {
            Code::Io => examine(&path, owner),
            _ => Err(error),
        };
        let finding = match examine(&path, owner).or_else(again) {
            // One bad sector must not keep the whole disk from opening.
            Err(error) if error.code == Code::Io => FileState::Damaged(error.text),
            finding => finding?,
        };
        match finding {
            // Already quarantined: listings need its entry, but the file is not modified.
            FileState::Sealed { entry, .. } if self.quarantine.reason(name).is_some() => {
                Ok(Some(entry))
            }
            _ if self.quarantine.reason(name).is_some() => Ok(None),
            // If its seal is torn, nothing in it was acknowledged, and garbage collection removes it.
            FileState::Sealed {
                entry,
                was_flushed: false,
            } => {
                report.files_found += 1;
                Ok(Some(entry))
            }
            FileState::Sealed { entry, .. } | FileState::Part(entry) => {
                self.unverified.add(name, &path);
                report.files_found += 1;
                Ok(Some(entry))
            }
            FileState::Open(prefix) => {
                let mut file = ChunkFile::resume(
                    &path,
                    owner,
                    prefix,
                    self.direct_io,
                    self.buffers,
                    self.health,
                )?;
                let entry = file.finish_at_flush(self.health)?;
                file.close(self.buffers);
                // The crashed process may not have synced the file's directory entry.
                super::directory::data_file::sync_directory(
                    &self.paths.folder(name.folder()),
                    self.health,
                )?;
                report.files_finished += 1;
                Ok(entry)
            }
            FileState::Nothing => {
                self.trash.put(&path)?;
                report.files_trashed += 1;
                Ok(None)
            }
            FileState::Damaged(why) => {
                self.quarantine.put(name, &why, self.health)?;
                report.set_aside += 1;
                Ok(None)
            }
        }
    }
}

/// Whether a chunk's file is older than its segment record, and exists only because a crash undid its deletion.
///
/// The disk never writes a record for a chunk that has a file, and replaces a record only with a longer file. So a
/// file that is no longer than the record must have been deleted before the record was written.
fn is_deleted(file_len: u32, record_len: u32) -> bool {
    file_len <= record_len
}

/// Whether the file is a copy that a crash left unfinished.
fn is_copy(file_name: &std::ffi::OsStr) -> bool {
    let stem = file_name
        .to_str()
        .and_then(|name| name.strip_suffix(COPY_SUFFIX));
    stem.and_then(ChunkName::parse).is_some()
}
