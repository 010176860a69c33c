//! The network interface of the library. Programs use the QUIC implementation in [`quic`]; tests implement
//! [`Transport`] with an in-memory cluster that injects faults.

pub mod quic;
mod request_turns;
pub mod stall_timeout;
pub mod tcp;
mod unix;

use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::erasure::FragmentIndex;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ServerId, ShardId, Uid};
use quarry_common::map::Topology;
use quarry_common::net::Endpoint;
use quarry_common::wire::Revision;
use quarry_common::wire::data::ticket::FileTicket;
use quarry_common::wire::data::{
    DataReply, DataRequest, ReadChunk, ReadReply, WriteChunk, WriteReply,
};
use quarry_common::wire::meta::{MetaAnswer, MetaRequest, Push, PushReply};
use std::fs::File;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

/// The boxed future that transport methods return.
pub type Pending<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// Like [`quarry_common::task::BoxFuture`], for work that only waits for other tasks. It keeps the public futures that
/// await it `Sync`, which those that await a [`Pending`] are not.
pub(crate) type SyncFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + Sync + 'a>>;

#[doc(inline)]
pub use quarry_common::ids::ServerAddress as Peer;

/// Carries requests and streams to metaservers and dataservers.
///
/// A transport error means that no reply arrived. After `Disconnected` the server may have executed the request; after
/// `Unreachable` it has not.
pub trait Transport: Send + Sync + 'static {
    /// Sends a request to a metaserver. The metaserver's own errors are returned inside the reply.
    fn meta(&self, to: &Peer, request: &MetaRequest, timeout: Duration) -> Pending<'_, MetaAnswer>;

    /// Opens the first shard's invalidation stream to a metaserver, on the connection that carries the requests to it.
    fn watch(&self, to: &Peer) -> Pending<'_, InvalidationStream>;

    /// Like [`Transport::watch`], for any shard. By default only the first shard has a stream, and the metadata of the
    /// others is not cached.
    fn watch_shard(&self, to: &Peer, shard: ShardId) -> Pending<'_, InvalidationStream> {
        if shard == ShardId::FIRST {
            return self.watch(to);
        }
        let text = format!("this transport has no invalidation stream for shard {shard}");
        Box::pin(std::future::ready(Err(Error::new(
            Code::NotSupported,
            text,
        ))))
    }

    /// Sends a request to a dataserver. The dataserver's own errors are returned as errors too.
    fn data(&self, to: &Peer, request: &DataRequest, timeout: Duration) -> Pending<'_, DataReply>;

    /// Opens a stream that writes a chunk.
    fn write(&self, to: &Peer, header: WriteChunk) -> Pending<'_, WriteStream>;

    /// Opens a stream that reads a chunk, and waits for the reply that precedes the frames.
    fn read(&self, to: &Peer, header: ReadChunk) -> Pending<'_, ReadStream>;

    /// Like [`Transport::read`], for one fragment of an erasure-coded chunk. By default this is not supported, and the
    /// dataservers decode large reads for the client.
    fn read_fragment(
        &self,
        _to: &Peer,
        _header: ReadChunk,
        _index: FragmentIndex,
    ) -> Pending<'_, ReadStream> {
        let error = Error::new(Code::NotSupported, "this transport cannot read fragments");
        Box::pin(std::future::ready(Err(error)))
    }

    /// Exchanges a ticket for the open file of a chunk on a dataserver on this host.
    fn redeem<'a>(&'a self, ticket: &'a FileTicket) -> Pending<'a, File>;

    /// Returns whether a connection to a dataserver is established, so that a request needs no handshake.
    fn connected(&self, to: &Peer) -> bool;

    /// Returns the number of bytes sent to and received from a dataserver, including retransmissions.
    fn moved(&self, to: &Peer) -> u64;

    /// Whether the connection to a dataserver runs through another server.
    #[doc(hidden)]
    fn is_relayed(&self, _server: ServerId) -> bool {
        false
    }

    /// Describes the established connection to a dataserver. A transport that returns `None` is sent no batches.
    fn link_info(&self, _to: &Peer) -> Option<LinkInfo> {
        None
    }

    /// Whether a write may be sent to any member of its placement group. By default it goes to the first.
    #[doc(hidden)]
    fn chooses_heads(&self) -> bool {
        false
    }

    /// Describes the connection to a metaserver, once its round trip is known.
    #[doc(hidden)]
    fn metaserver_link_info(&self, _to: &Peer) -> Option<LinkInfo> {
        None
    }

    /// Returns the endpoint whose certificate the client should renew, if the transport has one.
    fn endpoint(&self) -> Option<Endpoint> {
        None
    }

    /// Returns a transport on the same connections that names `user` to the dataservers, if this one can do that.
    #[doc(hidden)]
    fn on_behalf_of(&self, _user: Uid) -> Option<Arc<dyn Transport>> {
        None
    }

    /// Closes the connections to the servers of a cluster, so that they need no keep-alives. Later requests connect again.
    fn disconnect(&self, _cluster: &Topology) {}
}

/// The properties of a connection to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkInfo {
    /// The protocol revision that both ends speak.
    pub revision: Revision,
    /// The shortest round trip so far.
    pub round_trip: Duration,
}

/// Both halves of an invalidation stream.
pub struct InvalidationStream {
    /// Sends pings and acknowledgements to the metaserver.
    pub sink: Box<dyn InvalidationSink>,
    /// Receives invalidations and lease renewals from the metaserver.
    pub source: Box<dyn PushSource>,
}

/// The sending half of an invalidation stream. Dropping it ends the stream.
pub trait InvalidationSink: Send {
    /// Sends a ping or an acknowledgement. Not cancel-safe.
    fn send(&mut self, reply: PushReply) -> Pending<'_, ()>;
}

/// The receiving half of an invalidation stream.
pub trait PushSource: Send {
    /// Receives the next message. Fails promptly if the metaserver's host reports that the process is gone. Not
    /// cancel-safe.
    fn next(&mut self) -> Pending<'_, Push>;
}

/// Both halves of a stream that writes a chunk.
pub struct WriteStream {
    /// Sends frames to the head of the write pipeline.
    pub sink: Box<dyn FrameSink>,
    /// Receives acknowledgements and errors from the head of the write pipeline.
    pub replies: Box<dyn ReplySource>,
}

/// A stream that reads a chunk.
pub struct ReadStream {
    /// The reply that precedes the frames.
    pub reply: ReadReply,
    /// The data frames, if the reply announces any.
    pub frames: Box<dyn FrameSource>,
}

/// A frame sent to the head of a write pipeline.
#[derive(Clone, Debug, PartialEq)]
pub enum WriteFrame {
    /// Chunk data.
    Data(DataFrame),
    /// Asks the pipeline to make all data so far durable.
    Flush {
        /// The length of the chunk so far.
        len: u32,
        /// The CRC of the chunk so far.
        crc: Crc,
    },
    /// Asks the pipeline to make all data durable and complete the chunk.
    Seal {
        /// The final length of the chunk.
        len: u32,
        /// The CRC of the whole chunk.
        crc: Crc,
    },
}

/// A contiguous piece of chunk data with its checksums.
#[derive(Clone, Debug, PartialEq)]
pub struct DataFrame {
    /// Offset of the data in the chunk.
    pub offset: u32,
    /// The data, as consecutive buffers.
    pub pieces: Vec<Bytes>,
    /// One CRC for each block that the data touches.
    pub crcs: Vec<Crc>,
}

impl DataFrame {
    /// Returns the length of the data in bytes.
    pub fn len(&self) -> u32 {
        self.pieces.iter().map(Bytes::len).sum::<usize>() as u32
    }

    /// Returns whether the frame has no data.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The sending half of a stream that writes a chunk. Dropping it resets the stream.
pub trait FrameSink: Send {
    /// Sends a frame. Not cancel-safe: if the future is dropped, the stream is unusable.
    fn send(&mut self, frame: WriteFrame) -> Pending<'_, ()>;
}

/// The receiving half of a stream that writes a chunk.
pub trait ReplySource: Send {
    /// Receives the next reply.
    fn next(&mut self) -> Pending<'_, WriteReply>;
}

/// The frames of a stream that reads a chunk.
pub trait FrameSource: Send {
    /// Receives the next frame, or `None` after the last. The caller verifies the checksums.
    fn next(&mut self) -> Pending<'_, Option<DataFrame>>;
}

/// Deprecated name of [`InvalidationStream`].
#[deprecated(note = "renamed to `InvalidationStream`")]
pub type WatchStream = InvalidationStream;

#[doc(hidden)]
pub use InvalidationSink as WatchSink;

/// Deprecated name of [`stall_timeout`].
#[deprecated(note = "renamed to `stall_timeout`")]
pub mod patience {
    pub use super::stall_timeout::with_stall_timeout as in_time;
}
