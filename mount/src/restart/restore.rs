//! Builds the state of a mount from the entries of its previous process.
//!
//! Inode numbers are the cluster's ids, so only their lookup counts need restoring. In a takeover, nothing here changes
//! the cluster or answers the kernel: the old process can still go on.

use super::entry::{Audience, Entry, FileKey, Paused, Risk, SavedDir, SavedFile};
use super::store::read_all;
use crate::coherence::driver::open_retries::Attempt;
use crate::coherence::file::ranges::ALL;
use crate::coherence::file::{Need, PageState};
use crate::state::MountState;
use fuser::{FileHandle, INodeNo, RequestId};
use quarry_client::{Names, SharedFile};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, LockOwner, SessionId};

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
    /// The uid that has opened each handle.
    openers: HashMap<u64, u32>,
    dirs: Vec<SavedDir>,
    snapshot_dirs: Vec<(u64, u64)>,
    names: HashMap<InodeId, Vec<Box<[u8]>>>,
    /// The files that have lost writes.
    unsynced: HashSet<FileKey>,
    /// The files that have locks, with the session that holds them.
    locked: HashMap<FileKey, SessionId>,
    lockers: Vec<(u64, LockOwner)>,
    /// The unnamed files, with their directories.
    unnamed: HashMap<InodeId, InodeId>,
    sessions: Vec<SessionId>,
    paused: Vec<Paused>,
    has_journal: bool,
}

/// The kernel's cache entries that this process's invalidation stream does not cover.
pub struct StaleCaches {
    names: Names,
    /// The open files, with their attributes unless they are lost.
    files: HashMap<InodeId, Option<Attr>>,
}

fn lost(what: &str) -> Error {
    Error::new(
        Code::Io,
        format!("{what} when the mount's previous process ended"),
    )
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
        let files = self.reopen_files(&mut inherited, is_takeover).await?;
        if inherited.has_journal {
            self.replay_journal(store).await?;
        }
        if !is_takeover {
            self.inherit_sessions(&mut inherited, &files).await?;
        }
        for (inode, parent) in inherited.unnamed {
            let slot = self.temporary.reserve().await?;
            self.temporary
                .handle_reported(self.temporary.adopt(slot, parent, inode));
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
        let lost_writes = files
            .iter()
            .filter(|(saved, _)| inherited.unsynced.contains(&saved.key) && saved.is_written());
        let lost_writes: Vec<u64> = lost_writes.map(|(saved, _)| saved.handle).collect();
        for (saved, file) in files {
            let attr = attrs.get(&saved.inode);
            if saved.view == View::Live {
                if attr.is_none() && file.check().is_ok() {
                    file.give_up(Error::new(Code::Io, "the file no longer exists"))
                        .await;
                }
                stale.files.insert(saved.inode, attr.cloned());
            }
            let opener = inherited.openers[&saved.handle];
            self.files
                .insert(saved.handle, self.reopen(&saved, file, attr, opener));
        }
        for open in lost_writes
            .into_iter()
            .flat_map(|handle| self.files.get(FileHandle(handle)))
        {
            open.file
                .handle_appends_lost(lost("unsynced writes were lost"));
            self.mark_risk(&open, Risk::Writes);
            if !is_takeover {
                self.handle_writes_lost(&open);
            }
        }
        for (handle, owner) in inherited.lockers {
            self.add_locker(FileHandle(handle), owner);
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
        if is_takeover {
            self.client.claim_sessions().await?;
        }
        Ok(stale)
    }

    /// Takes over the locks and unnamed files of a dead process, and fails the files of the sessions that have ended.
    async fn inherit_sessions(
        &self,
        inherited: &mut Inherited,
        files: &[(SavedFile, Arc<SharedFile>)],
    ) -> Result<()> {
        let open: HashSet<InodeId> = files.iter().map(|(saved, _)| saved.inode).collect();
        let mut kept = Vec::new();
        for session in &inherited.sessions {
            let locks = self.client.inherit_session(*session).await?;
            kept.extend(locks.is_some().then_some(*session));
            for (inode, lock) in locks.unwrap_or_default() {
                if !open.contains(&inode) {
                    // The process was still releasing it.
                    let file = self.client.reopen_shared(inode, Vec::new())?;
                    file.close_locks(lock.kind, lock.owner).await?;
                }
            }
        }
        let is_kept = |inode: InodeId| kept.iter().any(|session| session.shard() == inode.shard());
        for (saved, file) in files {
            if inherited
                .locked
                .get(&saved.key)
                .is_some_and(|session| !kept.contains(session))
            {
                file.give_up(lost("the file's locks were lost")).await;
            } else if inherited.unnamed.contains_key(&saved.inode) && !is_kept(saved.inode) {
                file.give_up(lost("the unnamed file was lost")).await;
            }
        }
        inherited.unnamed.retain(|inode, _| is_kept(*inode));
        Ok(())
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
            Entry::File(file) => {
                inherited.openers.insert(file.handle, counter as u32);
                inherited.files.push(file);
            }
            Entry::Dir(dir) => inherited.dirs.push(dir),
            Entry::SnapshotDir { handle, number } => inherited.snapshot_dirs.push((handle, number)),
            Entry::Risk(key, Risk::Writes) => inherited.unsynced.extend([key]),
            Entry::Risk(key, Risk::Locks) => inherited.locked.extend([(key, SessionId(counter))]),
            Entry::Locker(handle, owner) => inherited.lockers.push((handle, owner)),
            Entry::ClientFile(_) | Entry::Address(_) => {}
            Entry::Session(session) => inherited.sessions.push(session),
            Entry::Unreported(inode) => self.mark_unreported(inode),
            Entry::Tree(tree) => self.inherit_loss(&tree, &Audience::default()),
            Entry::TreeWithAudience(saved) => self.inherit_loss(&saved.0, &saved.1),
            Entry::Journal(..) => inherited.has_journal = true,
            Entry::Refusal { thread, request } => {
                let request = RequestId(request);
                self.open_retries.add(Attempt { thread, request }, counter);
            }
            Entry::Unnamed { parent, inode } => inherited.unnamed.extend([(inode, parent)]),
            Entry::Paused(saved) => inherited.paused.extend(is_takeover.then_some(*saved)),
        }
        Ok(())
    }

    /// Opens the file of each handle. A handle that has lost something gets a file that fails every call.
    async fn reopen_files(
        &self,
        inherited: &mut Inherited,
        is_takeover: bool,
    ) -> Result<Vec<(SavedFile, Arc<SharedFile>)>> {
        let mut files = Vec::new();
        for saved in std::mem::take(&mut inherited.files) {
            // A log continues after its lost records.
            let overwrites = saved.is_written() && saved.flags & libc::O_APPEND == 0;
            let loss = if saved.is_lost {
                Some("the file had already failed")
            } else if saved.incarnation != self.client.incarnation() {
                Some("the cluster's metadata was restored")
            } else if overwrites && inherited.unsynced.contains(&saved.key) {
                self.mark_unreported(saved.inode);
                Some("unsynced writes were lost")
            } else if inherited.locked.get(&saved.key) == Some(&SessionId::NONE) && !is_takeover {
                Some("the file's locks were lost")
            } else {
                None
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
                file.give_up(lost(loss)).await;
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
                for owner in lockers {
                    self.add_locker(FileHandle(handle), owner);
                }
            }
            Paused::Listing(handle, listing) => {
                if let Ok(open) = self.dirs.get(FileHandle(handle)) {
                    open.restore_listing(listing).await;
                }
            }
            Paused::FailedWrite { handle, offset } => {
                self.inherit_failed_write(FileHandle(handle), offset);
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
            let current = attr
                .as_ref()
                .map(|attr| PageState::Of(self.kernel.contents(attr)));
            if current == Some(self.inodes.pages(inode)) {
                continue;
            }
            self.inodes
                .file(inode, |state| state.raise_size_bound(u64::MAX));
            let state = self.clone();
            tasks.push(task::spawn(async move {
                match attr.filter(|_| state.client.shared_if_open(inode).is_some()) {
                    Some(attr) => state.kernel.revalidate(&attr, Need::Size).await,
                    None => state.kernel.file(inode).invalidate(ALL).await,
                }
            }));
        }
        if self.uses_invalidations {
            let state = self.clone();
            tasks.push(task::spawn(async move {
                state.handle_stream_ended(stale.names).await;
            }));
        }
        let deadline = tokio::time::Instant::now() + INVALIDATE_TIMEOUT;
        for task in tasks {
            tokio::time::timeout_at(deadline, task).await.ok();
        }
    }
}
