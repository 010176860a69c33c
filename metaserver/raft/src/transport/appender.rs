//! Sends log entries to one member, and keeps both sides in contact while that takes long.
//!
//! openraft has one request in flight per member, and sends it again after a fixed timeout. Over a long or slow link a
//! large append would never arrive in time, and the leader and the member would each take the other for dead. So entries
//! travel on their own stream, and heartbeats continue beside them. Each answered heartbeat is reported to openraft as
//! partial success. openraft then repeats the request, which resumes the wait instead of sending the entries again.
//! In the same way it resumes the wait for an entry that had a [head start](crate::pipeline).

use super::network::{Network, unexpected_reply};
use super::wire::{RaftCall, RaftReply, RaftRequest};
use crate::pipeline::{HeadStart, Pipeline};
use crate::types::{LogEntry, LogId, NodeId, Pending, Types};
use openraft::Vote;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::net::{Requests, StreamType};
use quarry_common::sync::lock;
use quarry_common::task::poll_once;
use quarry_common::{Result, codec};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use tokio::time::{Instant, sleep_until};

type Response = AppendEntriesResponse<NodeId>;

/// The sender of appends to one member.
pub(crate) struct Appender {
    target: Arc<Target>,
    pipeline: Arc<Pipeline>,
    is_registered: bool,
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
    early: Mutex<Early>,
}

/// The state of the next entry's head start.
#[derive(Default)]
enum Early {
    #[default]
    Off,
    /// Nothing is in flight, and the member has the log of `vote` up to `last`.
    Ready {
        vote: Vote<NodeId>,
        last: LogId,
        stream: Requests,
    },
    Sent(InFlight),
}

/// Entries that have been sent but not acknowledged.
struct InFlight {
    /// The leader, the entry before the first one, and the last one. Together they determine the entries.
    range: (Vote<NodeId>, Option<LogId>, LogId),
    response: Pending<'static, Response>,
    heartbeat_at: Instant,
}

impl HeadStart for Target {
    fn offer(&self, before: LogId, entry: &LogEntry) {
        let mut early = lock(&self.early);
        let Early::Ready { vote, last, stream } = &*early else {
            return;
        };
        if *last != before || vote.leader_id != entry.log_id.leader_id || !is_open(stream) {
            return;
        }
        let request = AppendEntriesRequest {
            vote: *vote,
            prev_log_id: Some(before),
            entries: vec![entry.clone()],
            leader_commit: None,
        };
        let mut sent = self.send(stream.clone(), request, entry.log_id);
        // The first poll queues the request.
        if let Poll::Ready(answer) = poll_once(Pin::new(&mut sent.response)) {
            sent.response = Box::pin(std::future::ready(answer));
        }
        *early = Early::Sent(sent);
    }

    #[cfg(test)]
    fn is_ready(&self, before: LogId) -> bool {
        matches!(*lock(&self.early), Early::Ready { last, .. } if last == before)
    }
}

impl Target {
    /// Prepares a request whose entries end at `last`. It is sent when its response is first polled.
    fn send(
        &self,
        stream: Requests,
        request: AppendEntriesRequest<Types>,
        last: LogId,
    ) -> InFlight {
        let range = (request.vote, request.prev_log_id, last);
        let timing = self.network.timing();
        let request = codec::encode(&RaftRequest {
            shard: self.shard,
            call: RaftCall::Append(request),
        });
        InFlight {
            range,
            response: Box::pin(async move {
                let answer = stream
                    .call(request.into(), timing.entries_timeout())
                    .await?;
                response(codec::decode::<Result<RaftReply>>(
                    "a metaserver's reply",
                    &answer,
                )??)
            }),
            heartbeat_at: Instant::now() + timing.heartbeat(),
        }
    }

    /// Returns the stream for entries, and opens a new one if necessary.
    async fn connect(&self, stream: &mut Option<Requests>) -> Result<Requests> {
        let open = match stream.take().filter(is_open) {
            Some(open) => open,
            None => {
                let peer = self.network.peer(self.id, &self.address).await?;
                Requests::new(&peer.connection, StreamType::Raft)
            }
        };
        Ok(stream.insert(open).clone())
    }

    async fn heartbeat(&self, request: AppendEntriesRequest<Types>) -> Result<Response> {
        let call = RaftCall::Append(request);
        let timeout =
            self.network.timing().heartbeat_timeout() + self.network.syncs().contact_slack();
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
    pub(crate) fn new(
        network: Network,
        shard: ShardId,
        id: ServerId,
        address: String,
        pipeline: Arc<Pipeline>,
    ) -> Appender {
        Appender {
            target: Arc::new(Target {
                network,
                shard,
                id,
                address,
                early: Mutex::default(),
            }),
            pipeline,
            is_registered: false,
            stream: None,
            in_flight: Mutex::default(),
        }
    }

    /// Allows a head start for the entry after `last`, which the member has acknowledged.
    pub(crate) fn expect_after(&mut self, vote: Vote<NodeId>, last: LogId) {
        // The client of a read barrier has never sent entries, and so has no stream.
        let Some(stream) = self.stream.clone() else {
            return;
        };
        if !std::mem::replace(&mut self.is_registered, true) {
            self.pipeline.register(&self.target);
        }
        let mut early = lock(&self.target.early);
        if !matches!(*early, Early::Sent(_)) {
            *early = Early::Ready { vote, last, stream };
        }
    }

    /// The number of entries at the start of `request` that are in flight already, if any. A request with entries ends
    /// the permission for a head start.
    pub(crate) fn resume(&mut self, request: &AppendEntriesRequest<Types>) -> Option<usize> {
        if request.entries.is_empty() {
            return None;
        }
        let mut in_flight = lock(&self.in_flight);
        if let Early::Sent(sent) = std::mem::take(&mut *lock(&self.target.early)) {
            *in_flight = Some(sent);
        }
        let sent = in_flight.as_ref()?.range;
        let is_last = |entry: &LogEntry| sent == (request.vote, request.prev_log_id, entry.log_id);
        Some(request.entries.iter().position(is_last)? + 1)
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
            None => {
                let stream = self.target.connect(&mut self.stream).await?;
                slot.insert(self.target.send(stream, request, last))
            }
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

fn is_open(stream: &Requests) -> bool {
    !stream.is_closed() && !stream.connection().is_closed()
}
