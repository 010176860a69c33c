//! Admission of inbound Raft requests: authenticates and validates each one before openraft sees it.
//!
//! Only members of the group are accepted, identified by their certificates. A metaserver that has no membership yet
//! accepts the peers that it was given at its creation. An unknown leader may have joined while this metaserver was
//! down, so it is accepted if a known member confirms that. A request that violates the Raft protocol is rejected
//! before it reaches the log.

use super::eligibility::Appended;
use crate::transport::transfer::Arriving;
use crate::transport::wire::{RaftCall, RaftReply, RaftRequest, SnapshotAnswer};
use crate::types::{LogId, NodeId, SnapshotMeta, Types, named, node_id, server_id};
use crate::{Consensus, Raft};
use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest};
use openraft::{Snapshot, Vote};
use quarry_common::identity::{PeerName, Role};
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::net::{self, RecvStream, SendStream};
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result, codec};
use std::collections::HashMap;
use std::ops::Deref;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A term further ahead than this is invalid: it would take 136 years at one election per second.
const TERM_AHEAD_MAX: u64 = u32::MAX as u64;

/// The limit on concurrent requests from one member. Replication uses one, barriers and elections a few.
const IN_FLIGHT_MAX: usize = 64;

/// How long the result of a membership query is cached.
const MEMBERSHIP_TTL: Duration = Duration::from_secs(2);

/// How long a member has to answer a membership query.
const MEMBERSHIP_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Cached results of membership queries about unknown metaservers.
#[derive(Default)]
pub(crate) struct MembershipCache(Mutex<HashMap<ServerId, CachedMembership>>);

/// The result of one membership query, and its time.
struct CachedMembership {
    is_member: bool,
    at: Instant,
}

impl MembershipCache {
    fn get(&self, peer: ServerId) -> Option<bool> {
        let cache = lock(&self.0);
        let cached = cache.get(&peer)?;
        (cached.at.elapsed() < MEMBERSHIP_TTL).then_some(cached.is_member)
    }

    /// Stores a result. Returns true if it is newly negative, so that the warning is logged once.
    fn set(&self, peer: ServerId, is_member: bool) -> bool {
        let cached = CachedMembership {
            is_member,
            at: Instant::now(),
        };
        // The map stays small, because a cluster has few metaserver certificates.
        let before = lock(&self.0).insert(peer, cached);
        !is_member && before.is_none_or(|before| before.is_member)
    }
}

impl Raft {
    /// Answers the requests of another metaserver on a stream until it ends.
    ///
    /// # Errors
    /// As [`net::serve`]. A peer that is not a metaserver gets `WrongRole`, and its stream is closed.
    pub async fn serve(
        self: &Arc<Self>,
        peer: &PeerName,
        send: SendStream,
        recv: RecvStream,
    ) -> Result<()> {
        Raft::serve_groups(peer, send, recv, |_| Ok(Arc::clone(self))).await
    }

    /// Like [`Raft::serve`], in a process that is a member of several groups. `find` returns its member of a shard.
    #[doc(hidden)]
    pub async fn serve_groups(
        peer: &PeerName,
        send: SendStream,
        recv: RecvStream,
        find: impl Fn(ShardId) -> Result<Arc<Raft>> + Sync,
    ) -> Result<()> {
        let peer = match metaserver(peer) {
            Ok(peer) => peer,
            Err(error) => {
                net::refuse_stream(send, recv);
                return Err(error);
            }
        };
        let handler = |bytes: Bytes| {
            let request = codec::decode::<RaftRequest>("a request", &bytes);
            let found = request.and_then(|request| Ok((find(request.shard)?, request)));
            async move {
                let answer = match found {
                    Ok((raft, request)) => raft.handle_request(peer, request).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = &answer {
                    tracing::debug!(%peer, %error, "rejected a request from a metaserver");
                }
                codec::encode(&answer).into()
            }
        };
        net::serve(send, recv, IN_FLIGHT_MAX, handler).await
    }

    /// Receives a snapshot from the leader on a dedicated stream, and replies.
    ///
    /// # Errors
    /// The reason why the snapshot was rejected. The sender receives it too.
    pub async fn serve_snapshot(
        &self,
        peer: &PeerName,
        send: SendStream,
        recv: RecvStream,
    ) -> Result<()> {
        Raft::serve_snapshot_of_group(peer, send, recv, |_| Ok(self)).await
    }

    /// Like [`Raft::serve_snapshot`], in a process that is a member of several groups.
    #[doc(hidden)]
    pub async fn serve_snapshot_of_group<R: Deref<Target = Raft>>(
        peer: &PeerName,
        send: SendStream,
        recv: RecvStream,
        find: impl FnOnce(ShardId) -> Result<R>,
    ) -> Result<()> {
        let peer = match metaserver(peer) {
            Ok(peer) => peer,
            Err(error) => {
                net::refuse_stream(send, recv);
                return Err(error);
            }
        };
        let mut arriving = Arriving::begin(send, recv).await?;
        let answer: SnapshotAnswer = match find(arriving.head.shard) {
            Ok(raft) => raft.receive(peer, &mut arriving).await,
            Err(error) => Err(error),
        };
        let outcome = answer.as_ref().map(drop).map_err(Error::clone);
        arriving.answer(&answer).await;
        outcome
    }

    async fn handle_request(&self, peer: ServerId, request: RaftRequest) -> Result<RaftReply> {
        self.check_shard(request.shard)?;
        match request.call {
            RaftCall::Append(request) => self.handle_append(peer, request).await,
            RaftCall::Vote(request) => {
                self.check_member(peer)?;
                check_vote(node_id(peer), self.metrics_now().current_term, &request)?;
                self.eligibility.check_vote(request.last_log_id)?;
                self.timer.wait_for_lease().await;
                let reply = self.inner.vote(request).await.map_err(raft_failed)?;
                if reply.vote_granted {
                    self.timer.handle_voted();
                }
                Ok(RaftReply::Vote(reply))
            }
            RaftCall::WouldVote { end, gone } => {
                self.check_member(peer)?;
                Ok(RaftReply::WouldVote(self.timer.would_vote(end, gone)))
            }
            // No membership check: the caller asks because its own view may be outdated, and the reply holds only ids.
            RaftCall::Members => {
                let metrics = self.metrics_now();
                let nodes = metrics.membership_config.membership().nodes();
                Ok(RaftReply::Members {
                    at: metrics.membership_config.log_id().map(|id| id.index),
                    members: nodes.map(|(id, _)| server_id(*id)).collect(),
                })
            }
            RaftCall::Standing => {
                self.check_member(peer)?;
                Ok(RaftReply::Standing(self.progress()))
            }
            RaftCall::Moved(address) => {
                self.check_member(peer)?;
                self.network.suggest(peer, &address);
                self.move_member(peer, address).await?;
                Ok(RaftReply::Done)
            }
            // No membership check: a damaged metaserver learns from the reply whether it is still a member.
            RaftCall::Report => Ok(RaftReply::Report(Box::new(self.report_to(peer)))),
            RaftCall::ReportWithSyncs => Ok(RaftReply::ReportWithSyncs(
                Box::new(self.report_to(peer)),
                self.network.syncs().report(),
            )),
            RaftCall::Rejections => {
                let (applied, count) = self.machine()?.rejected_commands()?;
                Ok(RaftReply::Rejections(applied, count))
            }
            RaftCall::TakeOver(vote) => {
                self.check_member(peer)?;
                self.take_over(peer, vote).await?;
                Ok(RaftReply::Done)
            }
        }
    }

    async fn handle_append(
        &self,
        peer: ServerId,
        request: AppendEntriesRequest<Types>,
    ) -> Result<RaftReply> {
        self.check_leader(peer).await?;
        let term = self.inner.metrics().borrow().current_term;
        check_append(node_id(peer), term, &request)?;
        self.check_leader_term(peer, &request.vote).await?;
        // Count the contact before the sync too, which may take longer than an election timeout.
        if request.vote >= self.inner.metrics().borrow().vote {
            self.timer.handle_heard();
        }
        let appended = Appended::of(&request);
        let reply = self.inner.append_entries(request).await;
        let reply = reply.map_err(raft_failed)?;
        if !matches!(reply, AppendEntriesResponse::HigherVote(_)) {
            self.timer.handle_heard();
        }
        if reply == AppendEntriesResponse::Success && self.eligibility.handle_appended(&appended)? {
            tracing::info!("the log has caught up: this metaserver can vote");
            self.timer.allow(true);
        }
        Ok(RaftReply::Append(reply))
    }

    async fn receive(&self, peer: ServerId, arriving: &mut Arriving) -> Result<Vote<NodeId>> {
        self.check_shard(arriving.head.shard)?;
        self.check_leader(peer).await?;
        let vote = arriving.head.vote;
        let ours = self.metrics_now().vote;
        check_leaders_vote(node_id(peer), ours.leader_id.term, &vote)?;
        // A vote that is not comparable is rejected too.
        if !vote
            .partial_cmp(&ours)
            .is_some_and(std::cmp::Ordering::is_ge)
        {
            return Ok(ours);
        }
        self.check_leader_term(peer, &vote).await?;
        let mut permit = self.arrivals.begin().await;
        let machine = self.machine()?;
        let copy = machine.receive()?;
        tracing::info!(from = %peer, bytes = arriving.head.len, "receiving a snapshot");
        permit.receive(arriving, &copy).await?;
        let meta: SnapshotMeta = arriving.head.meta.clone();
        // Verify first: once openraft has the snapshot, a bad one would end the process.
        quarry_metaserver_store::blocking(|| machine.check_received(&meta, &copy))?;
        drop(machine);
        let snapshot = Snapshot {
            meta,
            snapshot: Box::new(copy),
        };
        let installed = self.inner.install_full_snapshot(vote, snapshot).await;
        let answer = installed.map_err(crate::group::failed)?;
        tracing::info!(from = %peer, "installed a snapshot");
        Ok(answer.vote)
    }

    fn check_shard(&self, shard: ShardId) -> Result<()> {
        if shard == self.shard {
            Ok(())
        } else {
            Err(Error::new(
                Code::WrongRole,
                format!("this metaserver is not a member of shard {shard}"),
            ))
        }
    }

    fn is_known(&self, peer: ServerId) -> bool {
        if self.is_on_the_way() {
            return self.known().iter().any(|member| member.id == peer);
        }
        let metrics = self.inner.metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        membership.get_node(&node_id(peer)).is_some()
    }

    fn check_member(&self, peer: ServerId) -> Result<()> {
        if self.is_known(peer) { Ok(()) } else { Err(not_a_member(peer)) }
    }

    /// Checks that `peer` may act as the leader.
    async fn check_leader(&self, peer: ServerId) -> Result<()> {
        if self.is_known(peer) {
            return Ok(());
        }
        let is_member = match self.membership_cache.get(peer) {
            Some(confirmed) => confirmed,
            None => {
                let confirmed = self.query_membership(peer).await;
                if self.membership_cache.set(peer, confirmed) {
                    let known = self.others();
                    tracing::warn!(
                        "ignoring metaserver {peer}, which claims to be the leader: none of the \
                         known members {known:?} confirms that it is a member; if all of them \
                         were replaced while this metaserver was down, remove this one and add a \
                         new one"
                    );
                }
                confirmed
            }
        };
        if is_member { Ok(()) } else { Err(not_a_member(peer)) }
    }

    /// Asks the known members whether `peer` joined while this metaserver was down.
    async fn query_membership(&self, peer: ServerId) -> bool {
        let ours = self.members_at();
        let mut asked = tokio::task::JoinSet::new();
        for (known, address) in self.others() {
            let network = self.network.clone();
            let shard = self.shard;
            asked.spawn(async move {
                let call = network.call(
                    shard,
                    known,
                    &address,
                    RaftCall::Members,
                    MEMBERSHIP_QUERY_TIMEOUT,
                );
                call.await.ok()
            });
        }
        while let Some(answer) = asked.join_next().await {
            if let Ok(Some(RaftReply::Members { at, members })) = answer
                && at >= ours
                && members.contains(&peer)
            {
                return true;
            }
        }
        false
    }
}

fn metaserver(peer: &PeerName) -> Result<ServerId> {
    if peer.role != Role::Metaserver {
        let text =
            format!("{peer} may not take part in Raft: a metaserver certificate is required");
        return Err(Error::new(Code::WrongRole, text));
    }
    peer.server_id()
}

fn not_a_member(peer: ServerId) -> Error {
    let text = format!(
        "metaserver {peer} is not a member of this Raft group: if it was removed, stop it; add a \
         new one with 'quarry metaserver add'"
    );
    Error::new(Code::WrongRole, text)
}

fn raft_failed(error: openraft::error::RaftError<NodeId>) -> Error {
    match error {
        openraft::error::RaftError::Fatal(error) => crate::group::failed(error),
        openraft::error::RaftError::APIError(never) => match never {},
    }
}

fn protocol_violation(what: impl std::fmt::Display) -> Error {
    Error::malformed(format!(
        "rejected a message that violates the Raft protocol: {what}"
    ))
}

/// Checks that the candidate requests the vote for itself, in a plausible term.
fn check_vote(peer: NodeId, term: u64, request: &VoteRequest<NodeId>) -> Result<()> {
    check_term(term, &request.vote)?;
    let vote = request.vote;
    if vote.committed || vote.leader_id.node_id != peer {
        return Err(protocol_violation(format_args!(
            "node {peer} requests a vote as {vote}"
        )));
    }
    match request.last_log_id {
        Some(last) if last.leader_id >= vote.leader_id => Err(protocol_violation(format_args!(
            "candidate {vote} has a log that ends at {last}"
        ))),
        _ => Ok(()),
    }
}

/// Checks that the sender is the elected leader that its vote names.
fn check_leaders_vote(peer: NodeId, term: u64, vote: &Vote<NodeId>) -> Result<()> {
    check_term(term, vote)?;
    if vote.committed && vote.leader_id.node_id == peer {
        Ok(())
    } else {
        Err(protocol_violation(format_args!(
            "node {peer} claims to lead as {vote}"
        )))
    }
}

fn check_term(ours: u64, vote: &Vote<NodeId>) -> Result<()> {
    let term = vote.leader_id.term;
    if term > ours.saturating_add(TERM_AHEAD_MAX) {
        Err(protocol_violation(format_args!(
            "term {term} is too far ahead of the current term {ours}"
        )))
    } else {
        Ok(())
    }
}

/// Checks that the entries have no gaps, are ordered by leader, and come from no leader later than the sender.
fn check_append(peer: NodeId, term: u64, request: &AppendEntriesRequest<Types>) -> Result<()> {
    check_leaders_vote(peer, term, &request.vote)?;
    let leader = request.vote.leader_id;
    let mut before: Option<LogId> = request.prev_log_id;
    for entry in &request.entries {
        let next = match before {
            Some(before) => before.index.checked_add(1),
            None => Some(0),
        };
        let in_order = before.is_none_or(|before| before.leader_id <= entry.log_id.leader_id);
        if Some(entry.log_id.index) != next || !in_order {
            return Err(protocol_violation(format_args!(
                "{} cannot follow {}",
                named(Some(entry.log_id)),
                named(before)
            )));
        }
        before = Some(entry.log_id);
    }
    // A leader's log holds only its own entries and those of earlier leaders.
    for id in before.iter().chain(&request.leader_commit) {
        if id.leader_id > leader {
            return Err(protocol_violation(format_args!(
                "entry {id} is newer than its sender, leader {leader}"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LogEntry;
    use openraft::{CommittedLeaderId, EntryPayload};

    fn id(term: u64, node: NodeId, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term, node), index)
    }

    fn append(prev: Option<LogId>, entries: &[LogId]) -> AppendEntriesRequest<Types> {
        let entry = |log_id: &LogId| LogEntry {
            log_id: *log_id,
            payload: EntryPayload::Blank,
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(5, 2),
            prev_log_id: prev,
            entries: entries.iter().map(entry).collect(),
            leader_commit: None,
        }
    }

    #[test]
    fn valid_entries_are_accepted() {
        for (prev, entries) in [
            (None, vec![id(0, 0, 0), id(1, 1, 1), id(5, 2, 2)]),
            (Some(id(4, 3, 7)), vec![id(4, 3, 8), id(5, 2, 9)]),
            (Some(id(4, 3, 7)), vec![]),
            (None, vec![]),
        ] {
            assert_eq!(check_append(2, 5, &append(prev, &entries)), Ok(()));
        }
    }

    #[test]
    fn gaps_reversals_and_entries_of_later_leaders_are_refused() {
        for (prev, entries) in [
            (None, vec![id(1, 1, 1)]),
            (Some(id(4, 3, 7)), vec![id(4, 3, 9)]),
            (Some(id(4, 3, 7)), vec![id(4, 3, 7)]),
            (Some(id(4, 3, 7)), vec![id(4, 3, 8), id(4, 3, 10)]),
            (Some(id(4, 3, 7)), vec![id(3, 3, 8)]),
            (Some(id(4, 3, 7)), vec![id(6, 2, 8)]),
            (Some(id(4, 3, u64::MAX)), vec![id(4, 3, 0)]),
            (Some(id(9, 2, 7)), vec![]),
        ] {
            let refused = check_append(2, 5, &append(prev, &entries)).unwrap_err();
            assert_eq!(refused.code, Code::Malformed, "{prev:?} {entries:?}");
        }
        let mut ahead = append(None, &[]);
        ahead.leader_commit = Some(id(6, 1, 3));
        assert!(check_append(2, 5, &ahead).is_err());
    }

    #[test]
    fn impersonation_and_implausible_terms_are_refused() {
        let mut request = append(None, &[]);
        assert!(check_append(3, 5, &request).is_err(), "another's vote");
        request.vote = Vote::new(5, 2);
        assert!(check_append(2, 5, &request).is_err(), "not elected");
        request.vote = Vote::new_committed(u64::MAX, 2);
        assert!(check_append(2, 5, &request).is_err());

        let asks = |vote, last| VoteRequest::new(vote, last);
        let last = Some(id(5, 2, 9));
        assert_eq!(check_vote(3, 5, &asks(Vote::new(6, 3), last)), Ok(()));
        for (vote, last) in [
            (Vote::new(6, 1), last),
            (Vote::new_committed(6, 3), last),
            (Vote::new(u64::MAX, 3), last),
            (Vote::new(6, 3), Some(id(7, 1, 9))),
        ] {
            assert!(check_vote(3, 5, &asks(vote, last)).is_err(), "{vote}");
        }
    }
}
