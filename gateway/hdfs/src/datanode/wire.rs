//! Messages with a length prefix, and timeouts.

use super::failure::{Failure, Result};
use bytes::Bytes;
use prost::Message;
use std::io::{self, IoSlice};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The longest request. One with a pipeline of three nodes has about a kilobyte.
const MESSAGE_LEN_MAX: usize = 32 << 10;

/// Bytes of a length prefix that can express [`MESSAGE_LEN_MAX`].
const PREFIX_LEN_MAX: usize = 3;

/// Fails if `work` takes longer than `timeout`.
pub(super) async fn within<T, E: Into<Failure>>(
    timeout: Duration,
    work: impl Future<Output = std::result::Result<T, E>>,
) -> Result<T> {
    match tokio::time::timeout(timeout, work).await {
        Ok(done) => done.map_err(Into::into),
        Err(_) => Err(Failure::Connection(io::ErrorKind::TimedOut.into())),
    }
}

/// Reads a message that follows its length as a varint.
pub(super) async fn read_message<M: Message + Default>(
    input: &mut (impl AsyncRead + Unpin),
) -> Result<M> {
    let mut len = 0;
    for at in 0..PREFIX_LEN_MAX {
        let byte = input.read_u8().await?;
        len |= usize::from(byte & 0x7f) << (7 * at);
        if len > MESSAGE_LEN_MAX {
            break;
        }
        if byte < 0x80 {
            let mut bytes = vec![0; len];
            input.read_exact(&mut bytes).await?;
            return Ok(M::decode(&bytes[..])?);
        }
    }
    Err(Failure::invalid(format!(
        "a request is limited to {MESSAGE_LEN_MAX} bytes"
    )))
}

/// Writes pieces with as few system calls as possible. Fails if the peer takes nothing for `timeout`.
pub(super) async fn write_pieces(
    output: &mut (impl AsyncWrite + Unpin),
    pieces: &[Bytes],
    timeout: Duration,
) -> Result<()> {
    let mut slices: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        match within(timeout, output.write_vectored(rest)).await? {
            0 => return Err(Failure::Connection(io::ErrorKind::WriteZero.into())),
            len => IoSlice::advance_slices(&mut rest, len),
        }
    }
    within(timeout, output.flush()).await
}

/// Writes a message after its length as a varint.
pub(super) async fn write_message(
    output: &mut (impl AsyncWrite + Unpin),
    message: &impl Message,
) -> io::Result<()> {
    let bytes = message.encode_length_delimited_to_vec();
    output.write_all(&bytes).await?;
    output.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{OpWriteBlock, TransferStatus};
    use proptest::prelude::*;

    fn read(mut bytes: &[u8]) -> Result<OpWriteBlock> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        runtime.block_on(read_message(&mut bytes))
    }

    #[test]
    fn a_long_request_is_refused_by_its_prefix_alone() {
        for prefix in [[0x81, 0x80, 0x02], [0xff, 0xff, 0xff], [0x80, 0x80, 0x80]] {
            let status = read(&prefix).unwrap_err().status();
            assert_eq!(status, Some(TransferStatus::ErrorInvalid));
        }
    }

    proptest! {
        #[test]
        fn a_request_is_read_whole_or_not_at_all(len in 0..20_000usize, cut: prop::sample::Index) {
            let op = OpWriteBlock { storage_id: Some("x".repeat(len)), ..OpWriteBlock::default() };
            let bytes = op.encode_length_delimited_to_vec();
            prop_assert_eq!(read(&bytes).unwrap(), op);
            prop_assert!(read(&bytes[..cut.index(bytes.len())]).is_err());
        }
    }
}
