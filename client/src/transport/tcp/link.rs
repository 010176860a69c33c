//! The TCP state of one dataserver: limits, failures and signs of life. It lasts as long as the QUIC connection.

use quarry_common::codec;
use quarry_common::error::{Code, Error, Result};
use quarry_common::identity::Identity;
use quarry_common::net::tcp::TcpReceiver;
use quarry_common::net::{self, CONNECT_TIMEOUT};
use quarry_common::sync::lock;
use quarry_common::wire::Revision;
use quarry_common::wire::data::tcp::CONNECTIONS_PER_CLIENT_MAX;
use quarry_common::wire::data::{DataReply, DataRequest};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

/// The connections to one dataserver. Its own limit is higher, because it notices closed connections late.
const CONNECTIONS_MAX: usize = CONNECTIONS_PER_CLIENT_MAX / 2;

/// The connections to one dataserver that are opened in the background at a time.
const OPENING_MAX: usize = 4;

/// After a failure, reads use QUIC for this long. The pause doubles until a read over TCP succeeds.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// A read moves to QUIC if no byte arrives over TCP for this long, which is half of its stall timeout.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// From this minimum round trip on, reads use QUIC. Its one congestion window stays open, while each TCP connection
/// needs seven round trips for its first MiB, and again after every pause.
const DISTANT: Duration = Duration::from_millis(15);

/// The interval between checks for received bytes. It is shorter than the silence after which a ping is sent.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// Why a read over TCP has ended early.
pub(super) enum Failure {
    /// The TCP connection failed, but QUIC may work.
    Tcp(Error),
    /// The dataserver does not respond at all.
    Server(Error),
}

/// The right to use or open one connection, within the limits for the dataserver and for the client.
pub(super) type ConnectionPermit = [OwnedSemaphorePermit; 2];

/// The TCP state of one dataserver.
pub(super) struct Link {
    pub peer: net::Peer,
    received: Arc<AtomicU64>,
    permits: Arc<Semaphore>,
    opening: Arc<Semaphore>,
    pause: Mutex<Pause>,
}

/// The end and the length of the last pause, unless a read has succeeded after it.
#[derive(Default)]
struct Pause(Option<(Instant, Duration)>);

impl Pause {
    fn is_active(&self, now: Instant) -> bool {
        self.0.is_some_and(|(until, _)| now < until)
    }

    /// Starts a pause, and returns whether it did. Connections that fail together count once.
    fn handle_failure(&mut self, now: Instant) -> bool {
        if self.is_active(now) {
            return false;
        }
        let doubled = |(_, len): (Instant, Duration)| PAUSE_MAX.min(len * 2);
        let len = self.0.map_or(PAUSE_MIN, doubled);
        self.0 = Some((now + len, len));
        true
    }

    fn handle_success(&mut self, now: Instant) {
        if !self.is_active(now) {
            self.0 = None;
        }
    }
}

impl Link {
    pub fn new(peer: net::Peer) -> Link {
        Link {
            peer,
            received: Arc::default(),
            permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            opening: Arc::new(Semaphore::new(OPENING_MAX)),
            pause: Mutex::default(),
        }
    }

    /// Returns the number of bytes received on all its TCP connections.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    fn pause(&self) -> MutexGuard<'_, Pause> {
        lock(&self.pause)
    }

    fn supports_tcp(&self) -> bool {
        self.peer.connection.revision() >= Revision::V2
    }

    /// Takes a connection permit, unless TCP is unsupported, paused or at a limit, or the server is distant. `all` limits
    /// the whole client.
    pub fn try_permit(&self, all: &Arc<Semaphore>) -> Option<ConnectionPermit> {
        let is_distant = self.peer.connection.stats().path.min_rtt >= DISTANT;
        if !self.supports_tcp() || is_distant || self.pause().is_active(Instant::now()) {
            return None;
        }
        let take = |permits: &Arc<Semaphore>| Arc::clone(permits).try_acquire_owned().ok();
        Some([take(&self.permits)?, take(all)?])
    }

    /// Waits for a connection permit, also during a pause.
    pub async fn acquire_permit(&self, all: &Arc<Semaphore>) -> Result<ConnectionPermit> {
        let closed = |_| Error::bug("the semaphore of the TCP connections was closed");
        let own = Arc::clone(&self.permits).acquire_owned().await;
        let shared = Arc::clone(all).acquire_owned().await;
        Ok([own.map_err(closed)?, shared.map_err(closed)?])
    }

    /// Takes the right to open a connection in the background.
    pub fn try_opening(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.opening).try_acquire_owned().ok()
    }

    /// Requests a ticket and opens a connection with it.
    pub async fn connect(&self, identity: &Identity) -> Result<TcpReceiver> {
        let quic = &self.peer.connection;
        if !self.supports_tcp() {
            let text = format!(
                "dataserver {} runs quarry {}, which does not serve reads over TCP: upgrade it first",
                quic.peer().id(),
                quic.peer_build().version
            );
            return Err(Error::new(Code::NotSupported, text));
        }
        let request = codec::encode(&DataRequest::TcpTicket).into();
        let asked = self.peer.requests.call(request, CONNECT_TIMEOUT);
        let answer = self.peer.while_alive(DataRequest::ping(), asked).await?;
        let reply = codec::decode::<Result<DataReply>>("a dataserver reply", &answer)??;
        let DataReply::TcpTicket(ticket) = reply else {
            return Err(Error::malformed("unexpected reply from a dataserver"));
        };
        let connecting = TcpReceiver::connect(identity, quic, &ticket, Arc::clone(&self.received));
        let late = |_| {
            let text = format!(
                "{}/tcp did not answer within {} s: check that no firewall blocks it ('quarry doctor' tests each dataserver)",
                quic.remote_address(),
                CONNECT_TIMEOUT.as_secs()
            );
            Err(Error::new(Code::Unreachable, text))
        };
        let connected = timeout(CONNECT_TIMEOUT, connecting).await;
        connected.unwrap_or_else(late)
    }

    /// Makes reads use QUIC for a while.
    pub fn handle_failure(&self, error: &Error) {
        if self.pause().handle_failure(Instant::now()) {
            let server = self.peer.connection.peer().id();
            tracing::info!("reading from dataserver {server} over QUIC instead of TCP: {error}");
        }
    }

    /// Records a complete read.
    pub fn handle_success(&self) {
        self.pause().handle_success(Instant::now());
    }

    /// Awaits `work` on a TCP connection for as long as the dataserver is alive. With `limit_silence`, it also ends if
    /// the dataserver responds over QUIC but sends nothing over TCP.
    pub async fn watch<T>(
        &self,
        limit_silence: bool,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            done = work => done.map_err(Failure::Tcp),
            failure = self.silence(limit_silence) => Err(failure),
        }
    }

    /// Bytes that arrive over TCP are a sign of life. On a slow link, the reply to a ping would queue behind them.
    async fn silence(&self, limit_silence: bool) -> Failure {
        loop {
            let before = self.received();
            let since = Instant::now();
            let bytes_arrive = async {
                while self.received() == before {
                    if limit_silence && since.elapsed() >= SILENCE_MAX {
                        return Ok(false);
                    }
                    sleep(CHECK_EVERY).await;
                }
                Ok(true)
            };
            let watched = self.peer.while_alive(DataRequest::ping(), bytes_arrive);
            match watched.await {
                Ok(true) => {}
                Ok(false) => {
                    let text = format!("no data has arrived for {} s", SILENCE_MAX.as_secs());
                    return Failure::Tcp(Error::new(Code::Disconnected, text));
                }
                Err(error) => return Failure::Server(error),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_until_a_read_succeeds_after_it() {
        let (mut pause, mut now) = (Pause::default(), Instant::now());
        for seconds in [5, 10, 20, 40, 80, 160, 300, 300] {
            assert!(pause.handle_failure(now));
            now += Duration::from_secs(seconds - 1);
            assert!(!pause.handle_failure(now));
            pause.handle_success(now);
            assert!(pause.is_active(now));
            now += Duration::from_secs(1);
            assert!(!pause.is_active(now));
        }
        pause.handle_success(now);
        pause.handle_failure(now);
        assert!(!pause.is_active(now + PAUSE_MIN));
    }
}
