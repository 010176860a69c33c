//! One read on a TCP connection, which continues over QUIC if the connection fails.

use super::link::{ConnectionPermit, Failure, Link};
use super::pool::Pool;
use crate::transport::quic::read_over_quic;
use crate::transport::{DataFrame, FrameSource, Pending, ReadStream};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::error::{Error, Result};
use quarry_common::ids::Uid;
use quarry_common::limits::{BLOCK_LEN, FRAME_LEN_MAX};
use quarry_common::net::tcp::TcpReceiver;
use quarry_common::read_buffers::ReadBuffers;
use quarry_common::wire::data::fragment::ReadHeader;
use quarry_common::wire::data::on_behalf::OnBehalf;
use quarry_common::wire::data::{ReadReply, SMALL_READ_LEN_MAX};
use std::ops::Range;
use std::sync::Arc;

/// A connection that is reserved for one read. Dropping it before the last frame closes the connection.
pub(super) struct TcpRead {
    link: Arc<Link>,
    pool: Arc<Pool>,
    /// `None` once the read has ended on TCP.
    connection: Option<(TcpReceiver, ConnectionPermit)>,
    may_fall_back: bool,
}

impl TcpRead {
    pub fn new(
        link: Arc<Link>,
        pool: Arc<Pool>,
        connection: TcpReceiver,
        permit: ConnectionPermit,
        may_fall_back: bool,
    ) -> TcpRead {
        TcpRead {
            link,
            pool,
            connection: Some((connection, permit)),
            may_fall_back,
        }
    }

    /// Sends the request and waits for the reply.
    pub async fn start(mut self, user: Option<Uid>, wanted: ReadHeader) -> Result<ReadStream> {
        let Some((connection, _)) = &mut self.connection else {
            return Err(Error::bug("a read was started without a connection"));
        };
        let request = OnBehalf::new(user, self.link.peer.connection.revision(), &wanted);
        let asked = connection.request_on_behalf(&request);
        let reply = match self.link.watch(self.may_fall_back, asked).await {
            Ok(reply) => reply,
            Err(failure) => return self.fall_back(failure, user, wanted).await,
        };
        let rest = match reply {
            ReadReply::Data { start, end, .. } => start..end,
            ReadReply::Failed(_) => 0..0,
        };
        if rest.is_empty() {
            self.release();
        }
        let frames = Box::new(Frames {
            read: self,
            user,
            wanted,
            rest,
            over_quic: None,
        });
        Ok(ReadStream { reply, frames })
    }

    /// Returns the connection to the pool.
    fn release(&mut self) {
        if let Some((connection, _permit)) = self.connection.take() {
            self.pool.put(Arc::clone(&self.link), connection);
        }
    }

    /// Closes the connection, and reads `wanted` over QUIC if that can help.
    async fn fall_back(
        &mut self,
        failure: Failure,
        user: Option<Uid>,
        wanted: ReadHeader,
    ) -> Result<ReadStream> {
        self.connection = None;
        // The idle connections have probably failed in the same way.
        self.pool.discard(&self.link);
        match failure {
            Failure::Tcp(error) if self.may_fall_back => {
                self.link.handle_failure(&error);
                Box::pin(read_over_quic(self.link.peer.clone(), user, wanted)).await
            }
            Failure::Tcp(error) | Failure::Server(error) => Err(error),
        }
    }
}

struct Frames {
    read: TcpRead,
    user: Option<Uid>,
    wanted: ReadHeader,
    /// The announced bytes that have not arrived yet.
    rest: Range<u32>,
    over_quic: Option<Box<dyn FrameSource>>,
}

impl Frames {
    async fn next_frame(&mut self) -> Result<Option<DataFrame>> {
        let read = &mut self.read;
        if let Some((connection, _)) = &mut read.connection {
            let receiving = receive(connection, &read.pool.buffers, self.rest.clone());
            let failure = match read.link.watch(read.may_fall_back, receiving).await {
                Ok(frame) => {
                    self.rest.start += frame.len();
                    if self.rest.is_empty() {
                        read.link.handle_success();
                        read.release();
                    }
                    return Ok(Some(frame));
                }
                Err(failure) => failure,
            };
            let mut rest = self.wanted.clone();
            rest.read.offset = self.rest.start;
            rest.read.len = self.rest.end - self.rest.start;
            let stream = read.fall_back(failure, self.user, rest).await?;
            if let ReadReply::Failed(error) = stream.reply {
                return Err(error);
            }
            self.over_quic = Some(stream.frames);
        }
        match &mut self.over_quic {
            Some(frames) => frames.next().await,
            None => Ok(None),
        }
    }
}

impl FrameSource for Frames {
    fn next(&mut self) -> Pending<'_, Option<DataFrame>> {
        Box::pin(self.next_frame())
    }
}

/// Receives the start of `rest` into one buffer, so that no caller has to join pieces. The two frames around an
/// unaligned read of one frame's length are returned as one.
async fn receive(
    connection: &mut TcpReceiver,
    buffers: &Arc<ReadBuffers>,
    rest: Range<u32>,
) -> Result<DataFrame> {
    let len = if rest.len() <= FRAME_LEN_MAX + BLOCK_LEN { rest.len() } else { FRAME_LEN_MAX };
    let (crcs, data) = if len <= SMALL_READ_LEN_MAX as usize {
        // A short frame must not pin a buffer of full size.
        let mut bytes = vec![0; len];
        let crcs = fill(connection, rest.start, &mut bytes).await?;
        (crcs, Bytes::from(bytes))
    } else {
        let mut buffer = ReadBuffers::take(buffers, len);
        let crcs = fill(connection, rest.start, buffer.bytes_mut()).await?;
        (crcs, Bytes::from_owner(buffer))
    };
    Ok(DataFrame {
        offset: rest.start,
        pieces: vec![data],
        crcs,
    })
}

/// Fills `bytes` with whole frames from chunk offset `at` on, and returns their CRCs.
async fn fill(connection: &mut TcpReceiver, mut at: u32, mut bytes: &mut [u8]) -> Result<Vec<Crc>> {
    let mut all_crcs = Vec::new();
    while !bytes.is_empty() {
        let (offset, len, crcs) = connection.frame_head().await?;
        let split = bytes.split_at_mut_checked(len as usize);
        let Some((data, rest)) = split.filter(|_| offset == at) else {
            return Err(Error::malformed("the chunk data arrived out of order"));
        };
        connection.fill(data).await?;
        all_crcs.extend(crcs);
        (at, bytes) = (at + len, rest);
    }
    Ok(all_crcs)
}
