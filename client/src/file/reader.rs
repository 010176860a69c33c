//! File readers: random access, and sequential access with read-ahead.

use super::extent_cache::ExtentCache;
use super::extents::{Segment, TTL, Window};
use super::prefetch::Prefetcher;
use super::read_window::{ReadWindow, WINDOW_LEN};
use super::source::Piece;
use crate::context::RequestContext;
use crate::data::chunk_range::ChunkRange;
use crate::data::fragments::scheme_of;
use crate::data::refusals::Refusals;
use crate::file::progress::Progress;
use crate::meta::session::OpenInode;
use bytes::{Bytes, BytesMut};
use quarry_common::erasure::Scheme;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::task::{self, BoxFuture};
use quarry_common::wire::meta::ExtentSource;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

/// The unit of read-ahead. Each unit is read from one replica.
const UNIT_LEN: u64 = 1 << 20;

/// The limit on a unit of an erasure-coded chunk. It is below the window, so that two units are in flight.
const CODED_UNIT_LEN_MAX: u32 = (WINDOW_LEN * 3 / 4) as u32;

/// Minimum share of the window per piece. This bounds the number of pieces in flight for a log of short records.
const PIECE_COST_MIN: u64 = 64 << 10;

/// A read fails if its data moves this often in a row before it can be fetched.
const MOVES_MAX: u32 = 16;

/// How often a read that waits for the dataservers checks that the file still refers to its chunk. It also checks
/// as soon as a disk lacks the chunk.
const RECHECK_EVERY: Duration = Duration::from_secs(10);

/// Zeros for holes.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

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
            _held: None,
        }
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
            None => self.fetch_window(offset, len).await,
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
        let window = self.window(offset, len).await?;
        match window.at(offset, len) {
            Some(segment) => Ok(Some(segment)),
            // Without an invalidation stream, the file may have grown unnoticed.
            None if offset >= window.size && !window.is_unchanged(&self.context, self.inode) => {
                self.forget();
                let window = self.window(offset, len).await?;
                Ok(window.at(offset, len))
            }
            None => Ok(None),
        }
    }

    #[inline(never)]
    fn load(self: Arc<Self>, offset: u64, segment: Segment) -> BoxFuture<'static, Result<Loaded>> {
        Box::pin(async move {
            match segment {
                Segment::Hole(len) => Ok(Loaded::Zeros(len)),
                Segment::Inline(bytes) => Ok(Loaded::Data(vec![bytes])),
                Segment::Chunk(_) => self.load_range(offset, segment).await.map(Loaded::Data),
            }
        })
    }

    /// Reads the range of the file that `first` covers. If its chunk is gone, follows the current extents.
    async fn load_range(&self, mut offset: u64, first: Segment) -> Result<Vec<Bytes>> {
        let end = offset + first.span();
        let (mut next, mut pieces) = (Some(first), Vec::new());
        let (mut refusals, mut moves) = (Refusals::new(), 0);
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
    async fn fetch(&self, offset: u64, range: &ChunkRange) -> Result<Vec<Bytes>> {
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
        tokio::select! {
            biased;
            fetched = self.context.shared.data.fetch(&self.name, range, &missing) => fetched,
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
        self.read_direct(offset, len).await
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
        let mut bytes = BytesMut::with_capacity(len.min(WINDOW_LEN as usize));
        let mut sequence = SequentialReader::new(self.clone(), offset..end);
        while let Some(piece) = sequence.next().await? {
            match piece {
                Piece::Data(data) => bytes.extend_from_slice(&data),
                Piece::Zeros(count) => bytes.resize(bytes.len() + count as usize, 0),
            }
        }
        Ok(bytes.freeze())
    }
}

/// Returns the length of the read-ahead unit at `offset` of a chunk.
///
/// A unit of an erasure-coded chunk is divided among k disks, so it is longer. It ends with a stripe, so that decoding
/// fetches no cell twice.
fn unit_len(scheme: Option<Scheme>, offset: u32) -> u32 {
    let Some(scheme) = scheme else {
        return UNIT_LEN as u32;
    };
    let len = CODED_UNIT_LEN_MAX.min(scheme.data() as u32 * UNIT_LEN as u32);
    len - len % scheme.stripe_len() - offset % scheme.stripe_len()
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

enum Loaded {
    Zeros(u64),
    Data(Vec<Bytes>),
}

/// A piece in the read-ahead window.
enum ReadAhead {
    /// A hole or inline data, which needs no dataserver.
    Here(Loaded),
    Loading(AbortOnDropHandle<Result<Loaded>>),
    /// The only piece that is left, with its offset. Nothing runs beside it, so it needs no task.
    Last(u64, Segment),
}

/// Reads a range of a file sequentially, with read-ahead. Dropping it cancels the reads in flight.
pub struct SequentialReader {
    reader: Arc<Reader>,
    /// The range that has not been requested yet.
    rest: Range<u64>,
    in_flight: VecDeque<(u64, ReadAhead)>,
    in_flight_len: u64,
    window: ReadWindow,
    here: VecDeque<Bytes>,
}

impl SequentialReader {
    /// Creates a reader for `range`. Reading stops early at the end of the file.
    pub fn new(reader: Arc<Reader>, range: Range<u64>) -> SequentialReader {
        SequentialReader {
            reader,
            rest: range,
            in_flight: VecDeque::new(),
            in_flight_len: 0,
            window: ReadWindow::new(Instant::now()),
            here: VecDeque::new(),
        }
    }

    #[inline(never)]
    fn read_ahead(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            while !self.rest.is_empty() && self.in_flight_len < self.window.limit() {
                let offset = self.rest.start;
                let left = self.rest.end - offset;
                let Some(segment) = self.reader.segment(offset, left).await? else {
                    // The end of the file.
                    self.rest.end = offset;
                    break;
                };
                let (len, held_len, in_flight) = match segment {
                    // A hole takes no memory, whatever its length.
                    Segment::Hole(len) => (len, 0, ReadAhead::Here(Loaded::Zeros(len))),
                    Segment::Inline(bytes) => {
                        let len = bytes.len() as u64;
                        (len, len, ReadAhead::Here(Loaded::Data(vec![bytes])))
                    }
                    Segment::Chunk(mut range) => {
                        let scheme =
                            scheme_of(&self.reader.context.shared.data.map.get(), range.pool);
                        range.len = range.len.min(unit_len(scheme, range.offset));
                        let len = u64::from(range.len);
                        let segment = Segment::Chunk(range);
                        if len == left && self.in_flight.is_empty() {
                            (len, len, ReadAhead::Last(offset, segment))
                        } else {
                            let load = task::spawn(self.reader.clone().load(offset, segment));
                            (len, len, ReadAhead::Loading(AbortOnDropHandle::new(load)))
                        }
                    }
                };
                self.rest.start += len;
                let cost = held_len.max(PIECE_COST_MIN);
                self.in_flight_len += cost;
                self.in_flight.push_back((cost, in_flight));
            }
            Ok(())
        })
    }

    /// Returns the next piece, or `None` at the end.
    ///
    /// # Errors
    /// Same as [`Reader::read_at`].
    pub async fn next(&mut self) -> Result<Option<Piece>> {
        loop {
            if let Some(bytes) = self.here.pop_front() {
                return Ok(Some(Piece::Data(bytes)));
            }
            self.read_ahead().await?;
            let Some((cost, in_flight)) = self.in_flight.pop_front() else {
                return Ok(None);
            };
            let loaded = match in_flight {
                ReadAhead::Here(loaded) => loaded,
                ReadAhead::Last(offset, segment) => {
                    self.reader.clone().load(offset, segment).await?
                }
                ReadAhead::Loading(load) => load
                    .await
                    .map_err(|error| Error::bug("a read-ahead task failed").with_source(error))??,
            };
            self.in_flight_len -= cost;
            let shared = &self.reader.context.shared;
            self.window.handle_consumed(cost, Instant::now(), |len| {
                let is_distant = shared.data.transport.endpoint()?.is_distant_client();
                is_distant.then(|| shared.budget.try_read_ahead(len))?
            });
            match loaded {
                Loaded::Zeros(len) => return Ok(Some(Piece::Zeros(len))),
                Loaded::Data(pieces) => self.here = pieces.into(),
            }
        }
    }

    /// Writes the rest of the range to `writer`, with holes as zeros, and returns the number of bytes written.
    ///
    /// # Errors
    /// Same as [`SequentialReader::next`], and the errors of `writer`.
    pub async fn write_to(
        mut self,
        writer: &mut (impl AsyncWrite + Unpin + Send),
        progress: Option<&Arc<Progress>>,
    ) -> Result<u64> {
        let mut written = 0;
        let failed = |error: std::io::Error| {
            let errno = error.kind();
            let text = format!("cannot write the output: {error}");
            let code = match errno {
                std::io::ErrorKind::StorageFull => Code::ClusterFull,
                _ => Code::Io,
            };
            Error::new(code, text).with_source(error)
        };
        while let Some(piece) = self.next().await? {
            let len = match piece {
                Piece::Data(bytes) => {
                    writer.write_all(&bytes).await.map_err(failed)?;
                    bytes.len() as u64
                }
                Piece::Zeros(len) => {
                    let mut left = len;
                    while left > 0 {
                        let now = left.min(ZEROS.len() as u64);
                        let zeros = &ZEROS[..now as usize];
                        writer.write_all(zeros).await.map_err(failed)?;
                        left -= now;
                    }
                    len
                }
            };
            written += len;
            if let Some(progress) = progress {
                Progress::add(&progress.bytes, len);
            }
        }
        writer.flush().await.map_err(failed)?;
        Ok(written)
    }
}
