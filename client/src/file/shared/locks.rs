//! Advisory locks on files, between all clients.
//!
//! Locks are the session's, and what is written under them is committed by the session that has them, or by nobody: whoever was
//! cut off until others have the lock changes nothing any more. `context::locks` takes them again in another session where nothing has
//! happened meanwhile.

use super::SharedFile;
use crate::context::locks::PAUSE;
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::LockOwner;
use quarry_common::locks::{END, LockKind};
use quarry_common::wire::meta::{
    Attr, HeldLock, Lock, LockWait, MetaBody, MetaReply, Read, ReadReply, View,
};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Whoever does not wait any more tells the leader, which finds out by itself after some seconds.
const LEAVE_WITHIN: Duration = Duration::from_secs(5);

impl SharedFile {
    /// Locks a range, or the file, without waiting; what the owner has locked there takes the new mode. Returns the file as it is
    /// with the lock; `None`: somebody else excludes it. Whoever has a lock sees the newest contents, and what was written
    /// before is committed.
    ///
    /// # Errors
    /// `TooManyLocks`, `Invalid`; why bytes were lost.
    pub async fn try_lock(self: &Arc<Self>, lock: Lock) -> Result<Option<Attr>> {
        self.attempt(lock, false).await
    }

    /// Locks a range, or the file, and waits for it until `given_up` ends: `None` if that came first. To be run to its end.
    ///
    /// # Errors
    /// `Deadlock`, of ranges alone; and those of [`SharedFile::try_lock`].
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

    /// One attempt, in a task of its own: who drops this future does not break it off.
    async fn attempt(self: &Arc<Self>, lock: Lock, waits: bool) -> Result<Option<Attr>> {
        self.check()?;
        let file = Arc::clone(self);
        // Before anything else: whoever closes the file meanwhile shall not keep a lock.
        let locked = file.context().shared.locks.begin(file.inode(), &lock);
        let task = tokio::spawn(async move {
            locked.none_closes().await;
            // As it is before the lock, so is it for those who had it before.
            file.sync().await?;
            let got = file.context().acquire_lock(&locked, lock, waits).await;
            let attr = match got {
                Ok(attr) => attr,
                Err(error) if error.code == Code::Locked => {
                    tracing::debug!(%error, "a lock is refused");
                    // As flock(2) does it, of two who share a lock and both want it alone one gets it.
                    if lock.kind == LockKind::Whole {
                        file.context()
                            .release_lock(&locked, lock.kind, lock.owner, 0..END)
                            .await?;
                    }
                    return Ok(None);
                }
                Err(error) => return Err(error),
            };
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
        ended.map_err(|error| Error::bug("the task of a lock failed").with_source(error))?
    }

    /// Returns when it is worth trying again.
    async fn wait_for_turn(&self, lock: Lock) -> Result<()> {
        let shared = &self.context().shared;
        loop {
            let deadline = self.context().meta_deadline();
            let session = shared.sessions.session(deadline).await?;
            let _place = shared.locks.place().await;
            let wait = LockWait {
                session,
                inode: self.inode(),
                lock,
                gives_up: false,
            };
            match shared
                .meta
                .call(None, MetaBody::WaitForLock(wait), deadline)
                .await
            {
                Ok(MetaReply::LockTurn(true)) => return Ok(()),
                Ok(MetaReply::LockTurn(false)) => {}
                Ok(_) => return Err(unexpected("whose turn it is")),
                Err(error) if error.code == Code::SessionLost => {
                    shared.sessions.handle_lost(session);
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn leave_lock_queue(self: &Arc<Self>, lock: Lock) {
        let file = Arc::clone(self);
        tokio::spawn(async move {
            let shared = &file.context().shared;
            let Some(session) = shared.sessions.current() else {
                return;
            };
            let wait = LockWait {
                session,
                inode: file.inode(),
                lock,
                gives_up: true,
            };
            let deadline = Instant::now() + LEAVE_WITHIN;
            let left = shared
                .meta
                .call(None, MetaBody::WaitForLock(wait), deadline);
            if let Err(error) = left.await {
                tracing::debug!(%error, "the leader finds out that nobody waits for a lock any more");
            }
        });
    }

    /// Gives back what an owner has locked in a range, after what was written was committed. Nobody is asked if that is nothing.
    ///
    /// # Errors
    /// Why bytes were lost; the lock is given back all the same.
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
                    tokio::spawn(
                        async move { context.release_lock(&locked, kind, owner, range).await },
                    );
                let ended = task.await;
                ended.map_err(|error| {
                    Error::bug("the task of a lock failed").with_source(error)
                })??;
                synced
            }
            _ => Ok(()),
        }
    }

    /// Gives back all that an owner has locked, which has closed the file: also what it is about to get. Whoever wants a lock of
    /// this client from now on waits for that.
    ///
    /// # Errors
    /// As [`SharedFile::unlock`].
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
            // Nobody else would give it back.
            drop(closing);
            let again = file.clone();
            tokio::spawn(async move {
                loop {
                    tokio::time::sleep(PAUSE).await;
                    let locked = again.context().shared.locks.find(again.inode());
                    if !locked.is_some_and(|locked| locked.has(kind, owner)) {
                        return;
                    }
                    if let Err(error) = again.unlock(kind, owner, 0..END).await {
                        tracing::debug!(%error, "a lock can not be given back yet");
                    }
                }
            });
            unlocked
        }
    }

    /// The first lock that excludes another one, and whether it is this client's.
    ///
    /// # Errors
    /// As any read.
    pub async fn conflicting_lock(&self, lock: Lock) -> Result<Option<(Lock, bool)>> {
        let own = self.context().shared.sessions.current().unwrap_or_default();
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
