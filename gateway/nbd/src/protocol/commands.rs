//! The messages of the transmission phase: requests, their checks and their replies.

use super::{ALLOCATION_ID, Export, Extensions, PAYLOAD_LEN_MAX, message, violation};
use bytes::{Buf, BufMut, Bytes};
use quarry_client::VolumeExtent;
use quarry_common::{Code, Error};
use std::io;

/// The length of a request's header.
pub(crate) const HEADER_LEN: usize = 28;

/// The most extents in one reply. A client asks again for the rest.
const EXTENTS_MAX: usize = 1_024;

const REQUEST_MAGIC: u32 = 0x2560_9513;
const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
const STRUCTURED_REPLY_MAGIC: u32 = 0x668e_33ef;

const CMD_READ: u16 = 0;
const CMD_WRITE: u16 = 1;
const CMD_DISC: u16 = 2;
const CMD_FLUSH: u16 = 3;
const CMD_TRIM: u16 = 4;
const CMD_WRITE_ZEROES: u16 = 6;
const CMD_BLOCK_STATUS: u16 = 7;

const FLAG_FUA: u16 = 1;
const FLAG_NO_HOLE: u16 = 1 << 1;
const FLAG_DF: u16 = 1 << 2;
const FLAG_REQ_ONE: u16 = 1 << 3;
const FLAG_FAST_ZERO: u16 = 1 << 4;

const CHUNK_FLAG_DONE: u16 = 1;
const CHUNK_NONE: u16 = 0;
const CHUNK_OFFSET_DATA: u16 = 1;
const CHUNK_BLOCK_STATUS: u16 = 5;
const CHUNK_ERROR: u16 = (1 << 15) | 1;

/// The flags `HOLE` and `ZERO` of `base:allocation`.
const STATE_HOLE_OF_ZEROS: u32 = 0b11;

/// An error number of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Errno {
    NotPermitted = 1,
    Io = 5,
    Invalid = 22,
    NoSpace = 28,
}

impl Errno {
    pub fn name(self) -> &'static str {
        match self {
            Errno::NotPermitted => "EPERM",
            Errno::Io => "EIO",
            Errno::Invalid => "EINVAL",
            Errno::NoSpace => "ENOSPC",
        }
    }
}

/// Why a request has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub errno: Errno,
    pub text: String,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let errno = match error.code {
            Code::ReadOnly | Code::AccessDenied | Code::NotPermitted => Errno::NotPermitted,
            Code::ClusterFull | Code::DiskFull | Code::FileTooBig => Errno::NoSpace,
            code if code.is_quota() => Errno::NoSpace,
            _ => Errno::Io,
        };
        Failure {
            errno,
            text: error.text,
        }
    }
}

/// The operation of a valid request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Read,
    Write,
    /// Both `TRIM` and `WRITE_ZEROES`.
    Zero,
    Flush,
    BlockStatus {
        extents_max: usize,
    },
    /// A read or a change of no bytes.
    Nothing,
}

/// The result of a command.
#[derive(Debug)]
pub(crate) enum Answer {
    Done,
    Data(Vec<Bytes>),
    Extents(Vec<VolumeExtent>),
}

/// The header of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    flags: u16,
    kind: u16,
    cookie: u64,
    pub offset: u64,
    pub len: u32,
}

impl Request {
    /// Decodes [`HEADER_LEN`] bytes.
    pub fn decode(mut header: &[u8]) -> io::Result<Request> {
        if header.get_u32() != REQUEST_MAGIC {
            return Err(violation("a request has the wrong magic number"));
        }
        let request = Request {
            flags: header.get_u16(),
            kind: header.get_u16(),
            cookie: header.get_u64(),
            offset: header.get_u64(),
            len: header.get_u32(),
        };
        match request.payload_len() {
            0..=PAYLOAD_LEN_MAX => Ok(request),
            len => Err(violation(format!(
                "a write of {len} bytes exceeds the limit of {PAYLOAD_LEN_MAX}"
            ))),
        }
    }

    pub fn is_disconnect(&self) -> bool {
        self.kind == CMD_DISC
    }

    /// Whether a change must be durable before its reply.
    pub fn has_fua(&self) -> bool {
        self.flags & FLAG_FUA != 0
    }

    /// The bytes that follow the header, whether or not the request is valid.
    pub fn payload_len(&self) -> u32 {
        match self.kind {
            CMD_WRITE => self.len,
            _ => 0,
        }
    }

    /// The bytes of data that the request or its reply holds, at most [`PAYLOAD_LEN_MAX`].
    pub fn memory(&self) -> u32 {
        match self.kind {
            CMD_READ | CMD_WRITE => self.len.min(PAYLOAD_LEN_MAX),
            _ => 0,
        }
    }

    /// The name of the operation in metrics and logs.
    pub fn name(&self) -> &'static str {
        match self.kind {
            CMD_READ => "read",
            CMD_WRITE => "write",
            CMD_FLUSH => "flush",
            CMD_TRIM => "trim",
            CMD_WRITE_ZEROES => "write_zeroes",
            CMD_BLOCK_STATUS => "block_status",
            _ => "unknown",
        }
    }

    /// Checks the request against the export and the selected extensions.
    pub fn command(&self, export: Export, extensions: Extensions) -> Result<Command, Failure> {
        let fail = |errno, text: &str| {
            let text = text.to_owned();
            Err(Failure { errno, text })
        };
        let extents_max = match self.flags & FLAG_REQ_ONE {
            0 => EXTENTS_MAX,
            _ => 1,
        };
        let (command, known_flags) = match self.kind {
            CMD_READ => (Command::Read, FLAG_DF),
            CMD_WRITE => (Command::Write, 0),
            CMD_FLUSH => (Command::Flush, 0),
            CMD_TRIM => (Command::Zero, 0),
            CMD_WRITE_ZEROES => (Command::Zero, FLAG_NO_HOLE | FLAG_FAST_ZERO),
            CMD_BLOCK_STATUS if extensions.block_status => {
                (Command::BlockStatus { extents_max }, FLAG_REQ_ONE)
            }
            _ => return fail(Errno::Invalid, "the command was not negotiated"),
        };
        if self.flags & !(known_flags | FLAG_FUA) != 0 {
            return fail(Errno::Invalid, "the command has unknown flags");
        }
        let end = self.offset.checked_add(self.len.into());
        let is_outside = end.is_none_or(|end| end > export.size);
        let outside = "the range extends beyond the end of the volume";
        match command {
            Command::Flush => Ok(command),
            Command::Write | Command::Zero if export.is_read_only => {
                fail(Errno::NotPermitted, "the volume is attached read-only")
            }
            _ if is_outside => match self.kind {
                CMD_WRITE | CMD_WRITE_ZEROES => fail(Errno::NoSpace, outside),
                _ => fail(Errno::Invalid, outside),
            },
            Command::Read if self.len > PAYLOAD_LEN_MAX => {
                fail(Errno::Invalid, "a read is limited to 32 MiB")
            }
            Command::BlockStatus { .. } if self.len == 0 => {
                fail(Errno::Invalid, "the range is empty")
            }
            _ if self.len == 0 => Ok(Command::Nothing),
            _ => Ok(command),
        }
    }

    /// Encodes the reply in pieces, so that data is not copied. A structured reply always has one chunk.
    pub fn reply(&self, result: Result<Answer, Failure>, extensions: Extensions) -> Vec<Bytes> {
        let is_structured = extensions.structured_replies;
        let (head, data) = match result {
            Ok(Answer::Data(data)) if is_structured => {
                let offset = self.offset.to_be_bytes();
                (self.chunk(CHUNK_OFFSET_DATA, &offset, self.len), data)
            }
            Ok(Answer::Data(data)) => (self.simple(0), data),
            Ok(Answer::Extents(extents)) => {
                let mut body = ALLOCATION_ID.to_be_bytes().to_vec();
                for extent in extents {
                    body.put_u32(extent.len.min(self.len.into()) as u32);
                    body.put_u32(if extent.is_data { 0 } else { STATE_HOLE_OF_ZEROS });
                }
                (self.chunk(CHUNK_BLOCK_STATUS, &body, 0), Vec::new())
            }
            Ok(Answer::Done) if is_structured && self.kind == CMD_READ => {
                (self.chunk(CHUNK_NONE, &[], 0), Vec::new())
            }
            Ok(Answer::Done) => (self.simple(0), Vec::new()),
            Err(failure) if is_structured => {
                let text = message(&failure.text);
                let mut body = (failure.errno as u32).to_be_bytes().to_vec();
                body.put_u16(text.len() as u16);
                body.put_slice(&text);
                (self.chunk(CHUNK_ERROR, &body, 0), Vec::new())
            }
            Err(failure) => (self.simple(failure.errno as u32), Vec::new()),
        };
        std::iter::once(Bytes::from(head)).chain(data).collect()
    }

    fn simple(&self, errno: u32) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(16);
        bytes.put_u32(SIMPLE_REPLY_MAGIC);
        bytes.put_u32(errno);
        bytes.put_u64(self.cookie);
        bytes
    }

    /// Encodes a final chunk, whose `body` is followed by `data_len` more bytes.
    fn chunk(&self, kind: u16, body: &[u8], data_len: u32) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(20 + body.len());
        bytes.put_u32(STRUCTURED_REPLY_MAGIC);
        bytes.put_u16(CHUNK_FLAG_DONE);
        bytes.put_u16(kind);
        bytes.put_u64(self.cookie);
        bytes.put_u32(body.len() as u32 + data_len);
        bytes.put_slice(body);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1 << 30;

    fn check(
        is_read_only: bool,
        (kind, flags, offset, len): (u16, u16, u64, u32),
    ) -> Result<Command, Errno> {
        let request = Request {
            flags,
            kind,
            cookie: 0,
            offset,
            len,
        };
        let export = Export {
            size: SIZE,
            is_read_only,
        };
        let checked = request.command(export, Extensions::default());
        checked.map_err(|failure| failure.errno)
    }

    #[test]
    fn requests_are_checked_against_the_export() {
        let too_long = PAYLOAD_LEN_MAX + 1;
        for (request, expected) in [
            ((CMD_READ, FLAG_FUA, SIZE - 1, 1), Ok(Command::Read)),
            ((CMD_READ, 0, SIZE, 0), Ok(Command::Nothing)),
            ((CMD_READ, 0, SIZE, 1), Err(Errno::Invalid)),
            ((CMD_READ, 0, u64::MAX, 2), Err(Errno::Invalid)),
            ((CMD_READ, 0, 0, too_long), Err(Errno::Invalid)),
            ((CMD_WRITE, 0, SIZE - 1, 2), Err(Errno::NoSpace)),
            ((CMD_WRITE, FLAG_NO_HOLE, 0, 1), Err(Errno::Invalid)),
            ((CMD_WRITE_ZEROES, 0, SIZE, 1), Err(Errno::NoSpace)),
            ((CMD_TRIM, 0, SIZE, 1), Err(Errno::Invalid)),
            ((CMD_TRIM, 0, 0, too_long), Ok(Command::Zero)),
            ((CMD_BLOCK_STATUS, 0, 0, 1), Err(Errno::Invalid)),
            ((99, 0, 0, 1), Err(Errno::Invalid)),
        ] {
            assert_eq!(check(false, request), expected, "{request:?}");
        }
    }

    #[test]
    fn a_read_only_export_refuses_every_change() {
        for kind in [CMD_WRITE, CMD_TRIM, CMD_WRITE_ZEROES] {
            assert_eq!(check(true, (kind, 0, 0, 1)), Err(Errno::NotPermitted));
        }
        assert_eq!(check(true, (CMD_FLUSH, 0, 0, 0)), Ok(Command::Flush));
    }
}
