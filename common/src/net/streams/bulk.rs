//! Bulk data streams. Headers are small and read whole. Data is returned in the buffers in which it arrived, or
//! gathered into an aligned buffer for a caller that would have to copy it anyway.

use super::write::write_all;
use crate::error::{Code, Error, Result};
use crate::net::connection::{EndCode, refuse, stream_failure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use quinn::{RecvStream, SendStream};
use tokio::io::AsyncReadExt;

/// The limit on the length of a [`BulkReader::read_small`].
pub const SMALL_LEN_MAX: usize = 64 << 10;

/// The longest piece taken from a stream at a time.
const PIECE_LEN_MAX: usize = 1 << 20;

/// Reads one direction of a bulk stream.
///
/// No read is cancel-safe: a dropped read may have consumed bytes.
pub struct BulkReader {
    recv: RecvStream,
    /// Bytes that were received but not yet returned to the caller.
    held: Bytes,
}

impl BulkReader {
    /// Reads from the stream's current position.
    pub fn new(recv: RecvStream) -> BulkReader {
        BulkReader {
            recv,
            held: Bytes::new(),
        }
    }

    /// Reads exactly `len` bytes, at most 64 KiB, into one buffer. Copies only if they arrived in several pieces.
    ///
    /// # Errors
    /// `Disconnected`: the stream broke. `Malformed`: it ended early. `Bug`: `len` is too large.
    pub async fn read_small(&mut self, len: usize) -> Result<Bytes> {
        match self.read_small_or_end(len).await? {
            Some(bytes) => Ok(bytes),
            None => Err(ended_early(len)),
        }
    }

    /// Like [`BulkReader::read_small`], but returns `None` if the stream ends before the first byte.
    ///
    /// # Errors
    /// As [`BulkReader::read_small`].
    pub async fn read_small_or_end(&mut self, len: usize) -> Result<Option<Bytes>> {
        if len > SMALL_LEN_MAX {
            return Err(Error::bug(format!(
                "{len} bytes exceed the limit for a small read"
            )));
        }
        if len == 0 {
            return Ok(Some(Bytes::new()));
        }
        if self.held.is_empty() && !self.refill().await? {
            return Ok(None);
        }
        if self.held.len() >= len {
            return Ok(Some(self.held.split_to(len)));
        }
        let mut bytes = BytesMut::with_capacity(len);
        bytes.extend_from_slice(&self.held);
        self.held.clear();
        while bytes.len() < len {
            if !self.refill().await? {
                return Err(ended_early(len - bytes.len()));
            }
            let missing = (len - bytes.len()).min(self.held.len());
            bytes.extend_from_slice(&self.held.split_to(missing));
        }
        Ok(Some(bytes.freeze()))
    }

    /// Reads exactly `len` bytes, as the non-empty pieces in which they arrived. The caller must bound `len`, because
    /// all pieces are held in memory.
    ///
    /// # Errors
    /// `Disconnected`: the stream broke. `Malformed`: it ended early.
    pub async fn read_exact_pieces(&mut self, len: usize) -> Result<Vec<Bytes>> {
        let mut pieces = Vec::new();
        let mut missing = len;
        while missing > 0 {
            if self.held.is_empty() && !self.refill().await? {
                return Err(ended_early(missing));
            }
            let piece = self.held.split_to(missing.min(self.held.len()));
            missing -= piece.len();
            pieces.push(piece);
        }
        Ok(pieces)
    }

    /// Exactly `len` bytes in one buffer whose address is a multiple of `alignment`, a power of two. The caller has
    /// bounded `len`.
    ///
    /// Use this for data that is forwarded: for every packet that it sends, quinn searches the unacknowledged pieces of
    /// the stream from the first, which is slow if each is as short as a packet.
    ///
    /// # Errors
    /// `Disconnected`: the stream broke. `Malformed`: it ended early.
    pub async fn read_aligned(&mut self, len: usize, alignment: usize) -> Result<Bytes> {
        let mut bytes = BytesMut::with_capacity(len + alignment);
        let padding = bytes.as_ptr().align_offset(alignment);
        bytes.put_bytes(0, padding);
        bytes.advance(padding);
        bytes.extend_from_slice(&self.held.split_to(len.min(self.held.len())));
        while bytes.len() < len {
            let missing = len - bytes.len();
            let mut rest = (&mut bytes).limit(missing);
            match self.recv.read_buf(&mut rest).await {
                Ok(0) => return Err(ended_early(missing)),
                Ok(_) => {}
                Err(error) => return Err(failed(error)),
            }
        }
        Ok(bytes.freeze())
    }

    /// The next bytes, as many as have arrived together. `None` at the end of the stream.
    pub(in crate::net) async fn read_piece(&mut self) -> Result<Option<Bytes>> {
        let has_more = !self.held.is_empty() || self.refill().await?;
        Ok(has_more.then(|| std::mem::take(&mut self.held)))
    }

    /// Waits for the end of the stream.
    ///
    /// # Errors
    /// `Malformed`: more data follows. `Disconnected`: the stream broke.
    pub async fn read_end(&mut self) -> Result<()> {
        if self.held.is_empty() && !self.refill().await? {
            Ok(())
        } else {
            Err(Error::malformed(
                "unexpected data after the end of the stream",
            ))
        }
    }

    /// Asks the peer to stop sending. `malformed` reports a protocol violation to it.
    pub fn stop(&mut self, malformed: bool) {
        // Fails only if the stream is already closed.
        let _ended = self.recv.stop(code_of(malformed).into());
    }

    /// Receives the next piece into `held`. Returns `false` at the end of the stream.
    async fn refill(&mut self) -> Result<bool> {
        debug_assert!(self.held.is_empty());
        loop {
            match self.recv.read_chunk(PIECE_LEN_MAX, true).await {
                Ok(Some(chunk)) if chunk.bytes.is_empty() => {}
                Ok(Some(chunk)) => {
                    self.held = chunk.bytes;
                    return Ok(true);
                }
                Ok(None) => return Ok(false),
                Err(error) => return Err(failed(error)),
            }
        }
    }
}

fn ended_early(missing: usize) -> Error {
    Error::malformed(format!("the stream ended {missing} bytes early"))
}

fn code_of(malformed: bool) -> EndCode {
    if malformed { EndCode::Malformed } else { EndCode::Done }
}

/// Writes one direction of a bulk stream.
pub struct BulkWriter {
    send: SendStream,
}

impl BulkWriter {
    /// Writes at the stream's current position.
    pub fn new(send: SendStream) -> BulkWriter {
        BulkWriter { send }
    }

    /// Writes all pieces, in order, without copying them; they are empty afterwards. Waits while the
    /// peer does not read. Not cancel-safe: a part may have been written.
    ///
    /// # Errors
    /// `Disconnected`: the peer stopped the stream, or the connection broke.
    pub async fn write_pieces(&mut self, pieces: &mut [Bytes]) -> Result<()> {
        write_all(&mut self.send, pieces).await.map_err(failed)
    }

    /// Writes one piece; see [`BulkWriter::write_pieces`].
    ///
    /// # Errors
    /// As [`BulkWriter::write_pieces`].
    pub async fn write(&mut self, piece: Bytes) -> Result<()> {
        self.write_pieces(&mut [piece]).await
    }

    /// Finishes the stream. The peer receives all written data, and then the end.
    ///
    /// # Errors
    /// `Disconnected`: the stream was already closed.
    pub fn finish(&mut self) -> Result<()> {
        self.send.finish().map_err(failed)
    }

    /// Waits until the peer has all bytes (after [`BulkWriter::finish`]) or has stopped reading.
    ///
    /// # Errors
    /// `Disconnected`: the peer stopped it with an error, or the connection broke.
    pub async fn delivered(&mut self) -> Result<()> {
        match self.send.stopped().await {
            Ok(None) => Ok(()),
            Ok(Some(code)) if code == EndCode::Done.into() => Ok(()),
            Ok(Some(code)) => Err(broke(&format!("stopped by the peer with code {code}"))),
            Err(error) => Err(failed(error)),
        }
    }

    /// Aborts the stream, discarding undelivered data.
    pub fn reset(&mut self, malformed: bool) {
        // Fails only if the stream is already closed.
        let _ended = self.send.reset(code_of(malformed).into());
    }
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    broke(&stream_failure(&error)).with_source(error)
}

fn broke(error: &str) -> Error {
    Error::new(
        Code::Disconnected,
        format!("the data stream failed ({error})"),
    )
}

/// Aborts both directions of a stream that the peer may not use, or on which it violated the protocol.
pub fn refuse_stream(mut send: SendStream, mut recv: RecvStream) {
    refuse(&mut send, &mut recv, EndCode::Malformed);
}
