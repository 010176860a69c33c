//! Sends log entries to one member, and keeps both sides in contact while that takes long.
//!
//! openraft has one request in flight per member, and sends it again after a fixed timeout. Over a long or slow link a
//! large append would never arrive in time, and the leader and the member would each take the other for dead. So entries
//! travel on their own stream, and heartbeats continue beside them. Each answered heartbeat is reported to openraft as
//! partial success. openraft then repeats the request, which resumes the wait instead of sending the entries again.

use super::network::{Network, unexpected_reply};
use super::wire::{RaftCall, RaftReply, RaftRequest};
use crate::types::{LogId, NodeId, Pending, Types};
use openraft::Vote;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::net::{Requests, StreamType};
use quarry_common::{Result, codec};
use std::sync::{Mutex, PoisonError};
use tokio::time::{Instant, sleep_until};

type Response = AppendEntriesResponse<NodeId>;

/// The sender of appends to one member.
pub(crate) struct Appender {
    target: Target,
    /// The stream for entries, opened on first use.
    stream: Option<Requests>,
    /// The mutex only makes this type `Sync`, as openraft requires.
    in_flight: Mutex<Option<InFlight>>,
}

struct Target {
    network: Network,
    shard: ShardId,
    id: ServerId,
    address: String,
}

/// Entries that have been sent but not acknowledged.
struct InFlight {
    /// The leader, the entry before the first one, and the last one. Together they determine the entries.
    range: (Vote<NodeId>, Option<LogId>, LogId),
    response: Pending<'static, Response>,
    heartbeat_at: Instant,
}

impl Target {
    async fn heartbeat(&self, request: AppendEntriesRequest<Types>) -> Result<Response> {
        let (call, timeout) = (
            RaftCall::Append(request),
            self.network.timing().heartbeat_timeout() + self.network.syncs().contact_slack(),
        );
        let reply = self
            .network
            .call(self.shard, self.id, &self.address, call, timeout);
        response(reply.await?)
    }
}

fn response(reply: RaftReply) -> Result<Response> {
    match reply {
        RaftReply::Append(response) => Ok(response),
        _ => Err(unexpected_reply()),
    }
}

impl Appender {
    pub(crate) fn new(network: Network, shard: ShardId, id: ServerId, address: String) -> Appender {
        Appender {
            target: Target {
                network,
                shard,
                id,
                address,
            },
            stream: None,
            in_flight: Mutex::default(),
        }
    }

    /// Sends `request`, or resumes waiting for it. Cancel-safe: the entries stay in flight.
    ///
    /// # Errors
    /// As [`Network::call`].
    pub(crate) async fn append(
        &mut self,
        request: AppendEntriesRequest<Types>,
    ) -> Result<Response> {
        let Some(last) = request.entries.last().map(|entry| entry.log_id) else {
            return self.target.heartbeat(request).await;
        };
        let (vote, before) = (request.vote, request.prev_log_id);
        let interval = self.target.network.timing().heartbeat();
        let range = (vote, before, last);
        let slot = self
            .in_flight
            .get_mut()
            .unwrap_or_else(PoisonError::into_inner);
        let in_flight = match slot.take().filter(|sent| sent.range == range) {
            Some(sent) => slot.insert(sent),
            None => slot.insert(InFlight {
                range,
                response: send(&self.target, &mut self.stream, request).await?,
                heartbeat_at: Instant::now() + interval,
            }),
        };
        let answer = loop {
            let heartbeat = async {
                sleep_until(in_flight.heartbeat_at).await;
                in_flight.heartbeat_at = Instant::now() + interval;
                let empty = AppendEntriesRequest {
                    vote,
                    prev_log_id: before,
                    entries: Vec::new(),
                    leader_commit: None,
                };
                self.target.heartbeat(empty).await
            };
            tokio::select! {
                biased;
                answer = &mut in_flight.response => break answer,
                // Success proves that the member has the log up to `before`. Failures are ignored, because they affect
                // the append too.
                answer = heartbeat => if matches!(answer, Ok(Response::Success)) && before.is_some() {
                    return Ok(Response::PartialSuccess(before));
                },
            }
        };
        *slot = None;
        answer
    }
}

/// Connects if necessary, and returns the future that sends the entries.
async fn send(
    target: &Target,
    stream: &mut Option<Requests>,
    request: AppendEntriesRequest<Types>,
) -> Result<Pending<'static, Response>> {
    let is_open = |stream: &Requests| !stream.is_closed() && !stream.connection().is_closed();
    let requests = match stream.take().filter(is_open) {
        Some(open) => open,
        None => {
            let peer = target.network.peer(target.id, &target.address).await?;
            Requests::new(&peer.connection, StreamType::Raft)
        }
    };
    *stream = Some(requests.clone());
    let request = codec::encode(&RaftRequest {
        shard: target.shard,
        call: RaftCall::Append(request),
    });
    let timeout = target.network.timing().entries_timeout();
    Ok(Box::pin(async move {
        let answer = requests.call(request.into(), timeout).await?;
        response(codec::decode::<Result<RaftReply>>(
            "a metaserver's reply",
            &answer,
        )??)
    }))
}
