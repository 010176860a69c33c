//! File locks: fcntl(2), lockf(3) and flock(2).

use super::open::OpenFile;
use crate::coherence::file::Need;
use crate::fuse::errno::FsResult;
use crate::locks::claims::CLAIM;
use crate::restart::entry::{Entry, Risk};
use crate::state::MountState;
use fuser::{Errno, FileHandle, LockOwner};
use quarry_client::SharedFile;
use quarry_common::ids::{self, Version};
use quarry_common::locks::{END, LockKind, LockMode};
use quarry_common::sync::lock;
use quarry_common::wire::meta::{Attr, Lock};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use tokio::sync::oneshot;

/// A lock request in the kernel's terms.
#[derive(Clone, Copy, Debug)]
pub struct LockRequest {
    kind: LockKind,
    owner: ids::LockOwner,
    start: u64,
    end: u64,
    mode: i32,
    pid: u32,
}

/// The result of `F_GETLK`: a conflicting lock, or `F_UNLCK`.
#[derive(Clone, Copy, Debug)]
pub struct LockInfo {
    pub start: u64,
    /// The last byte.
    pub end: u64,
    pub mode: i32,
    pub pid: u32,
}

impl LockRequest {
    /// A request for a byte range, given by its first and last byte.
    pub fn range(owner: LockOwner, (start, last): (u64, u64), mode: i32, pid: u32) -> LockRequest {
        LockRequest {
            kind: LockKind::Ranges,
            owner: ids::LockOwner(owner.0),
            start,
            end: last.saturating_add(1).min(END),
            mode,
            pid,
        }
    }

    /// A request for the whole file.
    pub fn whole(owner: LockOwner, mode: i32, pid: u32) -> LockRequest {
        LockRequest {
            kind: LockKind::Whole,
            ..LockRequest::range(owner, (0, END), mode, pid)
        }
    }

    /// The requested lock, or `None` to unlock.
    fn lock(&self) -> Result<Option<Lock>, Errno> {
        let mode = match self.mode {
            libc::F_RDLCK => LockMode::Shared,
            libc::F_WRLCK => LockMode::Exclusive,
            libc::F_UNLCK => return Ok(None),
            _ => return Err(Errno::EINVAL),
        };
        Ok(Some(Lock {
            kind: self.kind,
            owner: self.owner,
            start: self.start,
            end: self.end,
            mode,
            pid: self.pid,
        }))
    }
}

impl MountState {
    /// Records that an owner has locked ranges through a handle.
    pub fn add_locker(&self, handle: FileHandle, owner: ids::LockOwner) {
        if let Ok(open) = self.files.get(handle) {
            let record = || self.restart.store.add(&Entry::Locker(handle.0, owner));
            lock(&open.lockers).entry(owner).or_insert_with(record);
        }
    }

    /// Releases locks when the last descriptor closes: the whole-file lock, whose owner the kernel
    /// names if there may be one, and this open file's own range locks (`F_OFD_SETLK`).
    pub fn close_locks(
        &self,
        open: &OpenFile,
        owner: Option<LockOwner>,
    ) -> impl Future<Output = FsResult<()>> + Send + 'static {
        let owner = owner.filter(|_| !open.in_snapshot);
        let whole = owner.map(|owner| (LockKind::Whole, ids::LockOwner(owner.0)));
        let mut ranges: Vec<_> = lock(&open.lockers).keys().copied().collect();
        let _changing = lock(&self.claims.changing);
        let shares_claim =
            |other: &OpenFile| other.file.inode() == open.file.inode() && other.has_claim();
        ranges.retain(|owner| *owner != CLAIM || !self.files.any(shares_claim));
        let ranges = ranges.into_iter().map(|owner| (LockKind::Ranges, owner));
        let closing: Vec<_> = whole
            .into_iter()
            .chain(ranges)
            .map(|(kind, owner)| open.file.close_locks(kind, owner))
            .collect();
        async move {
            // A file that has lost writes fails each of these, and still unlocks.
            let mut result = Ok(());
            for closing in closing {
                result = result.and(closing.await);
            }
            Ok(result?)
        }
    }

    /// Locks or unlocks. With `signalled`, waits for the lock until a signal arrives.
    pub async fn lock(
        &self,
        uid: u32,
        handle: FileHandle,
        wanted: LockRequest,
        signalled: Option<oneshot::Receiver<()>>,
    ) -> FsResult<()> {
        let open = self.files.get(handle)?;
        if open.in_snapshot {
            // Exclusive locks are impossible in a snapshot, so a shared lock always succeeds.
            return match wanted.mode {
                libc::F_WRLCK => Err(Errno::EROFS.into()),
                _ => Ok(()),
            };
        }
        let Some(lock) = wanted.lock()? else {
            let is_own = |lock: &Lock| (lock.kind, lock.owner) == (wanted.kind, wanted.owner);
            let committed = self.commit_before_unlock(uid, &open.file, is_own).await;
            let range = wanted.start..wanted.end;
            open.file.unlock(wanted.kind, wanted.owner, range).await?;
            self.settle(&open);
            // The caller must learn if the lock was lost before.
            return Ok(open.file.check().and(committed)?);
        };
        self.hand_over_open(&open).await?;
        if lock.mode == LockMode::Shared && open.file.has_exclusive_lock() {
            // It may take the place of an exclusive lock.
            self.commit_queue(uid).await?;
        }
        self.claim_for(handle, &open, &lock).await?;
        if signalled.is_none() && lock.kind == LockKind::Whole && open.file.has_locks() {
            self.catch_up_with_closes(&[open.file.inode()]).await;
        }
        let (got, refused) = match signalled {
            None => (open.file.try_lock(lock).await?, Errno::EAGAIN),
            Some(signalled) => {
                let given_up = async {
                    if signalled.await.is_err() {
                        std::future::pending().await
                    }
                };
                let inode = open.file.inode();
                let awaiting = (!open.is_read).then(|| self.awaiting_lock.mark(inode));
                let got = open.file.lock(lock, given_up).await;
                drop(awaiting);
                if !open.is_read && self.uses_invalidations && !matches!(got, Ok(Some(_))) {
                    // Invalidations have not refreshed the size during the wait.
                    self.kernel.file(inode).revalidate_later();
                }
                (got?, Errno::EINTR)
            }
        };
        let attr = got.ok_or(refused)?;
        // Another machine may have created the database meanwhile.
        if let Err(refusal) = self.claim_for(handle, &open, &lock).await {
            open.file
                .unlock(lock.kind, lock.owner, lock.start..lock.end)
                .await?;
            return Err(refusal);
        }
        self.mark_risk(&open, Risk::Locks);
        if lock.kind == LockKind::Ranges {
            self.add_locker(handle, lock.owner);
        } else {
            open.may_have_flock.store(true, Ordering::Relaxed);
        }
        self.revalidate_for_lock(&open.file, &attr).await;
        Ok(())
    }

    /// Makes a lock holder see the latest data and size.
    async fn revalidate_for_lock(&self, file: &Arc<SharedFile>, attr: &Attr) {
        let inode = attr.inode;
        let mut cached = file.cached().lock().await;
        if attr.data_version > *cached {
            let stream = self
                .client
                .metadata_cache_of(inode)
                .stream_id(Instant::now());
            if stream.is_none() {
                self.inodes.file(inode, |state| state.mark_stale());
            } else if *cached == Version::default() {
                // The size may have been stale at the first lookup. No other local process holds a lock yet.
                self.kernel.file(inode).invalidate_attrs();
            }
        }
        self.kernel.revalidate(attr, Need::Lock).await;
        *cached = attr.data_version.max(*cached);
    }

    /// Handles close(2): commits writes and releases the process's range locks, including those
    /// taken through other descriptors.
    pub async fn flush(&self, uid: u32, open: Arc<OpenFile>, owner: LockOwner) -> FsResult<()> {
        if open.in_snapshot {
            return Ok(());
        }
        let owner = ids::LockOwner(owner.0);
        if open.has_claim()
            && let Ok(attr) = open.file.attr_placed().await
        {
            // The next machine must find all that the database has written. Its own descriptors report a failure.
            Box::pin(self.commit_beside(&attr)).await.ok();
        }
        // This may be the last close, after which the kernel releases the file's own locks and accepts no error.
        let is_own = |held: &Lock| match held.kind {
            LockKind::Whole => open.may_have_flock.load(Ordering::Relaxed),
            _ => held.owner == owner || lock(&open.lockers).contains_key(&held.owner),
        };
        let committed = self.commit_before_unlock(uid, &open.file, is_own).await;
        lock(&open.lockers).remove(&owner);
        let unlocked = open.file.close_locks(LockKind::Ranges, owner);
        let synced = self.sync(open.clone()).await;
        let unlocked = unlocked.await;
        self.watch_contention(&open.file).await;
        unlocked?;
        self.settle(&open);
        synced?;
        Ok(committed?)
    }

    /// Finds a lock that conflicts with a request.
    pub async fn conflicting_lock(
        &self,
        open: Arc<OpenFile>,
        wanted: LockRequest,
    ) -> FsResult<LockInfo> {
        let lock = wanted.lock()?.ok_or(Errno::EINVAL)?;
        self.hand_over_open(&open).await?;
        let conflicting_lock =
            if open.in_snapshot { None } else { open.file.conflicting_lock(lock).await? };
        Ok(match conflicting_lock {
            Some((lock, is_here)) => LockInfo {
                start: lock.start,
                end: lock.end - 1,
                mode: match lock.mode {
                    LockMode::Shared => libc::F_RDLCK,
                    LockMode::Exclusive => libc::F_WRLCK,
                },
                // A pid from another machine would name an unrelated process here.
                pid: if is_here { lock.pid } else { 0 },
            },
            None => LockInfo {
                start: wanted.start,
                end: wanted.end - 1,
                mode: libc::F_UNLCK,
                pid: 0,
            },
        })
    }
}
