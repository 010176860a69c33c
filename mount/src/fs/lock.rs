//! Locks: fcntl(2), lockf(3) and flock(2).

use super::open::OpenFile;
use crate::coherence::inodes::PageState;
use crate::fuse::errno::FsResult;
use crate::state::MountState;
use fuser::{Errno, FileHandle, LockOwner};
use quarry_client::SharedFile;
use quarry_common::ids::{self, Version};
use quarry_common::locks::{END, LockKind, LockMode};
use quarry_common::wire::meta::{Attr, Lock};
use std::sync::{Arc, PoisonError};
use std::time::Instant;
use tokio::sync::oneshot;

/// What a program asks for, in the kernel's words.
#[derive(Clone, Copy, Debug)]
pub struct LockRequest {
    kind: LockKind,
    owner: ids::LockOwner,
    start: u64,
    end: u64,
    mode: i32,
    pid: u32,
}

/// What F_GETLK tells: a lock, or that there is none.
#[derive(Clone, Copy, Debug)]
pub struct LockInfo {
    pub start: u64,
    /// The last byte.
    pub end: u64,
    pub mode: i32,
    pub pid: u32,
}

impl LockRequest {
    /// A range with its last byte.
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

    /// The file as a whole.
    pub fn whole(owner: LockOwner, mode: i32, pid: u32) -> LockRequest {
        LockRequest {
            kind: LockKind::Whole,
            ..LockRequest::range(owner, (0, END), mode, pid)
        }
    }

    /// `None`: to be unlocked.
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

impl OpenFile {
    fn lockers(&self) -> std::sync::MutexGuard<'_, std::collections::BTreeSet<ids::LockOwner>> {
        self.lockers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last descriptor is closed: gives back the lock of the file, whose owner the kernel names if there may be one, and those
    /// of ranges that are this open file's own (F_OFD_SETLK).
    pub fn close_locks(
        &self,
        owner: Option<LockOwner>,
    ) -> impl Future<Output = FsResult<()>> + Send + 'static {
        let owner = owner.filter(|_| !self.in_snapshot);
        let whole = owner.map(|owner| (LockKind::Whole, ids::LockOwner(owner.0)));
        let ranges = std::mem::take(&mut *self.lockers());
        let ranges = ranges.into_iter().map(|owner| (LockKind::Ranges, owner));
        let closing: Vec<_> = whole
            .into_iter()
            .chain(ranges)
            .map(|(kind, owner)| self.file.close_locks(kind, owner))
            .collect();
        async move {
            for closing in closing {
                closing.await?;
            }
            Ok(())
        }
    }
}

impl MountState {
    /// Locks or unlocks; with `signalled` it waits until then.
    pub async fn lock(
        &self,
        handle: FileHandle,
        wanted: LockRequest,
        signalled: Option<oneshot::Receiver<()>>,
    ) -> FsResult<()> {
        let open = self.files.get(handle)?;
        if open.in_snapshot {
            // Nobody has one alone, so who shares one has it.
            return match wanted.mode {
                libc::F_WRLCK => Err(Errno::EROFS.into()),
                _ => Ok(()),
            };
        }
        let Some(lock) = wanted.lock()? else {
            let range = wanted.start..wanted.end;
            return Ok(open.file.unlock(wanted.kind, wanted.owner, range).await?);
        };
        let (got, refused) = match signalled {
            None => (open.file.try_lock(lock).await?, Errno::EAGAIN),
            Some(signalled) => {
                let given_up = async {
                    if signalled.await.is_err() {
                        std::future::pending().await
                    }
                };
                (open.file.lock(lock, given_up).await?, Errno::EINTR)
            }
        };
        let attr = got.ok_or(refused)?;
        if lock.kind == LockKind::Ranges {
            open.lockers().insert(lock.owner);
        }
        self.revalidate_for_lock(&open.file, &attr).await;
        Ok(())
    }

    /// The kernel drops its pages of a file and asks for its attributes if the file has changed since it did so last: whoever has a
    /// lock sees the newest. Not otherwise: it does not believe attributes that it had asked for before such an order, so that
    /// another one that has the lock as well might read what was there before.
    async fn revalidate_for_lock(&self, file: &Arc<SharedFile>, attr: &Attr) {
        let mut cached = file.cached().lock().await;
        if attr.data_version <= *cached {
            return;
        }
        let contents = PageState::Of(self.contents(attr));
        let has_invalidations = self.client.known().watch(Instant::now()).is_some();
        if has_invalidations && self.inodes.pages(attr.inode) == contents {
            // Only this machine has changed it, and the kernel knows of no other length; but the one that it was told when it heard
            // of the file may have been old by then. Nobody else here has a lock yet.
            if *cached == Version::default() {
                self.invalidate_attrs(attr.inode);
            }
            *cached = attr.data_version;
            return;
        }
        // After those that are being read, however long that takes.
        if self.refresh_pages(attr).await {
            *cached = attr.data_version;
        } else {
            let inode = attr.inode;
            tracing::warn!(
                "inode {inode}: cannot invalidate the page cache; reads may return data from before the lock was taken"
            );
        }
    }

    /// A process has closed a descriptor: what was written is committed, and its locks of ranges go, also those that it has
    /// through others.
    pub async fn flush(&self, open: Arc<OpenFile>, owner: LockOwner) -> FsResult<()> {
        if open.in_snapshot {
            return Ok(());
        }
        let owner = ids::LockOwner(owner.0);
        open.lockers().remove(&owner);
        let unlocked = open.file.close_locks(LockKind::Ranges, owner);
        let synced = self.sync(open).await;
        unlocked.await?;
        synced
    }

    /// What keeps somebody from a lock.
    pub async fn blocker(&self, open: Arc<OpenFile>, wanted: LockRequest) -> FsResult<LockInfo> {
        let lock = wanted.lock()?.ok_or(Errno::EINVAL)?;
        let blocker = match open.in_snapshot {
            true => None,
            false => open.file.blocker(lock).await?,
        };
        Ok(match blocker {
            Some((lock, is_here)) => LockInfo {
                start: lock.start,
                end: lock.end - 1,
                mode: match lock.mode {
                    LockMode::Shared => libc::F_RDLCK,
                    LockMode::Exclusive => libc::F_WRLCK,
                },
                // A number of another machine would name somebody else here.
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
