//! Cluster-wide advisory file locks.
//!
//! Locks belong to a session, and data written under them is committed only in that session. A client that was
//! disconnected until another client took the lock therefore cannot change the file. `context::locks` reacquires locks
//! in a new session if there was no conflict in the meantime.

use super::SharedFile;
use crate::context::locks::PAUSE;
use crate::meta::unexpected;
use crate::transport::SyncFuture;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::LockOwner;
use quarry_common::locks::{END, LockKind};
use quarry_common::task::{self, BoxFuture};
use quarry_common::wire::meta::{
    Attr, HeldLock, Lock, LockWait, MetaBody, MetaReply, Read, ReadReply, View,
};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout for telling the leader that a lock wait was cancelled. The leader also notices by itself after a few
/// seconds.
const LEAVE_WITHIN: Duration = Duration::from_secs(5);

impl SharedFile {
    /// Locks a range or the whole file without waiting. Locks that the owner already holds there change to the new
    /// mode.
    ///
    /// Returns the file's attributes at the time of locking, or `None` if another owner holds a conflicting lock.
    /// Earlier writes are committed first, and later reads see the latest contents.
    ///
    /// # Errors
    /// `TooManyLocks`, `Invalid`, or the failure of an earlier write.
    pub async fn try_lock(self: &Arc<Self>, lock: Lock) -> Result<Option<Attr>> {
        self.attempt(lock, false).await
    }

    /// Like [`SharedFile::try_lock`], but waits for the lock. Returns `None` if `given_up` completes first.
    ///
    /// Run this future to completion, and use `given_up` to cancel the wait.
    ///
    /// # Errors
    /// `Deadlock`, for range locks only; otherwise the same as [`SharedFile::try_lock`].
    pub async fn lock(
        self: &Arc<Self>,
        lock: Lock,
        given_up: impl Future<Output = ()>,
    ) -> Result<Option<Attr>> {
        tokio::pin!(given_up);
        loop {
            if let Some(attr) = self.attempt(lock, true).await? {
                return Ok(Some(attr));
            }
            tokio::select! {
                biased;
                () = &mut given_up => {
                    self.leave_lock_queue(lock);
                    return Ok(None);
                }
                turn = self.wait_for_turn(lock) => turn?,
            }
        }
    }

    /// Makes one attempt in its own task, so that dropping the future does not interrupt it.
    #[inline(never)]
    fn attempt(self: &Arc<Self>, lock: Lock, waits: bool) -> SyncFuture<'_, Result<Option<Attr>>> {
        Box::pin(async move {
            self.check()?;
            let file = Arc::clone(self);
            // Register the attempt first, so that a concurrent close does not leave the lock held.
            let locked = file.context().shared.locks.begin(file.inode(), &lock);
            let task = task::spawn(async move {
                locked.none_closes().await;
                // Commit earlier writes first, so that they are ordered before the lock.
                file.sync_siblings().await;
                file.sync().await?;
                let got = file.context().acquire_lock(&locked, lock, waits).await;
                let attr = match got {
                    Ok(attr) => attr,
                    Err(error) if error.code == Code::Locked => {
                        tracing::debug!(%error, "lock denied");
                        // As in flock(2), a failed upgrade drops the shared lock, so that one of two upgrading owners
                        // succeeds.
                        if lock.kind == LockKind::Whole {
                            file.context()
                                .release_lock(&locked, lock.kind, lock.owner, 0..END)
                                .await?;
                        }
                        return Ok(None);
                    }
                    Err(error) => return Err(error),
                };
                file.state().has_locked = true;
                file.handle_seen(&attr);
                file.handle_changed_here(&attr);
                if locked.was_closed() {
                    file.context()
                        .release_lock(&locked, lock.kind, lock.owner, 0..END)
                        .await?;
                }
                Ok(Some(attr))
            });
            let ended = task.await;
            ended.map_err(|error| Error::bug("a lock task failed").with_source(error))?
        })
    }

    /// Waits until another attempt may succeed.
    #[inline(never)]
    fn wait_for_turn(&self, lock: Lock) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let shared = &self.context().shared;
            let shard = shared.shards.of(self.inode());
            loop {
                let deadline = self.context().meta_deadline();
                let session = shard.sessions.session(deadline).await?;
                let _place = shared.locks.place().await;
                let wait = LockWait {
                    session,
                    inode: self.inode(),
                    lock,
                    gives_up: false,
                };
                match shard
                    .meta
                    .call(None, MetaBody::WaitForLock(wait), deadline)
                    .await
                {
                    Ok(MetaReply::LockTurn(true)) => return Ok(()),
                    Ok(MetaReply::LockTurn(false)) => {}
                    Ok(_) => return Err(unexpected("the result of a lock wait")),
                    Err(error) if error.code == Code::SessionLost => {
                        shard.sessions.handle_lost(session);
                        return Ok(());
                    }
                    Err(error) => return Err(error),
                }
            }
        })
    }

    fn leave_lock_queue(self: &Arc<Self>, lock: Lock) {
        let file = Arc::clone(self);
        task::spawn(async move {
            let shard = file.context().shared.shards.of(file.inode());
            let Some(session) = shard.sessions.current() else {
                return;
            };
            let wait = LockWait {
                session,
                inode: file.inode(),
                lock,
                gives_up: true,
            };
            let deadline = Instant::now() + LEAVE_WITHIN;
            let left = shard.meta.call(None, MetaBody::WaitForLock(wait), deadline);
            if let Err(error) = left.await {
                tracing::debug!(%error, "cannot cancel a lock wait; the leader will time it out");
            }
        });
    }

    /// Commits earlier writes, and then releases an owner's locks in a range. Sends no request if the owner holds no
    /// locks.
    ///
    /// # Errors
    /// The failure of an earlier write. The locks are released even then.
    pub async fn unlock(
        self: &Arc<Self>,
        kind: LockKind,
        owner: LockOwner,
        range: Range<u64>,
    ) -> Result<()> {
        match self.context().shared.locks.find(self.inode()) {
            Some(locked) if locked.has(kind, owner) => {
                let synced = self.sync().await;
                let context = self.context().clone();
                let task =
                    task::spawn(
                        async move { context.release_lock(&locked, kind, owner, range).await },
                    );
                let ended = task.await;
                ended.map_err(|error| Error::bug("a lock task failed").with_source(error))??;
                synced
            }
            _ => Ok(()),
        }
    }

    /// Releases all locks of an owner that has closed the file, including locks that it is still acquiring. From this
    /// call on, lock requests of this client for the file wait for the release.
    ///
    /// # Errors
    /// Same as [`SharedFile::unlock`].
    pub fn close_locks(
        self: &Arc<Self>,
        kind: LockKind,
        owner: LockOwner,
    ) -> impl Future<Output = Result<()>> + Send + 'static {
        let locked = self.context().shared.locks.find(self.inode());
        let closing = locked.and_then(|locked| locked.close(kind, owner));
        let file = Arc::clone(self);
        async move {
            let Some(closing) = closing else {
                return Ok(());
            };
            let unlocked = file.unlock(kind, owner, 0..END).await;
            if closing.is_done(kind, owner) {
                return unlocked;
            }
            // The owner is gone, so keep retrying in the background.
            drop(closing);
            let again = file.clone();
            task::spawn(async move {
                loop {
                    tokio::time::sleep(PAUSE).await;
                    let locked = again.context().shared.locks.find(again.inode());
                    if !locked.is_some_and(|locked| locked.has(kind, owner)) {
                        return;
                    }
                    if let Err(error) = again.unlock(kind, owner, 0..END).await {
                        tracing::debug!(%error, "cannot release a lock yet");
                    }
                }
            });
            unlocked
        }
    }

    /// Returns the first lock that conflicts with `lock`, and whether this client holds it.
    ///
    /// # Errors
    /// Same as [`Client::read`](crate::Client::read).
    pub async fn conflicting_lock(&self, lock: Lock) -> Result<Option<(Lock, bool)>> {
        let sessions = self.context().shared.sessions_of(self.inode());
        let own = sessions.current().unwrap_or_default();
        let read = Read::Blocker {
            view: View::Live,
            inode: self.inode(),
            session: own,
            lock,
        };
        match self.context().read(read).await? {
            ReadReply::Blocker(found) => {
                Ok(found.map(|HeldLock { session, lock }| (lock, session == own)))
            }
            _ => Err(unexpected("a lock")),
        }
    }
}
