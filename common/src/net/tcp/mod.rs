//! TCP connections for large reads. [`crate::wire::data::tcp`] describes the protocol.
//!
//! The kernel segments and acknowledges TCP in batches of 64 KiB, while QUIC handles every packet in the process. At an
//! MTU of 1,500 bytes, TCP therefore moves several times as much data per CPU second.

mod receiver;
mod sender;
mod socket;

pub use receiver::TcpReceiver;
pub use sender::TcpSender;
pub use socket::listen;

use crate::codec;
use crate::error::{Code, Error, Result};
use serde::Serialize;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The error for a connection that broke or was closed.
pub fn failed(error: io::Error) -> Error {
    let text = match error.kind() {
        io::ErrorKind::UnexpectedEof => "the peer closed the TCP connection".to_owned(),
        _ => format!("the TCP connection failed ({error})"),
    };
    Error::new(Code::Disconnected, text)
}

/// Appends a message: `u16` little-endian length, then bincode.
fn put_message<T: Serialize>(bytes: &mut Vec<u8>, message: &T) -> Result<()> {
    let body = codec::encode(message);
    let len = u16::try_from(body.len())
        .map_err(|_| Error::bug(format!("a message of {} bytes is too long", body.len())))?;
    bytes.extend_from_slice(&len.to_le_bytes());
    bytes.extend_from_slice(&body);
    Ok(())
}

/// Reads a message of at most `len_max` bytes. `what` names it in errors.
async fn read_encoded_message(
    input: &mut (impl AsyncRead + Unpin + ?Sized),
    what: &str,
    len_max: usize,
) -> Result<Vec<u8>> {
    let mut len = [0; 2];
    input.read_exact(&mut len).await.map_err(failed)?;
    let len = usize::from(u16::from_le_bytes(len));
    if len > len_max {
        let text = format!("{what} has {len} bytes, but the limit is {len_max}");
        return Err(Error::malformed(text));
    }
    let mut body = vec![0; len];
    input.read_exact(&mut body).await.map_err(failed)?;
    Ok(body)
}
