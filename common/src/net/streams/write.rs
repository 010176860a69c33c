//! Writes to a QUIC stream that may have to wait for flow control.

use bytes::Bytes;
use quinn::{SendStream, WriteError};

/// Writes all pieces, and fails as soon as the peer stops the stream. Not cancel-safe.
///
/// quinn-proto 0.11.19 does not report STOP_SENDING to a writer while the connection's send window is full. If the
/// stream's window is full too, it never wakes that writer again. A blocked write therefore watches for the stop itself.
pub(super) async fn write_all(
    send: &mut SendStream,
    pieces: &mut [Bytes],
) -> Result<(), WriteError> {
    let stopped = send.stopped();
    tokio::select! {
        biased;
        written = send.write_all_chunks(pieces) => written,
        Ok(Some(code)) = stopped => Err(WriteError::Stopped(code)),
    }
}
