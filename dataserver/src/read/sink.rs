//! The transports on which a chunk is streamed, and the frames that they take.

use super::Readable;
use super::sendfile::FileFrame;
use crate::disk::ChunkData;
use quarry_common::net::BulkWriter;
use quarry_common::net::tcp::TcpSender;
use quarry_common::wire::data::{ReadReply, frame};
use quarry_common::{Code, Error, Result};
use std::time::Duration;

/// A reader that does not accept a frame within this time is dropped, because it holds two frames in memory.
const READER_WAIT: Duration = Duration::from_secs(60);

/// Whole blocks of a chunk, ready to be sent.
pub(super) enum Frame {
    Memory(ChunkData),
    File(FileFrame),
}

impl Frame {
    /// Loads the blocks that cover `len` bytes from `offset`, which starts a block. With `in_place` they stay in the
    /// page cache if the chunk has a complete file.
    pub async fn load(
        readable: &Readable<'_>,
        offset: u32,
        len: u32,
        in_place: bool,
    ) -> Result<Frame> {
        let in_place = in_place && readable.coded.is_none();
        if in_place && let Some(frame) = FileFrame::load(readable, offset, len).await? {
            return Ok(Frame::File(frame));
        }
        readable.read(offset, len).await.map(Frame::Memory)
    }

    /// The chunk offset after its last byte.
    pub fn end(&self) -> u32 {
        match self {
            Frame::Memory(frame) => frame.offset + frame.data.len() as u32,
            Frame::File(frame) => frame.offset + frame.len,
        }
    }

    /// The length of the chunk when the frame was loaded.
    pub fn chunk_len(&self) -> u32 {
        match self {
            Frame::Memory(frame) => frame.chunk_len,
            Frame::File(frame) => frame.chunk_len,
        }
    }
}

/// The destination of a reply and its frames.
pub(super) enum Sink<'a> {
    Quic(&'a mut BulkWriter),
    Tcp(&'a mut TcpSender),
}

impl Sink<'_> {
    /// Whether it takes a [`Frame::File`].
    pub fn takes_files(&self) -> bool {
        matches!(self, Sink::Tcp(sender) if !sender.is_encrypted())
    }

    pub async fn reply(&mut self, reply: &ReadReply) -> Result<()> {
        match self {
            Sink::Quic(writer) => in_time(writer.write_message(reply)).await,
            Sink::Tcp(sender) => in_time(sender.reply(reply)).await,
        }
    }

    pub async fn send(&mut self, readable: &Readable<'_>, frame: &Frame) -> Result<()> {
        let prefix =
            |data: &ChunkData| frame::data_prefix(data.offset, data.data.len() as u32, &data.crcs);
        match (self, frame) {
            (Sink::Quic(writer), Frame::Memory(data)) => {
                in_time(writer.write_pieces(&mut [prefix(data), data.data.clone()])).await
            }
            (Sink::Tcp(sender), Frame::Memory(data)) => {
                in_time(sender.send(&prefix(data), &data.data)).await
            }
            (Sink::Tcp(sender), Frame::File(file)) => in_time(file.send(readable, sender)).await,
            (Sink::Quic(_), Frame::File(_)) => Err(Error::bug("QUIC cannot send a file")),
        }
    }
}

async fn in_time(sending: impl Future<Output = Result<()>>) -> Result<()> {
    let late = |_| {
        let text = "the reader is not accepting data";
        Err(Error::new(Code::Disconnected, text))
    };
    let sent = tokio::time::timeout(READER_WAIT, sending).await;
    sent.unwrap_or_else(late)
}
