//! Reads blobs, and the files and directories built from them. Every blob is verified against its id.

use super::catalogue::{BlobLocation, Index};
use super::damage::LOST_MAX;
use super::lookup::inventory::Inventory;
use super::{PACKS, Repository, TREES, failed_task, is_damage, is_unreadable};
use crate::format::contents::{Contents, SPAN_VERSION, Span};
use crate::format::entry::{ENTRY_VERSION, Entry};
use crate::format::ids::{BlobId, PackId};
use crate::format::pack::{self, Slot};
use crate::format::record;
use bytes::Bytes;
use quarry_client::{Piece, Source};
use quarry_common::error::{Code, Error, Result};
use quarry_common::limits::FILE_LEN_MAX;
use quarry_common::sync::{lock, read_lock, write_lock};
use quarry_common::task::{self, BoxFuture};
use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, RwLock};
use tokio::sync::OnceCell;
use tokio_util::task::AbortOnDropHandle;

#[allow(deprecated)]
pub use crate::deprecated::Reading;

/// Small blobs are read in windows of this size, because their neighbours in the pack are usually read next.
const WINDOW_LEN: u64 = 4 << 20;

/// Number of cached windows.
const WINDOWS_MAX: usize = 24;

/// Larger blobs are fetched individually.
const SHORT_LEN_MAX: u32 = 256 << 10;

/// Number of blobs of a file that are prefetched.
const AHEAD: usize = 6;

/// A pack or its tree copy: the folder and the name.
type PackObject = (&'static str, PackId);

type Window = Arc<OnceCell<Bytes>>;

/// Windows of packs, with when each was last used.
#[derive(Default)]
struct Windows {
    kept: HashMap<(PackObject, u64), (u64, Window)>,
    uses: u64,
}

impl Windows {
    fn get(&mut self, key: (PackObject, u64)) -> Window {
        self.uses += 1;
        let now = self.uses;
        if let Some((used, window)) = self.kept.get_mut(&key) {
            *used = now;
            return window.clone();
        }
        if self.kept.len() >= WINDOWS_MAX {
            let oldest = self.kept.iter().min_by_key(|(_, (used, _))| *used);
            if let Some(oldest) = oldest.map(|(key, _)| *key) {
                self.kept.remove(&oldest);
            }
        }
        let window = Window::default();
        self.kept.insert(key, (now, window.clone()));
        window
    }

    /// Returns the next window to prefetch, if access looks sequential and it is not cached.
    fn next(&mut self, (pack, first): (PackObject, u64)) -> Option<(u64, Window)> {
        let has = |first| self.kept.contains_key(&(pack, first));
        let next = first + WINDOW_LEN;
        let reads_on = first.checked_sub(WINDOW_LEN).is_some_and(has) && !has(next);
        reads_on.then(|| (next, self.get((pack, next))))
    }
}

/// The damage that reads have met.
#[derive(Clone, Default)]
pub(crate) struct FailedReads {
    /// Packs with a blob that failed its check.
    pub(crate) packs: HashSet<PackId>,
    /// Blobs that no pack had, up to [`LOST_MAX`].
    pub(crate) lost: HashSet<BlobId>,
}

/// The blobs of a repository.
pub struct Blobs {
    repository: Arc<Repository>,
    index: RwLock<Arc<Index>>,
    windows: Mutex<Windows>,
    /// Packs that have disappeared. The index is reloaded once for each. `None` disables reloading.
    gone: Option<tokio::sync::Mutex<HashSet<PackId>>>,
    /// The error of an archived pack with unknown contents, which may hold any blob that the index lacks.
    opaque: Option<Error>,
    failed: Mutex<FailedReads>,
}

impl Blobs {
    /// Reads the blobs in `index`.
    pub fn new(repository: Arc<Repository>, index: Arc<Index>) -> Blobs {
        Blobs {
            repository,
            index: RwLock::new(index),
            windows: Mutex::default(),
            gone: None,
            opaque: None,
            failed: Mutex::default(),
        }
    }

    /// Loads the index of all blobs, for readers that do not announce themselves. The index is reloaded if a prune
    /// moves a blob.
    ///
    /// # Errors
    /// Store errors.
    pub async fn load(repository: &Arc<Repository>) -> Result<Blobs> {
        let inventory = Inventory::load(repository).await?;
        let index = Arc::new(inventory.index(&HashSet::new())?);
        Ok(Blobs {
            gone: Some(Default::default()),
            opaque: inventory.opaque_error(),
            ..Blobs::new(repository.clone(), index)
        })
    }

    /// Returns the repository that holds the blobs.
    pub fn repository(&self) -> &Arc<Repository> {
        &self.repository
    }

    /// Returns the index of the blobs' locations.
    pub fn index(&self) -> Arc<Index> {
        read_lock(&self.index).clone()
    }

    /// Reads a blob.
    ///
    /// # Errors
    /// `ChecksumMismatch` if it is damaged or lost, naming the pack; `NotYet` if the pack is archived; store errors.
    pub async fn read(&self, id: &BlobId) -> Result<Bytes> {
        let mut found = self.index().locate(id)?;
        while let Some((pack, place)) = found {
            match self.read_at(id, pack, place).await {
                Err(mut error) if error.code == Code::NotFound => {
                    found = self.find_again(id, pack).await?;
                    if found.is_none() {
                        // The error affects only this pack.
                        error.code = Code::ChecksumMismatch;
                        self.handle_lost(id);
                        return Err(error);
                    }
                }
                Err(error) if is_damage(&error) => {
                    lock(&self.failed).packs.insert(pack);
                    return Err(error);
                }
                read => return read,
            }
        }
        if let Some(error) = &self.opaque {
            return Err(error.clone());
        }
        self.handle_lost(id);
        let text = format!("blob {id} is lost or damaged");
        Err(Error::new(Code::ChecksumMismatch, text))
    }

    fn handle_lost(&self, id: &BlobId) {
        let lost = &mut lock(&self.failed).lost;
        if lost.len() < LOST_MAX {
            lost.insert(*id);
        }
    }

    /// The damage that reads have met so far.
    pub(crate) fn failed_reads(&self) -> FailedReads {
        lock(&self.failed).clone()
    }

    /// Locates a blob whose pack has disappeared. A prune copies live blobs before it deletes a pack.
    #[inline(never)]
    fn find_again<'a>(
        &'a self,
        id: &'a BlobId,
        pack: PackId,
    ) -> BoxFuture<'a, Result<Option<(PackId, BlobLocation)>>> {
        Box::pin(async move {
            let Some(gone) = &self.gone else {
                return Ok(None);
            };
            let mut gone = gone.lock().await;
            let is_old = self
                .index()
                .locate(id)?
                .is_some_and(|(home, _)| home == pack);
            // Another task may have reloaded the index while this one waited.
            if is_old && gone.insert(pack) {
                let inventory = Inventory::load(&self.repository).await?;
                let now = Arc::new(inventory.index(&HashSet::new())?);
                *write_lock(&self.index) = now;
            }
            Ok(self.index().locate(id)?.filter(|(home, _)| *home != pack))
        })
    }

    #[inline(never)]
    fn read_at<'a>(
        &'a self,
        id: &'a BlobId,
        pack: PackId,
        place: BlobLocation,
    ) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            if place.has_copy {
                match self.read_from(id, (TREES, pack), place).await {
                    Err(error) if error.code == Code::NotFound || is_unreadable(&error) => {}
                    read => return read,
                }
            }
            self.read_from(id, (PACKS, pack), place).await
        })
    }

    async fn read_from(&self, id: &BlobId, pack: PackObject, place: BlobLocation) -> Result<Bytes> {
        let start = u64::from(place.offset);
        let range = start..start + u64::from(place.stored_len);
        let stored = if place.stored_len <= SHORT_LEN_MAX {
            self.read_short(pack, range).await
        } else {
            fetch(&self.repository, pack, range).await
        };
        let slot = Slot {
            id: *id,
            len: place.len,
            stored_len: place.stored_len,
        };
        pack::load(&self.repository.keys, &slot, stored?)
            .map_err(|error| error.context(format!("{}/{}", pack.0, pack.1)))
    }

    async fn read_short(&self, pack: PackObject, range: Range<u64>) -> Result<Bytes> {
        let first = range.start / WINDOW_LEN * WINDOW_LEN;
        let (window, next) = {
            let mut windows = lock(&self.windows);
            (windows.get((pack, first)), windows.next((pack, first)))
        };
        if let Some((next, window)) = next {
            let repository = self.repository.clone();
            task::spawn(async move {
                // A reader that needs this window fetches it again and gets the error. The pack may also end before it.
                let fetched = window.get_or_try_init(|| fetch(&repository, pack, whole(next)));
                fetched.await.map(drop).ok();
            });
        }
        let fetched = window.get_or_try_init(|| fetch(&self.repository, pack, whole(first)));
        let bytes = match fetched.await {
            // The damage may be in another blob of the window.
            Err(error) if is_damage(&error) => return fetch(&self.repository, pack, range).await,
            fetched => fetched?,
        };
        let at = |at: u64| ((at - first) as usize).min(bytes.len());
        Ok(bytes.slice(at(range.start)..at(range.end)))
    }

    /// The spans of `contents`, with indirect lists resolved.
    ///
    /// # Errors
    /// As [`Blobs::read`].
    pub async fn spans(&self, contents: &Contents) -> Result<Vec<Span>> {
        let (spans, _) = self.spans_and_lists(contents).await?;
        Ok(spans)
    }

    /// Like [`Blobs::spans`], and also returns the blobs that hold the lists.
    ///
    /// # Errors
    /// As [`Blobs::read`].
    pub async fn spans_and_lists(&self, contents: &Contents) -> Result<(Vec<Span>, Vec<BlobId>)> {
        let mut lists = Vec::new();
        let Contents::Spans { depth, spans } = contents else {
            return Ok((Vec::new(), lists));
        };
        let mut spans = spans.clone();
        for _ in 0..*depth {
            lists.extend(spans.iter().filter_map(Span::blob));
            let list = self.read_spans(&spans).await?;
            spans = record::decode_all("a span list", SPAN_VERSION, &list)?;
        }
        Ok((spans, lists))
    }

    /// Reads short contents into memory.
    ///
    /// # Errors
    /// As [`Blobs::read`].
    pub async fn read_all(&self, contents: &Contents) -> Result<Bytes> {
        match contents {
            Contents::Inline(bytes) => Ok(bytes.clone().into()),
            Contents::Spans { .. } => self.read_spans(&self.spans(contents).await?).await,
        }
    }

    async fn read_spans(&self, spans: &[Span]) -> Result<Bytes> {
        if let [Span::Blob { id, .. }] = spans {
            return self.read(id).await;
        }
        let mut bytes = Vec::new();
        for span in spans {
            match span {
                Span::Blob { id, .. } => bytes.extend_from_slice(&self.read(id).await?),
                // Lists and directories have no holes.
                Span::Hole(_) => {
                    let text = "unexpected hole in a directory or span list";
                    return Err(Error::new(Code::ChecksumMismatch, text));
                }
            }
        }
        Ok(bytes.into())
    }

    /// The entries of a directory.
    ///
    /// # Errors
    /// As [`Blobs::read`].
    pub async fn entries(&self, contents: &Contents) -> Result<Vec<Entry>> {
        let bytes = self.read_all(contents).await?;
        record::decode_all("a directory entry", ENTRY_VERSION, &bytes)
    }

    /// Opens a file for sequential reading with prefetch.
    ///
    /// # Errors
    /// As [`Blobs::read`].
    pub async fn file(self: &Arc<Self>, contents: &Contents) -> Result<FileReader> {
        let mut rest = VecDeque::from(self.spans(contents).await?);
        let len: u128 = rest.iter().map(|span| u128::from(span.byte_len())).sum();
        if len > u128::from(FILE_LEN_MAX) {
            let text = "the file's spans exceed the maximum file size";
            return Err(Error::new(Code::ChecksumMismatch, text));
        }
        let mut coming = VecDeque::new();
        if let Contents::Inline(bytes) = contents
            && !bytes.is_empty()
        {
            coming.push_back(Queued::Piece(Piece::Data(bytes.clone().into())));
        }
        // Most files are short: a task of its own would cost more than it saves.
        if let [Span::Blob { id, .. }] = rest.make_contiguous() {
            coming.push_back(Queued::Piece(Piece::Data(self.read(id).await?)));
            rest.clear();
        }
        Ok(FileReader {
            blobs: self.clone(),
            rest,
            coming,
        })
    }
}

/// The byte range fetched for a window. It covers every small blob that starts in the window.
fn whole(first: u64) -> Range<u64> {
    first..first + WINDOW_LEN + u64::from(SHORT_LEN_MAX)
}

async fn fetch(
    repository: &Repository,
    (folder, pack): PackObject,
    range: Range<u64>,
) -> Result<Bytes> {
    let name = format!("{folder}/{pack}");
    let fetched = repository.store.get(&name, Some(range)).await;
    fetched.map_err(|mut error| {
        // The error affects only this pack.
        if error.code == Code::Io {
            error.code = Code::ChecksumMismatch;
        }
        error
    })
}

enum Queued {
    Piece(Piece),
    Blob(AbortOnDropHandle<Result<Bytes>>),
}

/// Reads a file sequentially, prefetching its blobs.
pub struct FileReader {
    blobs: Arc<Blobs>,
    rest: VecDeque<Span>,
    coming: VecDeque<Queued>,
}

impl Source for FileReader {
    async fn next(&mut self) -> Result<Option<Piece>> {
        while self.coming.len() < AHEAD
            && let Some(span) = self.rest.pop_front()
        {
            self.coming.push_back(match span {
                Span::Hole(len) => Queued::Piece(Piece::Zeros(len)),
                Span::Blob { id, .. } => {
                    let blobs = self.blobs.clone();
                    let read = task::spawn(async move { blobs.read(&id).await });
                    Queued::Blob(AbortOnDropHandle::new(read))
                }
            });
        }
        match self.coming.pop_front() {
            None => Ok(None),
            Some(Queued::Piece(piece)) => Ok(Some(piece)),
            Some(Queued::Blob(read)) => Ok(Some(Piece::Data(read.await.map_err(failed_task)??))),
        }
    }
}
