//! Derives from openraft's metrics whether this metaserver may serve as the leader, and otherwise where to redirect.

use super::eligibility::VoteEligibility;
use super::timer::ElectionTimer;
use crate::Leader;
use crate::group::failed;
use crate::log::Growth;
use crate::types::{Fatal, LogId, NodeId, Types, server_id};
use openraft::{BasicNode, RaftMetrics, ServerState};
use quarry_common::{Code, Error};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// openraft updates its metrics several times per entry, and waking a task for each update often wakes a thread too.
/// A task that waits for a rare change pauses this long between two checks.
pub(crate) const METRICS_PAUSE: Duration = Duration::from_millis(25);

/// Publishes the term in which this metaserver serves as the leader.
pub(crate) struct Leadership {
    term: watch::Sender<Option<u64>>,
    is_paused: AtomicBool,
}

/// A guard that keeps the leader from serving until the guard is dropped.
pub(super) struct Paused<'a>(&'a Leadership);

impl Leadership {
    pub(crate) fn new(term: watch::Sender<Option<u64>>) -> Leadership {
        let is_paused = AtomicBool::new(false);
        Leadership { term, is_paused }
    }

    fn publish(&self, term: Option<u64>) {
        // The flag is read under the channel's lock, so that no term is published after a pause has begun.
        self.term.send_if_modified(|published| {
            let term = term.filter(|_| !self.is_paused.load(Ordering::Acquire));
            std::mem::replace(published, term) != term
        });
    }

    /// Stops serving. Returns `None` if there is a pause already.
    pub(super) fn pause(&self) -> Option<Paused<'_>> {
        if self.is_paused.swap(true, Ordering::AcqRel) {
            return None;
        }
        self.publish(None);
        Some(Paused(self))
    }
}

impl Drop for Paused<'_> {
    /// A metaserver that still leads serves again after its next heartbeat.
    fn drop(&mut self) {
        self.0.is_paused.store(false, Ordering::Release);
    }
}

/// Monitors openraft's metrics. It reports a failure of openraft, triggers a snapshot when the log has grown, and
/// publishes when this metaserver gains or loses the leadership.
pub(crate) struct LeadershipMonitor {
    pub(crate) inner: openraft::Raft<Types>,
    pub(crate) growth: Arc<Growth>,
    pub(crate) eligibility: Arc<VoteEligibility>,
    pub(crate) timer: Arc<ElectionTimer>,
    pub(crate) end_at_start: Option<LogId>,
    pub(crate) leads: Arc<Leadership>,
    pub(crate) fatal: Fatal,
    pub(crate) stopped: CancellationToken,
}

impl LeadershipMonitor {
    /// Runs until Raft stops or `stopped` is cancelled.
    pub(crate) async fn run(self) {
        let mut metrics = self.inner.metrics();
        let mut roles = self.inner.server_metrics();
        loop {
            tokio::select! {
                () = self.stopped.cancelled() => break,
                () = self.growth.enough.notified() => {
                    if self.inner.trigger().snapshot().await.is_err() {
                        break;
                    }
                }
                changed = metrics.changed() => {
                    let (state, term, role) = {
                        let now = metrics.borrow_and_update();
                        let serves = is_serving_leader(&now, self.end_at_start, self.timer.quorum_timeout());
                        let term = serves.then_some(now.current_term);
                        (now.running_state.clone(), term, (now.state, now.vote))
                    };
                    match state {
                        Ok(()) if changed.is_ok() => {}
                        Err(error) if !self.stopped.is_cancelled() => {
                            let mut error = failed(error);
                            // Clients retry elsewhere, but for this metaserver its storage has failed.
                            if error.code == Code::Stopping {
                                error.code = Code::Io;
                            }
                            (self.fatal)(&error);
                            break;
                        }
                        Ok(()) | Err(_) => break,
                    }
                    if term.is_some() {
                        match self.eligibility.mark_caught_up() {
                            Ok(true) => self.timer.allow(true),
                            Ok(false) => {}
                            Err(error) => {
                                (self.fatal)(&error);
                                break;
                            }
                        }
                    }
                    self.leads.publish(term);
                    let is_current = {
                        let now = roles.borrow_and_update();
                        (now.state, now.vote) == role
                    };
                    // A leader that does not serve yet checks every update. A change of role ends the pause.
                    if is_current && (term.is_some() || role.0 != ServerState::Leader) {
                        let _ended = tokio::time::timeout(METRICS_PAUSE, roles.changed()).await;
                    }
                }
            }
        }
        self.leads.publish(None);
    }
}

/// Whether this node is the leader and has applied an entry of its own term, and so every earlier committed entry.
/// After a restart openraft may resume its previous term, and the state may hold some entries of that term while others
/// await replay. So the state must also have reached `end_at_start`, the end of the log at startup.
///
/// A partitioned leader never learns of its successor, so it also stops serving when a majority is silent.
pub(crate) fn is_serving_leader(
    metrics: &RaftMetrics<NodeId, BasicNode>,
    end_at_start: Option<LogId>,
    quorum_timeout: Duration,
) -> bool {
    // Two nodes can lead one after the other in the same term, so comparing terms is not enough.
    let is_own = |applied: LogId| applied.leader_id == metrics.vote.leader_id;
    let silence = metrics.millis_since_quorum_ack.map(Duration::from_millis);
    metrics.state == ServerState::Leader
        && metrics.vote.leader_id.node_id == metrics.id
        && metrics.last_applied.is_some_and(is_own)
        && metrics.last_applied >= end_at_start
        && silence.is_some_and(|silence| silence < quorum_timeout)
}

/// The `NotLeader` error that names the current leader, if one is known.
pub(crate) fn redirect(inner: &openraft::Raft<Types>) -> Error {
    let metrics = inner.metrics();
    let metrics = metrics.borrow();
    let leader = metrics.current_leader;
    let node = leader.and_then(|id| {
        metrics
            .membership_config
            .membership()
            .get_node(&id)
            .cloned()
    });
    not_leader(metrics.id, leader, node.as_ref())
}

/// The error for a request that only the leader can serve.
pub(crate) fn not_leader(own: NodeId, leader: Option<NodeId>, node: Option<&BasicNode>) -> Error {
    // A leader that was partitioned or removed still holds its own vote.
    let leader = leader.filter(|id| *id != own).zip(node);
    let leader = leader.map(|(id, node)| Leader {
        id: server_id(id),
        address: node.addr.clone(),
    });
    crate::not_leader(leader.as_ref())
}
