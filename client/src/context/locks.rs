//! What was open and locked in a session that was lost: it goes on in another one where nothing has happened meanwhile, and
//! fails where something has.

use super::RequestContext;
use crate::meta::cache::BoxFuture;
use crate::meta::locks::InUse;
use crate::meta::tokens::Credentials;
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::{InodeId, LockOwner, SessionId};
use quarry_common::locks::LockKind;
use quarry_common::wire::meta::{Attr, Expectation, Lock, Op, OpReply};
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Between attempts of what has to be done some time.
pub(crate) const PAUSE: Duration = Duration::from_secs(1);

/// What was sent in a session that was lost is answered so soon after there is another one.
const ANSWERED_WITHIN: Duration = Duration::from_secs(10);

/// Locks that are taken again in one step.
const AT_ONCE: usize = 500;

/// Lets the file layer fail an open file whose locks could not be reacquired.
pub(crate) trait LockLossHandler: Send + Sync {
    /// Looks up the file that is open for `inode` at the time of the call, and returns a future that fails it with `why`.
    fn fail_open_file(&self, inode: InodeId, why: Error) -> BoxFuture<'static>;
}

impl RequestContext {
    /// Locks, in the session that has the other locks of the file.
    pub(crate) async fn acquire_lock(
        &self,
        locked: &InUse,
        lock: Lock,
        waits: bool,
    ) -> Result<Attr> {
        let deadline = self.meta_deadline();
        let _turn = locked.turn().await;
        loop {
            let only = self.lock_session_in_turn(locked, deadline).await?;
            let inode = locked.inode();
            let op = Op::Lock { inode, lock, waits };
            let done = self.shared.sessions.mutate_in(only, None, op, deadline);
            match done.await {
                Ok((session, OpReply::Attr(attr))) => {
                    locked.handle_locked(session, lock, attr.data_version);
                    return Ok(attr);
                }
                Ok(_) => return Err(unexpected("attributes")),
                Err(error) if !is_session_gone(&error) || Instant::now() >= deadline => {
                    if let (Code::UnknownOutcome, Some(session)) =
                        (error.code, self.shared.sessions.current())
                    {
                        // It may have it: then it is given back with the next close.
                        locked.handle_doubted(session, lock);
                    }
                    return Err(error);
                }
                // What it had or not went with the session.
                Err(_) => {}
            }
        }
    }

    /// Gives back, if the session that has the locks is still there.
    pub(crate) async fn release_lock(
        &self,
        locked: &InUse,
        kind: LockKind,
        owner: LockOwner,
        range: Range<u64>,
    ) -> Result<()> {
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
        let done = self
            .shared
            .sessions
            .mutate_in(Some(session), None, op, deadline);
        match done.await {
            Ok(_) => {}
            // It ended with the session.
            Err(error) if is_session_gone(&error) => {}
            Err(error) => return Err(error),
        }
        locked.handle_unlocked(kind, owner, &range);
        Ok(())
    }

    /// The session that has the locks of a file, after they were taken again if it was lost; `None` if there are none.
    pub(crate) async fn lock_session(
        &self,
        locked: &InUse,
        deadline: Instant,
    ) -> Result<Option<SessionId>> {
        match locked.session()? {
            Some(session) if self.shared.sessions.current() != Some(session) => {
                let _turn = locked.turn().await;
                self.lock_session_in_turn(locked, deadline).await
            }
            session => Ok(session),
        }
    }

    /// The same for who has the turn.
    pub(crate) async fn lock_session_in_turn(
        &self,
        locked: &InUse,
        deadline: Instant,
    ) -> Result<Option<SessionId>> {
        loop {
            let Some(before) = locked.session()? else {
                return Ok(None);
            };
            let session = self.shared.sessions.session(deadline).await?;
            if session == before {
                return Ok(Some(session));
            }
            // Their answers say which contents are this client's own.
            timeout(ANSWERED_WITHIN, locked.none_changes()).await.ok();
            match self.reacquire_locks(locked, session, deadline).await {
                Ok(()) => {
                    locked.handle_moved(session);
                    tracing::info!(inode = %locked.inode(), "its locks were taken again in a new session");
                }
                Err(error) if is_session_gone(&error) && Instant::now() < deadline => {}
                Err(error) if is_conflict(&error) => return Err(self.lose_locks(locked, error)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Takes all locks of a file if nobody has one that excludes them, nor has changed the file since they were last known to be held.
    async fn reacquire_locks(
        &self,
        locked: &InUse,
        session: SessionId,
        deadline: Instant,
    ) -> Result<()> {
        let (inode, (data_version, all)) = (locked.inode(), locked.all());
        for some in all.chunks(AT_ONCE) {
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
            let sessions = &self.shared.sessions;
            sessions
                .mutate_in(Some(session), None, list, deadline)
                .await?;
        }
        Ok(())
    }

    /// Others have locked or changed the file: all who have it open here are told, and whoever opens it anew goes on.
    fn lose_locks(&self, locked: &InUse, why: Error) -> Error {
        let text = format!("its locks were lost with the session: {why}");
        let lost = Error::new(Code::Io, text);
        locked.handle_lost(lost.clone());
        // The one that is shared now, not one that is opened later.
        let handler = &self.shared.lock_loss_handler;
        let fail_file = handler.fail_open_file(locked.inode(), lost.clone());
        let again = self.shared.locks.find(locked.inode());
        tokio::spawn(async move {
            fail_file.await;
            if let Some(locked) = again {
                locked.forget();
            }
        });
        lost
    }

    /// Changes the contents of a file with locks, in the session that has them; in `only`, if one is given, where there are none
    /// any more.
    ///
    /// # Errors
    /// As any change; `Io` if the locks were lost: nothing was changed.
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
            let sessions = &self.shared.sessions;
            let within = held.or(only);
            let changing = locked.begin_change();
            let done = sessions.mutate_in(within, caller, op.clone(), deadline);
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

/// Whether locks are refused for good.
fn is_conflict(error: &Error) -> bool {
    matches!(error.code, Code::Changed | Code::Locked) || matches!(error.kind(), Kind::Posix(_))
}

/// Whether the session ended in which something was to be done.
pub(crate) fn is_session_gone(error: &Error) -> bool {
    matches!(error.code, Code::SessionLost | Code::UnknownOutcome)
}
