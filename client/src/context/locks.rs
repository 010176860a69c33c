//! Acquires and releases locks, and sends writes to locked files in the session that holds the locks. After a session
//! is lost, its locks are reacquired in a new one if no other client has locked or changed the file; otherwise the file
//! fails.

use super::RequestContext;
use crate::meta::locks::{InUse, Locker};
use crate::meta::tokens::Credentials;
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::{InodeId, LockOwner, SessionId};
use quarry_common::locks::LockKind;
use quarry_common::task::{self, BoxFuture};
use quarry_common::wire::meta::{Attr, Expectation, Lock, Op, OpReply};
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Delay between retries of background work that must eventually succeed.
pub(crate) const PAUSE: Duration = Duration::from_secs(1);

/// How long to wait, once a new session exists, for replies to requests sent in the lost one.
const ANSWERED_WITHIN: Duration = Duration::from_secs(10);

/// Number of locks reacquired in one mutation.
const AT_ONCE: usize = 500;

/// Lets the file layer fail an open file whose locks could not be reacquired.
pub(crate) trait LockLossHandler: Send + Sync {
    /// Looks up the files that are open for `inode` at the time of the call, and returns a future that fails them with `why`.
    fn fail_open_file(&self, inode: InodeId, why: Error) -> BoxFuture<'static, ()>;
}

impl RequestContext {
    /// Acquires a lock in the session that holds the file's other locks.
    #[inline(never)]
    pub(crate) fn acquire_lock<'a>(
        &'a self,
        locked: &'a InUse,
        lock: Lock,
        waits: bool,
    ) -> BoxFuture<'a, Result<Attr>> {
        Box::pin(async move {
            let deadline = self.meta_deadline();
            let tokens = self.tokens.all();
            let locker = Locker {
                act_as: self.act_as.clone(),
                tokens: self.tokens.clone(),
            };
            let sessions = self.shared.sessions_of(locked.inode());
            let _turn = locked.turn().await;
            loop {
                let only = self.lock_session_in_turn(locked, deadline).await?;
                let inode = locked.inode();
                let op = Op::Lock { inode, lock, waits };
                let caller = self.credentials(&tokens);
                let done = sessions.send_once_in(only, caller, op, deadline);
                match done.await {
                    Ok((session, OpReply::Attr(attr))) => {
                        locked.handle_locked(session, lock, attr.data_version);
                        locked.set_locker(&lock, locker);
                        return Ok(attr);
                    }
                    Ok(_) => return Err(unexpected("attributes")),
                    Err(error) if !is_session_gone(&error) || Instant::now() >= deadline => {
                        if let (Code::UnknownOutcome, Some(session)) =
                            (error.code, sessions.current())
                        {
                            // The lock may have been granted. Record it, so that the next close releases it.
                            locked.handle_doubted(session, lock);
                            locked.set_locker(&lock, locker);
                        }
                        return Err(error);
                    }
                    // Any lock that was granted ended with the session: retry.
                    Err(_) => {}
                }
            }
        })
    }

    /// Releases a range of locks, unless their session has already ended.
    #[inline(never)]
    pub(crate) fn release_lock<'a>(
        &'a self,
        locked: &'a InUse,
        kind: LockKind,
        owner: LockOwner,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let _turn = locked.turn().await;
            let Some(session) = locked.holds(kind, owner) else {
                return Ok(());
            };
            let op = Op::Unlock {
                inode: locked.inode(),
                kind,
                owner,
                start: range.start,
                end: range.end,
            };
            let deadline = self.meta_deadline();
            let sessions = self.shared.sessions_of(locked.inode());
            let done = sessions.send_once_in(Some(session), None, op, deadline);
            match done.await {
                Ok(_) => {}
                // The lock ended with the session.
                Err(error) if is_session_gone(&error) => {}
                Err(error) => return Err(error),
            }
            locked.handle_unlocked(kind, owner, &range);
            Ok(())
        })
    }

    /// Returns the session that holds a file's locks, after reacquiring them if necessary, or `None` if there are no
    /// locks.
    #[inline(never)]
    pub(crate) fn lock_session<'a>(
        &'a self,
        locked: &'a InUse,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Option<SessionId>>> {
        Box::pin(async move {
            let sessions = self.shared.sessions_of(locked.inode());
            match locked.session()? {
                Some(session) if sessions.current() != Some(session) => {
                    let _turn = locked.turn().await;
                    self.lock_session_in_turn(locked, deadline).await
                }
                session => Ok(session),
            }
        })
    }

    /// Like `lock_session`, for a caller that already holds the file's turn.
    pub(crate) async fn lock_session_in_turn(
        &self,
        locked: &InUse,
        deadline: Instant,
    ) -> Result<Option<SessionId>> {
        loop {
            let Some(before) = locked.session()? else {
                return Ok(None);
            };
            let sessions = self.shared.sessions_of(locked.inode());
            let session = sessions.session(deadline).await?;
            if session == before {
                return Ok(Some(session));
            }
            if session.incarnation() != before.incarnation() {
                // The restore has failed the files that held these locks. Files that were opened since are not affected.
                locked.clear();
                return Ok(None);
            }
            // The replies to writes in flight tell which data version is this client's own.
            timeout(ANSWERED_WITHIN, locked.none_changes()).await.ok();
            match self.reacquire_locks(locked, session, deadline).await {
                Ok(()) => {
                    locked.handle_moved(session);
                    tracing::info!(inode = %locked.inode(), "reacquired the file's locks in a new session");
                }
                Err(error) if is_session_gone(&error) && Instant::now() < deadline => {}
                Err(error) if is_conflict(&error) => return Err(self.lose_locks(locked, error)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Reacquires all locks of a file, provided that no other client holds a conflicting lock or has changed the file
    /// since they were last known to be held.
    async fn reacquire_locks(
        &self,
        locked: &InUse,
        session: SessionId,
        deadline: Instant,
    ) -> Result<()> {
        let (inode, (data_version, all)) = (locked.inode(), locked.all());
        // The connection's own user may have no access to the file, so each user reacquires its own locks.
        let by_user =
            all.chunk_by(|one, other| locked.locker(one).act_as == locked.locker(other).act_as);
        let batches: Vec<&[Lock]> = by_user.flat_map(|locks| locks.chunks(AT_ONCE)).collect();
        for some in batches {
            let locker = locked.locker(&some[0]);
            let tokens = locker.tokens.all();
            let caller = Credentials {
                act_as: locker.act_as.as_deref(),
                opened: &tokens,
                incarnation: None,
            };
            let ops = some.iter().map(|lock| Op::Lock {
                inode,
                lock: *lock,
                waits: false,
            });
            let list = Op::List {
                expectations: vec![Expectation::Data {
                    inode,
                    data_version,
                }],
                ops: ops.collect(),
            };
            let sessions = self.shared.sessions_of(inode);
            sessions
                .send_once_in(Some(session), caller, list, deadline)
                .await?;
        }
        Ok(())
    }

    /// Fails the open file after another client locked or changed it. Opening it again works.
    fn lose_locks(&self, locked: &InUse, why: Error) -> Error {
        let text = format!("the file's locks were lost when the session expired: {why}");
        let lost = Error::new(Code::Io, text);
        locked.handle_lost(lost.clone());
        // Fail the file that is open now, not one that is opened later.
        let handler = &self.shared.lock_loss_handler;
        let fail_file = handler.fail_open_file(locked.inode(), lost.clone());
        let again = self.shared.locks.find(locked.inode());
        task::spawn(async move {
            fail_file.await;
            if let Some(locked) = again {
                locked.forget();
            }
        });
        lost
    }

    /// Changes the contents of a locked file in the session that holds the locks. If no locks remain, `only` applies.
    ///
    /// # Errors
    /// `Io` if the locks were lost, in which case nothing was changed; otherwise as for any mutation.
    pub(crate) async fn mutate_locked(
        &self,
        locked: &InUse,
        only: Option<SessionId>,
        caller: Credentials<'_>,
        op: Op,
    ) -> Result<OpReply> {
        let deadline = self.meta_deadline();
        loop {
            let held = self.lock_session(locked, deadline).await?;
            let sessions = self.shared.sessions_of(locked.inode());
            let within = held.or(only);
            let changing = locked.begin_change();
            let done = sessions.send_once_in(within, caller, op.clone(), deadline);
            let done = done.await;
            if let Ok((_, reply)) = &done {
                locked.handle_written(reply);
            }
            drop(changing);
            match done {
                Ok((_, reply)) => return Ok(reply),
                Err(error)
                    if error.code == Code::SessionLost
                        && (held.is_some() || only.is_none())
                        && Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// Returns whether an error means that the locks cannot be reacquired.
fn is_conflict(error: &Error) -> bool {
    matches!(error.code, Code::Changed | Code::Locked) || matches!(error.kind(), Kind::Posix(_))
}

/// Returns whether an error means that the request's session may have ended.
pub(crate) fn is_session_gone(error: &Error) -> bool {
    matches!(error.code, Code::SessionLost | Code::UnknownOutcome)
}
