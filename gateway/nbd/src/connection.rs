//! Accepts connections, and takes each through admission, the handshake, transmission and the close of its volume.

use crate::config::ADMISSION_TIMEOUT;
use crate::exports::Device;
use crate::gateway::Gateway;
use crate::handshake::{self, Attachment};
use crate::listener::{Admission, Listener, Stream};
use crate::transmission::Session;
use quarry_common::sync::lock;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};

/// The pause after a failed `accept`, which usually means that no file descriptor is left.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The interval between warnings about peers that are not admitted, so that a flood does not fill the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// How long the end of a TLS session may take to send.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves connections until it is dropped.
pub(crate) async fn accept(gateway: Arc<Gateway>, mut listener: Listener) {
    loop {
        match listener.accept().await {
            Ok((stream, peer, admission)) => {
                let serving = serve(Arc::clone(&gateway), stream, peer, admission);
                gateway.stop.spawn("nbd connection", Box::pin(serving));
            }
            Err(error) => {
                warn_refused("a connection", error);
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

fn warn_refused(peer: &str, why: impl Display) {
    static WARNED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    let mut warned_at = lock(&WARNED_AT);
    if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
        *warned_at = Some(Instant::now());
        tracing::warn!("refused {peer}: {why}");
    }
}

/// Whether an error only says that the peer has closed the connection, as a health check does.
fn is_closed(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset
    )
}

/// Serves one connection to its end.
pub(crate) async fn serve(
    gateway: Arc<Gateway>,
    stream: Stream,
    peer: String,
    admission: Admission,
) {
    let authenticated = tokio::select! {
        done = handshake::authenticate(&gateway, stream) => done,
        () = sleep(ADMISSION_TIMEOUT) => Err(io::Error::from(ErrorKind::TimedOut)),
        () = admission.evicted() => Err(io::Error::other("too many connections are in their handshake")),
        () = gateway.stop.stopped() => return,
    };
    admission.establish();
    let (mut stream, flags) = match authenticated {
        Ok(authenticated) => authenticated,
        Err(error) if is_closed(&error) => return,
        Err(error) => return warn_refused(&peer, error),
    };
    let negotiated = tokio::select! {
        done = handshake::negotiate(&gateway, &mut stream, flags, &peer) => done,
        () = gateway.stop.stopped() => return,
    };
    match negotiated {
        Ok(Some((attachment, reply))) => {
            stream = serve_attached(&gateway, stream, &peer, attachment, &reply).await;
        }
        Err(error) if !is_closed(&error) => warn_refused(&peer, error),
        Ok(None) | Err(_) => {}
    }
    // A client that waits for this finds its volume flushed and unlocked.
    timeout(CLOSE_TIMEOUT, stream.shutdown()).await.ok();
}

/// Flushes and unlocks a volume. A stopping gateway insists only on the flush, because the lock ends with its session.
async fn close(gateway: &Gateway, device: &dyn Device) -> quarry_common::Result<()> {
    let mut closing = device.close();
    loop {
        tokio::select! {
            closed = &mut closing => return closed,
            () = gateway.grace_expired() => {}
        }
        if device.is_flushed() {
            return Ok(());
        }
    }
}

/// Sends the last reply of the handshake, serves requests, and then flushes and closes the volume.
async fn serve_attached(
    gateway: &Arc<Gateway>,
    mut stream: Stream,
    peer: &str,
    attachment: Attachment,
    reply: &[u8],
) -> Stream {
    let session = Session::new(Arc::clone(gateway), attachment);
    let Attachment { device, name, .. } = &session.attachment;
    let read_only = device.export().is_read_only;
    tracing::info!(export = %name, peer, read_only, "attached");
    let mut served = handshake::send(&mut stream, reply).await;
    if served.is_ok() {
        (stream, served) = Arc::clone(&session).transmit(stream).await;
    }
    if let Err(error) = served {
        gateway.metrics.transfer_errors.add(1);
        tracing::warn!(export = %name, peer, "the connection broke: {error}");
    }
    match close(gateway, device.as_ref()).await {
        Ok(()) => tracing::info!(export = %name, peer, "detached"),
        Err(error) => {
            tracing::error!(export = %name, peer, "writes since the last flush may be lost: {error}");
            if gateway.stop.is_stopped() {
                gateway.failed_closes.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
    stream
}
