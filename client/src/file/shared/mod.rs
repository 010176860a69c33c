//! [`SharedFile`], an open file with a write-back buffer that all of its handles share.
//!
//! Writes are buffered in [`Dirty`], and sent to the dataservers once enough has accumulated. [`SharedFile::sync`] or a
//! short idle period commits them, which makes them durable and visible to other clients. Long operations run in their
//! own tasks, so dropping a future does not interrupt them.

mod appended;
mod blocks;
mod changes;
mod deferred_attrs;
pub(super) mod dirty;
mod locks;
mod origin;
mod overlay;
mod stall;
mod table;
mod upkeep;
mod users;
mod write_back;

pub(crate) use table::SharedFiles;
pub(crate) use upkeep::{spawn_restore_watcher, spawn_session_recovery, spawn_token_renewal};

use self::appended::Appended;
use self::deferred_attrs::DeferredAttrs;
use self::dirty::Dirty;
use self::origin::Origin;
use self::write_back::WriteBack;
use super::read_ahead::ReadAhead;
use super::reader::Reader;
use crate::context::RequestContext;
use crate::data::budget::MemoryBudget;
use crate::data::incremental::IncrementalWriter;
use crate::transport::SyncFuture;
use bytes::{Bytes, BytesMut};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::limits::FILE_LEN_MAX;
use quarry_common::task;
use quarry_common::time::Nanos;
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::Attr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Write-back starts at `FRESH_DUE` fresh bytes, and writers wait at `FRESH_MAX`.
const FRESH_DUE: u64 = 4 << 20;
const FRESH_MAX: u64 = 16 << 20;

/// Unsynced data is committed after `QUIET` without writes, and after `DIRTY_FOR` at the latest. Neither sync(2) nor
/// the end of a program's writes is reported to the client.
const QUIET: Duration = Duration::from_secs(1);
const DIRTY_FOR: Duration = Duration::from_secs(5);

/// How long `attr` waits for buffered appends to be committed.
const PLACED_WITHIN: Duration = Duration::from_secs(1);

/// How often the write-back task checks whether a commit is due.
const POLL_EVERY: Duration = Duration::from_millis(250);

/// An open file with a write-back buffer, shared by any number of handles. Each handle sees the writes of all others.
///
/// Writes become durable and visible to other clients on [`SharedFile::sync`], or within a few seconds without it. If
/// write-back fails, the uncommitted data is lost, and every later write and sync returns that failure. Open one with
/// [`Client::open_shared`](crate::Client::open_shared).
pub struct SharedFile {
    context: RequestContext,
    /// The open files of the same connection.
    table: Arc<SharedFiles>,
    /// Whether other opens by the same user share this file.
    is_shared: bool,
    inode: InodeId,
    /// The file's name in errors.
    name: String,
    reader: Arc<Reader>,
    read_ahead: ReadAhead,
    state: Mutex<State>,
    /// Serializes sending and committing.
    write_back: tokio::sync::Mutex<WriteBack>,
    /// Held exclusively from sending a commit until its data leaves the buffer. The cluster may already have applied
    /// the commit then, and other clients' changes after it.
    committing: tokio::sync::RwLock<()>,
    budget: Arc<MemoryBudget>,
    /// Wakes the write-back task.
    due: Notify,
    /// Notified when the amount of fresh data shrinks.
    fewer: Notify,
    cached: tokio::sync::Mutex<Version>,
}

#[derive(Default)]
struct State {
    dirty: Dirty,
    appended: Appended,
    /// The writer of the last append, and the number of bytes that it has written.
    appender: Option<Box<(IncrementalWriter, u64)>>,
    /// The dirty and appended bytes that are charged to the memory budget.
    counted: u64,
    /// When the first and last uncommitted write happened, and the wall-clock time of the last.
    written: Option<(Instant, Instant, Nanos)>,
    /// The session in which the uncommitted data was written.
    origin: Option<Origin>,
    /// Attribute changes to commit with the data.
    deferred: DeferredAttrs,
    /// The modification time that the metaserver last reported.
    mtime_seen: Nanos,
    /// The newest data version that the metaserver has reported.
    version_seen: Version,
    /// Whether a newer one was reported during the last commit. Another client may have overwritten that commit's data.
    is_commit_overtaken: bool,
    /// The access that the metaserver has confirmed, as access(2) bits.
    granted: u8,
    /// Whether a lock was ever acquired through this file.
    has_locked: bool,
    /// Whether the file is a block device. See [`SharedFile::use_as_block_device`].
    is_block_device: bool,
    /// Whether a temporary failure of write-back keeps the buffered writes.
    keeps_writes: bool,
    /// When write-back last failed, if the writes that it kept are still uncommitted.
    stalled_at: Option<Instant>,
    /// Whether the write-back task is running.
    has_write_back_task: bool,
    /// Why accepted writes were lost. All handles keep receiving this error, and a later open gets a new `SharedFile`.
    failed: Option<Error>,
    /// Why the file cannot be read either.
    over: Option<Error>,
}

impl State {
    /// Returns whether unsynced data is due to be committed.
    fn is_due(&self, now: Instant) -> bool {
        self.written.is_none_or(|(first, last, _)| {
            now.saturating_duration_since(last) >= QUIET
                || now.saturating_duration_since(first) >= DIRTY_FOR
        })
    }
}

impl SharedFile {
    /// Opens the file that `reader` reads. The caller registers it in `table`.
    fn from_reader(reader: Reader, table: Arc<SharedFiles>, is_shared: bool) -> Arc<SharedFile> {
        let context = reader.context.clone();
        let writer = IncrementalWriter::new(context.data(), reader.inode.shard());
        let budget = context.shared.budget.clone();
        Arc::new(SharedFile {
            context,
            table,
            is_shared,
            inode: reader.inode,
            name: reader.name.clone(),
            reader: Arc::new(reader),
            read_ahead: ReadAhead::default(),
            state: Mutex::default(),
            write_back: tokio::sync::Mutex::new(WriteBack::new(writer)),
            committing: tokio::sync::RwLock::default(),
            budget,
            due: Notify::new(),
            fewer: Notify::new(),
            cached: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the file's inode.
    pub fn inode(&self) -> InodeId {
        self.inode
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock panics")
    }

    /// Modifies the state, and updates the memory budget accordingly.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let done = change(&mut state);
        let len = match state.stalled_at {
            // A stalled file accepts no more data, and must not block the writers of other files.
            Some(_) => 0,
            None => state.dirty.len() + state.appended.len(),
        };
        self.budget.change(state.counted, len);
        state.counted = len;
        if state.dirty.is_empty() {
            state.written = None;
            state.origin = None;
            state.stalled_at = None;
        }
        done
    }

    fn named(&self, error: Error) -> Error {
        error.context(&self.name)
    }

    /// Checks that this open file is still usable.
    ///
    /// # Errors
    /// `Io` if the file was purged or its locks were lost when a session expired, or if the metadata was restored. If
    /// the file still exists, opening it again works.
    pub fn check(&self) -> Result<()> {
        self.reader.check_not_restored()?;
        let over = self.state().over.clone();
        over.map_or(Ok(()), |error| Err(self.named(error)))
    }

    /// Makes the file unusable for all handles, and discards its uncommitted data.
    #[doc(hidden)]
    pub async fn give_up(&self, why: Error) {
        tracing::error!(
            "{}: all open handles of this file are now invalid: {why}",
            self.name
        );
        self.state().over.get_or_insert_with(|| why.clone());
        let mut write_back = self.write_back.lock().await;
        self.lose(&mut write_back, why);
    }

    /// Records the file's current attributes as reported by the metaserver.
    pub(crate) fn handle_seen(&self, attr: &Attr) {
        // A caller that sees another client's change must also read that client's data.
        self.reader.forget_others(attr.data_version);
        let mut state = self.state();
        state.mtime_seen = attr.mtime;
        if attr.data_version > state.version_seen {
            state.version_seen = attr.data_version;
            state.is_commit_overtaken = self.committing.try_read().is_err();
        }
    }

    /// Returns a data version for use by a page cache above this file, such as the kernel's: that cache holds no data
    /// older than this version. Hold the lock while invalidating the cache.
    pub fn cached(&self) -> &tokio::sync::Mutex<Version> {
        &self.cached
    }

    /// Returns the context with which the file was opened.
    pub(crate) fn context(&self) -> &RequestContext {
        &self.context
    }

    /// Reads up to `len` bytes at `offset`, including uncommitted writes. The result is shorter only at the end of the
    /// file.
    ///
    /// # Errors
    /// `Io`, naming the file, if no replica is readable. Corrupt data is never returned.
    pub async fn read_at(self: &Arc<Self>, offset: u64, len: usize) -> Result<Vec<Bytes>> {
        self.check()?;
        self.sync_siblings().await;
        let is_appended = !self.state().appended.is_empty();
        let found = self.read_placed(offset, len).await?;
        let found_len: usize = found.iter().map(Bytes::len).sum();
        if found_len == len || !is_appended {
            return Ok(found);
        }
        // The read may extend into buffered appends.
        self.place_appended().await;
        self.read_placed(offset, len).await
    }

    async fn read_placed(&self, offset: u64, len: usize) -> Result<Vec<Bytes>> {
        if self.state().is_commit_overtaken {
            // Otherwise a page cache would keep the buffered bytes as those of the newer version.
            let _no_commit = self.committing.read().await;
            self.state().is_commit_overtaken = false;
        }
        let mut no_commit = None;
        loop {
            match self.read_merged(offset, len).await? {
                // There is no gap if the buffered data was committed and another client has since truncated the file.
                (_, true) if no_commit.is_none() => no_commit = Some(self.committing.read().await),
                (found, _) => return Ok(found),
            }
        }
    }

    /// Reads committed and buffered data. Also returns whether zeros fill a gap after the committed end.
    async fn read_merged(&self, offset: u64, len: usize) -> Result<(Vec<Bytes>, bool)> {
        let range = offset..offset.saturating_add(len as u64);
        // Read the buffer first: data that is committed in the meantime is then found in the extents.
        let (pieces, end) = {
            let dirty = &mut self.state().dirty;
            (dirty.read(&range), dirty.end())
        };
        if pieces.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() == len {
            return Ok((pieces.into_iter().map(|(_, bytes)| bytes).collect(), false));
        }
        let committed = self.read_ahead.read(&self.reader, offset, len).await?;
        let here = end.min(range.end).saturating_sub(offset) as usize;
        if pieces.is_empty() && here <= committed.len() {
            return Ok((vec![committed], false));
        }
        let mut bytes = BytesMut::from(&committed[..]);
        bytes.resize(bytes.len().max(here), 0);
        let mut covered = committed.len();
        for (at, piece) in pieces {
            let from = (at - offset) as usize;
            if from <= covered {
                covered = covered.max(from + piece.len());
            }
            bytes[from..from + piece.len()].copy_from_slice(&piece);
        }
        Ok((vec![bytes.freeze()], covered < here))
    }

    /// Checks that `len` bytes at `offset` fit within the maximum file size.
    ///
    /// # Errors
    /// `FileTooBig`.
    pub fn check_len(&self, offset: u64, len: usize) -> Result<()> {
        if offset.saturating_add(len as u64) > FILE_LEN_MAX {
            let text = format!("{}: the file would exceed the maximum file size", self.name);
            return Err(Error::new(Code::FileTooBig, text));
        }
        Ok(())
    }

    /// Buffers a write at `offset`, waiting if the buffer is full. The data is durable and visible to other clients
    /// after [`SharedFile::sync`].
    ///
    /// # Errors
    /// `FileTooBig`; `AccessDenied` if the user that the client acts as may not write; or the failure of an earlier write.
    pub async fn write_at(self: &Arc<Self>, offset: u64, bytes: Bytes) -> Result<()> {
        self.check_len(offset, bytes.len())?;
        if bytes.is_empty() {
            return Ok(());
        }
        self.check_access(OpenFileToken::WRITE).await?;
        self.sync_siblings().await;
        // Otherwise this write would be ordered before earlier timestamp changes and appends.
        self.flush_deferred().await?;
        let shard = self.context.shared.shards.of(self.inode);
        loop {
            let session = shard.sessions.session(self.context.meta_deadline()).await?;
            self.reader.check_not_restored()?;
            let origin = self.state().origin;
            if origin.is_some_and(|origin| origin.session != session) {
                // Otherwise this write would be checked for conflicts as if it belonged to the lost session.
                self.sync().await?;
            }
            if self.is_stalled() {
                self.sync().await?;
            }
            let fewer = self.fewer.notified();
            tokio::pin!(fewer);
            fewer.as_mut().enable();
            let has_space = self.budget.has_space();
            let taken = self.change(|state| {
                if let Some(error) = &state.failed {
                    return Err(error.clone());
                }
                if !has_space || state.stalled_at.is_some() || state.dirty.fresh_len() >= FRESH_MAX
                {
                    return Ok(None);
                }
                state.dirty.write(offset, bytes.clone());
                let now = Instant::now();
                let first = state.written.map_or(now, |(first, ..)| first);
                state.written = Some((first, now, Nanos::now()));
                // A block device needs no conflict detection: it regains its lock only if the whole file is unchanged.
                if !state.is_block_device {
                    let seen = shard.meta.seen();
                    state.origin.get_or_insert(Origin { session, seen });
                }
                Ok(Some(state.dirty.fresh_len()))
            });
            self.start_write_back();
            match taken? {
                Some(fresh) if fresh < FRESH_DUE => return Ok(()),
                Some(_) => {
                    self.due.notify_one();
                    return Ok(());
                }
                None => {
                    self.due.notify_one();
                    // Every file commits its buffered data while the budget is exhausted.
                    tokio::select! {
                        () = fewer => {}
                        () = self.budget.wait() => {}
                        () = tokio::time::sleep(POLL_EVERY) => {}
                    }
                }
            }
        }
    }

    /// Starts the write-back task, which runs until everything is committed.
    fn start_write_back(self: &Arc<Self>) {
        {
            let mut state = self.state();
            if state.has_write_back_task || state.is_settled() {
                return;
            }
            state.has_write_back_task = true;
        }
        let file = Arc::clone(self);
        task::spawn(async move {
            loop {
                let _elapsed = tokio::time::timeout(POLL_EVERY, file.due.notified()).await;
                let (is_due, fresh) = {
                    let mut state = file.state();
                    if state.is_settled() {
                        state.has_write_back_task = false;
                        return;
                    }
                    if state
                        .stalled_at
                        .is_some_and(|at| at.elapsed() < stall::RETRY_EVERY)
                    {
                        continue;
                    }
                    (state.is_due(Instant::now()), state.dirty.fresh_len())
                };
                let is_due = is_due || !file.budget.has_space();
                if !is_due && fresh < FRESH_DUE {
                    continue;
                }
                let mut write_back = file.write_back.lock().await;
                let done = if is_due {
                    file.commit_due(&mut write_back).await
                } else {
                    file.send_bulk(&mut write_back).await
                };
                if let Err(error) = done
                    && !file.stall_or_lose(&mut write_back, &error)
                {
                    tracing::warn!("{}: written data was lost: {error}", file.name);
                }
            }
        });
    }

    /// Like [`SharedFile::after_own_writes`], but also commits other users' earlier writes.
    async fn exclusively<T, F>(
        self: &Arc<Self>,
        work: impl FnOnce(Arc<SharedFile>) -> F + Send + 'static,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send,
    {
        self.sync_siblings().await;
        self.after_own_writes(work).await
    }

    /// Commits earlier writes and then runs `work`, in its own task and while holding the write-back lock.
    async fn after_own_writes<T, F>(
        self: &Arc<Self>,
        work: impl FnOnce(Arc<SharedFile>) -> F + Send + 'static,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send,
    {
        let file = Arc::clone(self);
        let task = task::spawn(async move {
            let mut write_back = file.write_back.lock().await;
            if let Err(error) = file.commit_all(&mut write_back).await
                && file.stall_or_lose(&mut write_back, &error)
            {
                return Err(file.named(error));
            }
            if let Some(error) = file.state().failed.clone() {
                return Err(file.named(error));
            }
            let done = work(Arc::clone(&file)).await;
            done.map_err(|error| file.named(error))
        });
        let ended = task.await;
        ended.map_err(|error| Error::bug("a write-back task failed").with_source(error))?
    }

    /// Makes all earlier writes durable and visible to other clients. Losses of data from
    /// [`SharedFile::append_deferred`] are reported by [`SharedFile::check_appended`] instead.
    ///
    /// # Errors
    /// The failure that lost written data.
    pub async fn sync(self: &Arc<Self>) -> Result<()> {
        self.reader.check_not_restored()?;
        {
            let state = self.state();
            if state.is_settled() && state.failed.is_none() {
                return Ok(());
            }
        }
        self.commit_own_writes().await
    }

    /// Commits the data that was written through this file, but not that of its siblings.
    #[inline(never)]
    fn commit_own_writes(self: &Arc<Self>) -> SyncFuture<'_, Result<()>> {
        Box::pin(self.after_own_writes(async |_| Ok(())))
    }

    /// Returns the latest modification time known to this client, including uncommitted writes.
    pub fn changed_at(&self) -> Nanos {
        let state = self.state();
        let written = state.written.map(|(.., at)| at);
        written.map_or(state.mtime_seen, |at| at.max(state.mtime_seen))
    }

    /// Returns the file's attributes, including the effect of uncommitted writes and deferred changes.
    ///
    /// # Errors
    /// `Stale` if the file no longer exists.
    pub async fn attr(self: &Arc<Self>) -> Result<Attr> {
        self.sync_siblings().await;
        if tokio::time::timeout(PLACED_WITHIN, self.place_appended())
            .await
            .is_ok()
        {
            return self.attr_placed().await;
        }
        // The appends may not be committed for a long time, so estimate the size.
        let _no_commit = self.committing.read().await;
        let more = self.state().appended.len();
        let mut attr = self.attr_placed().await?;
        attr.size += more;
        attr.stored += more;
        Ok(attr)
    }

    /// Like [`SharedFile::attr`], but ignores buffered appends, and so never waits for write-back.
    ///
    /// # Errors
    /// Same as [`SharedFile::attr`].
    pub async fn attr_placed(&self) -> Result<Attr> {
        self.check()?;
        // Read the buffer first: the metaserver then reports whatever is committed in the meantime.
        let (end, buffered, written, deferred) = {
            let state = self.state();
            let (end, buffered) = (state.dirty.end(), state.dirty.len());
            (end, buffered, state.written, state.deferred.clone())
        };
        let attr = self.context.stat_inode(self.inode).await;
        let mut attr = attr.map_err(|error| self.named(error))?;
        self.handle_seen(&attr);
        attr.size = attr.size.max(end);
        // Overwritten bytes count twice until they are committed. Too few would make programs skip data as holes.
        attr.stored = attr.stored.saturating_add(buffered).min(attr.size);
        if let Some((.., at)) = written {
            // The data will be committed with this time.
            attr.mtime = attr.mtime.max(at);
            attr.ctime = attr.ctime.max(at);
        }
        deferred.apply_to(&mut attr);
        Ok(attr)
    }
}
