//! Implements [`Consensus`] for a running member.

use super::{Raft, stopping};
use crate::election::is_serving_leader;
use crate::members::members_of;
use crate::types::{Pending, server_id};
use crate::{Consensus, GroupMember, Leader, Metrics, Origin};
use bytes::Bytes;
use quarry_common::ids::ServerId;
use quarry_common::sync::lock;
use quarry_common::wire::meta::RaftProgress;
use rand::seq::IndexedRandom;
use tokio::sync::watch;

impl Consensus for Raft {
    fn propose(&self, command: Bytes) -> Pending<'_, Bytes> {
        self.propose_from(None, command)
    }

    fn propose_from(&self, origin: Option<Origin>, command: Bytes) -> Pending<'_, Bytes> {
        let batcher = lock(&self.batcher).clone();
        Box::pin(async move { batcher.ok_or_else(stopping)?.propose(origin, command).await })
    }

    fn read_barrier(&self) -> Pending<'_, ()> {
        if self.stopped.is_cancelled() {
            return Box::pin(std::future::ready(Err(stopping())));
        }
        // A sole voter cannot be deposed, and replies only after applying, so a read need not wait behind a sync.
        if self.is_alone() && self.is_leader() {
            return Box::pin(std::future::ready(Ok(())));
        }
        Box::pin(self.barrier.wait())
    }

    fn leader(&self) -> Option<Leader> {
        // A removed member no longer hears from leaders. It names a random member, which redirects the client again.
        let others = self.left_to();
        if let Some(other) = others.choose(&mut rand::rng()) {
            return Some(other.clone());
        }
        let metrics = self.metrics_now();
        let id = metrics.current_leader?;
        if id == metrics.id
            && !is_serving_leader(&metrics, self.end_at_start, self.timer.quorum_timeout())
        {
            return None;
        }
        let node = metrics.membership_config.membership().get_node(&id)?;
        Some(Leader {
            id: server_id(id),
            address: node.addr.clone(),
        })
    }

    fn is_leader_silent(&self) -> bool {
        self.left_to().is_empty() && self.timer.is_leader_silent()
    }

    fn election_obstacle(&self) -> Option<String> {
        self.timer.obstacle().or_else(|| self.unfit_members())
    }

    fn warnings(&self) -> Vec<String> {
        self.member_warnings()
    }

    fn transfer_leader(&self, to: ServerId) -> Pending<'_, ()> {
        Box::pin(self.hand_over(to))
    }

    fn leading(&self) -> watch::Receiver<Option<u64>> {
        self.leading.clone()
    }

    fn members(&self) -> Vec<GroupMember> {
        members_of(&self.metrics_now().membership_config)
    }

    fn members_at(&self) -> Option<u64> {
        let metrics = self.metrics_now();
        metrics.membership_config.log_id().map(|id| id.index)
    }

    fn add_member(&self, id: ServerId, address: String) -> Pending<'_, ()> {
        Box::pin(self.add(id, address))
    }

    fn announce<'a>(&'a self, address: &'a str) -> Pending<'a, ()> {
        Box::pin(self.announce_address(address))
    }

    fn remove_member(&self, id: ServerId) -> Pending<'_, ()> {
        Box::pin(self.remove(id))
    }

    fn settle_members(&self) -> Pending<'_, ()> {
        Box::pin(self.settle())
    }

    fn standings(&self) -> Pending<'_, Vec<(ServerId, RaftProgress)>> {
        Box::pin(async { Ok(self.ask_progress().await) })
    }

    fn is_leader(&self) -> bool {
        self.leading.borrow().is_some()
    }

    fn snapshot(&self) -> Pending<'_, ()> {
        Box::pin(self.make_snapshot())
    }

    fn stop(&self) -> Pending<'_, ()> {
        Box::pin(self.shut_down())
    }

    fn metrics(&self) -> Metrics {
        let metrics = self.inner.metrics();
        let metrics = metrics.borrow();
        Metrics {
            term: metrics.current_term,
            leader: metrics.current_leader.map(server_id),
            is_leader: is_serving_leader(&metrics, self.end_at_start, self.timer.quorum_timeout()),
            last_log: metrics.last_log_index,
            applied: metrics.last_applied.map(|id| id.index),
            snapshot: metrics.snapshot.map(|id| id.index),
            purged: metrics.purged.map(|id| id.index),
            log_len: self.growth.len(),
        }
    }
}
