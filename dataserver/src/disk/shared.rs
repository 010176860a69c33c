//! The state that a disk's threads share.

use super::damage::integrity::RetiredSegments;
use super::damage::missing::Missing;
use super::damage::quarantine::Quarantine;
use super::directory::data_file::Buffers;
use super::directory::health::Health;
use super::directory::identity::{DiskIdentity, DiskPaths, Opens, directory_id};
use super::directory::preallocation::Preallocated;
use super::directory::space::{
    COLLECT_FREE_PERMILLE, INDEX_FREE_LEN, MERGE_FREE_PERMILLE, REPAIR_FREE_PERMILLE, Space,
};
use super::format::chunk_format::Owner;
use super::format::entry::Entry;
use super::format::name::ChunkName;
use super::format::segment_format::SegmentId;
use super::index::Index;
use super::reclaim::ballast;
use super::reclaim::trash::Trash;
use super::writes::bulk::BulkWrites;
use super::writes::open_chunks::OpenChunks;
use quarry_common::limits::CHUNK_LEN_MAX;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result};
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The retry interval for an index write that failed for lack of space.
const ENTRY_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The parts of an open disk.
pub struct Shared {
    pub identity: DiskIdentity,
    pub opens: Opens,
    pub paths: DiskPaths,
    /// The [`directory_id`] of the root when the disk was opened.
    pub root_id: (u64, u64),
    /// Whether writes bypass the page cache.
    pub direct_io: bool,
    /// Percent that client writes leave free.
    pub free_percent: u8,
    pub health: Arc<Health>,
    pub index: Index,
    pub open_chunks: Arc<OpenChunks>,
    pub quarantine: Quarantine,
    pub missing: Missing,
    pub trash: Trash,
    pub preallocated: Preallocated,
    pub buffers: Buffers,
    pub bulk: Arc<BulkWrites>,
    pub stopping: AtomicBool,
    /// The segment that is being written.
    pub active: Mutex<Option<SegmentId>>,
    pub retired: RetiredSegments,
    /// Counts the reads and writes to which a scrub yields.
    pub io_count: AtomicU64,
    /// Keeps the directory locked until the disk's last handle and thread are gone.
    pub lock_file: File,
}

impl Shared {
    /// Notes that a client or repair is using the disk.
    pub fn note_io(&self) {
        self.io_count.fetch_add(1, Ordering::Relaxed);
    }

    /// The path of a chunk's file.
    pub fn chunk_path(&self, name: ChunkName) -> PathBuf {
        chunk_path(&self.paths, name)
    }

    /// The path of a segment.
    pub fn segment_path(&self, segment: SegmentId) -> PathBuf {
        segment_path(&self.paths, segment)
    }

    /// The path of the chunk file or segment that holds a chunk.
    pub fn path_of(&self, name: ChunkName, entry: &Entry) -> PathBuf {
        match entry {
            Entry::File { .. } => self.chunk_path(name),
            Entry::Small { segment, .. } => self.segment_path(*segment),
        }
    }

    /// The owner that a chunk file's header, flush records and footer must name.
    pub fn owner(&self, name: ChunkName) -> Owner {
        owner(self.identity, name)
    }

    /// Indexes a durable chunk, which makes it readable. Any error except `DiskFull` fails the disk, because
    /// without an entry the chunk could not be found until the next start.
    pub fn add_to_index(&self, name: ChunkName, entry: Entry) -> Result<()> {
        self.index
            .replace(name, entry)
            .map_err(|error| self.index_failed(&error))
    }

    /// Indexes a chunk that may have been acknowledged, retrying on `DiskFull` until the disk stops. The caller
    /// holds the chunk's claim, so readers find it among the open chunks meanwhile.
    pub fn insist_on_entry(&self, name: ChunkName, entry: Entry) -> Result<()> {
        loop {
            match self.add_to_index(name, entry.clone()) {
                Err(error)
                    if error.code == Code::DiskFull && !self.stopping.load(Ordering::Acquire) =>
                {
                    tracing::warn!("waiting for space to index {name}: {error}");
                    self.reclaim_space()?;
                    std::thread::sleep(ENTRY_AGAIN_AFTER);
                }
                settled => return settled,
            }
        }
    }

    /// Whether the replica is quarantined or missing.
    pub fn is_bad(&self, name: ChunkName) -> bool {
        self.quarantine.reason(name).is_some() || self.missing.contains(name)
    }

    /// The error for a chunk that is not on this disk.
    pub fn missing(&self, name: ChunkName) -> Error {
        let text = format!("{name} is not on disk {}", self.identity.disk);
        Error::new(Code::ChunkMissing, text)
    }

    /// The error for a chunk id that was already used.
    pub fn used(&self, name: ChunkName) -> Error {
        let disk = self.identity.disk;
        let text = format!("{name} already exists or existed on disk {disk}: use another chunk id");
        Error::new(Code::ChunkUsed, text)
    }

    /// `ChunkUsed` if the disk has the chunk in any state but open.
    pub fn check_unused(&self, name: ChunkName) -> Result<()> {
        if self.index.contains(name)? || self.quarantine.reason(name).is_some() {
            Err(self.used(name))
        } else {
            Ok(())
        }
    }

    /// Handles a failed index write. A lack of space is transient. Any other error fails the disk, because the
    /// database accepts no more writes until the next start.
    pub fn index_failed(&self, error: &Error) -> Error {
        match error.code {
            Code::DiskFull => error.clone(),
            _ => self.health.fail(error.text.clone()),
        }
    }

    /// The space of the disk's file system. Fails the disk if its path leads nowhere or to another directory: files are opened
    /// by path, so writes and deletes would go to whatever is there now.
    fn file_system(&self) -> Result<Space> {
        let root = &self.paths.root;
        let fail = |error: Error| self.health.fail(error.text);
        if directory_id(root).map_err(fail)? != self.root_id {
            return Err(self.health.fail(format!(
                "{} is no longer the directory that the dataserver opened, because a file system was mounted over it \
                 or unmounted: mount the right one",
                root.display()
            )));
        }
        Space::of(root).map_err(fail)
    }

    /// Fails the disk if its path no longer leads to it.
    pub fn check_in_place(&self) -> Result<()> {
        self.file_system().map(drop)
    }

    /// The space of the file system, with `unused` bytes counted as free.
    fn space_with(&self, unused: u64) -> Result<Space> {
        let space = self.file_system()?;
        Ok(Space {
            free: (space.free + unused).min(space.total),
            ..space
        })
    }

    /// The disk's space. The trash and preallocated space count as free.
    pub fn space(&self) -> Result<Space> {
        self.space_with(self.trash.len() + self.preallocated.len())
    }

    /// Caps a free-space reserve, in per mille, at the reserve that applies to client writes.
    fn reserve(&self, permille: u16) -> u16 {
        permille.min(u16::from(self.free_percent) * 10)
    }

    /// `DiskFull` if a client may not write `len` bytes more. Returns the space without the trash.
    pub fn check_space(&self, len: u64) -> Result<Space> {
        let permille = u16::from(self.free_percent) * 10;
        self.check_free(permille, len, self.preallocated.len())
    }

    /// `DiskFull` if repair may not write `len` bytes more.
    pub fn check_repair_space(&self, len: u64) -> Result<()> {
        self.check_free(self.reserve(REPAIR_FREE_PERMILLE), len, 0)
            .map(drop)
    }

    /// `DiskFull` if a merge may not write `len` bytes, of which `inline_len` come from the metadata. One that mostly adds
    /// such data has the limit of the clients that wrote it.
    pub fn check_merge_space(&self, len: u64, inline_len: u64) -> Result<()> {
        if inline_len > len / 2 {
            return self.check_space(len).map(drop);
        }
        self.check_free(self.reserve(MERGE_FREE_PERMILLE), len, 0)
            .map(drop)
    }

    /// `DiskFull` if compaction may not write `len` bytes more.
    pub fn check_collect_space(&self, len: u64) -> Result<()> {
        self.check_free(self.reserve(COLLECT_FREE_PERMILLE), len, 0)
            .map(drop)
    }

    fn check_free(&self, permille: u16, len: u64, unused: u64) -> Result<Space> {
        let mut space = self.space_with(unused)?;
        let lacking = space.lacking(permille, len);
        // A write that fails anyway must not cost the trash.
        if (1..=self.trash.len()).contains(&lacking) {
            self.trash.free(lacking)?;
            space = self.space_with(unused)?;
        }
        space.check(permille, len, &self.paths.root)?;
        Ok(space)
    }

    /// Frees trash for the writers that cannot do so themselves: the index, and other disks on the same file system.
    /// Those need a margin above the clients' reserve until the next call, unless clients cannot write anyway.
    pub fn reclaim_space(&self) -> Result<()> {
        let space = self.file_system()?;
        let permille = u16::from(self.free_percent) * 10;
        // The ballast stays until the next start, since a program that is filling the file system would take it.
        self.trash.free(space.lacking(0, INDEX_FREE_LEN))?;
        ballast::restore(&self.paths.root, self.space()?);
        if space.lacking(permille, 0) < self.trash.len() && !self.trash.hold.keeps_old_trash() {
            let margin = u64::from(CHUNK_LEN_MAX).clamp(space.total / 100, space.total / 20);
            self.trash
                .free(self.file_system()?.lacking(permille, margin))?;
        }
        Ok(())
    }

    /// The segment that is being written.
    pub fn active_segment(&self) -> Option<SegmentId> {
        *lock(&self.active)
    }

    /// Sets or clears the segment that is being written.
    pub fn set_active_segment(&self, segment: Option<SegmentId>) {
        *lock(&self.active) = segment;
    }
}

/// The path of a chunk's file.
pub fn chunk_path(paths: &DiskPaths, name: ChunkName) -> PathBuf {
    paths.folder(name.folder()).join(name.file_name())
}

/// The temporary path of an incomplete copy, next to the chunk file that it will replace.
pub fn copy_path(paths: &DiskPaths, name: ChunkName) -> PathBuf {
    let file_name = name.file_name() + COPY_SUFFIX;
    paths.folder(name.folder()).join(file_name)
}

/// The file name suffix of an incomplete replica.
pub const COPY_SUFFIX: &str = ".copy";

/// The path of a segment.
pub fn segment_path(paths: &DiskPaths, segment: SegmentId) -> PathBuf {
    paths.segments.join(format!("{:08x}", segment.0))
}

/// Parses a segment's file name. Accepts only the exact form that [`segment_path`] produces.
pub fn parse_segment(text: &str) -> Option<SegmentId> {
    let segment = u32::from_str_radix(text, 16).ok()?;
    (format!("{segment:08x}") == text).then_some(SegmentId(segment))
}

/// The owner that a chunk file's header, flush records and footer must name.
pub fn owner(identity: DiskIdentity, name: ChunkName) -> Owner {
    Owner {
        cluster: identity.cluster,
        disk: identity.disk,
        pool: name.pool,
        chunk: name.chunk,
    }
}
