//! The random-access reader of a file, which resolves offsets to chunks and follows data that moves.

use super::extent_cache::ExtentCache;
use super::extents::{Segment, TTL, Window};
use super::gather::{Failure, Gather};
use super::prefetch::Prefetcher;
use super::sequential::{SequentialReader, UNIT_LEN};
use super::stride_prefetch::StridePrefetcher;
use crate::context::RequestContext;
use crate::data::chunk_range::ChunkRange;
use crate::data::refusals::Refusals;
use crate::meta::session::OpenInode;
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::task::{self, BoxFuture};
use quarry_common::wire::meta::ExtentSource;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A read fails if its data moves this often in a row before it can be fetched.
const MOVES_MAX: u32 = 16;

/// How often a read that waits for the dataservers checks that the file still refers to its chunk. It also checks
/// as soon as a disk lacks the chunk.
const RECHECK_EVERY: Duration = Duration::from_secs(10);

/// A random-access reader of one file.
///
/// The inode is registered as open with the metaserver, so it stays readable even if the file is deleted. After a
/// restore of the metadata, every call fails with `Io`.
pub struct Reader {
    pub(super) context: RequestContext,
    prefetcher: Arc<Prefetcher>,
    pub(super) inode: InodeId,
    /// The file's name in errors.
    pub(super) name: String,
    window: Arc<Mutex<ExtentCache>>,
    strided: StridePrefetcher,
    _held: Option<OpenInode>,
}

impl Reader {
    /// Opens an inode for reading. `name` identifies the file in errors.
    ///
    /// # Errors
    /// `Overloaded` if the client has too many open files.
    pub(crate) fn open(
        context: RequestContext,
        prefetcher: Arc<Prefetcher>,
        inode: InodeId,
        name: String,
    ) -> Result<Reader> {
        // A file in a snapshot lives as long as the snapshot, so it needs no registration.
        let held = match context.snapshot_view {
            None => Some(context.shared.sessions_of(inode).hold(inode)),
            Some(_) => None,
        };
        let held = held.transpose().map_err(|error| error.context(&name))?;
        Ok(Reader {
            context: context.until_restore(),
            prefetcher,
            inode,
            name,
            window: Arc::default(),
            strided: StridePrefetcher::default(),
            _held: held,
        })
    }

    /// Creates a reader that does not register the inode as open, so the file may disappear.
    pub(super) fn unpinned(
        context: RequestContext,
        prefetcher: Arc<Prefetcher>,
        inode: InodeId,
    ) -> Reader {
        Reader {
            context,
            prefetcher,
            inode,
            name: format!("inode {inode}"),
            window: Arc::default(),
            strided: StridePrefetcher::default(),
            _held: None,
        }
    }

    /// Returns a reader with the same extents, which does not keep the file open.
    pub(super) fn for_background(&self) -> Reader {
        Reader {
            name: self.name.clone(),
            window: self.window.clone(),
            ..Reader::unpinned(self.context.clone(), self.prefetcher.clone(), self.inode)
        }
    }

    /// Returns how far the file can be read ahead from `offset`: to the end of the cached extents, and into one more unit,
    /// which fetches the next ones.
    pub(super) fn extents_end(&self, offset: u64) -> Option<u64> {
        let cache = self.cache();
        let mut last = cache.find(offset)?;
        while let Some(next) = cache.find(last.range().end) {
            last = next;
        }
        Some(last.size.min(last.range().end.saturating_add(1))).filter(|end| *end > offset)
    }

    /// Starts with extents that arrived with the file's attributes. They expire like any others.
    pub(crate) fn with_extents(self, window: Option<Window>) -> Reader {
        if let Some(window) = window {
            let mut cache = self.cache();
            let invalidations = cache.invalidations();
            cache.insert(Arc::new(window), invalidations);
        }
        self
    }

    /// Prepares for reading one range, so that the extents after it are not fetched.
    pub(crate) fn for_one_range(self) -> Reader {
        self.cache().fetch_least();
        self
    }

    /// Reads a whole file with its data version, if it is at most `most` bytes long.
    pub(super) async fn read_small(
        self: &Arc<Self>,
        most: u64,
    ) -> Result<Option<(Version, Bytes)>> {
        let (size, version) = self.size_and_version().await?;
        if size > most {
            return Ok(None);
        }
        let bytes = self.read_direct(0, size as usize).await?;
        Ok(self.is_all_of(version).then_some((version, bytes)))
    }

    /// Discards the cached extents. Call this after the file was written.
    pub fn forget(&self) {
        self.cache().invalidate();
    }

    /// Discards the cached extents unless they belong to data version `version`.
    pub fn forget_others(&self, version: Version) {
        let mut cache = self.cache();
        if cache.version() != Some(version) {
            cache.invalidate();
        }
    }

    /// Returns whether everything read so far came from data version `version`.
    pub fn is_all_of(&self, version: Version) -> bool {
        self.cache().is_all_of(version)
    }

    /// Fails with `Io` if the metadata was restored after the file was opened.
    #[doc(hidden)]
    pub fn check_not_restored(&self) -> Result<()> {
        let checked = self.context.check_not_restored();
        checked.map_err(|error| error.context(&self.name))
    }

    fn cache(&self) -> std::sync::MutexGuard<'_, ExtentCache> {
        self.window.lock().expect("no holder of this lock panics")
    }

    /// Returns a window that contains `offset`. The caller is about to read `len` bytes there.
    pub(super) async fn window(&self, offset: u64, len: u64) -> Result<Arc<Window>> {
        self.check_not_restored()?;
        let cached = self.cache().find(offset);
        match cached.filter(|window| window.covers(&self.context, self.inode, offset)) {
            Some(window) => Ok(window),
            None => {
                let behind = self.cache().behind(offset);
                if let Some(Range { start, end }) = behind {
                    let window = self.fetch_window(start, end - start).await?;
                    // The reply ends early if that part of the file is more fragmented than expected.
                    if window.range().contains(&offset) {
                        return Ok(window);
                    }
                }
                self.fetch_window(offset, len).await
            }
        }
    }

    /// Returns any valid window, for the file's size and version. Without one, fetches that of `offset`.
    pub(super) async fn any_window(&self, offset: u64) -> Result<Arc<Window>> {
        self.check_not_restored()?;
        let latest = self.cache().latest();
        match latest.filter(|last| last.covers(&self.context, self.inode, last.range().start)) {
            Some(window) => Ok(window),
            None => self.fetch_window(offset, 1).await,
        }
    }

    #[inline(never)]
    fn fetch_window(&self, offset: u64, len: u64) -> BoxFuture<'_, Result<Arc<Window>>> {
        Box::pin(async move {
            let (ahead, invalidations) = {
                let cache = self.cache();
                (cache.ahead(), cache.invalidations())
            };
            let fetched = Window::fetch(&self.context, self.inode, offset, len.max(ahead)).await;
            let fetched = Arc::new(fetched.map_err(|error| error.context(&self.name))?);
            let mut cache = self.cache();
            cache.insert(fetched.clone(), invalidations);
            if cache.is_large() {
                drop_later(&self.window, &fetched);
            }
            Ok(fetched)
        })
    }

    /// Returns the length of the file in bytes.
    ///
    /// # Errors
    /// Same as [`Client::read`](crate::Client::read).
    pub async fn size(&self) -> Result<u64> {
        Ok(self.window(0, 1).await?.size)
    }

    /// Returns the file's length and data version. A following read from the start needs no further metadata request.
    ///
    /// # Errors
    /// Same as any read request.
    pub(crate) async fn size_and_version(&self) -> Result<(u64, Version)> {
        let window = self.window(0, 1).await?;
        Ok((window.size, window.data_version))
    }

    async fn segment(&self, offset: u64, len: u64) -> Result<Option<Segment>> {
        Ok(self.locate(offset, len).await?.map(|(segment, _)| segment))
    }

    /// Returns the segment at `offset`, at most `len` bytes long, and its window; or `None` at the end of the file.
    pub(super) async fn locate(
        &self,
        offset: u64,
        len: u64,
    ) -> Result<Option<(Segment, Arc<Window>)>> {
        let mut window = self.window(offset, len).await?;
        // Without an invalidation stream, the file may have grown unnoticed.
        if offset >= window.size && !window.is_unchanged(&self.context, self.inode) {
            self.forget();
            window = self.window(offset, len).await?;
        }
        Ok(window.at(offset, len).map(|segment| (segment, window)))
    }

    #[inline(never)]
    pub(super) fn load(
        self: Arc<Self>,
        offset: u64,
        segment: Segment,
    ) -> BoxFuture<'static, Result<Loaded>> {
        Box::pin(async move {
            match segment {
                Segment::Hole(len) => Ok(Loaded::Zeros(len)),
                Segment::Inline(bytes) => Ok(Loaded::Data(vec![bytes])),
                Segment::Chunk(_) => {
                    let range = offset..offset + segment.span();
                    self.load_range(range, Some(segment))
                        .await
                        .map(Loaded::Data)
                }
            }
        })
    }

    /// Reads consecutive segments from `offset` on. After a failure, it continues with one at a time.
    #[inline(never)]
    pub(super) fn load_many(
        self: Arc<Self>,
        offset: u64,
        gather: Gather,
    ) -> BoxFuture<'static, Result<Loaded>> {
        Box::pin(async move {
            let end = offset + gather.data_len();
            let (mut pieces, failure) = gather.fetch(&self).await;
            if let Some(Failure {
                offset,
                range,
                error,
            }) = failure
            {
                let next = self
                    .relocate(offset, &range, error, &mut Refusals::new())
                    .await?;
                pieces.extend(Box::pin(self.load_range(offset..end, next)).await?);
            }
            Ok(Loaded::Data(pieces))
        })
    }

    /// Reads a range of the file that starts with the segment `next`. If a chunk is gone, follows the current extents.
    async fn load_range(&self, range: Range<u64>, mut next: Option<Segment>) -> Result<Vec<Bytes>> {
        let mut offset = range.start;
        let end = range.end;
        let mut pieces = Vec::new();
        let mut refusals = Refusals::new();
        let mut moves = 0;
        while let Some(segment) = next.take().filter(|_| moves < MOVES_MAX) {
            let len = segment.span();
            match segment {
                Segment::Hole(len) => pieces.push(Bytes::from(vec![0u8; len as usize])),
                Segment::Inline(bytes) => pieces.push(bytes),
                Segment::Chunk(range) => match self.fetch(offset, &range).await {
                    Ok(found) => pieces.extend(found),
                    Err(error) => {
                        moves += u32::from(error.code == Code::Io);
                        next = self.relocate(offset, &range, error, &mut refusals).await?;
                        continue;
                    }
                },
            }
            (offset, moves) = (offset + len, 0);
            if offset == end {
                return Ok(pieces);
            }
            next = self.segment(offset, end - offset).await?;
        }
        let text = format!(
            "{}: the file was modified while it was being read",
            self.name
        );
        Err(Error::new(Code::Stale, text))
    }

    /// If the row of `range` has to be fetched, asks for those of its whole window, whose reads then need no leader.
    fn want_rows(&self, offset: u64, range: &ChunkRange) {
        let map = &self.context.shared.data.map;
        if !map.get().covers(range.pool, range.chunk)
            && let Some(window) = self.cache().find(offset)
        {
            let extents = window.extents().iter();
            map.want(extents.filter_map(|extent| match extent.source {
                ExtentSource::Chunk { pool, chunk, .. } => Some((pool, chunk)),
                ExtentSource::Inline(_) => None,
            }));
        }
    }

    /// Fetches the chunk range at `offset` of the file. Fails with `Io` if the chunk is replaced while the read waits:
    /// it may then remain only on a dataserver that is down.
    pub(super) async fn fetch(&self, offset: u64, range: &ChunkRange) -> Result<Vec<Bytes>> {
        self.want_rows(offset, range);
        let missing = Notify::new();
        let replaced = async {
            loop {
                let _ = tokio::time::timeout(RECHECK_EVERY, missing.notified()).await;
                let window = Box::pin(Window::fetch(&self.context, self.inode, offset, 1)).await;
                match window.map(|window| window.at(offset, 1)) {
                    Ok(Some(Segment::Chunk(now)))
                        if (now.pool, now.chunk) == (range.pool, range.chunk) => {}
                    Err(error) if error.code != Code::Stale => {}
                    // The range has moved, or is gone.
                    _ => return,
                }
            }
        };
        let link = self.context.data();
        tokio::select! {
            biased;
            fetched = link.fetch(&self.name, range, &missing) => fetched,
            () = replaced => {
                let text = format!("{}: chunk {} was replaced or deleted during a read", self.name, range.chunk);
                Err(Error::new(Code::Io, text))
            }
        }
    }

    /// Returns the current segment at `offset` after a read of `range` has failed, or `error` if a retry cannot help.
    async fn relocate(
        &self,
        offset: u64,
        range: &ChunkRange,
        error: Error,
        refusals: &mut Refusals,
    ) -> Result<Option<Segment>> {
        let is_lost = match error.code {
            // The capability or its key has expired. Fresh extents carry new ones.
            Code::BadCapability => match refusals.handle(Instant::now()) {
                Some(pause) => {
                    tokio::time::sleep(pause).await;
                    false
                }
                None => return Err(error.context(&self.name)),
            },
            // The chunk may have been deleted after an overwrite, a merge or a conversion.
            Code::Io => true,
            _ => return Err(error),
        };
        self.forget();
        let len = u64::from(range.len);
        let again = match self.fetch_window(offset, len).await {
            Err(_) if is_lost => return Err(error),
            again => again?.at(offset, len),
        };
        match again {
            Some(Segment::Chunk(again))
                if is_lost && (again.pool, again.chunk) == (range.pool, range.chunk) =>
            {
                Err(error)
            }
            again => Ok(again),
        }
    }

    /// Reads up to `len` bytes at `offset`. The result is shorter only at the end of the file.
    ///
    /// # Errors
    /// `Io`, naming the file, if no replica is readable. Corrupt data is never returned.
    pub async fn read_at(self: &Arc<Self>, offset: u64, len: usize) -> Result<Bytes> {
        self.check_not_restored()?;
        if let Some((version, bytes)) = self
            .prefetcher
            .read(&self.context, self.inode, offset, len)
            .await
        {
            self.cache().handle_seen(version);
            return Ok(bytes);
        }
        let range = offset..offset.saturating_add(len as u64);
        match self.strided.read(self, range).await? {
            Some(bytes) => Ok(bytes),
            None => self.read_direct(offset, len).await,
        }
    }

    async fn read_direct(self: &Arc<Self>, offset: u64, len: usize) -> Result<Bytes> {
        let end = offset.saturating_add(len as u64);
        let first = match self.segment(offset, (len as u64).min(UNIT_LEN)).await? {
            None => return Ok(Bytes::new()),
            Some(segment) => segment,
        };
        if first.span() == len as u64
            && let Loaded::Data(pieces) = self.clone().load(offset, first.clone()).await?
        {
            return Ok(match &pieces[..] {
                [one] => one.clone(),
                pieces => pieces.concat().into(),
            });
        }
        SequentialReader::new(self.clone(), offset..end)
            .next_bytes(len)
            .await
    }
}

/// Drops a window once it expires, unless it was replaced. A file may stay open for years.
fn drop_later(cache: &Arc<Mutex<ExtentCache>>, window: &Arc<Window>) {
    let (cache, window) = (Arc::downgrade(cache), Arc::downgrade(window));
    task::spawn(async move {
        tokio::time::sleep(TTL).await;
        if let (Some(cache), Some(window)) = (cache.upgrade(), window.upgrade()) {
            let mut cache = cache.lock().expect("no holder of this lock panics");
            cache.remove(&window);
        }
    });
}

/// The contents of a range.
pub(super) enum Loaded {
    Zeros(u64),
    Data(Vec<Bytes>),
}
