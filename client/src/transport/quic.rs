//! The QUIC transport. It also reaches dataservers over TCP for large reads, and those on this host over their Unix
//! sockets.

use super::request_turns::RequestTurns;
use super::tcp::{ReadTransport, Reads};
use super::{
    DataFrame, FrameSink, FrameSource, InvalidationSink, InvalidationStream, Peer, Pending,
    PushSource, ReadStream, ReplySource, Transport, WriteFrame, WriteStream, unix,
};
use crate::config::client_file::ClientFile;
use crate::config::origins;
use bytes::Bytes;
use quarry_common::codec;
use quarry_common::erasure::FragmentIndex;
use quarry_common::error::{Code, Error, Result};
use quarry_common::identity::{Identity, PeerName, Role};
use quarry_common::ids::{ClusterId, ServerId, ShardId, Uid};
use quarry_common::limits::INVALIDATION_PING_INTERVAL;
use quarry_common::map::Topology;
use quarry_common::net::{self, BulkReader, BulkWriter, Dial, Endpoint, MetaCall, StreamType};
use quarry_common::task;
use quarry_common::wire::Revision;
use quarry_common::wire::data::batch::Batch;
use quarry_common::wire::data::fragment::ReadHeader;
use quarry_common::wire::data::frame::{HEAD_LEN, Head, crcs_of, data_prefix, decode_crcs};
use quarry_common::wire::data::on_behalf::{self, OnBehalf};
use quarry_common::wire::data::ticket::FileTicket;
use quarry_common::wire::data::{
    DataReply, DataRequest, ReadChunk, ReadReply, WriteChunk, WriteReply,
};
use quarry_common::wire::meta::{MetaAnswer, MetaRequest, Push, PushReply};
use std::fs::File;
use std::sync::{Arc, Once, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// Beyond this many connections to dataservers, unused ones end. Otherwise every dataserver would exchange keep-alives
/// with every client that has ever used it.
const CONNECTIONS_KEPT: usize = 32;

/// A connection is unused after one to two of these intervals without a request.
const UNUSED_AFTER: Duration = Duration::from_secs(60);

/// A [`Transport`] over QUIC. It connects to each server of the cluster on first use.
pub struct Quic {
    cluster: ClusterId,
    dial: Arc<Dial>,
    reads: Arc<Reads>,
    sweeper: Arc<Once>,
    turns: Arc<RequestTurns>,
    /// The user whose share of the dataservers the requests use, unless it is the certificate's.
    user: Option<Uid>,
}

impl Quic {
    /// Creates a transport with its own UDP socket and the identity from a client file. Requires a Tokio runtime.
    ///
    /// # Errors
    /// `Configuration` if the identity is unusable or belongs to another cluster, or `QUARRY_READ_TRANSPORT` is invalid.
    pub fn new(file: &ClientFile) -> Result<Quic> {
        let identity = Identity::from_pem(&file.identity)?;
        if identity.name().cluster != file.cluster {
            let text = format!(
                "the client file is for cluster {}, but its identity belongs to cluster {}",
                file.cluster,
                identity.name().cluster
            );
            return Err(Error::new(Code::Configuration, text));
        }
        Quic::on_endpoint(file, Endpoint::client(origins::newest(identity))?)
    }

    /// Like [`Quic::new`], with the socket and the identity of an existing endpoint.
    #[doc(hidden)]
    pub fn on_endpoint(file: &ClientFile, endpoint: Endpoint) -> Result<Quic> {
        let dial = Dial::with_relays(endpoint.offering(Revision::LATEST));
        for server in &file.metaservers {
            dial.preresolve(&server.address);
        }
        Ok(Quic {
            cluster: file.cluster,
            reads: Arc::new(Reads::new(ReadTransport::from_env()?, endpoint)),
            dial: Arc::new(dial),
            sweeper: Arc::new(Once::new()),
            turns: Arc::default(),
            user: None,
        })
    }

    /// Sets the transport for large reads, in place of `QUARRY_READ_TRANSPORT`.
    #[must_use]
    pub fn with_read_transport(mut self, transport: ReadTransport) -> Quic {
        self.reads = Arc::new(Reads::new(transport, self.dial.endpoint().clone()));
        self
    }

    fn name(&self, role: Role, to: &Peer) -> PeerName {
        match role {
            Role::Metaserver => PeerName::metaserver(self.cluster, to.server),
            _ => PeerName::dataserver(self.cluster, to.server),
        }
    }

    fn cached(&self, role: Role, to: &Peer) -> Option<net::Peer> {
        self.dial.connected(&self.name(role, to))
    }

    async fn peer(&self, role: Role, to: &Peer) -> Result<net::Peer> {
        self.sweeper.call_once(|| {
            task::spawn(drop_unused(
                Arc::downgrade(&self.dial),
                Arc::downgrade(&self.reads),
            ));
        });
        self.dial.get(&self.name(role, to), &to.address).await
    }

    async fn ask<A, F: Future<Output = Result<A>>>(
        &self,
        role: Role,
        to: Peer,
        timeout: Duration,
        call: impl FnOnce(net::Peer) -> F,
    ) -> Result<A> {
        let asked = async { call(self.peer(role, &to).await?).await };
        // The timeout includes the handshake.
        let answer = tokio::time::timeout(timeout, asked).await;
        answer.unwrap_or_else(|_| {
            let text = format!(
                "{} {} at {} did not answer within {} ms",
                role.as_str(),
                to.server,
                to.address,
                timeout.as_millis()
            );
            Err(Error::new(Code::Disconnected, text))
        })
    }
}

/// Ends unused connections for as long as the transport exists.
async fn drop_unused(dial: Weak<Dial>, reads: Weak<Reads>) {
    loop {
        tokio::time::sleep(UNUSED_AFTER).await;
        let (Some(dial), Some(reads)) = (dial.upgrade(), reads.upgrade()) else {
            return;
        };
        dial.drop_unused(CONNECTIONS_KEPT, &|name| reads.release(name));
    }
}

impl Transport for Quic {
    fn meta(&self, to: &Peer, request: &MetaRequest, timeout: Duration) -> Pending<'_, MetaAnswer> {
        let request = MetaCall::new(request);
        // The metaserver link detects an unresponsive leader itself.
        let call = move |peer| async move { request.send(&peer, timeout).await };
        Box::pin(self.ask(Role::Metaserver, to.clone(), timeout, call))
    }

    fn watch(&self, to: &Peer) -> Pending<'_, InvalidationStream> {
        self.watch_shard(to, ShardId::FIRST)
    }

    fn watch_shard(&self, to: &Peer, shard: ShardId) -> Pending<'_, InvalidationStream> {
        let to = to.clone();
        Box::pin(async move {
            let peer = self.peer(Role::Metaserver, &to).await?;
            let kind = match shard {
                ShardId::FIRST => StreamType::Push,
                _ => StreamType::ShardPush,
            };
            let (send, recv) = peer.connection.open(kind).await?;
            let mut writer = BulkWriter::new(send);
            if shard != ShardId::FIRST {
                writer.write_message(&shard).await?;
            }
            let (pings, pinged) = watch::channel(None);
            Ok(InvalidationStream {
                sink: Box::new(Acks { writer, pings }),
                source: Box::new(Pushes {
                    pinged,
                    answered: None,
                    reader: BulkReader::new(recv),
                    peer,
                }),
            })
        })
    }

    fn data(&self, to: &Peer, request: &DataRequest, timeout: Duration) -> Pending<'_, DataReply> {
        let needs = match request {
            DataRequest::Inspect(_) => Revision::V2,
            DataRequest::Batch(Batch::Slices { .. }) => Revision::V4,
            DataRequest::Batch(_) | DataRequest::Fragment(_) => Revision::V2,
            _ => Revision::V1,
        };
        let request = Bytes::from(codec::encode(&OnBehalf::new(
            self.user,
            Revision::LATEST,
            request,
        )));
        let call = move |peer: net::Peer| async move {
            if peer.connection.revision() < needs {
                let text = format!(
                    "dataserver {} runs quarry {}, which does not support this request: upgrade it first",
                    peer.connection.peer().id(),
                    peer.connection.peer_build().version
                );
                return Err(Error::new(Code::NotSupported, text));
            }
            let request = if peer.connection.revision() < Revision::V4 {
                request.slice_ref(on_behalf::split(&request).1)
            } else {
                request
            };
            let asked = peer.requests.call(request, timeout);
            let answer = peer.while_alive(DataRequest::ping(), asked).await?;
            codec::decode::<Result<DataReply>>("a dataserver reply", &answer)?
        };
        let asking = Box::pin(self.ask(Role::Dataserver, to.clone(), timeout, call));
        let (server, Some(user)) = (to.server, self.user) else {
            return asking;
        };
        Box::pin(async move {
            let _turn = self.turns.take(server, user, timeout / 2).await?;
            asking.await
        })
    }

    fn write(&self, to: &Peer, header: WriteChunk) -> Pending<'_, WriteStream> {
        let to = to.clone();
        Box::pin(async move {
            let peer = self.peer(Role::Dataserver, &to).await?;
            let (send, recv) = peer.connection.open(StreamType::WriteChunk).await?;
            let mut writer = BulkWriter::new(send);
            let header = OnBehalf::new(self.user, peer.connection.revision(), &header);
            writer.write_message(&header).await?;
            Ok(WriteStream {
                sink: Box::new(Sink {
                    writer,
                    sealed: false,
                }),
                replies: Box::new(Replies {
                    reader: BulkReader::new(recv),
                    peer,
                }),
            })
        })
    }

    fn read(&self, to: &Peer, header: ReadChunk) -> Pending<'_, ReadStream> {
        let to = to.clone();
        Box::pin(async move {
            let peer = self.peer(Role::Dataserver, &to).await?;
            self.reads.read(peer, self.user, header.into()).await
        })
    }

    fn read_fragment(
        &self,
        to: &Peer,
        read: ReadChunk,
        index: FragmentIndex,
    ) -> Pending<'_, ReadStream> {
        let to = to.clone();
        let fragment = Some(index);
        Box::pin(async move {
            let peer = self.peer(Role::Dataserver, &to).await?;
            self.reads
                .read(peer, self.user, ReadHeader { read, fragment })
                .await
        })
    }

    fn redeem<'a>(&'a self, ticket: &'a FileTicket) -> Pending<'a, File> {
        Box::pin(unix::redeem(ticket))
    }

    fn connected(&self, to: &Peer) -> bool {
        self.cached(Role::Dataserver, to).is_some()
    }

    fn is_relayed(&self, server: ServerId) -> bool {
        let peer = self
            .dial
            .connected(&PeerName::dataserver(self.cluster, server));
        peer.is_some_and(|peer| peer.connection.is_relayed())
    }

    fn link_info(&self, to: &Peer) -> Option<super::LinkInfo> {
        let connection = self.cached(Role::Dataserver, to)?.connection;
        Some(super::LinkInfo {
            revision: connection.revision(),
            round_trip: connection.stats().path.min_rtt,
        })
    }

    fn chooses_heads(&self) -> bool {
        true
    }

    fn metaserver_link_info(&self, to: &Peer) -> Option<super::LinkInfo> {
        /// With fewer samples, a busy machine can look distant.
        const SAMPLES_MIN: u64 = 16;
        let connection = self.cached(Role::Metaserver, to)?.connection;
        let stats = connection.stats();
        (stats.frame_rx.acks >= SAMPLES_MIN).then(|| super::LinkInfo {
            revision: connection.revision(),
            round_trip: stats.path.min_rtt,
        })
    }

    fn endpoint(&self) -> Option<Endpoint> {
        Some(self.dial.endpoint().clone())
    }

    fn moved(&self, to: &Peer) -> u64 {
        let peer = self.cached(Role::Dataserver, to);
        peer.map_or(0, |peer| {
            let stats = peer.connection.stats();
            stats.udp_rx.bytes + stats.udp_tx.bytes + self.reads.received(&peer)
        })
    }

    fn on_behalf_of(&self, user: Uid) -> Option<Arc<dyn Transport>> {
        Some(Arc::new(Quic {
            cluster: self.cluster,
            dial: Arc::clone(&self.dial),
            reads: Arc::clone(&self.reads),
            sweeper: Arc::clone(&self.sweeper),
            turns: Arc::clone(&self.turns),
            user: Some(user),
        }))
    }

    fn disconnect(&self, cluster: &Topology) {
        self.reads.disconnect();
        let metaservers = cluster.metaservers.keys();
        let metaservers = metaservers.map(|id| PeerName::metaserver(self.cluster, *id));
        let dataservers = cluster.servers.keys();
        let dataservers = dataservers.map(|id| PeerName::dataserver(self.cluster, *id));
        for name in metaservers.chain(dataservers) {
            if let Some(peer) = self.dial.connected(&name) {
                peer.connection.close("the client is idle");
            }
        }
    }
}

/// Opens a QUIC stream that reads a chunk, and waits for the reply that precedes the frames.
pub(super) async fn read_over_quic(
    peer: net::Peer,
    user: Option<Uid>,
    header: ReadHeader,
) -> Result<ReadStream> {
    let (send, recv) = peer.connection.open(StreamType::ReadChunk).await?;
    let mut writer = BulkWriter::new(send);
    let header = OnBehalf::new(user, peer.connection.revision(), &header);
    writer.write_message(&header).await?;
    writer.finish()?;
    let mut reader = BulkReader::new(recv);
    let reading = reader.read_message("a reply to a read");
    let reply: Option<ReadReply> = peer.while_alive(DataRequest::ping(), reading).await?;
    let reply = reply.ok_or_else(|| Error::malformed("the read stream ended without a reply"))?;
    Ok(ReadStream {
        reply,
        frames: Box::new(Frames { reader, peer }),
    })
}

struct Acks {
    writer: BulkWriter,
    /// The number of the last ping.
    pings: watch::Sender<Option<u64>>,
}

impl InvalidationSink for Acks {
    fn send(&mut self, reply: PushReply) -> Pending<'_, ()> {
        if let PushReply::Ping(number) = reply {
            self.pings.send_replace(Some(number));
        }
        Box::pin(async move { self.writer.write_message(&reply).await })
    }
}

struct Pushes {
    pinged: watch::Receiver<Option<u64>>,
    /// The number of the last ping that was answered.
    answered: Option<u64>,
    reader: BulkReader,
    peer: net::Peer,
}

/// A metaserver that stays silent for this long after a ping may have stopped.
const SILENT_AFTER: Duration = Duration::from_millis(100);

impl PushSource for Pushes {
    fn next(&mut self) -> Pending<'_, Push> {
        Box::pin(async {
            let address = self.peer.connection.direct_address();
            let reading = self.reader.read_message("an invalidation");
            let stopped = async {
                let Some(address) = address else {
                    return std::future::pending().await;
                };
                tokio::time::sleep(INVALIDATION_PING_INTERVAL).await;
                // A quiet client skips pings. This fails only if the stream is being closed.
                drop(self.pinged.wait_for(|ping| *ping > self.answered).await);
                tokio::time::sleep(SILENT_AFTER).await;
                net::nobody_there(address).await
            };
            let read = tokio::select! {
                biased;
                read = reading => read,
                error = stopped => Err(error),
            };
            if let Ok(Some(Push::Pong(number))) = read {
                self.answered = self.answered.max(Some(number));
            }
            read?.ok_or_else(|| {
                Error::new(
                    Code::Disconnected,
                    "the metaserver closed the invalidation stream",
                )
            })
        })
    }
}

struct Sink {
    writer: BulkWriter,
    sealed: bool,
}

impl Drop for Sink {
    /// Resets the stream of an unsealed chunk. A normal close would look like a completed write.
    fn drop(&mut self) {
        if !self.sealed {
            self.writer.reset(false);
        }
    }
}

impl FrameSink for Sink {
    fn send(&mut self, frame: WriteFrame) -> Pending<'_, ()> {
        Box::pin(async move {
            let head = match frame {
                WriteFrame::Data(frame) => {
                    let prefix = data_prefix(frame.offset, frame.len(), &frame.crcs);
                    let mut pieces = frame.pieces;
                    pieces.insert(0, prefix);
                    return self.writer.write_pieces(&mut pieces).await;
                }
                WriteFrame::Flush { len, crc } => Head::Flush { len, crc },
                WriteFrame::Seal { len, crc } => Head::Seal { len, crc },
            };
            let bytes = Bytes::copy_from_slice(&head.encode());
            self.writer.write(bytes).await?;
            if matches!(head, Head::Seal { .. }) {
                self.sealed = true;
                self.writer.finish()?;
            }
            Ok(())
        })
    }
}

struct Replies {
    reader: BulkReader,
    peer: net::Peer,
}

impl ReplySource for Replies {
    fn next(&mut self) -> Pending<'_, WriteReply> {
        Box::pin(async {
            let reading = self.reader.read_message("a reply to a write");
            let reply = self.peer.while_alive(DataRequest::ping(), reading).await?;
            reply.ok_or_else(|| {
                let text = "the head of the write pipeline closed the stream without a reply";
                Error::new(Code::Disconnected, text)
            })
        })
    }
}

struct Frames {
    reader: BulkReader,
    peer: net::Peer,
}

impl FrameSource for Frames {
    fn next(&mut self) -> Pending<'_, Option<DataFrame>> {
        Box::pin(async {
            let reading = read_frame(&mut self.reader);
            self.peer.while_alive(DataRequest::ping(), reading).await
        })
    }
}

async fn read_frame(reader: &mut BulkReader) -> Result<Option<DataFrame>> {
    let Some(head) = reader.read_small_or_end(HEAD_LEN).await? else {
        return Ok(None);
    };
    let head: &[u8; HEAD_LEN] = head[..]
        .try_into()
        .map_err(|_| Error::malformed("a frame header has the wrong length"))?;
    let Head::Data { offset, len } = Head::decode(head)? else {
        return Err(Error::malformed("expected a data frame"));
    };
    let crcs = reader.read_small(4 * crcs_of(offset, len)).await?;
    let pieces = reader.read_exact_pieces(len as usize).await?;
    Ok(Some(DataFrame {
        offset,
        pieces,
        crcs: decode_crcs(&crcs),
    }))
}
