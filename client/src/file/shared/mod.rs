//! A file that is open: one for all handles that share it, so that each sees what any of them wrote.
//!
//! What is written is taken into memory ([`Dirty`]), leaves for the dataservers when there is much of it, and is committed,
//! which makes it durable and seen by others, by [`SharedFile::sync`] or soon after the last write. Whatever takes long runs
//! in a task of its own: who drops the future of a call breaks nothing off.

mod appended;
mod changes;
mod deferred_attrs;
pub(super) mod dirty;
mod locks;
mod origin;
mod overlay;
mod table;
mod upkeep;
mod write_back;

pub(crate) use table::SharedFiles;
pub(crate) use upkeep::{spawn_session_recovery, spawn_token_renewal};

use self::appended::Appended;
use self::deferred_attrs::DeferredAttrs;
use self::dirty::Dirty;
use self::origin::Origin;
use self::write_back::WriteBack;
use super::reader::Reader;
use crate::context::RequestContext;
use crate::data::assembler::Assembler;
use crate::data::budget::MemoryBudget;
use bytes::{Bytes, BytesMut};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::limits::FILE_LEN_MAX;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Attr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// With so many fresh bytes some are to leave, and with as many as that a writer waits until they do.
const FRESH_DUE: u64 = 4 << 20;
const FRESH_MAX: u64 = 16 << 20;

/// What nobody syncs is committed when nothing was written for so long, and at the latest after as long as that: sync(2) and
/// a program that just ends its writes tell us nothing.
const QUIET: Duration = Duration::from_secs(1);
const DIRTY_FOR: Duration = Duration::from_secs(5);

/// Who looks at a file waits so long for what is appended to get its place.
const PLACED_WITHIN: Duration = Duration::from_secs(1);

/// How often it is looked whether that is so.
const POLL_EVERY: Duration = Duration::from_millis(250);

/// An open file.
pub struct SharedFile {
    context: RequestContext,
    /// The open files of the same connection.
    table: Arc<SharedFiles>,
    inode: InodeId,
    /// Its name in errors.
    name: String,
    reader: Arc<Reader>,
    state: Mutex<State>,
    /// Who hands on and commits, one at a time.
    write_back: tokio::sync::Mutex<WriteBack>,
    budget: Arc<MemoryBudget>,
    /// Some bytes are to leave now.
    due: Notify,
    /// There are fewer fresh bytes than before.
    fewer: Notify,
    cached: tokio::sync::Mutex<Version>,
}

#[derive(Default)]
struct State {
    dirty: Dirty,
    appended: Appended,
    /// The bytes of both that are counted in the budget.
    counted: u64,
    /// When the first and the last of it was written, and what the clock on the wall said at the last.
    written: Option<(Instant, Instant, Nanos)>,
    /// The session in which it was written.
    origin: Option<Origin>,
    /// Attributes that are set with the bytes.
    deferred: DeferredAttrs,
    /// The latest time of the last change that the metaserver has shown.
    mtime_seen: Nanos,
    /// Whether a task sees to it that it is committed.
    has_write_back_task: bool,
    /// Why bytes were lost that were taken: all who have the file open are told, whenever they ask. Who opens it from then on
    /// gets another one.
    failed: Option<Error>,
    /// Why it can not be read either.
    over: Option<Error>,
}

impl State {
    /// Whether it is time to commit what nobody syncs.
    fn is_due(&self, now: Instant) -> bool {
        self.written.is_none_or(|(first, last, _)| {
            now.saturating_duration_since(last) >= QUIET
                || now.saturating_duration_since(first) >= DIRTY_FOR
        })
    }
}

impl SharedFile {
    /// Opens the file that `reader` reads. The caller decides whether to register it in `table`.
    pub(crate) fn from_reader(reader: Reader, table: Arc<SharedFiles>) -> Arc<SharedFile> {
        let context = reader.context.clone();
        let assembler = Assembler::new(context.shared.data.clone());
        let budget = context.shared.budget.clone();
        Arc::new(SharedFile {
            context,
            table,
            inode: reader.inode,
            name: reader.name.clone(),
            reader: Arc::new(reader),
            state: Mutex::default(),
            write_back: tokio::sync::Mutex::new(WriteBack::new(assembler)),
            budget,
            due: Notify::new(),
            fewer: Notify::new(),
            cached: tokio::sync::Mutex::default(),
        })
    }

    /// The inode.
    pub fn inode(&self) -> InodeId {
        self.inode
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nobody panics with this lock")
    }

    /// Does something to the state, and counts what it holds then.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let done = change(&mut state);
        let len = state.dirty.len() + state.appended.len();
        self.budget.change(state.counted, len);
        state.counted = len;
        if state.dirty.is_empty() {
            state.written = None;
            state.origin = None;
        }
        done
    }

    fn named(&self, error: Error) -> Error {
        error.context(&self.name)
    }

    /// Whether the file can be used through this handle.
    ///
    /// # Errors
    /// `Io`: it is gone, or its locks are, with a session that was lost. Whoever opens it anew may go on.
    pub fn check(&self) -> Result<()> {
        let over = self.state().over.clone();
        over.map_or(Ok(()), |error| Err(self.named(error)))
    }

    /// Nobody who has it open can use it any more, and what was not committed is lost.
    pub(crate) async fn give_up(&self, why: Error) {
        tracing::error!(
            "{}: whoever has it open can not use it any more: {why}",
            self.name
        );
        self.state().over.get_or_insert_with(|| why.clone());
        let mut write_back = self.write_back.lock().await;
        self.lose(&mut write_back, why);
    }

    /// The metaserver has shown the file as it is now.
    pub(crate) fn handle_seen(&self, attr: &Attr) {
        // Whoever sees that others have changed the file reads what they wrote.
        self.reader.forget_others(attr.data_version);
        self.state().mtime_seen = attr.mtime;
    }

    /// For who keeps a cache of the contents above this one, as a kernel does: it has nothing that is older than this version. To
    /// be held while that changes.
    pub fn cached(&self) -> &tokio::sync::Mutex<Version> {
        &self.cached
    }

    /// The client that has it open.
    pub(crate) fn context(&self) -> &RequestContext {
        &self.context
    }

    /// Reads at most `len` bytes at an offset, fewer only at the end of the file: with everything that was written here.
    ///
    /// # Errors
    /// `Io` when no replica can be read, naming the file; never wrong bytes.
    pub async fn read_at(self: &Arc<Self>, offset: u64, len: usize) -> Result<Vec<Bytes>> {
        self.check()?;
        let is_appended = !self.state().appended.is_empty();
        let found = self.read_placed(offset, len).await?;
        let found_len: usize = found.iter().map(Bytes::len).sum();
        if found_len == len || !is_appended {
            return Ok(found);
        }
        // It reaches beyond what has its place.
        self.place_appended().await;
        self.read_placed(offset, len).await
    }

    async fn read_placed(&self, offset: u64, len: usize) -> Result<Vec<Bytes>> {
        let range = offset..offset.saturating_add(len as u64);
        // First: what is committed meanwhile is among the extents then.
        let (pieces, end) = {
            let dirty = &mut self.state().dirty;
            (dirty.read(&range), dirty.end())
        };
        if pieces.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() == len {
            return Ok(pieces.into_iter().map(|(_, bytes)| bytes).collect());
        }
        let committed = self.reader.read_at(offset, len).await?;
        let here = end.min(range.end).saturating_sub(offset) as usize;
        if pieces.is_empty() && here <= committed.len() {
            return Ok(vec![committed]);
        }
        let mut bytes = BytesMut::from(&committed[..]);
        bytes.resize(bytes.len().max(here), 0);
        for (at, piece) in pieces {
            let from = (at - offset) as usize;
            bytes[from..from + piece.len()].copy_from_slice(&piece);
        }
        Ok(vec![bytes.freeze()])
    }

    /// Whether so many bytes may be taken at all.
    ///
    /// # Errors
    /// `FileTooBig`.
    pub fn check_len(&self, offset: u64, len: usize) -> Result<()> {
        if offset.saturating_add(len as u64) > FILE_LEN_MAX {
            let text = format!("{}: the file would be too long", self.name);
            return Err(Error::new(Code::FileTooBig, text));
        }
        Ok(())
    }

    /// Writes at an offset: the bytes are taken. Durable and seen by others after [`SharedFile::sync`].
    ///
    /// # Errors
    /// `FileTooBig`; why earlier bytes were lost.
    pub async fn write_at(self: &Arc<Self>, offset: u64, bytes: Bytes) -> Result<()> {
        self.check_len(offset, bytes.len())?;
        if bytes.is_empty() {
            return Ok(());
        }
        // Else these bytes would be older than a time that was set before them, or than what is appended.
        self.flush_deferred().await?;
        let shared = &self.context.shared;
        loop {
            let session = shared
                .sessions
                .session(self.context.meta_deadline())
                .await?;
            let origin = self.state().origin;
            if origin.is_some_and(|origin| origin.session != session) {
                // Else these bytes would count as no younger than what was written before its session was lost.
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
                if !has_space || state.dirty.fresh_len() >= FRESH_MAX {
                    return Ok(None);
                }
                state.dirty.write(offset, bytes.clone());
                let now = Instant::now();
                let first = state.written.map_or(now, |(first, ..)| first);
                state.written = Some((first, now, Nanos::now()));
                let seen = shared.meta.seen();
                state.origin.get_or_insert(Origin { session, seen });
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
                    // Whatever has used the budget up is committed now, of whichever file it is.
                    tokio::select! {
                        () = fewer => {}
                        () = self.budget.wait() => {}
                        () = tokio::time::sleep(POLL_EVERY) => {}
                    }
                }
            }
        }
    }

    /// A task sees to it that what is written leaves and is committed, as long as there is some.
    fn start_write_back(self: &Arc<Self>) {
        {
            let mut state = self.state();
            if state.has_write_back_task || state.is_settled() {
                return;
            }
            state.has_write_back_task = true;
        }
        let file = Arc::clone(self);
        tokio::spawn(async move {
            loop {
                let _elapsed = tokio::time::timeout(POLL_EVERY, file.due.notified()).await;
                let (is_due, fresh) = {
                    let mut state = file.state();
                    if state.is_settled() {
                        state.has_write_back_task = false;
                        return;
                    }
                    (state.is_due(Instant::now()), state.dirty.fresh_len())
                };
                let is_due = is_due || !file.budget.has_space();
                if !is_due && fresh < FRESH_DUE {
                    continue;
                }
                let mut write_back = file.write_back.lock().await;
                let done = match is_due {
                    true => file.commit_all(&mut write_back).await,
                    false => file.send_bulk(&mut write_back).await,
                };
                if let Err(error) = done {
                    tracing::warn!("{}: what was written is lost: {error}", file.name);
                    file.lose(&mut write_back, error);
                }
            }
        });
    }

    /// Does something in a task of its own, with everything committed that was written before, while nothing else leaves.
    async fn exclusively<T, F>(
        self: &Arc<Self>,
        work: impl FnOnce(Arc<SharedFile>) -> F + Send + 'static,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send,
    {
        let file = Arc::clone(self);
        let task = tokio::spawn(async move {
            let mut write_back = file.write_back.lock().await;
            if let Err(error) = file.commit_all(&mut write_back).await {
                file.lose(&mut write_back, error);
            }
            if let Some(error) = file.state().failed.clone() {
                return Err(file.named(error));
            }
            let done = work(Arc::clone(&file)).await;
            done.map_err(|error| file.named(error))
        });
        let ended = task.await;
        ended.map_err(|error| Error::bug("the task of an open file failed").with_source(error))?
    }

    /// Makes everything written so far durable and visible to all. Whether all is there that [`SharedFile::append_deferred`] took
    /// [`SharedFile::check_appended`] tells.
    ///
    /// # Errors
    /// Why bytes were lost.
    pub async fn sync(self: &Arc<Self>) -> Result<()> {
        {
            let state = self.state();
            if state.is_settled() && state.failed.is_none() {
                return Ok(());
            }
        }
        self.exclusively(async |_| Ok(())).await
    }

    /// When it was changed last, as far as it is known here.
    pub fn changed_at(&self) -> Nanos {
        let state = self.state();
        let written = state.written.map(|(.., at)| at);
        written.map_or(state.mtime_seen, |at| at.max(state.mtime_seen))
    }

    /// The attributes as the metaserver has them, with what was written here and is not committed laid over.
    ///
    /// # Errors
    /// `Stale`: it is no more.
    pub async fn attr(self: &Arc<Self>) -> Result<Attr> {
        if tokio::time::timeout(PLACED_WITHIN, self.place_appended())
            .await
            .is_ok()
        {
            return self.attr_placed().await;
        }
        // It is not known when they can be committed.
        let more = self.state().appended.len();
        let mut attr = self.attr_placed().await?;
        if self.state().appended.len() < more {
            // They have got their places meanwhile.
            return self.attr_placed().await;
        }
        attr.size += more;
        Ok(attr)
    }

    /// The same without what is appended and has no place yet. Waits for nothing that others may wait with.
    ///
    /// # Errors
    /// As [`SharedFile::attr`].
    pub async fn attr_placed(&self) -> Result<Attr> {
        self.check()?;
        // First: what is committed meanwhile the metaserver has.
        let (end, written, deferred) = {
            let state = self.state();
            (state.dirty.end(), state.written, state.deferred.clone())
        };
        let attr = self.context.stat_inode(self.inode).await;
        let mut attr = attr.map_err(|error| self.named(error))?;
        self.handle_seen(&attr);
        attr.size = attr.size.max(end);
        if let Some((.., at)) = written {
            // With that time it is committed.
            attr.mtime = attr.mtime.max(at);
            attr.ctime = attr.ctime.max(at);
        }
        deferred.apply_to(&mut attr);
        Ok(attr)
    }
}
