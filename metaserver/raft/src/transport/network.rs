//! Outbound connections to the other members of a Raft group. Small requests share one long-lived stream per member.
//! Entries have another, and each snapshot has its own.

use super::appender::Appender;
use super::commit_pacer::{CommitPacer, Pace};
use super::transfer;
use super::wire::{RaftCall, RaftReply, RaftRequest};
use crate::acknowledged::Acknowledged;
use crate::election::Appended;
use crate::pipeline::Pipeline;
use crate::sync_times::SyncTimes;
use crate::timing::Timing;
use crate::types::{LogId, NodeId, Types, server_id};
use openraft::error::{
    Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, EntryPayload, OptionalSend, Vote};
use quarry_common::identity::PeerName;
use quarry_common::ids::{ClusterId, ServerId, ShardId};
use quarry_common::net::{Dial, Endpoint, Peer, Peers, StreamType};
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result, codec};
use std::collections::HashMap;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The limit on the bytes of one append request: enough to amortize a sync. A longer entry is sent alone.
const APPEND_LEN_MAX: usize = 1 << 20;

/// Pause before a member that could not be reached is tried again.
const BACK_OFF: Duration = Duration::from_millis(100);

/// A follower that a commit did not need rests for the time of this many commits, up to a limit. That keeps
/// it within a few dozen entries of the leader, on any hardware.
const REST_FACTOR: u32 = 12;
const REST_MAX: Duration = Duration::from_millis(10);

/// The connections to the other members, shared by the whole group. Cheap to clone.
#[derive(Clone)]
pub struct Network {
    /// `None` for a group of one.
    link: Option<Arc<Link>>,
    timing: Timing,
    syncs: Arc<SyncTimes>,
}

struct Link {
    dial: Dial,
    cluster: ClusterId,
    /// The members whose replies have been late.
    late: Mutex<HashMap<ServerId, Late>>,
}

/// The number of datagrams received from a member when its reply was late, and since when that number has not changed.
struct Late {
    datagrams: u64,
    since: Instant,
}

impl Network {
    /// A network that reaches no other member, for a group of one.
    pub fn none() -> Network {
        Network {
            link: None,
            timing: Timing::default(),
            syncs: Arc::default(),
        }
    }

    /// Connects from a metaserver's endpoint, with its identity.
    pub fn over(endpoint: Endpoint) -> Network {
        let cluster = endpoint.identity().name().cluster;
        Network {
            link: Some(Arc::new(Link {
                dial: Peers::with_stream(endpoint, StreamType::Raft).into(),
                cluster,
                late: Mutex::default(),
            })),
            timing: Timing::default(),
            syncs: Arc::default(),
        }
    }

    /// A network that shares these connections but has other timeouts.
    pub(crate) fn with_timing(&self, timing: Timing, syncs: Arc<SyncTimes>) -> Network {
        Network {
            link: self.link.clone(),
            timing,
            syncs,
        }
    }

    pub(crate) fn timing(&self) -> Timing {
        self.timing
    }

    pub(crate) fn syncs(&self) -> &SyncTimes {
        &self.syncs
    }

    /// Adds an address at which a member is tried when it does not answer at the one in the log.
    #[doc(hidden)]
    pub fn suggest(&self, member: ServerId, address: &str) {
        if let Some(link) = &self.link {
            link.dial.suggest(&link.name(member), address);
        }
    }

    /// The member, connected. Cancel-safe: the lookup and the handshake continue.
    pub(crate) async fn peer(&self, to: ServerId, address: &str) -> Result<Peer> {
        let Some(link) = &self.link else {
            let text = format!("cannot reach metaserver {to}: this metaserver has no network");
            return Err(Error::new(Code::Unreachable, text));
        };
        link.dial.get(&link.name(to), address).await
    }

    /// Connects in the background to a member that has never been reached. Followers do not talk to each other until an
    /// election, which must not depend on DNS.
    pub(crate) fn introduce(&self, to: ServerId, address: &str) {
        if let (Some(link), None) = (&self.link, self.last_address(to)) {
            link.dial.preconnect(&link.name(to), address);
        }
    }

    /// Whether a process other than this one proves at `address` that it is the member `own`.
    pub(crate) async fn finds_twin(&self, own: ServerId, address: &str) -> bool {
        let Some(link) = &self.link else { return false };
        let found = link.dial.anew(&link.name(own), address).await;
        found.is_ok_and(|found| {
            found
                .peer_process()
                .is_some_and(|process| process != link.dial.endpoint().process())
        })
    }

    /// The address at which a member was last reached.
    pub(crate) fn last_address(&self, to: ServerId) -> Option<SocketAddr> {
        let link = self.link.as_ref()?;
        link.dial.last_address(&link.name(to))
    }

    /// The round trip to a member, if it is connected.
    pub(crate) fn round_trip(&self, to: ServerId) -> Option<Duration> {
        let link = self.link.as_ref()?;
        Some(link.dial.connected(&link.name(to))?.round_trip())
    }

    /// Sends a request to a member. It has `timeout` to answer, plus an allowance for its distance. Cancel-safe; the
    /// member may act on the request.
    pub(crate) async fn call(
        &self,
        shard: ShardId,
        to: ServerId,
        address: &str,
        call: RaftCall,
        timeout: Duration,
    ) -> Result<RaftReply> {
        let Ok(peer) = tokio::time::timeout(timeout, self.peer(to, address)).await else {
            let text = format!("metaserver {to} at {address} did not answer within {timeout:?}");
            return Err(Error::new(Code::Disconnected, text));
        };
        let peer = peer?;
        if peer.connection.revision() < call.revision() {
            let text = format!(
                "metaserver {to} runs quarry {}, which does not support this request: upgrade it first",
                peer.connection.peer_build().version
            );
            return Err(Error::new(Code::NotSupported, text));
        }
        let timeout = timeout + self.timing.allowance(peer.round_trip());
        let request = codec::encode(&RaftRequest { shard, call });
        let answer = peer.requests.call(request.into(), timeout).await;
        if let (Err(error), Some(link)) = (&answer, &self.link)
            && error.code == Code::Disconnected
        {
            link.handle_late(to, &peer, self.timing.quorum_timeout());
        }
        codec::decode::<Result<RaftReply>>("a metaserver's reply", &answer?)?
    }
}

impl Link {
    fn name(&self, member: ServerId) -> PeerName {
        PeerName::metaserver(self.cluster, member)
    }

    /// Detects a one-way partition. If a member sends no datagram for `deaf_after` after a late reply, not even an
    /// acknowledgement, its packets do not reach this metaserver. It may still receive ours, and would then follow a
    /// leader that cannot commit anything until the connection times out, many election timeouts later. So the
    /// connection is closed, and a new one needs both directions to work.
    fn handle_late(&self, to: ServerId, peer: &Peer, deaf_after: Duration) {
        let mut late = lock(&self.late);
        if peer.is_closed() {
            late.remove(&to);
            return;
        }
        let datagrams = peer.connection.stats().udp_rx.datagrams;
        match late.get(&to).filter(|late| late.datagrams == datagrams) {
            Some(Late { since, .. }) if since.elapsed() >= deaf_after => {
                tracing::warn!(metaserver = %to, "the metaserver has stopped sending packets: closing the connection");
                peer.connection.close("no packets received from you");
                late.remove(&to);
            }
            Some(_) => {}
            None => {
                let since = Instant::now();
                late.insert(to, Late { datagrams, since });
            }
        }
    }
}

/// Makes [`Member`]s for openraft.
pub(crate) struct Members {
    network: Network,
    shard: ShardId,
    /// This member's id.
    own: NodeId,
    acknowledged: Arc<Acknowledged>,
    pipeline: Arc<Pipeline>,
}

impl Members {
    /// Creates the clients of member `own`, which record the others' progress in `acknowledged`.
    pub(crate) fn new(
        network: Network,
        shard: ShardId,
        own: NodeId,
        acknowledged: Arc<Acknowledged>,
        pipeline: Arc<Pipeline>,
    ) -> Members {
        Members {
            network,
            shard,
            own,
            acknowledged,
            pipeline,
        }
    }
}

/// The RPC client for one other member.
pub(crate) struct Member {
    network: Network,
    shard: ShardId,
    own: NodeId,
    node: NodeId,
    address: String,
    appender: Appender,
    pacer: CommitPacer,
    acknowledged: Arc<Acknowledged>,
    pipeline: Arc<Pipeline>,
}

impl RaftNetworkFactory<Types> for Members {
    type Network = Member;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> Member {
        Member {
            network: self.network.clone(),
            shard: self.shard,
            own: self.own,
            node: target,
            address: node.addr.clone(),
            appender: Appender::new(
                self.network.clone(),
                self.shard,
                server_id(target),
                node.addr.clone(),
                Arc::clone(&self.pipeline),
            ),
            pacer: CommitPacer::new(self.network.timing().commit_interval()),
            acknowledged: Arc::clone(&self.acknowledged),
            pipeline: Arc::clone(&self.pipeline),
        }
    }
}

impl Member {
    async fn call(&self, call: RaftCall, timeout: Duration) -> Result<RaftReply> {
        let to = server_id(self.node);
        self.network
            .call(self.shard, to, &self.address, call, timeout)
            .await
    }

    /// Converts an error. openraft retries a timeout at once, and backs off after the others.
    fn failed(
        &self,
        error: Error,
        action: RPCTypes,
        timeout: Duration,
    ) -> RPCError<NodeId, BasicNode, RaftError<NodeId>> {
        match error.code {
            Code::Disconnected => RPCError::Timeout(Timeout {
                action,
                id: self.own,
                target: self.node,
                timeout,
            }),
            _ => RPCError::Unreachable(Unreachable::new(&error)),
        }
    }
}

pub(crate) fn unexpected_reply() -> Error {
    Error::malformed("a metaserver sent an unexpected reply")
}

/// Truncates the entries to the number in flight, or else to fit one request. If any were dropped, returns the id of the
/// last one kept.
fn cut(request: &mut AppendEntriesRequest<Types>, in_flight: Option<usize>) -> Option<LogId> {
    let mut len = 0;
    let fitting = request.entries.iter().take_while(|entry| {
        len += match &entry.payload {
            EntryPayload::Normal(bytes) => bytes.len(),
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        };
        len <= APPEND_LEN_MAX
    });
    let count = in_flight.unwrap_or_else(|| fitting.count().max(1));
    if count >= request.entries.len() {
        return None;
    }
    request.entries.truncate(count);
    request.entries.last().map(|last| last.log_id)
}

impl RaftNetwork<Types> for Member {
    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RPCError<NodeId, BasicNode, RaftError<NodeId>>> {
        let in_flight = self.appender.resume(&request);
        let cut_after = cut(&mut request, in_flight);
        let may_rest = !request.entries.is_empty()
            && cut_after.is_none()
            && Appended::of(&request).has_all_committed();
        let (leader, before) = (request.vote, request.prev_log_id);
        let last = request.entries.last().map(|entry| entry.log_id).or(before);
        let timeout = option.hard_ttl();
        let commit = request.leader_commit;
        let now = Instant::now();
        let pace = self.pacer.pace(&request, now);
        match pace {
            Pace::Skip => {
                self.acknowledged.note_commit(self.node, leader, commit);
                return Ok(AppendEntriesResponse::Success);
            }
            // Send no index rather than an older one, which a follower with a new log would take as proof that it has
            // caught up.
            Pace::Withhold => request.leader_commit = None,
            Pace::Announce | Pace::CatchUp => {}
        }
        let reply = self.appender.append(request).await;
        let is_success = matches!(reply, Ok(AppendEntriesResponse::Success));
        // Entries that were in flight already did not carry this commit index.
        let sent = in_flight.map_or(pace, |_| Pace::Withhold);
        self.pacer.handle_reply(sent, now, is_success);
        let matched = match &reply {
            Ok(AppendEntriesResponse::Success) => last,
            Ok(AppendEntriesResponse::PartialSuccess(matched)) => *matched,
            _ => None,
        };
        // Decided before this reply is noted, so that two followers never rest on account of each other.
        let is_spare = may_rest
            && now.elapsed() < REST_MAX
            && matched.is_some_and(|matched| {
                is_success && self.acknowledged.has_majority(leader, matched)
            });
        self.acknowledged.note(self.node, leader, matched);
        self.acknowledged.note_commit(self.node, leader, commit);
        if is_spare {
            // No client waits for this follower. The entries of the pause will share one message and one sync.
            let pause = self.pipeline.commit_time() * REST_FACTOR;
            tokio::time::sleep(pause.min(REST_MAX)).await;
        }
        // An announcement that is due needs an ordinary request. A follower that is catching up cannot stand for
        // election, so its log must not get ahead of the leader's.
        if is_success
            && sent == pace
            && pace != Pace::CatchUp
            && let Some(last) = last
        {
            self.appender.expect_after(leader, last);
        }
        match (reply, cut_after) {
            (Ok(AppendEntriesResponse::Success), Some(last)) => {
                Ok(AppendEntriesResponse::PartialSuccess(Some(last)))
            }
            // The follower has lost an entry that it acknowledged. openraft assumes that this cannot happen, and ends
            // the process. Its feature `loosen-follower-log-revert` is unsafe: it drops the acknowledgement without
            // sorting the members again, and in a group of five may then count that follower for entries that it never
            // had. A new leader starts without acknowledgements, so this one steps down by reporting a higher vote in
            // the follower's name. The follower itself does not campaign until its log has caught up.
            (Ok(AppendEntriesResponse::Conflict), _)
                if self.acknowledged.is_lost(self.node, leader, before) =>
            {
                tracing::warn!(
                    metaserver = self.node,
                    "a follower has lost part of its log: stepping down so that a new leader resends it"
                );
                let next = leader.leader_id.term.saturating_add(1);
                Ok(AppendEntriesResponse::HigherVote(Vote::new(
                    next, self.node,
                )))
            }
            (Ok(reply), _) => Ok(reply),
            (Err(error), _) => Err(self.failed(error, RPCTypes::AppendEntries, timeout)),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<NodeId>,
        option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RPCError<NodeId, BasicNode, RaftError<NodeId>>> {
        let timeout = option.hard_ttl();
        let reply = match self.call(RaftCall::Vote(request), timeout).await {
            Ok(RaftReply::Vote(reply)) => Ok(reply),
            Ok(_) => Err(unexpected_reply()),
            Err(error) => Err(error),
        };
        reply.map_err(|error| self.failed(error, RPCTypes::Vote, timeout))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<NodeId>,
        snapshot: openraft::Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<Types, Fatal<NodeId>>> {
        let to = server_id(self.node);
        let _pin = self.acknowledged.pin_after(snapshot.meta.last_log_id);
        let sent = async {
            let peer = self.network.peer(to, &self.address).await?;
            let streams = peer.connection.open(StreamType::RaftSnapshot).await?;
            transfer::send(streams, self.shard, vote, &snapshot).await
        };
        let sent = tokio::select! {
            sent = sent => sent,
            closed = cancel => return Err(closed.into()),
        };
        match sent {
            Ok(now) => {
                if now == vote {
                    let last = snapshot.meta.last_log_id;
                    self.acknowledged.note(self.node, vote, last);
                }
                Ok(SnapshotResponse::new(now))
            }
            Err(error) => {
                let error = error.context(format!("a snapshot for metaserver {to}"));
                tracing::warn!(%error, "the snapshot was not installed; sending it again");
                Err(Unreachable::new(&error).into())
            }
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(BACK_OFF))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LogEntry;
    use bytes::Bytes;
    use openraft::CommittedLeaderId;

    fn request(lens: &[usize]) -> AppendEntriesRequest<Types> {
        let entry = |(index, len): (usize, &usize)| LogEntry {
            log_id: LogId::new(CommittedLeaderId::new(1, 1), index as u64),
            payload: EntryPayload::Normal(Bytes::from(vec![0; *len])),
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: lens.iter().enumerate().map(entry).collect(),
            leader_commit: None,
        }
    }

    #[test]
    fn an_append_is_cut_to_the_size_limit_but_keeps_one_entry() {
        let large = APPEND_LEN_MAX / 2;
        for (lens, left) in [
            (vec![], 0),
            (vec![1, 2, 3], 3),
            (vec![large, large, 1], 2),
            (vec![4 << 20, 1], 1),
            (vec![4 << 20], 1),
        ] {
            let mut cut_request = request(&lens);
            let last = cut(&mut cut_request, None);
            assert_eq!(cut_request.entries.len(), left, "{lens:?}");
            let expected = (left < lens.len()).then(|| left as u64 - 1);
            assert_eq!(last.map(|last| last.index), expected, "{lens:?}");
        }
    }

    #[test]
    fn a_reply_counts_only_for_the_entries_that_were_in_flight() {
        let last = cut(&mut request(&[1, 2, 3]), Some(1));
        assert_eq!(last.map(|last| last.index), Some(0));
    }

    #[test]
    fn the_longest_entry_fits_a_message() {
        use quarry_common::limits::{MESSAGE_LEN_MAX, RAFT_ENTRY_LEN_MAX};
        let request = RaftRequest {
            shard: ShardId::FIRST,
            call: RaftCall::Append(request(&[RAFT_ENTRY_LEN_MAX])),
        };
        assert!(codec::encode(&request).len() <= MESSAGE_LEN_MAX);
    }
}
