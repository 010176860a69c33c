//! What was open and locked in a session that was lost: it goes on in another one where nothing has happened meanwhile, and
//! fails where something has.

use crate::client::Client;
use crate::meta::locks::InUse;
use crate::meta::tokens::Credentials;
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::wire::meta::{Expectation, Op, OpReply};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Between attempts of what has to be done some time.
pub(crate) const PAUSE: Duration = Duration::from_secs(1);

/// How long one attempt to open another session may take.
const ATTEMPT: Duration = Duration::from_secs(60);

/// What was sent in a session that was lost is answered so soon after there is another one.
const ANSWERED_WITHIN: Duration = Duration::from_secs(10);

/// Locks that are taken again in one step.
const AT_ONCE: usize = 500;

/// Files that are looked at in one request.
const LOOKED_AT: usize = 1_000;

impl Client {
    /// After each session that was lost, opens another one for what is open and locked; ends with the client.
    pub(crate) fn spawn_reestablishing(&self) {
        let mut lost = self.shared.sessions.lost();
        let shared = Arc::downgrade(&self.shared);
        tokio::spawn(async move {
            while lost.changed().await.is_ok() {
                let Some(shared) = shared.upgrade() else {
                    return;
                };
                Client::over(shared).reestablish().await;
            }
        });
    }

    async fn reestablish(&self) {
        let (files, locked) = (self.all_shared(), self.shared.locks.all());
        if files.is_empty() && locked.is_empty() {
            return;
        }
        // First: what has no name any more is purged soon unless somebody says that it is open.
        let sessions = &self.shared.sessions;
        while let Err(error) = sessions.announce(Instant::now() + ATTEMPT).await {
            tracing::warn!(%error, "no new session yet");
            tokio::time::sleep(PAUSE).await;
        }
        for some in files.chunks(LOOKED_AT) {
            let inodes: Vec<InodeId> = some.iter().map(|file| file.inode()).collect();
            let attrs = match self.stat_inodes(&inodes).await {
                Ok(attrs) => attrs,
                Err(error) => {
                    // Whoever uses them finds out.
                    tracing::warn!(%error, "it is not known which open files are still there");
                    break;
                }
            };
            for (file, attr) in some.iter().zip(attrs) {
                if attr.is_err_and(|error| error.code == Code::Stale) {
                    let text =
                        "it was removed, and is gone since the session was lost that had it open";
                    file.give_up(Error::new(Code::Io, text)).await;
                }
            }
        }
        for locked in locked {
            if let Err(error) = self.lock_session(&locked, self.meta_deadline()).await {
                tracing::debug!(inode = %locked.inode(), %error, "its locks are not there");
            }
        }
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
        let file = self.shared_if_open(locked.inode());
        let (again, why) = (self.shared.locks.find(locked.inode()), lost.clone());
        tokio::spawn(async move {
            if let Some(file) = file {
                file.give_up(why).await;
            }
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
