//! The chunk store in one data directory.
//!
//! ```text
//! path        contents                                 modules
//! identity    cluster id, disk id and format           identity
//! open        the numbers of the last two starts       identity
//! lock        held by the running dataserver           identity
//! chunks/XX/  one file per large chunk or fragment     chunk_format, layout, chunk_file, writer, replica
//! segments/   many small chunks per file               segment_format, segment, small_writes, small_reads, compaction
//! index/      chunk locations; can be rebuilt          index, entry, recovery, listing
//! aside/      quarantine markers of bad copies         quarantine, verification
//! scrub       the scrubber's progress                  integrity
//! trash/      deleted files                            trash, delete
//! metaservers last known metaserver addresses          contacts
//! server/     the dataserver's own files, if any       (never touched)
//! ```
//!
//! Writes run on dedicated threads and are acknowledged once durable. A failed write or sync is
//! final: the disk refuses further writes but keeps serving reads.

mod damage;
pub(crate) mod directory;
mod format;
mod index;
mod probe;
mod reads;
mod reclaim;
mod recovery;
mod responsiveness;
mod shared;
mod startup;
#[cfg(test)]
pub(crate) mod tests;
mod writes;

pub use directory::contacts;

pub(crate) use damage::integrity::{Batch, DeviceReader, Findings};
pub(crate) use directory::identity::Fingerprint;
pub use directory::identity::{DiskIdentity, SERVER_DIRECTORY, State, nameless, replacing};
pub(crate) use directory::new_directory::check_mounted;
pub use directory::new_directory::check_new_directory;
pub(crate) use directory::space::Reservation;
pub use directory::space::Space;
pub use format::layout::Run;
pub use format::name::{ChunkName, fragment_pool, is_storable};
pub(crate) use format::segment_format::SegmentId;
pub use index::Counts;
pub(crate) use index::options::size_thread_pools;
pub use reads::reading::{ChunkData, ChunkLayout};
pub use reclaim::hold::Hold;
pub use reclaim::salvage::{DeletedChunk, Salvage};
pub use recovery::Report;
pub use writes::replica::CopyWriter;
pub(crate) use writes::small_writes::SmallChunk;
pub use writes::writer::ChunkWriter;

use directory::volume::Volume;
use format::entry::Entry;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, OpenNumber, PoolId};
use quarry_common::limits::{CHUNK_LEN_MAX, CLIENT_FREE_PERCENT, FRAME_LEN_MAX};
use quarry_common::read_buffers::ReadBuffers;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Kind, Result};
use reclaim::compaction::Stuck;
use reclaim::trash::TRASH_AGE_MAX;
use shared::Shared;
use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};
use writes::open_chunks::ChunkGuard;
use writes::segment::SmallWrite;
use writes::writer::Purpose;

/// Limit on large chunks that clients write to one disk at once. Each takes a thread and a few MiB.
pub const OPEN_CHUNKS_MAX: usize = 256;

/// Limit on bytes of small chunks queued for one disk: sixteen thousand chunks of 4 KiB.
const SMALL_PERMITS_LEN: usize = 64 << 20;

/// How long shutdown waits for dropped writers to finish.
const STOP_WAIT: Duration = Duration::from_secs(5);

/// Options for opening a disk.
#[derive(Clone, Copy, Debug)]
pub struct DiskOptions {
    /// Bypass the page cache for writes. Falls back to buffered IO with a warning if the file system cannot.
    pub direct_io: bool,
    /// The percentage that client writes leave free. Only tests change it from [`CLIENT_FREE_PERCENT`].
    pub free_percent: u8,
}

impl Default for DiskOptions {
    fn default() -> DiskOptions {
        DiskOptions {
            direct_io: true,
            free_percent: CLIENT_FREE_PERCENT,
        }
    }
}

/// The state of a chunk on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkState {
    /// The chunk is being written; length and CRC are those of its last flush.
    Open,
    /// This replica has its final length.
    Sealed,
    /// The replica is quarantined or missing. It is not served, and awaits repair.
    SetAside,
}

/// How a chunk is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkKind {
    /// In a file of its own.
    File,
    /// In a segment.
    Small,
}

/// A disk's information about a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkInfo {
    /// Durable length in bytes.
    pub len: u32,
    /// CRC of those bytes.
    pub crc: Crc,
    /// Whether it is open, sealed or bad.
    pub state: ChunkState,
    /// How it is stored.
    pub kind: ChunkKind,
}

impl ChunkInfo {
    fn new(entry: Option<&Entry>, state: ChunkState) -> ChunkInfo {
        let kind = match entry {
            Some(Entry::Small { .. }) => ChunkKind::Small,
            Some(Entry::File { .. }) | None => ChunkKind::File,
        };
        ChunkInfo {
            len: entry.map_or(0, Entry::len),
            crc: entry.map_or(Crc::default(), Entry::crc),
            state,
            kind,
        }
    }
}

/// A handle to an open disk. Clones refer to the same disk.
#[derive(Clone)]
pub struct Disk(Arc<DiskInner>);

/// The state that a disk's handles share. Its threads hold only [`Shared`], so they end when the
/// last handle is dropped.
struct DiskInner {
    shared: Arc<Shared>,
    read_buffers: Arc<ReadBuffers>,
    report: Report,
    unverified: damage::unverified::Unverified,
    small_writes: Mutex<Option<mpsc::Sender<Vec<SmallWrite>>>>,
    /// One permit for each queued byte of small chunks.
    small_permits: Semaphore,
    /// One permit for each large chunk that a client writes.
    large_writes: Arc<Semaphore>,
    segment_writer: Mutex<Option<JoinHandle<()>>>,
    /// The bytes of all reservations for background work.
    reserved: Arc<AtomicU64>,
    stuck: Mutex<Stuck>,
    volume: Mutex<Option<Volume>>,
}

impl Disk {
    /// Begins to write a large chunk of at most `capacity` bytes. The file is created while the first data is
    /// received. Blocks to check the index and the free space.
    ///
    /// Errors: `ChunkUsed` if the disk has the id in any state; `DiskFull`, `DiskFailed`, `Stopping`,
    /// `Overloaded`; `Malformed` for an invalid capacity.
    pub fn create_chunk(&self, pool: PoolId, chunk: ChunkId, capacity: u32) -> Result<ChunkWriter> {
        if capacity == 0 || capacity > CHUNK_LEN_MAX {
            return Err(Error::malformed(format!(
                "invalid chunk capacity: {capacity} bytes"
            )));
        }
        let permit = Arc::clone(&self.0.large_writes).try_acquire_owned();
        let permit = permit.map_err(|_| {
            let text = "too many large chunks are being written to this disk";
            Error::new(Code::Overloaded, text)
        })?;
        let claim = self.claim(ChunkName { pool, chunk })?;
        // The capacity is only an upper bound. The writer checks the space for each frame.
        let first_frame = u64::from(capacity).min(FRAME_LEN_MAX as u64);
        self.0.shared.check_space(first_frame)?;
        let shared = Arc::clone(&self.0.shared);
        ChunkWriter::start(shared, claim, capacity, Purpose::New, Some(permit))
    }

    /// Claims a chunk id for a writer, if the disk accepts writes and does not have the id.
    fn claim(&self, name: ChunkName) -> Result<ChunkGuard> {
        // Reserve before checking the index. A writer indexes its chunk before it releases its claim, so one of the
        // two steps detects a used id.
        let claim = self.reserve(name)?;
        self.0.shared.check_unused(name)?;
        claim.open();
        Ok(claim)
    }

    /// [`Disk::claim`] without the index lookup.
    fn reserve(&self, name: ChunkName) -> Result<ChunkGuard> {
        let shared = &self.0.shared;
        shared.health.check()?;
        self.check_responsive()?;
        if shared.stopping.load(Ordering::Acquire) {
            return Err(writes::segment::stopped());
        }
        let claim = shared.open_chunks.reserve(name);
        claim.ok_or_else(|| shared.used(name))
    }

    /// Reads the blocks of a chunk that cover `offset..offset + len`, with their stored CRCs; the reader
    /// checks them. Blocks.
    ///
    /// Errors: `ChunkMissing` if the chunk is absent or too short; `ChecksumMismatch` if it is quarantined,
    /// unreadable or inconsistent with its entry; `Malformed` for an invalid range.
    pub fn read(&self, pool: PoolId, chunk: ChunkId, offset: u32, len: u32) -> Result<ChunkData> {
        let name = ChunkName { pool, chunk };
        reads::reading::check_good(&self.0.shared, name)?;
        self.read_any(name, offset, len)
    }

    /// Reads from a quarantined replica. Blocks that match their CRCs are still valid. This call blocks.
    ///
    /// Errors: those of [`Disk::read`]; `ChunkMissing` if it is not quarantined.
    pub fn read_quarantined(
        &self,
        pool: PoolId,
        chunk: ChunkId,
        offset: u32,
        len: u32,
    ) -> Result<ChunkData> {
        let name = ChunkName { pool, chunk };
        match self.0.shared.quarantine.reason(name) {
            Some(_) => self.read_any(name, offset, len),
            None => Err(self.0.shared.missing(name)),
        }
    }

    fn read_any(&self, name: ChunkName, offset: u32, len: u32) -> Result<ChunkData> {
        self.0.shared.note_io();
        let _io = self.watchdog().begin();
        twice(|| reads::reading::read(&self.0.shared, &self.0.read_buffers, name, offset, len))
    }

    /// The file layout of a sealed large chunk; `None` for open and small chunks. Blocks.
    ///
    /// Errors: `ChunkMissing`; `ChecksumMismatch` if it is quarantined.
    pub fn layout(&self, pool: PoolId, chunk: ChunkId) -> Result<Option<ChunkLayout>> {
        reads::reading::layout(&self.0.shared, ChunkName { pool, chunk })
    }

    /// Opens the file of a sealed large chunk, for reading only. Blocks.
    ///
    /// Errors: `ChunkMissing`; `ChecksumMismatch` if it is quarantined or cannot be opened.
    pub fn open_file(&self, pool: PoolId, chunk: ChunkId) -> Result<File> {
        self.0.shared.note_io();
        let _io = self.watchdog().begin();
        reads::reading::open_file(&self.0.shared, ChunkName { pool, chunk })
    }

    /// The number and total size of the sealed chunks. Reads counters, without a scan.
    pub fn counts(&self) -> Counts {
        self.0.shared.index.counts()
    }

    /// How many chunks are being written now.
    pub fn open_count(&self) -> usize {
        self.0.shared.open_chunks.count()
    }

    /// The disk's space. The trash and preallocated space count as free.
    pub fn space(&self) -> Result<Space> {
        self.0.shared.space()
    }

    /// Reserves space for a copy that can wait. `DiskFull` well before clients would run out of space. Blocks.
    pub(crate) fn reserve_for_background(&self, len: u32) -> Result<Reservation> {
        Reservation::take(self.space()?, &self.0.reserved, len.into(), self.path())
    }

    /// The fingerprint of the directory when it was opened.
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        Fingerprint {
            directory: Some(self.0.shared.root_id),
            has_identity: true,
            is_locked: false,
        }
    }

    /// Whether both handles come from the same [`Disk::open`].
    pub(crate) fn is_same(&self, other: &Disk) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// The storage under the disk, as of the last [`Disk::measure_volume`].
    pub(crate) fn volume(&self) -> Option<Volume> {
        self.0.volume().clone()
    }

    /// Updates the free space of the pool under the disk. Blocks.
    pub(crate) fn measure_volume(&self) {
        // Without the lock, because heartbeats must not wait for a pool that hangs.
        let mut volume = self.volume();
        volume.iter_mut().for_each(Volume::measure);
        *self.0.volume() = volume;
    }

    /// Bytes of the free space that are in the trash.
    pub fn trash_len(&self) -> u64 {
        self.0.shared.trash.len()
    }

    /// Removes files that have been in the trash for a day, and newer ones if space is short. Then compacts at most
    /// one segment. Blocks.
    ///
    /// # Errors
    /// IO errors; those of [`Disk::compact`].
    pub fn tidy(&self) -> Result<()> {
        let shared = &self.0.shared;
        shared.check_in_place()?;

        let too_old = shared.trash.now().checked_sub(TRASH_AGE_MAX);
        too_old.map_or(Ok(()), |time| shared.trash.remove_older(time))?;
        shared.reclaim_space()?;
        self.compact().map(drop)
    }

    /// Deletes a chunk: moves its file to the trash, and removes its index entry and any quarantine marker. Blocks.
    ///
    /// `allowed` is the last check. It runs under the chunk's claim, so no other task can begin to write, replace
    /// or confirm the chunk between the check and the deletion. Returns `false` if `allowed` refuses or the chunk
    /// is absent.
    ///
    /// A crash may undo the deletion. The chunk is then listed again, so the caller can find it and delete it
    /// again.
    ///
    /// Errors: `Busy` while it is being written or replaced; `DiskFailed`, IO errors.
    pub fn delete(
        &self,
        pool: PoolId,
        chunk: ChunkId,
        allowed: impl FnOnce() -> bool,
    ) -> Result<bool> {
        reclaim::delete::delete(&self.0.shared, ChunkName { pool, chunk }, allowed)
    }

    /// Which disk of which cluster this is.
    pub fn identity(&self) -> DiskIdentity {
        self.0.shared.identity
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.0.shared.paths.root
    }

    /// The number of this start.
    pub fn open_number(&self) -> OpenNumber {
        self.0.shared.opens.current
    }

    /// Durably records that the metaservers have registered this start. Blocks.
    ///
    /// Errors: disk errors.
    pub fn confirm_start(&self) -> Result<()> {
        directory::identity::confirm(self.path(), self.0.shared.opens)
    }

    /// The number of the last start that was registered; 0 if there was none or it was lost.
    pub fn previous_open_number(&self) -> OpenNumber {
        self.0.shared.opens.previous
    }

    /// The report of startup recovery.
    pub fn report(&self) -> Report {
        self.0.report
    }

    /// Takes up to `limit` of the chunks that recovery found missing, which were either deleted or lost. Each is
    /// returned once per start, until it is replaced or deleted.
    pub fn take_missing(&self, limit: usize) -> Vec<ChunkName> {
        self.0.shared.missing.take_untold(limit)
    }

    /// Whether recovery found a chunk missing, and it has not been replaced or deleted since.
    pub fn is_missing(&self, pool: PoolId, chunk: ChunkId) -> bool {
        self.0.shared.missing.contains(ChunkName { pool, chunk })
    }

    /// Whether the disk failed and refuses writes.
    pub fn is_failed(&self) -> bool {
        self.failure().is_some()
    }

    /// Refuses further writes, waits until all other handles and threads are gone, and closes the disk's files. Blocks,
    /// without a limit if the disk hangs.
    pub(crate) fn close(self, why: &str) {
        self.0.shared.health.fail(why.to_owned());
        self.0.shared.stopping.store(true, Ordering::Release);
        self.0.end_segment_writer();
        while Arc::strong_count(&self.0) > 1 || Arc::strong_count(&self.0.shared) > 1 {
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Why the disk failed.
    pub fn failure(&self) -> Option<&str> {
        self.0.shared.health.failure()
    }

    /// Stops taking writes, waits for the disk's threads, and makes the index durable, so that the next start is
    /// quick. Dropping the last handle then closes the index and unlocks the directory at once. A chunk writer
    /// that does not end within a few seconds keeps the directory locked, since it may still write. Blocks.
    pub fn stop(&self) -> Result<()> {
        self.0.shared.stopping.store(true, Ordering::Release);
        self.0.end_segment_writer();
        let until = Instant::now() + STOP_WAIT;
        let shared = &self.0.shared;
        // A thread can hold the shared state, and so the lock, for longer than its chunk.
        while shared.open_chunks.count() > 0 || Arc::strong_count(shared) > 1 {
            if Instant::now() >= until {
                tracing::warn!("stopping {} with unfinished chunks", self.path().display());
                break;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        shared.index.flush()
    }
}

/// Runs an index lookup and file read, and retries once on `ChunkMissing`: compaction may have removed the segment
/// between the two steps.
fn twice<T>(mut look: impl FnMut() -> Result<T>) -> Result<T> {
    look().or_else(|error| match error.code {
        Code::ChunkMissing => look(),
        _ => Err(error),
    })
}

/// Runs disk IO, which may hang, on the blocking pool. It runs to completion even if the future is dropped.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let done = quarry_common::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(Error::bug(format!("a disk task failed: {error}"))))
}

/// Whether an error means that one replica is bad, as opposed to a failure of the disk.
fn is_of_chunk(error: &Error) -> bool {
    error.kind() == Kind::Corrupt && error.code != Code::DiskFailed
}

impl DiskInner {
    fn volume(&self) -> MutexGuard<'_, Option<Volume>> {
        lock(&self.volume)
    }

    fn stuck(&self) -> MutexGuard<'_, Stuck> {
        lock(&self.stuck)
    }

    fn end_segment_writer(&self) {
        drop(lock(&self.small_writes).take());
        if let Some(thread) = lock(&self.segment_writer).take()
            && thread.join().is_err()
        {
            tracing::error!(
                "the segment writer of {} panicked",
                self.shared.paths.root.display()
            );
        }
    }
}

impl Drop for DiskInner {
    fn drop(&mut self) {
        self.end_segment_writer();
    }
}
