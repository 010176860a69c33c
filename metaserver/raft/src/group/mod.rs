//! This metaserver's member of a Raft group: openraft combined with the log, state machine, batcher and read barrier.

mod consensus;
mod options;
mod proposals;
mod start;

pub use options::RaftOptions;

use crate::Network;
use crate::acknowledged::Acknowledged;
use crate::barrier::Barrier;
use crate::batcher::Batcher;
use crate::election::{
    ElectionTimer, Leadership, MembershipCache, Peers, TermRecovery, VoteEligibility,
};
use crate::log::Growth;
use crate::machine::StateMachine;
use crate::retention::Retention;
use crate::transport::transfer::Arrivals;
use crate::types::{LogId, NodeId, Types, node_id};
use openraft::error::{InitializeError, RaftError};
use openraft::{BasicNode, RaftMetrics};
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::blocking;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

type Inner = openraft::Raft<Types>;

/// A running member of a Raft group.
pub struct Raft {
    pub(crate) inner: Inner,
    pub(crate) network: Network,
    pub(crate) shard: ShardId,
    pub(crate) seed_peers: BTreeMap<ServerId, String>,
    pub(crate) eligibility: Arc<VoteEligibility>,
    pub(crate) membership_cache: MembershipCache,
    /// Held during a membership change that this metaserver leads.
    pub(crate) changing_members: tokio::sync::Mutex<()>,
    pub(crate) term_recovery: TermRecovery,
    pub(crate) timer: Arc<ElectionTimer>,
    pub(crate) arrivals: Arrivals,
    pub(crate) retention: Arc<Retention>,
    pub(crate) acknowledged: Arc<Acknowledged>,
    pub(crate) peers: Peers,
    pub(crate) leadership: Weak<Leadership>,
    /// The term in which this metaserver leads, while it does.
    leading: watch::Receiver<Option<u64>>,
    /// `None` after `stop`.
    batcher: Mutex<Option<Arc<Batcher>>>,
    barrier: Barrier,
    growth: Arc<Growth>,
    pub(crate) server: ServerId,
    /// The last entry of the log when it was opened.
    end_at_start: Option<LogId>,
    stopped: CancellationToken,
    /// `None` after `stop`.
    machine: Mutex<Option<StateMachine>>,
    /// Closes when openraft's tasks have released the log and the state. `None` after `stop`.
    closed: Mutex<Option<mpsc::Receiver<()>>>,
}

impl Raft {
    /// Bootstraps a group of `members`, which include this metaserver. The others wait to be contacted. Fails with
    /// `Exists` if this metaserver already belongs to a group.
    pub async fn init(&self, members: &[(ServerId, String)]) -> Result<()> {
        let members: BTreeMap<NodeId, BasicNode> = members
            .iter()
            .map(|(id, address)| (node_id(*id), BasicNode::new(address)))
            .collect();
        self.inner
            .initialize(members)
            .await
            .map_err(|error| match error {
                RaftError::APIError(InitializeError::NotAllowed(_)) => Error::new(
                    Code::Exists,
                    format!(
                        "cannot initialize metaserver {}: it already belongs to a Raft group",
                        self.server
                    ),
                ),
                RaftError::APIError(error) => {
                    Error::bug(format!("cannot initialize the Raft group: {error}"))
                }
                RaftError::Fatal(error) => failed(error),
            })?;
        // The founder has no entries to catch up with.
        self.timer.allow(true);
        Ok(())
    }

    /// Whether this metaserver is a member of a group, or has been asked for a vote by one.
    pub async fn is_initialised(&self) -> Result<bool> {
        self.inner.is_initialized().await.map_err(failed)
    }

    /// Like `is_alone`, but queries openraft's core task, so it is correct even before the first metrics. False during
    /// a rebuild.
    pub async fn is_sole_voter(&self) -> Result<bool> {
        let is_sole_voter = is_sole_voter(&self.inner, node_id(self.server)).await?;
        Ok(is_sole_voter && !self.is_rebuilding())
    }

    /// Whether this member has lost entries and has not caught up yet. The members in its log may be outdated.
    #[doc(hidden)]
    pub fn is_rebuilding(&self) -> bool {
        self.eligibility.has_lost_entries()
    }

    /// A copy of openraft's current metrics.
    pub(crate) fn metrics_now(&self) -> RaftMetrics<NodeId, BasicNode> {
        self.inner.metrics().borrow().clone()
    }

    /// Whether this metaserver is the only voter. No other leader can exist then: only this metaserver can add a voter,
    /// and that voter can lead without it only after two more membership changes, which this metaserver has seen by
    /// then.
    #[doc(hidden)]
    pub fn is_alone(&self) -> bool {
        let metrics = self.inner.metrics();
        let metrics = metrics.borrow();
        let mut voters = metrics.membership_config.membership().voter_ids();
        voters.next() == Some(node_id(self.server)) && voters.next().is_none()
    }

    /// The state machine.
    ///
    /// # Errors
    /// `Stopping`.
    pub(crate) fn machine(&self) -> Result<StateMachine> {
        let machine = lock(&self.machine);
        machine.clone().ok_or_else(stopping)
    }

    /// Returns when this metaserver can serve as the leader; `Unreachable` after `timeout`.
    pub async fn wait_until_leading(&self, timeout: Duration) -> Result<()> {
        let mut leading = self.leading.clone();
        let leads = leading.wait_for(Option::is_some);
        match tokio::time::timeout(timeout, leads).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(stopping()),
            Err(_) => Err(Error::new(
                Code::Unreachable,
                format!(
                    "metaserver {} did not become the leader within {timeout:?}",
                    self.server
                ),
            )),
        }
    }

    async fn make_snapshot(&self) -> Result<()> {
        let wanted = self.inner.metrics().borrow().last_applied;
        let mut metrics = self.inner.metrics();
        loop {
            if metrics.borrow_and_update().snapshot >= wanted {
                return self.retention.purge().await;
            }
            // The trigger is repeated, because it is ignored while an older snapshot is being built.
            self.inner.trigger().snapshot().await.map_err(failed)?;
            let built = metrics.wait_for(|now| now.snapshot >= wanted);
            if let Ok(Err(_)) = tokio::time::timeout(Duration::from_secs(1), built).await {
                return Err(stopping());
            }
        }
    }

    /// Stops after a failure of the storage, without writing the state.
    #[doc(hidden)]
    pub async fn halt(&self) -> Result<()> {
        take(&self.machine);
        self.shut_down().await
    }

    async fn shut_down(&self) -> Result<()> {
        self.stopped.cancel();
        take(&self.batcher);
        let joined = self.inner.shutdown().await;
        joined.map_err(|error| Error::bug(format!("Raft panicked: {error}")))?;
        if let Some(machine) = take(&self.machine) {
            blocking(|| machine.flush())?;
        }
        let closed = take(&self.closed);
        if let Some(mut closed) = closed {
            // Nothing is ever sent.
            closed.recv().await;
        }
        Ok(())
    }
}

fn take<T>(mutex: &Mutex<Option<T>>) -> Option<T> {
    lock(mutex).take()
}

async fn is_sole_voter(inner: &Inner, own: NodeId) -> Result<bool> {
    let asked = inner.with_raft_state(move |state| {
        let members = state.membership_state.effective().membership();
        members.voter_ids().eq([own])
    });
    asked.await.map_err(failed)
}

pub(crate) fn failed(error: openraft::error::Fatal<NodeId>) -> Error {
    match error {
        openraft::error::Fatal::Stopped => stopping(),
        openraft::error::Fatal::Panicked => Error::bug("Raft panicked"),
        // The metaserver restarts, so its clients should retry.
        openraft::error::Fatal::StorageError(error) => Error::new(
            Code::Stopping,
            format!("Raft stopped after a fatal error: {error}"),
        )
        .with_source(error),
    }
}

pub(crate) fn stopping() -> Error {
    Error::new(
        Code::Stopping,
        "this metaserver is stopping: the request may or may not have been applied",
    )
}
