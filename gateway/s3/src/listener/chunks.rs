//! Bounds the chunks of a body in the `aws-chunked` encoding.
//!
//! s3s holds a signed chunk in memory, so one that is too long is refused. It streams an unsigned chunk, but misreads a
//! length of 4 GiB or more. Some SDKs send a whole object as one such chunk, so those are split. s3s checks everything
//! else about the encoding.

use bytes::Bytes;
use http::HeaderMap;
use s3s::{S3Error, S3Result, s3_error};
use std::collections::VecDeque;
use std::mem;

/// Longer unsigned chunks are split into pieces of this length.
const PIECE_LEN: u64 = 64 << 10;

/// SDKs sign chunks of 64 KiB to 1 MiB.
const SIGNED_LEN_MAX: u64 = 16 << 20;

/// The line before a chunk has its length, and may have a signature of 64 digits.
const HEADER_LEN_MAX: usize = 256;

/// s3s ignores further digits of a length.
const DIGITS_MAX: usize = 8;

const LINE_END: &[u8] = b"\r\n";

enum State {
    /// In the line before a chunk, of which this has arrived.
    Header(Vec<u8>),
    /// `left` bytes are passed on. Then `rest` bytes of the same chunk follow, in further pieces.
    Data { left: u64, rest: u64 },
    /// After the last chunk.
    Trailer,
}

/// Turns an `aws-chunked` body into one with the same contents and bounded chunks.
pub(super) struct ChunkLimiter {
    is_signed: bool,
    state: State,
    input: Bytes,
    output: VecDeque<Bytes>,
}

impl ChunkLimiter {
    /// Returns `None` unless s3s will decode the body as chunks.
    pub fn for_request(headers: &HeaderMap) -> Option<ChunkLimiter> {
        let kind = headers.get("x-amz-content-sha256")?.as_bytes();
        let kind = kind.strip_prefix(b"STREAMING-")?;
        Some(ChunkLimiter::new(!kind.starts_with(b"UNSIGNED-")))
    }

    fn new(is_signed: bool) -> ChunkLimiter {
        ChunkLimiter {
            is_signed,
            state: State::Header(Vec::new()),
            input: Bytes::new(),
            output: VecDeque::new(),
        }
    }

    /// Takes the next bytes of the body, after [`ChunkLimiter::pop`] has returned `None`.
    pub fn push(&mut self, bytes: Bytes) {
        debug_assert!(self.input.is_empty());
        self.input = bytes;
    }

    /// Returns the next bytes for s3s, or `None` if more input is needed.
    pub fn pop(&mut self) -> S3Result<Option<Bytes>> {
        while self.output.is_empty() && !self.input.is_empty() {
            self.advance()?;
        }
        Ok(self.output.pop_front())
    }

    fn advance(&mut self) -> S3Result<()> {
        match &mut self.state {
            State::Header(line) => {
                let end = self.input.iter().position(|byte| *byte == b'\n');
                let len = end.map_or(self.input.len(), |at| at + 1);
                if line.len() + len > HEADER_LEN_MAX {
                    return Err(malformed());
                }
                line.extend_from_slice(&self.input.split_to(len));
                if end.is_some() {
                    let line = mem::take(line);
                    self.begin_chunk(line)?;
                }
            }
            State::Data { left, rest } => {
                let len = (*left).min(self.input.len() as u64);
                self.output.push_back(self.input.split_to(len as usize));
                *left -= len;
                match (*left, *rest) {
                    (0, 0) => self.state = State::Header(Vec::new()),
                    (0, rest) => {
                        self.output.push_back(Bytes::from_static(LINE_END));
                        self.begin_piece(rest);
                    }
                    _ => {}
                }
            }
            State::Trailer => self.output.push_back(mem::take(&mut self.input)),
        }
        Ok(())
    }

    fn begin_chunk(&mut self, line: Vec<u8>) -> S3Result<()> {
        let digits = line
            .iter()
            .take_while(|byte| byte.is_ascii_hexdigit())
            .count();
        let text = str::from_utf8(&line[..digits]).unwrap_or_default();
        let len = u64::from_str_radix(text, 16).map_err(|_| malformed())?;
        if !matches!(line.get(digits), Some(b';' | b'\r')) {
            return Err(malformed());
        }
        if !self.is_signed {
            self.begin_piece(len);
            return Ok(());
        }
        if len > SIGNED_LEN_MAX || digits > DIGITS_MAX {
            return Err(s3_error!(
                InvalidRequest,
                "a signed chunk is limited to {SIGNED_LEN_MAX} bytes: send smaller chunks"
            ));
        }
        self.output.push_back(line.into());
        self.state = State::after_header(len, 0);
        Ok(())
    }

    /// Starts an unsigned chunk with the first of the `remaining` bytes of the client's chunk.
    fn begin_piece(&mut self, remaining: u64) {
        let len = remaining.min(PIECE_LEN);
        self.output.push_back(format!("{len:x}\r\n").into());
        self.state = State::after_header(len, remaining - len);
    }
}

impl State {
    fn after_header(len: u64, rest: u64) -> State {
        match (len, rest) {
            (0, _) => State::Trailer,
            // The client's own line end follows the last piece.
            (_, 0) => State::Data {
                left: len + LINE_END.len() as u64,
                rest,
            },
            _ => State::Data { left: len, rest },
        }
    }
}

fn malformed() -> S3Error {
    s3_error!(
        InvalidRequest,
        "the aws-chunked body has a malformed chunk header"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRAILER: &str = "0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n";

    fn limited(is_signed: bool, body: &str, frame_len: usize) -> S3Result<String> {
        let (mut limiter, mut output) = (ChunkLimiter::new(is_signed), Vec::new());
        for frame in body.as_bytes().chunks(frame_len) {
            limiter.push(Bytes::copy_from_slice(frame));
            while let Some(bytes) = limiter.pop()? {
                output.extend_from_slice(&bytes);
            }
        }
        Ok(String::from_utf8(output).unwrap())
    }

    fn chunk(data: &str) -> String {
        format!("{:x}\r\n{data}\r\n", data.len())
    }

    #[test]
    fn small_chunks_pass_unchanged_wherever_the_frames_end() {
        let unsigned = chunk("a\r\n0\r\n") + &chunk("0123456789abcdefg") + TRAILER;
        let signed = "3;chunk-signature=ab\r\nabc\r\n0;chunk-signature=cd\r\n\r\n";
        for frame_len in 1..=unsigned.len() {
            assert_eq!(limited(false, &unsigned, frame_len).unwrap(), unsigned);
            assert_eq!(limited(true, signed, frame_len).unwrap(), signed);
        }
    }

    #[test]
    fn a_long_unsigned_chunk_is_split() {
        let (a, b) = (
            "a".repeat(PIECE_LEN as usize),
            "b".repeat(PIECE_LEN as usize),
        );
        for pieces in [
            vec![a.as_str(), b.as_str()],
            vec![a.as_str(), b.as_str(), "c"],
        ] {
            let body = chunk(&pieces.concat()) + TRAILER;
            let expected = pieces.into_iter().map(chunk).collect::<String>() + TRAILER;
            for frame_len in [1_000, body.len()] {
                assert!(limited(false, &body, frame_len).unwrap() == expected);
            }
        }
    }

    #[test]
    fn long_signed_chunks_and_malformed_headers_are_refused() {
        assert!(limited(true, "1000000;chunk-signature=ab\r\n", 7).is_ok());
        assert!(limited(true, "1000001;chunk-signature=ab\r\n", 7).is_err());
        assert!(limited(true, "000000010;chunk-signature=ab\r\n", 7).is_err());
        let (long_number, long_line) = ("f".repeat(17) + "\r\n", "0".repeat(300));
        for body in ["\r\n", "+1\r\n", "1x\r\n", &long_number, &long_line] {
            assert!(limited(false, body, 7).is_err(), "{body}");
        }
    }
}
