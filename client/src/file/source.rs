//! Sources of upload data, which report runs of zeros separately so that they become holes.

use bytes::{Bytes, BytesMut};
use quarry_common::error::{Code, Error, Result};
use quarry_common::limits::BLOCK_LEN;
use quarry_common::task::BoxFuture;
use std::collections::VecDeque;
use std::future::Future;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Bytes read at a time.
const READ_LEN: usize = 1 << 20;

/// The initial size of a source's buffer. Most files are small, and a large allocation costs page faults.
const FIRST_LEN: usize = 16 << 10;

/// A piece of a file's contents.
#[derive(Clone, Debug, PartialEq)]
pub enum Piece {
    /// Literal data.
    Data(Bytes),
    /// A run of this many zero bytes, such as a hole.
    Zeros(u64),
}

/// The contents of a file as a sequence of pieces, for [`Client::publish_at`](crate::Client::publish_at).
pub trait Source: Send {
    /// Returns the next piece, or `None` at the end.
    fn next(&mut self) -> impl Future<Output = Result<Option<Piece>>> + Send;
}

/// The dyn-compatible form of [`Source`].
trait DynSource: Send {
    fn next_boxed(&mut self) -> BoxFuture<'_, Result<Option<Piece>>>;
}

impl<S: Source> DynSource for S {
    fn next_boxed(&mut self) -> BoxFuture<'_, Result<Option<Piece>>> {
        Box::pin(self.next())
    }
}

/// A [`Source`] of any type, so that the code of an upload is compiled once.
pub(crate) struct BoxedSource<'a>(Box<dyn DynSource + 'a>);

impl<'a> BoxedSource<'a> {
    pub(crate) fn new(source: impl Source + 'a) -> BoxedSource<'a> {
        BoxedSource(Box::new(source))
    }

    pub(crate) fn next(&mut self) -> BoxFuture<'_, Result<Option<Piece>>> {
        self.0.next_boxed()
    }
}

/// Splits block-aligned data into literal data and runs of zero blocks. A partial block counts as data.
pub fn cut_zeros(bytes: Bytes) -> VecDeque<Piece> {
    let mut pieces = VecDeque::new();
    let mut at = 0;
    let mut run: Option<(bool, usize)> = None;
    let mut close = |zeros: bool, start: usize, end: usize| {
        pieces.push_back(if zeros {
            Piece::Zeros((end - start) as u64)
        } else {
            Piece::Data(bytes.slice(start..end))
        });
    };
    for block in bytes.chunks(BLOCK_LEN) {
        let zeros = block.len() == BLOCK_LEN && is_zero(block);
        match run {
            Some((same, _)) if same == zeros => {}
            Some((other, start)) => {
                close(other, start, at);
                run = Some((zeros, at));
            }
            None => run = Some((zeros, at)),
        }
        at += block.len();
    }
    if let Some((zeros, start)) = run {
        close(zeros, start, at);
    }
    pieces
}

/// Checks 32 bytes at a time. Most non-zero blocks fail the first check.
fn is_zero(block: &[u8]) -> bool {
    block
        .chunks(32)
        .all(|part| part.iter().fold(0, |all, byte| all | byte) == 0)
}

/// A [`Source`] of pieces that are in memory.
#[derive(Debug, Default)]
pub(crate) struct Buffered(pub VecDeque<Piece>);

impl Source for Buffered {
    async fn next(&mut self) -> Result<Option<Piece>> {
        Ok(self.0.pop_front())
    }
}

/// A [`Source`] that reads from an `AsyncRead`.
pub struct ReaderSource<R> {
    reader: R,
    /// The part of the next `READ_LEN` bytes that has been read.
    buffer: BytesMut,
    /// The number of bytes read so far.
    len: u64,
    pieces: VecDeque<Piece>,
    ended: bool,
}

impl<R: AsyncRead + Send + Unpin> ReaderSource<R> {
    /// Creates a source that reads `reader` to its end.
    pub fn new(reader: R) -> ReaderSource<R> {
        ReaderSource {
            reader,
            buffer: BytesMut::new(),
            len: 0,
            pieces: VecDeque::new(),
            ended: false,
        }
    }

    /// Reads ahead, and returns whether the whole source has at most `len` bytes. Cancel-safe.
    pub(crate) async fn ends_within(&mut self, len: u64) -> Result<bool> {
        self.fill().await?;
        Ok(self.ended && self.len <= len)
    }

    /// Returns a copy of the pieces that were read ahead.
    pub(crate) fn buffered(&self) -> Buffered {
        Buffered(self.pieces.clone())
    }

    /// Reads until there are pieces or the reader ends. Cancel-safe.
    async fn fill(&mut self) -> Result<()> {
        while self.pieces.is_empty() && !self.ended {
            let missing = READ_LEN - self.buffer.len();
            if self.buffer.len() == self.buffer.capacity() {
                let wanted = self.len.saturating_mul(7).max(FIRST_LEN as u64);
                self.buffer.reserve(wanted.min(missing as u64) as usize);
            }
            let mut limited = (&mut self.reader).take(missing as u64);
            let got = limited.read_buf(&mut self.buffer).await.map_err(|error| {
                Error::new(Code::Io, format!("cannot read the source: {error}"))
            })?;
            self.len += got as u64;
            self.ended = got == 0;
            // Only whole buffers are cut, so that blocks stay aligned to the file.
            if self.ended || got == missing {
                self.pieces = cut_zeros(std::mem::take(&mut self.buffer).freeze());
            }
        }
        Ok(())
    }
}

impl<R: AsyncRead + Send + Unpin> Source for ReaderSource<R> {
    async fn next(&mut self) -> Result<Option<Piece>> {
        self.fill().await?;
        Ok(self.pieces.pop_front())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_source_yields_everything_after_it_was_examined() {
        for len in [0, 1, FIRST_LEN, BLOCK_LEN + 1, READ_LEN, 2 * READ_LEN + 1] {
            let contents: Vec<u8> = (0..len).map(|at| at as u8 | 1).collect();
            let mut source = ReaderSource::new(&contents[..]);
            let is_short = source.ends_within(BLOCK_LEN as u64).await.unwrap();
            assert_eq!(is_short, len <= BLOCK_LEN);
            let mut found = Vec::new();
            while let Some(Piece::Data(bytes)) = source.next().await.unwrap() {
                assert!(found.len().is_multiple_of(READ_LEN));
                found.extend_from_slice(&bytes);
            }
            assert!(found == contents, "{len}");
        }
    }

    #[test]
    fn blocks_of_zeros_are_separated_from_data() {
        let mut file = vec![1u8; BLOCK_LEN];
        file.extend(vec![0; 2 * BLOCK_LEN]);
        file.extend([0, 0, 7]);
        let bytes = Bytes::from(file);
        let pieces: Vec<Piece> = cut_zeros(bytes.clone()).into();
        assert_eq!(
            pieces,
            [
                Piece::Data(bytes.slice(..BLOCK_LEN)),
                Piece::Zeros(2 * BLOCK_LEN as u64),
                Piece::Data(bytes.slice(3 * BLOCK_LEN..)),
            ]
        );
        assert!(cut_zeros(Bytes::new()).is_empty());
        let mut late = vec![0; BLOCK_LEN];
        late[BLOCK_LEN - 1] = 1;
        assert!(matches!(cut_zeros(late.into())[0], Piece::Data(_)));
    }
}
