//! Dispatches each stream of a connection to its handler.

use crate::fragment;
use crate::merge;
use crate::node::Node;
use crate::node::caller::Caller;
use crate::node::overload::Requester;
use crate::node::users::Shares;
use crate::pipeline::{hop, rotation, small};
use crate::read;
use crate::read::tcp::Issuer;
use crate::repair;
use bytes::Bytes;
use quarry_common::identity::Role;
use quarry_common::ids::Uid;
use quarry_common::limits::REQUESTS_IN_FLIGHT_MAX;
use quarry_common::net::{
    self, BulkReader, BulkWriter, Connection, RecvStream, Relay, SendStream, StreamType,
};
use quarry_common::token::receipt::Durable;
use quarry_common::wire::data::batch::{Batch, BatchReply};
use quarry_common::wire::data::fragment::{ReadHeader, WriteFragment};
use quarry_common::wire::data::on_behalf;
use quarry_common::wire::data::{
    DATA_MESSAGE_LEN_MAX, DataReply, DataRequest, ReadReply, WriteChunk, WriteReply,
};
use quarry_common::{Error, Result, codec, trace};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::TaskTracker;

/// The timeout for a bulk stream's header, from its first byte.
const HEADER_WAIT: Duration = Duration::from_secs(10);

/// Serves one connection until it ends. Its streams run in `tasks`, so that shutdown can wait for them.
/// It relays nothing.
pub async fn connection(node: Arc<Node>, connection: Connection, tasks: TaskTracker) {
    connection_with_relay(node, None, connection, tasks).await
}

/// Serves a connection like [`connection`], and passes its tunnels to `relay`.
pub(super) async fn connection_with_relay(
    node: Arc<Node>,
    relay: Option<Arc<Relay>>,
    connection: Connection,
    tasks: TaskTracker,
) {
    let hash = connection.peer_hash();
    let caller = match (connection.peer().role, connection.peer().server_id()) {
        (Role::Dataserver, Ok(server)) => Caller::Dataserver(hash, server),
        (Role::Metaserver, _) => Caller::Metaserver(hash),
        _ => Caller::Client(hash),
    };
    if let Caller::Dataserver(..) = caller {
        // Pipelines form cycles, which would deadlock once stalled streams had filled each connection's window.
        connection.make_streams_independent();
    }
    let shares = node.users.connect(connection.peer());
    let issuer = Issuer::new(connection.clone(), caller, shares.clone(), tasks.clone());
    loop {
        let (kind, send, recv) = match connection.accept_with(relay.as_ref()).await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::debug!("{error}");
                return;
            }
        };
        let node = Arc::clone(&node);
        let shares = shares.clone();
        // A connection has a bounded number of streams open, so there are no more tasks than that.
        match kind {
            StreamType::DataRequests => {
                let issuer = Arc::clone(&issuer);
                tasks.spawn(requests(node, caller, shares, issuer, send, recv));
            }
            StreamType::WriteChunk => {
                let connection = connection.clone();
                tasks.spawn(trace::scope(async move {
                    write_chunk(&node, caller, &shares, send, recv).await;
                    node.metrics.requests.record(&trace::finish(&connection));
                }));
            }
            StreamType::ReadChunk => {
                let connection = connection.clone();
                tasks.spawn(trace::scope(async move {
                    read_chunk(&node, caller, &shares, send, recv).await;
                    node.metrics.requests.record(&trace::finish(&connection));
                }));
            }
            StreamType::WriteFragment => {
                let connection = connection.clone();
                tasks.spawn(shares.requester(None).scope(trace::scope(async move {
                    write_fragment(&node, caller, send, recv).await;
                    node.metrics.requests.record(&trace::finish(&connection));
                })));
            }
            StreamType::MetaRequests
            | StreamType::Raft
            | StreamType::RaftSnapshot
            | StreamType::Push
            | StreamType::ShardPush => {
                tracing::warn!(
                    "{} opened a {kind:?} stream, which a dataserver does not serve",
                    connection.peer()
                );
                net::refuse_stream(send, recv);
            }
        }
    }
}

async fn requests(
    node: Arc<Node>,
    caller: Caller,
    shares: Shares,
    issuer: Arc<Issuer>,
    send: SendStream,
    recv: RecvStream,
) {
    let is_brief = matches!(caller, Caller::Client(_));
    let handler = move |payload: Bytes| {
        let (user, request) = on_behalf::split(&payload);
        let requester = Requester {
            is_brief,
            ..shares.requester(user)
        };
        let payload = payload.slice_ref(request);
        let node = Arc::clone(&node);
        let issuer = Arc::clone(&issuer);
        trace::scope(async move {
            let answer = requester
                .scope(answer(&node, caller, &issuer, &payload))
                .await
                .inspect_err(|error| trace::fail(error.code));
            let finished = trace::finish(issuer.connection());
            node.metrics.requests.record(&finished);
            Bytes::from(codec::encode(&answer))
        })
    };
    if let Err(error) = net::serve(send, recv, REQUESTS_IN_FLIGHT_MAX, handler).await {
        tracing::debug!("a request stream ended: {error}");
    }
}

async fn answer(
    node: &Arc<Node>,
    caller: Caller,
    issuer: &Arc<Issuer>,
    payload: &[u8],
) -> Result<DataReply> {
    if payload.len() > DATA_MESSAGE_LEN_MAX {
        return Err(Error::malformed(format!(
            "a request of {} bytes exceeds the dataserver limit of {DATA_MESSAGE_LEN_MAX}",
            payload.len()
        )));
    }
    let (head, payload) = rotation::split(payload);
    match codec::decode::<DataRequest>("a request", payload).inspect(trace::describe_data)? {
        DataRequest::WriteSmall { target, data, crc } => {
            let macs = small::write_rotated(node, caller, head, target, data, crc).await?;
            Ok(DataReply::Written { macs })
        }
        DataRequest::Read(wanted) => read::small(node, caller, wanted).await,
        DataRequest::Stat {
            disk,
            pool,
            chunk,
            capability,
        } => read::stat(node, caller, disk, (pool, chunk), &capability).await,
        DataRequest::FileTicket {
            disk,
            pool,
            chunk,
            capability,
        } => read::files::ticket(node, caller, disk, (pool, chunk), &capability).await,
        DataRequest::List(wanted) => repair::list::answer(node, caller, wanted).await,
        DataRequest::Confirm {
            disk,
            pool,
            chunk,
            epoch,
            len,
            crc,
        } => {
            let wanted = Durable {
                pool,
                chunk,
                epoch,
                len,
                crc,
            };
            let word = repair::confirm::answer(node, caller, disk, wanted).await?;
            Ok(DataReply::Written { macs: vec![word] })
        }
        DataRequest::Inspect(wanted) => {
            let answer = crate::scrub::inspect::answer(node, caller, wanted);
            answer.await.map(DataReply::Inspected)
        }
        DataRequest::TcpTicket => issuer.issue(node).map(DataReply::TcpTicket),
        DataRequest::Batch(batch) => {
            let len = batch.checked_len()?;
            Ok(DataReply::Batch(match batch {
                Batch::Write { disk, chunks } => {
                    let writing = crate::pipeline::batch::write(node, caller, disk, chunks, len);
                    BatchReply::Written(writing.await?)
                }
                Batch::Slices { disk, slices } => {
                    BatchReply::Slices(read::batch::slices(node, caller, disk, slices).await?)
                }
                Batch::Read { disk, chunks } => {
                    BatchReply::Read(read::batch::read(node, caller, disk, chunks).await?)
                }
            }))
        }
        DataRequest::Budget(claim) => crate::budget::answer(node, caller, claim).await,
        DataRequest::Probe(probe) => Box::pin(crate::probe::answer(node, caller, probe)).await,
        DataRequest::Ping => Ok(DataReply::Pong),
        DataRequest::Verify {
            disk,
            pool,
            chunk,
            capability,
        } => read::verify(node, caller, disk, (pool, chunk), &capability),
        DataRequest::Merge(wanted) => merge::answer(node, caller, wanted).await,
        DataRequest::Fragment(request) => read::answer_fragment(node, caller, request).await,
        DataRequest::Convert(wanted) => {
            Box::pin(crate::convert::answer(node, caller, wanted)).await
        }
    }
}

/// The header of a bulk stream, with the user that it names.
///
/// # Errors
/// `Malformed` if the header is invalid, truncated or late.
async fn header<T: serde::de::DeserializeOwned>(
    reader: &mut BulkReader,
) -> Result<(Option<Uid>, T)> {
    let (user, bytes) = encoded_header(reader).await?;
    Ok((user, codec::decode("a stream header", &bytes)?))
}

async fn encoded_header(reader: &mut BulkReader) -> Result<(Option<Uid>, Bytes)> {
    let reading = reader.read_encoded_message();
    let late = |_| Err(Error::malformed("timed out waiting for a stream header"));
    let header = tokio::time::timeout(HEADER_WAIT, reading).await;
    let nothing = || Error::malformed("a stream ended before its header");
    let bytes = header.unwrap_or_else(late)?.ok_or_else(nothing)?;
    let (user, header) = on_behalf::split(&bytes);
    Ok((user, bytes.slice_ref(header)))
}

async fn write_chunk(
    node: &Node,
    caller: Caller,
    shares: &Shares,
    send: SendStream,
    recv: RecvStream,
) {
    let mut reader = BulkReader::new(recv);
    let mut writer = BulkWriter::new(send);
    let decoded = encoded_header(&mut reader).await.and_then(|(user, bytes)| {
        let (head, bytes) = rotation::split(&bytes);
        Ok((
            user,
            head,
            codec::decode::<WriteChunk>("a stream header", bytes)?,
        ))
    });
    match decoded {
        Ok((user, head, header)) => {
            let serving = hop::serve_rotated(node, caller, head, header, reader, writer);
            shares.requester(user).scope(serving).await;
        }
        Err(error) => {
            trace::fail(error.code);
            let reply = WriteReply::Failed { disk: None, error };
            refuse(&mut reader, &mut writer, &reply).await;
        }
    }
}

async fn write_fragment(node: &Node, caller: Caller, send: SendStream, recv: RecvStream) {
    let mut reader = BulkReader::new(recv);
    let mut writer = BulkWriter::new(send);
    let received = match header::<WriteFragment>(&mut reader).await {
        Ok((_, header)) => fragment::receive(node, caller, &header, &mut reader).await,
        Err(error) => Err(error),
    };
    match received {
        Ok(ack) => reply(&mut writer, &ack).await,
        Err(error) => {
            trace::fail(error.code);
            let failure = WriteReply::Failed { disk: None, error };
            refuse(&mut reader, &mut writer, &failure).await;
        }
    }
}

async fn read_chunk(
    node: &Node,
    caller: Caller,
    shares: &Shares,
    send: SendStream,
    recv: RecvStream,
) {
    let mut reader = BulkReader::new(recv);
    let mut writer = BulkWriter::new(send);
    let encoded = encoded_header(&mut reader).await;
    match encoded.and_then(|(user, bytes)| Ok((user, ReadHeader::decode(&bytes)?))) {
        Ok((user, header)) => {
            let serving = read::stream::serve_header(node, caller, header, writer);
            shares.requester(user).scope(serving).await;
        }
        Err(error) => {
            trace::fail(error.code);
            refuse(&mut reader, &mut writer, &ReadReply::Failed(error)).await;
        }
    }
}

/// Sends the failure and closes the stream. The connection and its other streams are unaffected.
async fn refuse<T: serde::Serialize>(
    reader: &mut BulkReader,
    writer: &mut BulkWriter,
    failure: &T,
) {
    reply(writer, failure).await;
    reader.stop(true);
}

/// Sends the only message of a stream.
async fn reply<T: serde::Serialize>(writer: &mut BulkWriter, message: &T) {
    let sent = async {
        writer.write_message(message).await?;
        writer.finish()
    };
    if let Err(error) = sent.await {
        tracing::debug!("cannot reply on a stream: {error}");
    }
}
