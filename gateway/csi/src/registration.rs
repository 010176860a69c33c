//! Registers a node's plugin with the kubelet.
//!
//! The kubelet sends the socket's path as the `:authority` of its two calls, which hyper refuses. So their headers are
//! replaced on the way, and one handler tells the calls apart by their messages.

use crate::error::Result;
use crate::proto::{RegistrationInfo, RegistrationStatus};
use crate::service::Service;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;

/// The length of the text with which an HTTP/2 client starts.
const PREFACE_LEN: u64 = 24;

/// A frame's type, and the flag that says that no further headers follow.
const HEADERS: u8 = 1;
const END_HEADERS: u8 = 4;

/// `:method: POST`, `:scheme: http` and a `:path`, in HPACK.
const REPLACEMENT: &[u8] = b"\x83\x86\x04\x0d/Registration";

/// Returns the connection with replaced headers.
pub fn repaired(stream: UnixStream) -> impl AsyncRead + AsyncWrite + Unpin {
    let (requests, replies) = stream.into_split();
    let (sink, source) = tokio::io::duplex(4_096);
    tokio::spawn(copy_frames(requests, sink));
    tokio::io::join(source, replies)
}

async fn copy_frames(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    tokio::io::copy(&mut (&mut from).take(PREFACE_LEN), &mut to).await?;
    loop {
        let mut head = [0; 9];
        from.read_exact(&mut head).await?;
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        from.read_exact(&mut payload).await?;
        if head[3] == HEADERS {
            head[..5].copy_from_slice(&[0, 0, REPLACEMENT.len() as u8, HEADERS, END_HEADERS]);
            payload = REPLACEMENT.to_vec();
        }
        to.write_all(&[&head[..], &payload].concat()).await?;
    }
}

/// Answers `GetInfo`, whose request is empty, and `NotifyRegistrationStatus`, whose reply is ignored.
pub async fn answer(service: &Service, status: RegistrationStatus) -> Result<RegistrationInfo> {
    if status.registered {
        tracing::info!("registered with the kubelet");
    } else if !status.error.is_empty() {
        tracing::error!("the kubelet refused the driver: {}", status.error);
    }
    Ok(RegistrationInfo {
        kind: "CSIPlugin".to_owned(),
        name: service.name.clone(),
        endpoint: service.endpoint.display().to_string(),
        versions: vec!["1.0.0".to_owned()],
    })
}
