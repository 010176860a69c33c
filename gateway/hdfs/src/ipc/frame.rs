//! Frames: a 4-byte length, and protocol buffer messages that each start with their own length.

use super::Request;
use crate::error::{Class, RemoteError, Result};
use crate::proto::{
    Operation, RequestHeader, RpcErrorCode, RpcKind, RpcRequestHeader, RpcResponseHeader, RpcStatus,
};
use bytes::Bytes;
use md5::{Digest, Md5};
use prost::Message;
use quarry_common::wire::meta::CallKey;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt};

pub(super) const VERSION: u8 = 9;

/// The call ids that are not those of calls.
pub(super) const UNKNOWN_ID: i32 = -1;
pub(super) const CONTEXT_ID: i32 = -3;
pub(super) const PING_ID: i32 = -4;
pub(super) const SASL_ID: i32 = -33;

/// The longest frame of a handshake. Tickets from Active Directory list all groups of their user.
pub(super) const HANDSHAKE_LEN_MAX: u32 = 64 << 10;

/// Frames up to this length do not count against the shared memory budgets, so peers
/// that exhaust those do not delay ordinary calls.
pub(super) const SMALL_LEN: u32 = 16 << 10;

/// Why a connection ends early.
#[derive(Debug)]
pub(super) enum Close {
    /// Nothing more can be sent.
    Broken(io::Error),
    Fatal(Fatal),
}

impl From<io::Error> for Close {
    fn from(error: io::Error) -> Close {
        Close::Broken(error)
    }
}

impl Close {
    pub fn fatal(call_id: i32, code: RpcErrorCode, error: RemoteError) -> Close {
        Close::Fatal(Fatal {
            call_id,
            code,
            error,
        })
    }

    pub fn violation(call_id: i32, text: impl Into<String>) -> Close {
        let error = Class::RpcServer.error(text);
        Close::fatal(call_id, RpcErrorCode::FatalInvalidRpcHeader, error)
    }

    pub fn unauthorized(call_id: i32, error: RemoteError) -> Close {
        Close::fatal(call_id, RpcErrorCode::FatalUnauthorized, error)
    }
}

/// An error that is sent as the last frame.
#[derive(Debug)]
pub(super) struct Fatal {
    call_id: i32,
    code: RpcErrorCode,
    pub error: RemoteError,
}

impl Fatal {
    pub fn encode(&self) -> Vec<u8> {
        let frame = |status| {
            let header = response_header(self.call_id, status);
            encode(&with_error(header, self.code, &self.error), None)
        };
        match self.call_id {
            // hdfs-native does not pass a fatal error on to the caller, so the call first gets an ordinary one.
            0.. => [RpcStatus::Error, RpcStatus::Fatal].map(frame).concat(),
            _ => frame(RpcStatus::Fatal),
        }
    }
}

/// A frame from a client.
#[derive(Debug)]
pub(super) struct Frame {
    pub header: RpcRequestHeader,
    rest: Bytes,
}

/// Reads the length of the next frame.
pub(super) async fn read_len(
    reader: &mut (impl AsyncRead + Unpin),
    len_max: u32,
) -> Result<u32, Close> {
    match reader.read_u32().await? {
        len if len <= len_max => Ok(len),
        len => Err(Close::violation(
            UNKNOWN_ID,
            format!("a request of {len} bytes exceeds the gateway's limit of {len_max}"),
        )),
    }
}

/// Splits off a message and its length.
fn split_message(input: &mut Bytes) -> Option<Bytes> {
    let len = prost::decode_length_delimiter(&mut *input).ok()?;
    (len <= input.len()).then(|| input.split_to(len))
}

impl Frame {
    /// Reads a frame whose length [`read_len`] has accepted.
    pub async fn read(reader: &mut (impl AsyncRead + Unpin), len: u32) -> Result<Frame, Close> {
        let mut bytes = vec![0; len as usize];
        reader.read_exact(&mut bytes).await?;
        Frame::parse(bytes.into())
    }

    /// Reads a frame of a client that is not admitted yet.
    pub async fn read_early(reader: &mut (impl AsyncRead + Unpin)) -> Result<Frame, Close> {
        let len = read_len(reader, HANDSHAKE_LEN_MAX).await?;
        Frame::read(reader, len).await
    }

    /// Reads the frame of the handshake that has this call id.
    pub async fn expect(
        reader: &mut (impl AsyncRead + Unpin),
        call_id: i32,
    ) -> Result<Frame, Close> {
        let frame = Frame::read_early(reader).await?;
        match frame.header.call_id {
            found if found == call_id => Ok(frame),
            found => Err(Close::violation(
                found,
                format!("the handshake is incomplete: expected call id {call_id}, not {found}"),
            )),
        }
    }

    pub fn parse(mut rest: Bytes) -> Result<Frame, Close> {
        let header = split_message(&mut rest).and_then(|bytes| Message::decode(bytes).ok());
        let header = header.ok_or_else(|| Close::violation(UNKNOWN_ID, "malformed RPC header"))?;
        Ok(Frame { header, rest })
    }

    fn malformed(&self) -> Close {
        let error = Class::RpcServer.error("malformed message after the RPC header");
        let code = RpcErrorCode::FatalDeserializingRequest;
        Close::fatal(self.header.call_id, code, error)
    }

    /// Decodes the next message.
    pub fn message<M: Message + Default>(&mut self) -> Result<M, Close> {
        let message = split_message(&mut self.rest).and_then(|bytes| M::decode(bytes).ok());
        message.ok_or_else(|| self.malformed())
    }

    /// Parses the frame as a call. `connection_id` stands in for a missing client id.
    pub fn request(&mut self, connection_id: [u8; 16]) -> Result<Request, Close> {
        let call_id = self.header.call_id;
        if call_id < 0 {
            let text = format!("unexpected call id {call_id} after the handshake");
            return Err(Close::violation(call_id, text));
        }
        let is_whole = self.header.rpc_op.unwrap_or(0) == Operation::RpcFinalPacket as i32;
        if !is_whole || self.header.rpc_kind != Some(RpcKind::RpcProtocolBuffer as i32) {
            let text = "only protocol buffer calls in a single frame are supported";
            return Err(Close::violation(call_id, text));
        }
        let target: RequestHeader = self.message()?;
        let body = split_message(&mut self.rest).ok_or_else(|| self.malformed())?;
        let client_id = &self.header.client_id[..];
        let client_id: [u8; 16] = match client_id.try_into() {
            Ok(id) if self.header.retry_count.is_some() => id,
            _ if client_id.is_empty() => connection_id,
            // The Go client, which counts no retries, draws its id from 2^31 values. A different request of another
            // process must not pass for a retry.
            _ => Md5::digest([client_id, target.method_name.as_bytes(), &body].concat()).into(),
        };
        let mut key = [0; 20];
        key[..16].copy_from_slice(&client_id);
        key[16..].copy_from_slice(&call_id.to_be_bytes());
        Ok(Request {
            protocol: target.declaring_class_protocol_name,
            method: target.method_name,
            key: CallKey(key),
            is_retry: self.header.retry_count.is_some_and(|count| count > 0),
            body,
        })
    }
}

fn response_header(call_id: i32, status: RpcStatus) -> RpcResponseHeader {
    RpcResponseHeader {
        call_id: call_id.cast_unsigned(),
        status: status as i32,
        server_ipc_version_num: Some(VERSION.into()),
        ..RpcResponseHeader::default()
    }
}

fn with_error(
    header: RpcResponseHeader,
    code: RpcErrorCode,
    error: &RemoteError,
) -> RpcResponseHeader {
    RpcResponseHeader {
        exception_class_name: Some(error.class.java_name().to_owned()),
        error_msg: Some(error.message.clone()),
        error_detail: Some(code as i32),
        ..header
    }
}

fn encode(header: &RpcResponseHeader, body: Option<&[u8]>) -> Vec<u8> {
    let mut out = Vec::with_capacity(24 + header.encoded_len() + body.map_or(0, <[u8]>::len));
    out.extend_from_slice(&[0; 4]);
    prost::encoding::encode_varint(header.encoded_len() as u64, &mut out);
    header.encode_raw(&mut out);
    if let Some(body) = body {
        prost::encoding::encode_varint(body.len() as u64, &mut out);
        out.extend_from_slice(body);
    }
    let len = (out.len() - 4) as u32;
    out[..4].copy_from_slice(&len.to_be_bytes());
    out
}

/// Encodes the response to a request. An error leaves the connection open.
pub(super) fn response(request: &RpcRequestHeader, outcome: &Result<Vec<u8>>) -> Vec<u8> {
    let header = |status| RpcResponseHeader {
        client_id: Some(request.client_id.clone()),
        retry_count: request.retry_count,
        ..response_header(request.call_id, status)
    };
    match outcome {
        Ok(body) => encode(&header(RpcStatus::Success), Some(body)),
        Err(error) => {
            let code = match error.class {
                Class::NoSuchMethod => RpcErrorCode::ErrorNoSuchMethod,
                Class::NoSuchProtocol => RpcErrorCode::ErrorNoSuchProtocol,
                Class::RpcServer => RpcErrorCode::ErrorRpcServer,
                _ => RpcErrorCode::ErrorApplication,
            };
            encode(&with_error(header(RpcStatus::Error), code, error), None)
        }
    }
}
