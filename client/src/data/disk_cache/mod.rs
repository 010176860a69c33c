//! A local disk cache of chunk data, for clients that are far from the cluster.
//!
//! Chunks are immutable, so cached data is never stale. It is only looked up with extents from the metaserver, which checks
//! permissions. Several clients may share one directory concurrently, and it may be emptied at any time.
//!
//! A full cache admits few misses. Otherwise each pass over more data than fits would evict what the next pass needs.
//!
//! Each file holds the blocks of one MiB of a chunk (integers are little-endian):
//!
//! ```text
//! "quarry cache 1 \n" | pool u16 | chunk u64 | number of the mebibyte u32 | zeros up to 64
//! a length u32 and a CRC u32 for each of 16 blocks; 0 for a missing block
//! the blocks, from 4,096 on, each at a multiple of 64 KiB after that
//! ```
//!
//! Nothing is synced. A block that a crash left half written fails its CRC check and counts as a cache miss.

mod disk;
mod eviction;

pub use disk::CacheSpace;

use crate::data::chunk_range::ChunkRange;
use bytes::{Bytes, BytesMut};
use disk::Disk;
use quarry_common::checksum::Crc;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ChunkId, ClusterId, PoolId};
use quarry_common::limits::BLOCK_LEN;
use quarry_common::sync::{lock, read_lock, write_lock};
use quarry_common::task;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock, Weak};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::Semaphore;

const MAGIC: &[u8; 16] = b"quarry cache 1 \n";
const ENTRIES_AT: usize = 64;
const ENTRY_LEN: usize = 8;
const BLOCKS_AT: usize = 4_096;

/// Bytes of a chunk per cache file.
const UNIT_LEN: u32 = 1 << 20;
const BLOCKS: usize = UNIT_LEN as usize / BLOCK_LEN;

/// Maximum number of concurrent cache writes. Data read beyond that is not cached.
const WRITES_MAX: usize = 16;

/// Minimum interval between updates of a cache file's last-use time.
const TOUCH_AFTER: Duration = Duration::from_secs(60);

/// A full cache is checked this often for unused files and for space that others have freed.
const RECHECK_AFTER: Duration = Duration::from_secs(600);

/// The cache's size is checked whenever this fraction of its limit (1/n) has been written.
const EVICT_AFTER_PART: u64 = 32;

/// A full cache admits one miss in this many, so that data which is read often still gets in.
const ADMIT_ONE_IN: u64 = 64;

/// The interval between measurements of the disk, which other programs may fill at any time.
const WATCH_EVERY: Duration = Duration::from_secs(1);

/// The number of folders over which the cache files are spread.
const FOLDERS: u64 = 256;

/// How much of what a client has read came from its disk cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskCacheStats {
    /// The bytes that were in the cache.
    pub hit_bytes: u64,
    /// The bytes that were not.
    pub miss_bytes: u64,
}

/// The space in a cache, as far as one client knows.
#[derive(Debug)]
struct Space {
    free: u64,
    /// Bytes admitted since the last size check began.
    admitted: u64,
    checked_at: Instant,
    /// Misses while it was full.
    overflows: u64,
}

/// A local directory that caches chunk data.
#[derive(Debug)]
pub struct DiskCache {
    dir: PathBuf,
    size: u64,
    writes: Arc<Semaphore>,
    space: Mutex<Space>,
    stats: Mutex<DiskCacheStats>,
    /// Every miss is admitted, and written before its read returns.
    is_warming: AtomicBool,
    is_evicting: AtomicBool,
    /// Held during an eviction, because two at once would each delete the whole excess.
    eviction: Mutex<()>,
    is_disk_full: AtomicBool,
    /// The writes in progress, which a measurement of the disk may not show yet.
    pending: Mutex<CacheSpace>,
    /// Shared by writes, and exclusive for one that has to evict first.
    writing: RwLock<()>,
}

/// One MiB of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CacheUnit {
    pool: PoolId,
    chunk: ChunkId,
    number: u32,
}

impl CacheUnit {
    fn head(&self) -> [u8; ENTRIES_AT] {
        let mut head = [0; ENTRIES_AT];
        head[..16].copy_from_slice(MAGIC);
        head[16..18].copy_from_slice(&self.pool.0.to_le_bytes());
        head[18..26].copy_from_slice(&self.chunk.0.to_le_bytes());
        head[26..30].copy_from_slice(&self.number.to_le_bytes());
        head
    }

    /// Returns the path of the cache file, such as `1a/1-0000000000007b1a-3`.
    fn path(&self, dir: &Path) -> PathBuf {
        let CacheUnit {
            pool,
            chunk,
            number,
        } = self;
        let folder = format!("{:02x}", chunk.0 % FOLDERS);
        dir.join(folder)
            .join(format!("{}-{:016x}-{number}", pool.0, chunk.0))
    }
}

/// Splits a range of a chunk into units, each with the start and end of the range within it.
fn units(range: &ChunkRange) -> impl Iterator<Item = (CacheUnit, u32, u32)> {
    let (pool, chunk) = (range.pool, range.chunk);
    let start = range.offset;
    let end = range.offset + range.len;
    (start / UNIT_LEN..end.div_ceil(UNIT_LEN)).map(move |number| {
        let base = number * UNIT_LEN;
        let unit = CacheUnit {
            pool,
            chunk,
            number,
        };
        (
            unit,
            start.max(base) - base,
            end.min(base.saturating_add(UNIT_LEN)) - base,
        )
    })
}

/// Extends a range to whole blocks, so that it can be cached. Whole blocks are transferred in any case.
pub fn whole_blocks(range: &ChunkRange) -> ChunkRange {
    let block = BLOCK_LEN as u32;
    let end = range.offset + range.len;
    let offset = range.offset - range.offset % block;
    let blocks_end = end.checked_next_multiple_of(block).unwrap_or(end);
    let end = blocks_end.min(range.chunk_len.max(end));
    ChunkRange {
        offset,
        len: end - offset,
        ..range.clone()
    }
}

/// Refuses a limit that is too small to be meant, as when its unit was forgotten.
///
/// # Errors
/// A message for the user.
pub fn check_disk_cache_size(size: u64) -> std::result::Result<(), String> {
    if size >= u64::from(UNIT_LEN) {
        return Ok(());
    }
    let example = if (1..1_024).contains(&size) { size } else { 500 };
    Err(format!(
        "a cache size of {size} bytes is too small: give at least 1M, with a unit as in {example}M or {example}G"
    ))
}

impl DiskCache {
    /// Opens the cache of a cluster in `dir`, creating it if necessary, with a limit of `size` bytes.
    ///
    /// # Errors
    /// `Configuration` if the directory is unusable or the size too small. The message says what to do.
    pub fn open(dir: &Path, size: u64, cluster: ClusterId) -> Result<Arc<DiskCache>> {
        let unfit = |text: String| {
            let text = format!("cache directory {}: {text}", dir.display());
            Error::new(Code::Configuration, text)
        };
        check_disk_cache_size(size).map_err(unfit)?;
        let own = dir.join(format!("quarry-{cluster}"));
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&own);
        made.map_err(|error| unfit(format!("cannot create it: {error}")))?;
        // Do not follow a symbolic link: in a world-writable directory, another user could point it at files that
        // eviction would delete.
        let about = fs::symlink_metadata(&own).map_err(|error| unfit(error.to_string()))?;
        let uid = rustix::process::geteuid().as_raw();
        if !about.is_dir() || about.uid() != uid || about.mode() & 0o077 != 0 {
            return Err(unfit(format!(
                "{} is a symbolic link, belongs to another user or is accessible to others: use another directory, or remove it",
                own.display()
            )));
        }
        let cache = Arc::new(DiskCache {
            dir: own,
            size,
            writes: Arc::new(Semaphore::new(WRITES_MAX)),
            space: Mutex::new(Space {
                // Until the first check ends.
                free: size / EVICT_AFTER_PART / 4,
                admitted: 0,
                checked_at: Instant::now(),
                overflows: 0,
            }),
            stats: Mutex::default(),
            is_warming: AtomicBool::new(false),
            is_evicting: AtomicBool::new(false),
            eviction: Mutex::default(),
            is_disk_full: AtomicBool::new(false),
            pending: Mutex::default(),
            writing: RwLock::default(),
        });
        cache.spawn_eviction();
        let watched = Arc::downgrade(&cache);
        std::thread::spawn(move || watch(&watched));
        Ok(cache)
    }

    /// Returns a range if all of it is cached.
    pub async fn get(self: &Arc<Self>, range: &ChunkRange) -> Option<Bytes> {
        let cache = self.clone();
        let wanted = range.clone();
        let reading = task::spawn_blocking(move || cache.read(&wanted));
        let is_whole = range.offset == 0 && range.len == range.chunk_len;
        let found = reading
            .await
            .ok()
            .flatten()
            .filter(|found| !is_whole || Crc::of(found) == range.chunk_crc);
        match found {
            Some(_) => lock(&self.stats).hit_bytes += u64::from(range.len),
            None => lock(&self.stats).miss_bytes += u64::from(range.len),
        }
        found
    }

    pub fn stats(&self) -> DiskCacheStats {
        *lock(&self.stats)
    }

    /// Makes every later miss be cached. Returns how much the cache can hold.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub async fn begin_warming(self: &Arc<Self>) -> Result<CacheSpace> {
        self.is_warming.store(true, Ordering::Relaxed);
        let cache = self.clone();
        let tidied = task::spawn_blocking(move || cache.tidy(SystemTime::now())).await;
        let tidied = tidied.unwrap_or_else(|error| Err(error.into()));
        let mut capacity = tidied.map_err(|error| self.unwritable(&error))?;
        capacity.files -= FOLDERS.min(capacity.files / 2);
        Ok(capacity)
    }

    fn unwritable(&self, error: &io::Error) -> Error {
        let text = format!(
            "cannot write to the cache in {}: {error}",
            self.dir.display()
        );
        Error::new(Code::Configuration, text)
    }

    fn read(&self, range: &ChunkRange) -> Option<Bytes> {
        let mut data = BytesMut::with_capacity(range.len as usize);
        for (unit, start, end) in units(range) {
            let path = unit.path(&self.dir);
            let file = File::open(&path).ok()?;
            let found = read_unit(&file, unit, start, end);
            match found {
                Ok(Some(found)) => data.extend_from_slice(&found),
                Ok(None) => return None,
                Err(error) => {
                    tracing::debug!("{}: {error}", path.display());
                    return None;
                }
            }
            touch(&file);
        }
        Some(data.freeze())
    }

    /// Caches a range of [`whole_blocks`] in the background, unless the cache is full or too many writes are pending.
    ///
    /// # Errors
    /// Only while warming: the range cannot be written.
    pub async fn put(self: &Arc<Self>, range: &ChunkRange, pieces: &[Bytes]) -> Result<()> {
        let is_warming = self.is_warming.load(Ordering::Relaxed);
        let turn = self.writes.clone().try_acquire_owned();
        if !(is_warming || turn.is_ok()) || !self.admit(range, is_warming) {
            return Ok(());
        }
        let cache = self.clone();
        let range = range.clone();
        let pieces = pieces.to_vec();
        let writing = task::spawn_blocking(move || {
            let _turn = turn;
            cache.write(&range, &pieces)
        });
        if is_warming && let Err(error) = writing.await.unwrap_or_else(|error| Err(error.into())) {
            return Err(self.unwritable(&error));
        }
        Ok(())
    }

    /// Decides whether a miss is cached, and accounts for it.
    fn admit(self: &Arc<Self>, range: &ChunkRange, always: bool) -> bool {
        let len = ((range.len as usize).next_multiple_of(BLOCKS_AT)
            + BLOCKS_AT * units(range).count()) as u64;
        let mut space = lock(&self.space);
        let fits = len <= space.free && !self.is_disk_full.load(Ordering::Relaxed);
        space.overflows += u64::from(!fits);
        let is_admitted = always || fits || space.overflows.is_multiple_of(ADMIT_ONE_IN);
        if is_admitted {
            space.free = space.free.saturating_sub(len);
            space.admitted += len;
        }
        if space.admitted > self.size / EVICT_AFTER_PART
            || !fits && space.checked_at.elapsed() > RECHECK_AFTER
        {
            self.spawn_eviction();
        }
        is_admitted
    }

    fn write(self: &Arc<Self>, range: &ChunkRange, pieces: &[Bytes]) -> io::Result<()> {
        let data = match pieces {
            [one] => one.clone(),
            pieces => pieces.concat().into(),
        };
        let mut at = 0;
        for (unit, start, end) in units(range) {
            let len = (end - start) as usize;
            if let Err(error) = self.store(unit, start, &data[at..at + len]) {
                tracing::debug!("{}: {error}", unit.path(&self.dir).display());
                return Err(error);
            }
            at += len;
        }
        Ok(())
    }

    /// Writes part of a unit if the disk can spare the space. While warming, evicts other data for it.
    fn store(&self, unit: CacheUnit, start: u32, data: &[u8]) -> io::Result<()> {
        // It may need a header and a new folder.
        let wanted = CacheSpace {
            bytes: (data.len() + 2 * BLOCKS_AT) as u64,
            files: 2,
        };
        let count = |change: fn(CacheSpace, CacheSpace) -> CacheSpace| {
            let mut pending = lock(&self.pending);
            *pending = change(*pending, wanted);
            *pending
        };
        let attempt = || {
            let pending = count(CacheSpace::plus);
            let written = self.measure().and_then(|disk| {
                if disk.can_take(pending) {
                    self.write_unit(unit, start, data)
                } else {
                    Err(io::Error::new(
                        io::ErrorKind::StorageFull,
                        "its disk is almost full",
                    ))
                }
            });
            count(CacheSpace::minus);
            written
        };
        let shared = read_lock(&self.writing);
        let written = attempt();
        drop(shared);
        if written.is_ok() || !self.is_warming.load(Ordering::Relaxed) {
            return written;
        }
        let _exclusive = write_lock(&self.writing);
        attempt().or_else(|_| self.tidy(SystemTime::now()).and_then(|_| attempt()))
    }

    fn measure(&self) -> io::Result<Disk> {
        let disk = Disk::of(&self.dir)?;
        self.is_disk_full.store(disk.is_full(), Ordering::Relaxed);
        Ok(disk)
    }

    fn write_unit(&self, unit: CacheUnit, start: u32, data: &[u8]) -> io::Result<()> {
        let path = unit.path(&self.dir);
        let there = File::options().read(true).write(true).open(&path);
        if let Ok(file) = there
            && is_of(&file, unit)?
        {
            return write_blocks(&file, start, data);
        }
        let folder = path.parent().unwrap_or(&self.dir);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder)?;
        // Rename the file into place once it is complete, since another client may create the same one.
        let new = folder.join(format!("new-{:016x}", rand::random::<u64>()));
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&new)?;
        let written = file
            .write_all_at(&unit.head(), 0)
            .and_then(|()| write_blocks(&file, start, data))
            .and_then(|()| fs::rename(&new, &path));
        if written.is_err() {
            // A leftover is harmless and is evicted later.
            fs::remove_file(&new).ok();
        }
        written
    }

    /// Checks the cache's size in the background, and evicts the least recently used files if it is over the limit.
    fn spawn_eviction(self: &Arc<Self>) {
        if self.is_evicting.swap(true, Ordering::AcqRel) {
            return;
        }
        let cache = self.clone();
        std::thread::spawn(move || {
            if let Err(error) = cache.tidy(SystemTime::now()) {
                tracing::warn!(
                    "cannot clean up the cache in {}: {error}",
                    cache.dir.display()
                );
            }
            cache.is_evicting.store(false, Ordering::Release);
        });
    }

    /// Evicts what exceeds the capacity, and returns the capacity.
    fn tidy(&self, now: SystemTime) -> io::Result<CacheSpace> {
        let _alone = lock(&self.eviction);
        let mut space = lock(&self.space);
        (space.admitted, space.checked_at) = (0, Instant::now());
        drop(space);
        let (used, capacity) = eviction::evict(&self.dir, self.size, now)?;
        let mut space = lock(&self.space);
        space.free = self.size.saturating_sub(used + space.admitted);
        Ok(capacity)
    }
}

/// Gives space back whenever the disk runs short, even while nothing is read. Ends when the cache is dropped.
fn watch(cache: &Weak<DiskCache>) {
    loop {
        std::thread::sleep(WATCH_EVERY);
        let Some(cache) = cache.upgrade() else { return };
        if cache.measure().is_ok_and(Disk::needs_eviction)
            && let Err(error) = cache.tidy(SystemTime::now())
        {
            tracing::debug!("{}: {error}", cache.dir.display());
        }
    }
}

/// Returns whether a file's header matches its name.
fn is_of(file: &File, unit: CacheUnit) -> io::Result<bool> {
    let mut head = [0; ENTRIES_AT];
    match file.read_exact_at(&mut head, 0) {
        Ok(()) => Ok(head == unit.head()),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

/// Writes whole blocks, and then their index entries.
fn write_blocks(file: &File, start: u32, data: &[u8]) -> io::Result<()> {
    file.write_all_at(data, (BLOCKS_AT + start as usize) as u64)?;
    let first = start as usize / BLOCK_LEN;
    let entry = |block: &[u8]| {
        let len = (block.len() as u32).to_le_bytes();
        [len, Crc::of(block).0.to_le_bytes()].concat()
    };
    let entries: Vec<u8> = data.chunks(BLOCK_LEN).flat_map(entry).collect();
    file.write_all_at(&entries, (ENTRIES_AT + first * ENTRY_LEN) as u64)
}

/// Reads part of a unit, if all of its blocks are present and intact.
fn read_unit(file: &File, unit: CacheUnit, start: u32, end: u32) -> io::Result<Option<Bytes>> {
    let mut head = [0; ENTRIES_AT + BLOCKS * ENTRY_LEN];
    let read = file.read_at(&mut head, 0)?;
    if read < head.len() || head[..ENTRIES_AT] != unit.head() {
        return Ok(None);
    }
    let (start, end) = (start as usize, end as usize);
    let blocks = start / BLOCK_LEN..end.div_ceil(BLOCK_LEN);
    let number = |at: usize| {
        let bytes = head.get(at..at + 4).and_then(|bytes| bytes.try_into().ok());
        bytes.map_or(0, u32::from_le_bytes)
    };
    // The last block may be longer or shorter than the requested range.
    let mut lens = Vec::with_capacity(blocks.len());
    for block in blocks.clone() {
        let entry = ENTRIES_AT + block * ENTRY_LEN;
        let len = number(entry) as usize;
        if len > BLOCK_LEN || block * BLOCK_LEN + len < end.min((block + 1) * BLOCK_LEN) {
            return Ok(None);
        }
        lens.push((len, Crc(number(entry + 4))));
    }
    let from = blocks.start * BLOCK_LEN;
    let last = lens.last().map_or(0, |(len, _)| *len);
    let mut data = vec![0; (blocks.len() - 1) * BLOCK_LEN + last];
    match file.read_exact_at(&mut data, (BLOCKS_AT + from) as u64) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    }
    let mut parts = data.chunks(BLOCK_LEN).zip(&lens);
    if !parts.all(|(part, (len, crc))| part.len() == *len && Crc::of(part) == *crc) {
        return Ok(None);
    }
    Ok(Some(Bytes::from(data).slice(start - from..end - from)))
}

/// Updates a file's last-use time, at most once per [`TOUCH_AFTER`].
fn touch(file: &File) {
    let age = file.metadata().and_then(|about| about.modified());
    let age = age.map(|used_at| used_at.elapsed().unwrap_or_default());
    if age.is_ok_and(|age| age > TOUCH_AFTER) {
        // On failure, the file is merely evicted early.
        file.set_modified(SystemTime::now()).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::token::Capability;

    const SIZE: u64 = 1 << 30;
    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn chunk(len: usize) -> Vec<u8> {
        (0..len).map(|at| (at ^ (at >> 9)) as u8).collect()
    }

    fn range(all: &[u8], offset: usize, len: usize) -> ChunkRange {
        let (pool, chunk) = (PoolId(1), ChunkId(0x7b1a));
        ChunkRange {
            pool,
            chunk,
            offset: offset as u32,
            len: len as u32,
            chunk_len: all.len() as u32,
            chunk_crc: Crc::of(all),
            capability: Arc::new(Capability::none(pool, chunk)),
            is_batched: false,
            ticket: None,
        }
    }

    /// Caches the blocks that a read of the range would fetch.
    fn keep(cache: &Arc<DiskCache>, all: &[u8], offset: usize, len: usize) {
        let whole = whole_blocks(&range(all, offset, len));
        let (from, to) = (whole.offset as usize, (whole.offset + whole.len) as usize);
        assert!(from <= offset && to >= offset + len && to <= all.len());
        let middle = from + (to - from) / 3;
        let pieces = [from..middle, middle..to];
        let pieces = pieces.map(|part| Bytes::copy_from_slice(&all[part]));
        cache.write(&whole, &pieces).unwrap();
    }

    #[tokio::test]
    async fn only_ranges_that_were_read_are_cached() {
        let folder = tempfile::tempdir().unwrap();
        let cache = DiskCache::open(folder.path(), SIZE, CLUSTER).unwrap();
        let all = chunk(3_000_001);
        let has = async |offset: usize, len: usize| match cache.get(&range(&all, offset, len)).await
        {
            Some(found) => {
                assert!(found == all[offset..offset + len], "{offset} {len}");
                true
            }
            None => false,
        };
        assert!(!has(0, 10).await);
        keep(&cache, &all, 1_000_000, 200_000);
        assert!(has(1_000_000, 200_000).await);
        assert!(has(983_040, 1).await, "the beginning of its block");
        assert!(!has(983_039, 2).await);
        assert!(!has(1_000_000, 400_000).await);
        keep(&cache, &all, 2_900_000, 100_001);
        assert!(has(2_999_999, 2).await);
        // The cache outlives the client, and other clients share it.
        let other = DiskCache::open(folder.path(), SIZE, CLUSTER).unwrap();
        assert!(other.get(&range(&all, 2_999_999, 2)).await.is_some());
        let elsewhere = DiskCache::open(folder.path(), SIZE, ClusterId([8; 16])).unwrap();
        assert!(elsewhere.get(&range(&all, 2_999_999, 2)).await.is_none());
        let about = fs::metadata(&cache.dir).unwrap();
        assert_eq!(about.mode() & 0o777, 0o700);
    }

    #[tokio::test]
    async fn a_chunk_that_grew_is_asked_for_again() {
        let folder = tempfile::tempdir().unwrap();
        let cache = DiskCache::open(folder.path(), SIZE, CLUSTER).unwrap();
        let all = chunk(50_000);
        keep(&cache, &all[..20_000], 0, 20_000);
        assert!(cache.get(&range(&all, 0, 20_000)).await.is_some());
        assert!(cache.get(&range(&all, 0, 20_001)).await.is_none());
        keep(&cache, &all, 0, 50_000);
        assert!(cache.get(&range(&all, 100, 49_900)).await.unwrap() == all[100..]);
        assert!(cache.get(&range(&all, 0, 50_000)).await.unwrap() == all);
    }

    #[tokio::test]
    async fn a_damaged_file_is_a_cache_miss() {
        let folder = tempfile::tempdir().unwrap();
        let cache = DiskCache::open(folder.path(), SIZE, CLUSTER).unwrap();
        let all = chunk(200_000);
        let wanted = range(&all, 70_000, 100);
        let path = units(&wanted).next().unwrap().0.path(&cache.dir);
        keep(&cache, &all, 0, 200_000);
        let whole = fs::read(&path).unwrap();
        for at in [
            0,
            17,
            20,
            27,
            ENTRIES_AT + ENTRY_LEN,
            ENTRIES_AT + 13,
            BLOCKS_AT + 70_000,
        ] {
            let mut bytes = whole.clone();
            bytes[at] ^= 1;
            fs::write(&path, &bytes).unwrap();
            assert!(cache.get(&wanted).await.is_none(), "byte {at}");
        }
        for len in [0, 10, ENTRIES_AT + 20, BLOCKS_AT, BLOCKS_AT + 100_000] {
            fs::write(&path, &whole[..len]).unwrap();
            assert!(cache.get(&wanted).await.is_none(), "{len} bytes");
        }
        // The next read replaces the damaged file, also after the directory was removed.
        keep(&cache, &all, 70_000, 100);
        assert!(cache.get(&wanted).await.is_some());
        fs::remove_dir_all(&cache.dir).unwrap();
        assert!(cache.get(&wanted).await.is_none());
        keep(&cache, &all, 70_000, 100);
        assert!(cache.get(&wanted).await.is_some());
    }

    #[tokio::test]
    async fn the_least_recently_used_file_is_evicted_first() {
        let folder = tempfile::tempdir().unwrap();
        let cache = DiskCache::open(folder.path(), 2_500_000, CLUSTER).unwrap();
        while cache.is_evicting.load(Ordering::Acquire) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // Suppress background evictions.
        cache.is_evicting.store(true, Ordering::Release);
        // Eviction ignores a foreign file.
        fs::write(cache.dir.join("note"), "x").unwrap();
        let all = chunk(4 << 20);
        let now = SystemTime::now();
        for unit in 0..4 {
            keep(&cache, &all, unit << 20, 1 << 20);
            let path = units(&range(&all, unit << 20, 1))
                .next()
                .unwrap()
                .0
                .path(&cache.dir);
            let used_at = now - Duration::from_secs([50, 10, 40, 20][unit]);
            File::options()
                .write(true)
                .open(path)
                .unwrap()
                .set_modified(used_at)
                .unwrap();
        }
        cache.tidy(now).unwrap();
        let mut left = Vec::new();
        for unit in 0..4 {
            left.push(cache.get(&range(&all, unit << 20, 10)).await.is_some());
        }
        assert_eq!(left, [false, true, false, true]);
        let unit = range(&all, 0, 1 << 20);
        assert!(!cache.admit(&unit, false));
        // Unused files are evicted, even from a cache that is within its limit.
        let remaining = |now| eviction::evict(&cache.dir, 2_200_000, now).unwrap().0 >> 20;
        assert_eq!(remaining(now), 2);
        assert_eq!(remaining(now + Duration::from_secs(2 * 86_400)), 1);
        cache.tidy(now).unwrap();
        assert!(cache.admit(&unit, false));
    }

    #[test]
    fn a_directory_of_others_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let own = folder.path().join(format!("quarry-{CLUSTER}"));
        DirBuilder::new().mode(0o755).create(&own).unwrap();
        let refused = DiskCache::open(folder.path(), SIZE, CLUSTER).err().unwrap();
        assert_eq!(refused.code, Code::Configuration);
        assert!(
            refused.text.contains("is accessible to others"),
            "{refused}"
        );
    }

    #[test]
    fn a_link_to_other_files_of_the_user_is_no_cache() {
        let folder = tempfile::tempdir().unwrap();
        let own = folder.path().join("own");
        DirBuilder::new().mode(0o700).create(&own).unwrap();
        let place = folder.path().join(format!("quarry-{CLUSTER}"));
        std::os::unix::fs::symlink(&own, &place).unwrap();
        let refused = DiskCache::open(folder.path(), SIZE, CLUSTER).unwrap_err();
        assert_eq!(refused.code, Code::Configuration);
        assert!(refused.text.contains("is a symbolic link"), "{refused}");
    }
}
