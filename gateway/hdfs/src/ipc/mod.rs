//! The server side of Hadoop IPC, version 9: a handshake, and then overlapping calls.

mod calls;
mod frame;
mod handshake;
mod negotiation;
#[cfg(test)]
mod tests;

pub(crate) use negotiation::Offer;

use crate::config::Limits;
use crate::error::Result;
use crate::sasl::digest::{DigestResponse, Verified};
use crate::sasl::rejected;
use crate::sasl::stream::Streams;
use bytes::Bytes;
use frame::Close;
use quarry_common::fair_queue::{Capacity, FairQueue, Refusals};
use quarry_common::ids::Uid;
use quarry_common::task::Stop;
use quarry_common::wire::meta::CallKey;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// How long a closing connection waits for the peer to close its side. Closing with unread input sends a reset, which
/// can destroy the last responses.
const LINGER: Duration = Duration::from_secs(1);

/// While several users are active, each gets one in this many call slots. Those are enough to keep the gateway busy.
const CONTENDED_PART: usize = 4;

/// A call that yields the encoded response message.
pub(crate) type Execution = Pin<Box<dyn Future<Output = Result<Vec<u8>>> + Send>>;

/// A parsed call.
#[derive(Debug)]
pub(crate) struct Request {
    pub protocol: String,
    pub method: String,
    pub key: CallKey,
    pub is_retry: bool,
    /// The request message, without its length.
    pub body: Bytes,
}

/// Authenticates the peer of one connection, and executes its calls.
pub(crate) trait Backend {
    type Session;

    fn offer(&self) -> Offer<'_>;

    async fn log_in_by_name(&self, name: &str) -> Result<Self::Session>;

    async fn log_in_by_token(&self, response: &DigestResponse)
    -> Result<(Self::Session, Verified)>;

    /// Admits the user of a verified Kerberos ticket.
    async fn log_in_by_ticket(&self, name: &str) -> Result<Self::Session>;

    /// Applies the effective user of the connection, which may be empty.
    async fn act_as(&self, session: Self::Session, name: &str) -> Result<Self::Session>;

    /// Runs before each call. An error that is not transient closes the connection.
    async fn check(&self, session: &mut Self::Session) -> Result<()>;

    /// The user whose share the calls of a session use.
    fn user(session: &Self::Session) -> Uid;

    fn call(&self, session: &Self::Session, request: Request) -> Execution;
}

/// The budgets that all IPC connections share.
#[derive(Debug)]
pub(crate) struct Shared {
    limits: Limits,
    stop: Stop,
    /// Held only while a call executes, so that no peer can keep one. The limits of connections bound the waiting.
    calls: FairQueue,
    request_memory: Arc<Semaphore>,
    response_memory: Arc<Semaphore>,
}

impl Shared {
    pub fn new(limits: Limits, stop: Stop) -> Shared {
        let capacity = Capacity {
            slots: limits.calls,
            waiting: usize::MAX,
        };
        let calls = FairQueue::new("the gateway", "calls", capacity, &Refusals::default());
        calls.set_contended_limit(limits.calls.div_ceil(CONTENDED_PART));
        Shared {
            calls,
            request_memory: Arc::new(Semaphore::new(limits.request_memory as usize)),
            response_memory: Arc::new(Semaphore::new(limits.response_memory as usize)),
            limits,
            stop,
        }
    }
}

/// Serves a connection until it ends or the gateway stops. `established` is called once the peer is authenticated.
pub(crate) async fn serve(
    shared: &Arc<Shared>,
    backend: &impl Backend,
    mut streams: Streams,
    established: impl FnOnce(),
) -> io::Result<()> {
    let handshake = handshake::run(backend, &mut streams, &shared.limits);
    let session = tokio::select! {
        session = timeout(shared.limits.handshake_timeout, handshake) => session?,
        () = shared.stop.stopped() => return Ok(()),
    };
    let Streams {
        mut reader,
        mut writer,
    } = streams;
    let outcome = match session {
        Ok(session) => {
            established();
            calls::run(shared, backend, session, &mut reader, &mut writer).await
        }
        Err(close) => Err(close),
    };
    let (last_frame, outcome) = match outcome {
        Ok(()) => (Vec::new(), Ok(())),
        Err(Close::Broken(error)) => return Err(error),
        Err(Close::Fatal(fatal)) => (fatal.encode(), Err(rejected(fatal.error))),
    };
    let closing = async {
        writer.write_all(&last_frame).await?;
        writer.shutdown().await?;
        tokio::io::copy_buf(&mut reader, &mut tokio::io::sink()).await
    };
    // The connection ends either way.
    let _ = timeout(LINGER, closing).await;
    outcome
}
