//! Builds the state of a mount from the entries of its previous process.
//!
//! Inode numbers are the cluster's ids, so only their lookup counts need restoring. In a takeover, nothing here changes
//! the cluster or answers the kernel: the old process can still go on.

use super::entry::{Entry, FileKey, Paused, Risk, SavedDir, SavedFile};
use super::store::read_all;
use crate::coherence::inodes::PageState;
use crate::coherence::page_invalidator::ALL;
use crate::state::MountState;
use fuser::{FileHandle, INodeNo};
use quarry_client::{InvalidationHandler, Names, SharedFile};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::wire::meta::{Attr, View};
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

/// The number of inodes in one request.
const STAT_BATCH: usize = 1_000;

/// How long requests wait for the kernel's caches to be invalidated, which may in turn wait for a request.
const INVALIDATE_TIMEOUT: Duration = Duration::from_millis(100);

/// The entries that depend on others.
#[derive(Default)]
struct Inherited {
    files: Vec<SavedFile>,
    dirs: Vec<SavedDir>,
    snapshot_dirs: Vec<(u64, u64)>,
    names: HashMap<InodeId, Vec<Box<[u8]>>>,
    /// The files that have lost writes or locks.
    losses: HashSet<(FileKey, Risk)>,
    /// The unnamed files that end with `sessions`.
    unnamed: HashSet<InodeId>,
    sessions: Vec<SessionId>,
    paused: Vec<Paused>,
}

/// The kernel's cache entries that this process's invalidation stream does not cover.
pub struct StaleCaches {
    names: Names,
    /// The open files, with their attributes unless they are lost.
    files: HashMap<InodeId, Option<Attr>>,
}

impl MountState {
    /// Continues from the store of a process that is paused for a takeover, or else dead.
    ///
    /// # Errors
    /// The store cannot be read, or a request to the cluster fails.
    pub async fn restore(&self, store: &File, is_takeover: bool) -> Result<StaleCaches> {
        crate::state::handles::skip_earlier_handles();
        let mut inherited = Inherited::default();
        for (entry, counter) in read_all(store)? {
            self.restore_entry(entry, counter, is_takeover, &mut inherited)
                .await?;
        }
        let files = self.reopen_files(&mut inherited).await?;
        for session in inherited.sessions {
            if let Err(error) = self.client.end_session(session).await {
                tracing::warn!(
                    "the previous process keeps its locks until its lease expires: {error}"
                );
            }
        }
        // This also registers them with the invalidation stream.
        let live = files.iter().filter(|(saved, _)| saved.view == View::Live);
        let inodes = live.map(|(saved, _)| saved.inode);
        let inodes = inodes.chain(inherited.dirs.iter().map(|dir| dir.inode));
        let attrs = self.stat_all(inodes.collect()).await?;
        let mut stale = StaleCaches {
            names: inherited.names.into_iter().collect(),
            files: HashMap::new(),
        };
        for (saved, file) in files {
            let attr = attrs.get(&saved.inode);
            if saved.view == View::Live {
                if attr.is_none() && file.check().is_ok() {
                    file.give_up(Error::new(Code::Io, "the file no longer exists"))
                        .await;
                }
                stale.files.insert(saved.inode, attr.cloned());
            }
            self.files
                .insert(saved.handle, self.reopen(&saved, file, attr));
        }
        for dir in inherited.dirs {
            if let Some(attr) = attrs.get(&dir.inode) {
                self.dirs.insert(dir.handle, self.reopen_dir(&dir, attr));
            }
        }
        for (handle, number) in inherited.snapshot_dirs {
            self.reopen_snapshot_dir(handle, INodeNo(number));
        }
        for saved in inherited.paused {
            self.restore_paused(saved).await?;
        }
        for (_, open) in self
            .files
            .all()
            .iter()
            .filter(|(_, open)| open.file.has_locks())
        {
            self.mark_risk(open, Risk::Locks);
        }
        self.record_trees();
        Ok(stale)
    }

    async fn restore_entry(
        &self,
        entry: Entry,
        counter: u64,
        is_takeover: bool,
        inherited: &mut Inherited,
    ) -> Result<()> {
        match entry {
            Entry::Request(request) => self.pending.inherit(&request, counter, is_takeover),
            Entry::Inode(inode) => self.inodes.inherit(inode, counter),
            Entry::SnapshotInode(saved) => self.inherit_snapshot_inode(&saved, counter),
            Entry::Name(dir, name) => {
                self.restart.names.add(dir, &name);
                inherited.names.entry(dir).or_default().push(name.into());
            }
            Entry::File(file) => inherited.files.push(file),
            Entry::Dir(dir) => inherited.dirs.push(dir),
            Entry::SnapshotDir { handle, number } => inherited.snapshot_dirs.push((handle, number)),
            Entry::Risk(_, Risk::Locks) | Entry::Session(_) if is_takeover => {}
            Entry::Risk(key, risk) => inherited.losses.extend([(key, risk)]),
            Entry::Session(session) => inherited.sessions.push(session),
            Entry::Unreported(inode) => self.mark_unreported(inode),
            Entry::Tree(tree) => {
                if let Some(cache) = &self.writeback {
                    cache.inherit_loss(*tree);
                }
            }
            Entry::Unnamed { parent, inode } if is_takeover => {
                let slot = self.temporary.reserve().await?;
                let file = self.temporary.adopt(slot, parent, inode);
                self.temporary.handle_reported(file);
            }
            Entry::Unnamed { inode, .. } => inherited.unnamed.extend([inode]),
            Entry::Paused(saved) => inherited.paused.extend(is_takeover.then_some(*saved)),
        }
        Ok(())
    }

    /// Opens the file of each handle. A handle that has lost something gets a file that fails every call.
    async fn reopen_files(
        &self,
        inherited: &mut Inherited,
    ) -> Result<Vec<(SavedFile, Arc<SharedFile>)>> {
        let mut files = Vec::new();
        for saved in std::mem::take(&mut inherited.files) {
            let has_lost = |risk| inherited.losses.contains(&(saved.key, risk));
            let loss = if saved.is_lost {
                Some("the file had already failed")
            } else if saved.incarnation != self.client.incarnation() {
                Some("the cluster's metadata was restored")
            } else if has_lost(Risk::Writes) && saved.flags & libc::O_ACCMODE != libc::O_RDONLY {
                self.mark_unreported(saved.inode);
                Some("unsynced writes were lost")
            } else if has_lost(Risk::Locks) {
                Some("the file's locks were lost")
            } else {
                inherited
                    .unnamed
                    .get(&saved.inode)
                    .map(|_| "the unnamed file was lost")
            };
            let file = match (loss, saved.view) {
                (None, View::Live) => self
                    .client
                    .reopen_shared(saved.inode, saved.tokens.clone())?,
                _ => {
                    let name = format!("inode {}", saved.inode);
                    SharedFile::new(self.client.with_view(saved.view), saved.inode, name)?
                }
            };
            if let Some(loss) = loss {
                let text = format!("{loss} when the mount's previous process ended");
                file.give_up(Error::new(Code::Io, text)).await;
            }
            files.push((saved, file));
        }
        Ok(files)
    }

    /// The attributes of those inodes that still exist.
    async fn stat_all(&self, inodes: HashSet<InodeId>) -> Result<HashMap<InodeId, Attr>> {
        let mut attrs = HashMap::new();
        for some in Vec::from_iter(inodes).chunks(STAT_BATCH) {
            for attr in self.client.stat_inodes(some).await? {
                match attr {
                    Ok(attr) => attrs.extend([(attr.inode, attr)]),
                    Err(error) if error.code == Code::Stale => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(attrs)
    }

    async fn restore_paused(&self, saved: Paused) -> Result<()> {
        match saved {
            Paused::Client(part) => self.client.adopt(part)?,
            Paused::Inodes(inodes) => self.inodes.restore(inodes, self.client.losses()),
            Paused::Lockers(handle, lockers) => {
                if let Ok(open) = self.files.get(FileHandle(handle)) {
                    lock(&open.lockers).extend(lockers);
                }
            }
            Paused::Listing(handle, listing) => {
                if let Ok(open) = self.dirs.get(FileHandle(handle)) {
                    open.restore_listing(listing).await;
                }
            }
            Paused::Position(name) => {
                if let Some(positions) = &self.export {
                    positions.after(&name);
                }
            }
        }
        Ok(())
    }

    /// Invalidates what the kernel got from the previous process. It waits briefly, and continues in the background.
    pub async fn invalidate_inherited(self: &Arc<Self>, stale: StaleCaches) {
        let mut tasks = Vec::new();
        for dir in self.dir_cache.claimed() {
            let state = self.clone();
            tasks.push(task::spawn(
                async move { state.invalidate_pages(dir).await },
            ));
        }
        for (inode, attr) in stale.files {
            let current = attr.as_ref().map(|attr| PageState::Of(self.contents(attr)));
            if current == Some(self.inodes.pages(inode)) {
                continue;
            }
            self.inodes.raise_size_bound(inode, u64::MAX);
            let state = self.clone();
            tasks.push(task::spawn(async move {
                match attr.filter(|_| state.client.shared_if_open(inode).is_some()) {
                    Some(attr) => state.refresh_pages(&attr).await,
                    None => {
                        state
                            .page_invalidator
                            .invalidate_pages(inode, ALL, true)
                            .await
                    }
                }
            }));
        }
        if let Some(invalidator) = self.invalidator.get().cloned() {
            tasks.push(task::spawn(async move {
                invalidator.all_changed(stale.names).await;
                true
            }));
        }
        let deadline = tokio::time::Instant::now() + INVALIDATE_TIMEOUT;
        for task in tasks {
            tokio::time::timeout_at(deadline, task).await.ok();
        }
    }
}
