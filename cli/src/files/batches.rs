//! Cuts a stream into the pieces that `append` stores atomically.

use bytes::{Bytes, BytesMut};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{Instant, timeout_at};

/// Maximum size of one atomic append, in bytes.
pub const PIECE_LEN: usize = 16 << 20;

/// How long complete lines wait for more input.
const BATCH_WAIT: Duration = Duration::from_secs(1);

/// How many times an unfinished line waits that long for its end.
const LINE_WAITS: u32 = 5;

/// A stream as a sequence of pieces that end with a line where possible.
pub struct Batches<R> {
    input: R,
    /// False for a regular file, whose pieces must not depend on the speed of its disk.
    is_timed: bool,
    held: BytesMut,
    /// How the input ended. An error is returned after the data before it.
    end: Option<io::Result<()>>,
}

impl<R: AsyncRead + Unpin> Batches<R> {
    /// Waits for the first bytes of `input`, or for its end.
    pub async fn start(mut input: R, is_timed: bool) -> io::Result<Batches<R>> {
        let mut held = BytesMut::new();
        let end = (input.read_buf(&mut held).await? == 0).then_some(Ok(()));
        Ok(Batches {
            input,
            is_timed,
            held,
            end,
        })
    }

    /// Returns the next piece, or `None` at the end.
    pub async fn next(&mut self) -> io::Result<Option<Bytes>> {
        if self.held.is_empty() && self.end.is_none() {
            self.read().await;
        }
        let mut waits = 0;
        let len = loop {
            self.fill().await;
            waits += 1;
            let len = self.held.len().min(PIECE_LEN);
            if self.end.is_some() && len == self.held.len() {
                break len;
            }
            match self.held[..len].iter().rposition(|byte| *byte == b'\n') {
                Some(newline) => break newline + 1,
                None if len == PIECE_LEN || waits == LINE_WAITS => break len,
                None => {}
            }
        };
        match len {
            0 => self.end.take().transpose().map(|_| None),
            len => Ok(Some(self.held.split_to(len).freeze())),
        }
    }

    /// Reads until there is more than a piece, the input ends or the wait is over.
    async fn fill(&mut self) {
        let deadline = Instant::now() + BATCH_WAIT;
        while self.end.is_none() && self.held.len() <= PIECE_LEN {
            if !self.is_timed {
                self.read().await;
            } else if timeout_at(deadline, self.read()).await.is_err() {
                return;
            }
        }
    }

    async fn read(&mut self) {
        match self.input.read_buf(&mut self.held).await {
            Ok(1..) => {}
            ended => self.end = Some(ended.map(drop)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

    #[tokio::test]
    async fn complete_lines_do_not_wait_for_an_unfinished_one() {
        let (mut writer, reader) = tokio::io::duplex(64);
        writer.write_all(b"one\ntw").await.unwrap();
        let mut batches = Batches::start(reader, true).await.unwrap();
        assert_eq!(batches.next().await.unwrap().unwrap(), "one\n");
        writer.write_all(b"o\nthr").await.unwrap();
        drop(writer);
        assert_eq!(batches.next().await.unwrap().unwrap(), "two\nthr");
        assert_eq!(batches.next().await.unwrap(), None);
    }

    #[tokio::test]
    async fn only_an_input_beyond_the_limit_is_cut_and_then_after_a_line() {
        for (len, expected) in [
            (PIECE_LEN, &[PIECE_LEN][..]),
            (PIECE_LEN + 9, &[4, PIECE_LEN, 5]),
        ] {
            let mut input = vec![b'x'; len];
            input[3] = b'\n';
            let mut batches = Batches::start(&input[..], false).await.unwrap();
            for len in expected {
                assert_eq!(batches.next().await.unwrap().unwrap().len(), *len);
            }
            assert_eq!(batches.next().await.unwrap(), None);
        }
    }
}
