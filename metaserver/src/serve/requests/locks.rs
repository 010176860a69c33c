//! Lock handling on the leader: refusing conflicts without a log entry, queueing waiters, and expiring dead clients
//! that hold locks.
//!
//! Lock ownership is part of the replicated state, and is decided when the command is applied
//! ([`quarry_metaserver_state::ops::lock`]).

use super::caller::Peer;
use super::holders::Contact;
use crate::serve::ShardService;
use crate::session::{ClientLiveness, EvictedLocks, LockQueueId, LockQueues, LockRequest};
use quarry_common::ids::{RequestNumber, SessionId};
use quarry_common::limits::LOCK_WAIT;
use quarry_common::net::{Connection, nobody_there};
use quarry_common::sync::lock;
use quarry_common::wire::meta::{LockWait, MetaReply, Op};
use quarry_common::worker::Pace;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft::not_leader;
use quarry_metaserver_state::engine::callers;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::ops::lock::refused;
use quarry_metaserver_state::sessions::locks::{blocker, held};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The interval between liveness checks of clients that hold locks.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);

/// How long a silent client's host is probed. Hosts report a closed port at once, but limit the rate of those reports,
/// so the probe is repeated.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The lock queues that an operation affects if it succeeds, each with the request that it grants.
pub(super) fn changes(session: SessionId, op: &Op) -> Vec<(LockQueueId, Option<LockRequest>)> {
    match op {
        Op::Lock { inode, lock, .. } => {
            let inode = *inode;
            let lock = *lock;
            let wanted = LockRequest {
                session,
                inode,
                lock,
            };
            vec![((inode, lock.kind), Some(wanted))]
        }
        Op::Unlock { inode, kind, .. } => vec![((*inode, *kind), None)],
        Op::List { ops, .. } => ops.iter().flat_map(|op| changes(session, op)).collect(),
        _ => Vec::new(),
    }
}

impl ShardService {
    pub(super) fn waiting(&self) -> MutexGuard<'_, LockQueues> {
        lock(&self.handlers.waiting)
    }

    fn client_liveness(&self) -> MutexGuard<'_, ClientLiveness<Connection>> {
        lock(&self.handlers.client_liveness)
    }

    /// Refuses a conflicting lock without a log entry, so that programs that poll for a lock do not fill the log. The
    /// request must already be registered with [`crate::session::InvalidationTable::begin`].
    ///
    /// # Errors
    /// `Locked`, also if an evicted client tries to reacquire its locks.
    pub(super) async fn check_lock(
        &self,
        peer: &Peer,
        request: (SessionId, RequestNumber),
        op: &Op,
    ) -> Result<()> {
        if let Op::List { ops, .. } = op
            && lock(&self.handlers.evicted_locks).forbids(peer.certificate, ops)
        {
            return Err(Error::new(Code::Locked, "an admin has evicted this client"));
        }
        let Op::Lock { inode, lock, waits } = op else {
            return Ok(());
        };
        let (session, _) = request;
        let wanted = LockRequest {
            session,
            inode: *inode,
            lock: *lock,
        };
        let find_conflict = || -> Result<Option<Error>> {
            let held = held(&*self.kv, *inode, lock.kind)?;
            if let Some(blocker) = blocker(&held, (session, lock.owner), &lock.held()) {
                return Ok(Some(refused(*inode, blocker)));
            }
            if !*waits || self.waiting().may_have(&wanted, &held, Instant::now()) {
                return Ok(None);
            }
            let text =
                format!("inode {inode}: earlier requests are waiting for a conflicting lock");
            Ok(Some(Error::new(Code::Locked, text)))
        };
        if find_conflict()?.is_none() {
            return Ok(());
        }
        if !*waits {
            self.await_closes(wanted).await?;
        }
        // A partitioned leader may have missed an unlock, so check again after a barrier.
        self.consensus.read_barrier().await?;
        let refused = find_conflict()?;
        // An earlier attempt of this request may still be in the log, and acquire the lock after an unlock. The client
        // sees only this attempt's reply, so a refusal could leave it holding the lock unawares. Going through the log
        // gives both attempts the same result.
        if self.invalidations.table().is_asked_again(request) {
            return Ok(());
        }
        refused.map_or(Ok(()), Err)
    }

    /// Updates the queues after locks were granted or released, and wakes the waiters that can proceed.
    pub(super) fn handle_locks(
        &self,
        peer: &Peer,
        changes: Vec<(LockQueueId, Option<LockRequest>)>,
    ) -> Result<()> {
        for (line, fulfilled) in changes {
            if let Some(wanted) = fulfilled {
                self.waiting().handle_left(&wanted);
                lock(&self.handlers.evicted_locks).handle_granted(peer.certificate, &wanted);
                self.note_contact(peer, wanted.session, Contact::Holding);
            }
            self.call(line)?;
        }
        Ok(())
    }

    pub(super) fn has_waiters(&self, line: LockQueueId) -> bool {
        self.waiting().has_line(line)
    }

    /// Removes a waiter, and wakes those that yielded to it.
    pub(super) fn leave_lock_queue(&self, wanted: &LockRequest) -> Result<()> {
        self.waiting().handle_left(wanted);
        self.call(wanted.line())
    }

    fn call(&self, line: LockQueueId) -> Result<()> {
        if self.has_waiters(line) {
            let held = held(&*self.kv, line.0, line.1)?;
            self.waiting().call(line, &held, Instant::now());
        }
        Ok(())
    }

    /// Drops the soft state of a session that has ended, and wakes the waiters for its locks.
    pub(in crate::serve) fn handle_ended(&self, session: SessionId) -> Result<()> {
        self.leases().handle_ended(session);
        lock(&self.handlers.holders).remove(&session);
        lock(&self.handlers.contentions).remove(&session);
        self.client_liveness().handle_left(session);
        self.waiting().handle_ended(session);
        let lines = self.waiting().lines();
        lines.into_iter().try_for_each(|line| self.call(line))
    }

    /// Discards the lock queues and the records of clients.
    pub(in crate::serve) fn forget_locks(&self) {
        *self.waiting() = LockQueues::default();
        *self.client_liveness() = ClientLiveness::default();
        lock(&self.handlers.holders).clear();
        lock(&self.handlers.contentions).clear();
        *lock(&self.handlers.evicted_locks) = EvictedLocks::default();
    }

    /// Waits up to [`LOCK_WAIT`] for a lock request's turn. This does not acquire the lock.
    ///
    /// # Errors
    /// `Deadlock`; `SessionLost`.
    pub(super) async fn wait_for_lock(&self, peer: &Peer, wait: LockWait) -> Result<MetaReply> {
        let LockWait {
            session,
            inode,
            lock,
            gives_up,
        } = wait;
        let wanted = LockRequest {
            session,
            inode,
            lock,
        };
        self.check_session(peer, session)?;
        if gives_up {
            self.leave_lock_queue(&wanted)?;
            return Ok(MetaReply::LockTurn(false));
        }
        self.consensus.read_barrier().await?;
        if !self.leases().is_of(session, peer.certificate) {
            if callers::find(&*self.kv, session)?.is_some() {
                // The session exists, but a loss of leadership has cleared the leases. The client retries.
                return Err(not_leader(None));
            }
            let text = format!("session {session} has ended, which cancels its lock request");
            return Err(Error::new(Code::SessionLost, text));
        }
        let until = Instant::now() + LOCK_WAIT;
        let called = self.waiting().handle_asked(wanted, Instant::now());
        let Some(called) = called else {
            // The queues are full, so the client falls back to polling.
            tokio::time::sleep_until(until.into()).await;
            return Ok(MetaReply::LockTurn(true));
        };
        loop {
            let call = called.notified();
            tokio::pin!(call);
            // Register before the check, so that no wake-up is lost.
            call.as_mut().enable();
            let all = held(&*self.kv, inode, lock.kind)?;
            let now = Instant::now();
            if self.waiting().may_have(&wanted, &all, now) {
                return Ok(MetaReply::LockTurn(true));
            }
            let read = |(inode, kind): LockQueueId| held(&*self.kv, inode, kind);
            let is_deadlock = self.waiting().is_deadlock(&wanted, now, read)?;
            if is_deadlock {
                self.waiting().handle_left(&wanted);
                let text = format!(
                    "inode {inode}: deadlock: the lock holder is waiting, directly or \
                     indirectly, for process {} of session {session}",
                    lock.pid
                );
                return Err(Error::new(Code::Deadlock, text));
            }
            if tokio::time::timeout_at(until.into(), call).await.is_err() {
                return Ok(MetaReply::LockTurn(false));
            }
            if wanted.covers_file() {
                // The unlock may not be applied yet. The client's round trip overlaps with it.
                return Ok(MetaReply::LockTurn(true));
            }
        }
    }
}

/// Ends the sessions of dead clients that held locks or delegations: those that are silent and whose hosts report a closed
/// port. A client that is partitioned or paused keeps its lease.
pub async fn expire_dead_clients(service: Arc<ShardService>) {
    let worker = service
        .workers
        .register("dead clients", Pace::Every(LIVENESS_INTERVAL));
    loop {
        worker.tick().await;
        let mut outcome = Ok(());
        let now = Instant::now();
        service.waiting().forget_gone(now);
        let all = {
            let mut client_liveness = service.client_liveness();
            let silent = client_liveness.silent(now);
            [silent, client_liveness.unknown()].concat()
        };
        let mut probes = JoinSet::new();
        for (session, address) in all {
            probes.spawn(async move {
                let gone = tokio::time::timeout(PROBE_TIMEOUT, nobody_there(address)).await;
                (session, address, gone)
            });
        }
        while let Some(answer) = probes.join_next().await {
            // A panic ends the process.
            let Ok((session, address, Ok(gone))) = answer else {
                continue;
            };
            let now = Instant::now();
            let silent = service.client_liveness().silent(now);
            // The session may have passed to a process with another address during the probe.
            if !silent.contains(&(session, address)) {
                service
                    .client_liveness()
                    .handle_refused(session, address, now);
                continue;
            }
            tracing::info!(%session, "ending the session of a dead client that held locks or delegations: {gone}");
            let action = Action::EndSession {
                session,
                lost: true,
            };
            let ended = service.propose(Default::default(), action).await;
            if let Err(error) = ended.and_then(|_| service.handle_ended(session)) {
                tracing::warn!(%session, %error, "cannot end the session of a dead client");
                outcome = Err(error);
            }
        }
        worker.record(outcome.as_ref().copied());
    }
}
