//! Continuing a session in another process, which keeps its locks and unnamed files.

use super::{Sessions, is_lost};
use crate::meta::unexpected;
use quarry_common::error::{Code, Result};
use quarry_common::ids::{ChunkId, InodeId, PoolId, RequestNumber, SessionId};
use quarry_common::wire::meta::{Caller, Lock, MetaBody, MetaReply, Op, OpReply, Renewal};
use serde::{Deserialize, Serialize};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// The interval between renewals of a dead process's session, whose lease is unknown.
const RESUMED_RENEW_EVERY: Duration = Duration::from_secs(1);

/// Gets each new session before its first use.
pub type SessionObserver = Arc<OnceLock<Box<dyn Fn(SessionId) + Send + Sync>>>;

/// A session without requests in flight or uncommitted data.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedSession {
    pub session: SessionId,
    last_number: u64,
    renew_every: Duration,
    /// The ends of its ranges of chunk ids, which the successor reports as exhausted.
    range_ends: Vec<(PoolId, ChunkId)>,
}

impl Sessions {
    /// Stops mutations and renewals until [`Sessions::thaw`], and waits for the mutations in flight.
    pub async fn freeze(&self) -> Option<SavedSession> {
        self.state.core().is_frozen = true;
        let (session, last_number) = loop {
            let answered = self.state.answered.notified();
            let (session, last) = {
                let core = self.state.core();
                (core.session()?, core.last_if_all_answered())
            };
            match last {
                Some(last) => break (session, last),
                None => answered.await,
            }
        };
        Some(SavedSession {
            session,
            last_number,
            renew_every: *self.state.renew_every(),
            range_ends: self.state.ranges().ends(),
        })
    }

    /// Takes over a session, which stays frozen.
    pub fn adopt(&self, saved: SavedSession) {
        *self.state.renew_every() = saved.renew_every;
        self.state.ranges().handle_inherited(saved.range_ends);
        self.begin_session(saved.session, |core| {
            core.handle_adopted(saved.session, saved.last_number);
        });
    }

    /// Allows mutations again, and renews the session soon.
    pub fn thaw(&self) {
        if std::mem::take(&mut self.state.core().is_frozen) {
            self.state.answered.notify_waiters();
            self.state.marks_due.notify_one();
        }
    }

    /// Renews an adopted session, so that the leader does not end it when the previous process exits. It sends no marks,
    /// because that process may still go on.
    pub async fn claim(&self, deadline: Instant) -> Result<()> {
        let Some(session) = self.current() else {
            return Ok(());
        };
        let renewal = Renewal {
            session,
            open: self.state.open_inodes().all(),
            marks: Vec::new(),
            open_chunks: Vec::new(),
        };
        match self
            .state
            .meta
            .call(None, MetaBody::RenewSession(renewal), deadline)
            .await
        {
            Err(error) if !is_lost(&error) && error.code != Code::TooManyOpenFiles => Err(error),
            _ => Ok(()),
        }
    }

    /// Sends a mutation of a dead process again, to learn its outcome.
    pub async fn resend(
        &self,
        (session, number): (SessionId, RequestNumber),
        act_as: Option<&Caller>,
        op: Op,
        deadline: Instant,
    ) -> Result<OpReply> {
        let body = MetaBody::Mutate {
            session,
            number,
            answered_below: number,
            op,
        };
        match self.state.meta.call(act_as, body, deadline).await? {
            MetaReply::Done(reply) => Ok(reply),
            _ => Err(unexpected("the result of a mutation")),
        }
    }

    /// Uses the session of a dead process until [`Sessions::abandon`]. `last` must exceed the numbers of all its
    /// requests, which the metaserver refuses after the first new one.
    pub fn resume(&self, session: SessionId, last: RequestNumber) {
        *self.state.renew_every() = RESUMED_RENEW_EVERY;
        self.state.ranges().handle_lost();
        self.begin_session(session, |core| core.handle_adopted(session, last.0));
        self.thaw();
    }

    /// Stops using a session without ending it.
    pub fn abandon(&self, session: SessionId) {
        if self.state.core().handle_lost(session) {
            self.state.ranges().handle_lost();
        }
    }

    /// Ends the session of a dead process, after which none of its mutations can be applied. Returns the session that has
    /// inherited its locks, with those locks, or `None` if they are lost.
    pub async fn inherit(
        &self,
        from: SessionId,
        deadline: Instant,
    ) -> Result<Option<(SessionId, Vec<(InodeId, Lock)>)>> {
        // A deleted file is purged as soon as no session has it open.
        self.announce(deadline).await?;
        let to = self.session(deadline).await?;
        match self
            .state
            .meta
            .call(None, MetaBody::InheritSession { from, to }, deadline)
            .await
        {
            Ok(MetaReply::Inherited(Some(locks))) => return Ok(Some((to, locks))),
            Ok(_) => {}
            Err(error) if is_lost(&error) || error.code == Code::NotSupported => {
                tracing::warn!("{error}")
            }
            Err(error) => return Err(error),
        }
        match self
            .state
            .meta
            .call(None, MetaBody::CloseSession(from), deadline)
            .await
        {
            Err(error) if !is_lost(&error) => Err(error),
            _ => Ok(None),
        }
    }
}
