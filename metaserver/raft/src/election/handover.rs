//! Transfers the leadership to another voter.
//!
//! The leader stops serving, waits until the successor has its whole log, and steps down by giving it the vote of the
//! next term. The successor then waits for the vote lease, as after a failure, and campaigns without a pre-vote. So the
//! last cache lease of the old leader ends no later than a new leader assumes. If any step fails, an ordinary election
//! follows.

use super::leadership::redirect;
use crate::group::stopping;
use crate::members::unknown;
use crate::transport::wire::{RaftCall, RaftReply};
use crate::types::{NodeId, node_id};
use crate::{Consensus, Raft};
use openraft::Vote;
use openraft::raft::VoteRequest;
use quarry_common::ids::ServerId;
use quarry_common::{Code, Error, Result};
use std::time::{Duration, Instant};

/// How long the successor has to report its progress.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A successor that has more entries than this left to apply would lengthen the pause.
const LAG_MAX: u64 = 1_000;

/// The interval at which the leader checks whether the successor has its whole log.
const CHECK_EVERY: Duration = Duration::from_millis(5);

/// Added to the lease, for the old leader's last heartbeats to the other voters.
const LEASE_MARGIN: Duration = Duration::from_millis(20);

impl Raft {
    /// See [`Consensus::transfer_leader`].
    pub(crate) async fn hand_over(&self, to: ServerId) -> Result<()> {
        let vote = self.metrics_now().vote;
        if !self.is_leader() {
            return Err(redirect(&self.inner));
        }
        if to == self.server {
            return Ok(());
        }
        let address = self.check_successor(to).await?;
        let leadership = self.leadership.upgrade().ok_or_else(stopping)?;
        let _paused = leadership
            .pause()
            .ok_or_else(|| refused(to, "another transfer is in progress"))?;
        self.step_down(vote, to).await?;
        tracing::info!(metaserver = %to, "stepped down to transfer the leadership");
        let call = RaftCall::TakeOver(vote);
        let timeout = self.handover_timeout();
        let asked = self.network.call(self.shard, to, &address, call, timeout);
        if let Err(error) = asked.await {
            tracing::warn!(metaserver = %to, %error, "the successor did not confirm the transfer");
        }
        Ok(())
    }

    fn handover_timeout(&self) -> Duration {
        self.timer.timing.append_timeout() + self.network.syncs().contact_slack()
    }

    /// Checks that `to` can lead at once, and returns its address.
    async fn check_successor(&self, to: ServerId) -> Result<String> {
        let mut members = self.members().into_iter();
        let member = members.find(|member| member.id == to);
        let member = member.ok_or_else(|| unknown(to))?;
        let last = self.metrics_now().last_log_index.unwrap_or(0);
        let call = RaftCall::Report;
        let asked = self
            .network
            .call(self.shard, to, &member.address, call, REPORT_TIMEOUT);
        let progress = match asked.await {
            Ok(RaftReply::Report(report)) => report.progress,
            Err(error) if error.code == Code::NotSupported => return Err(error),
            Err(error) if error.code == Code::Busy => return Err(refused(to, &error.text)),
            _ => return Err(refused(to, "it is not responding")),
        };
        let lag = last.saturating_sub(progress.applied.unwrap_or(0));
        if !member.votes || progress.is_new || lag > LAG_MAX {
            return Err(refused(to, "it has not caught up yet"));
        }
        let slow = self.slow_disks();
        if slow.contains_key(&to) && !slow.contains_key(&self.server) {
            return Err(refused(to, "its disk is slow"));
        }
        Ok(member.address)
    }

    /// Ends the leadership of `vote` as soon as `to` has the whole log.
    async fn step_down(&self, vote: Vote<NodeId>, to: ServerId) -> Result<()> {
        let until = Instant::now() + self.handover_timeout();
        let next = Vote::new(vote.leader_id.term + 1, node_id(to));
        while Instant::now() < until {
            let metrics = self.metrics_now();
            let Some(replication) = metrics.replication.filter(|_| metrics.vote == vote) else {
                return Err(redirect(&self.inner));
            };
            // openraft grants the vote only if no entry follows the one that the successor has acknowledged.
            let matched = replication.get(&node_id(to)).copied().flatten();
            let reply = self.inner.vote(VoteRequest::new(next, matched)).await;
            if reply.map_err(|_| stopping())?.vote_granted {
                return Ok(());
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
        Err(refused(to, "it did not receive the newest entries in time"))
    }

    /// Succeeds `peer`, which led with `vote` and has stepped down.
    pub(super) async fn take_over(&self, peer: ServerId, vote: Vote<NodeId>) -> Result<()> {
        // Counted from now: the old leader may have confirmed a read with other members after its last message here.
        tokio::time::sleep(self.timer.timing.vote_lease() + LEASE_MARGIN).await;
        let is_current = vote.leader_id.node_id == node_id(peer) && self.metrics_now().vote == vote;
        if !is_current || self.eligibility.is_new() {
            return Err(refused(self.server, "the group has changed meanwhile"));
        }
        self.timer.campaign().await;
        Ok(())
    }
}

fn refused(to: ServerId, why: &str) -> Error {
    let text = format!(
        "cannot transfer the leadership to metaserver {to}: {why}; 'quarry metaserver status' \
         shows the metaservers"
    );
    Error::new(Code::Busy, text)
}
