//! Passes a contended lock to the next waiter without a round trip, and usually in the log entry that releases it.
//!
//! The leader holds a waiter's `Lock` request briefly, and proposes it right behind the holder's `Unlock`. This only
//! chooses the time of a proposal: the state machine still refuses a lock that is not free.

use super::caller::Peer;
use super::publishing::Mutation;
use crate::serve::ShardService;
use crate::session::{LockQueueId, LockRequest};
use quarry_common::locks::LockKind;
use quarry_common::wire::meta::Op;
use quarry_common::{Code, Result};
use quarry_metaserver_state::format::held_lock::HeldBy;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::sessions::locks::held;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a `Lock` request is held. Meanwhile its client cannot cancel it, or send another for the same file.
const HOLD_MAX: Duration = Duration::from_millis(30);

impl ShardService {
    /// Checks and applies a mutation that is a `Lock` or an `Unlock`.
    pub(super) async fn mutate_lock(
        self: &Arc<Self>,
        peer: &Peer,
        mutation: Mutation,
    ) -> Result<Reply> {
        let session = mutation.session;
        match mutation.op {
            Op::Lock { inode, lock, waits } => {
                let wanted = LockRequest {
                    session,
                    inode,
                    lock,
                };
                if !(waits && self.hold_for_turn(peer, wanted).await?) {
                    self.check_lock(peer, (session, mutation.number), &mutation.op)
                        .await?;
                }
                let reply = self
                    .mutate_anywhere(peer.connection.revision(), mutation)
                    .await;
                if let Err(error) = &reply
                    && matches!(error.code, Code::AccessDenied | Code::Stale)
                {
                    // The client does not try again, so later waiters must not yield to it.
                    self.leave_lock_queue(&wanted)?;
                }
                reply
            }
            Op::Unlock {
                inode,
                kind,
                owner,
                start,
                end,
            } if self.has_waiters((inode, kind)) => {
                let mut rest = held(&*self.kv, inode, kind)?;
                rest.retain(|lock| {
                    lock.holder != (session, owner)
                        || lock.held.start < start
                        || end < lock.held.end
                });
                let wake = async { self.waiting().call((inode, kind), &rest, Instant::now()) };
                tokio::join!(biased; self.mutate_anywhere(peer.connection.revision(), mutation), wake).0
            }
            _ => {
                self.mutate_anywhere(peer.connection.revision(), mutation)
                    .await
            }
        }
    }

    /// Returns whether a lock is free or about to be released, after waiting up to [`HOLD_MAX`] for that. A request that
    /// times out keeps its place in the queue.
    async fn hold_for_turn(&self, peer: &Peer, wanted: LockRequest) -> Result<bool> {
        let read = |(inode, kind): LockQueueId| held(&*self.kv, inode, kind);
        let is_turn = || -> Result<bool> {
            let held = read(wanted.line())?;
            Ok(self.waiting().may_have(&wanted, &held, Instant::now()))
        };
        if is_turn()? {
            return Ok(true);
        }
        if !wanted.covers_file() || !self.leases().is_of(wanted.session, peer.certificate) {
            return Ok(false);
        }
        let mut all: Vec<HeldBy> = read((wanted.inode, LockKind::Whole))?;
        all.extend(read((wanted.inode, LockKind::Ranges))?);
        let called = {
            let mut waiting = self.waiting();
            let now = Instant::now();
            if waiting.is_behind_own_session(&wanted, &all)
                || waiting.is_deadlock(&wanted, now, read)?
            {
                return Ok(false);
            }
            waiting.handle_asked(wanted, now)
        };
        let Some(called) = called else {
            return Ok(false);
        };
        // Register before the check, so that no wake-up is lost.
        let call = called.notified();
        Ok(is_turn()? || tokio::time::timeout(HOLD_MAX, call).await.is_ok())
    }
}
