//! Large reads over TCP, with QUIC as the fallback.
//!
//! A read never waits for a TCP connection. If none is idle, it uses QUIC while one is opened in the background. If TCP
//! fails, the read continues over QUIC, so this transport adds no errors and no delay where its port is blocked.

mod link;
mod pool;
mod read;

use super::ReadStream;
use super::quic::read_over_quic;
use link::Link;
use pool::Pool;
use quarry_common::error::{Code, Error, Result};
use quarry_common::identity::PeerName;
use quarry_common::ids::Uid;
use quarry_common::net::{self, Endpoint};
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::typed;
use quarry_common::wire::data::fragment::ReadHeader;
use read::TcpRead;
use std::collections::HashMap;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::Semaphore;

/// The environment variable that holds a [`ReadTransport`].
pub const READ_TRANSPORT_VARIABLE: &str = "QUARRY_READ_TRANSPORT";

/// The connections that are in use or being opened, to all dataservers together. Further reads use QUIC.
const BUSY_MAX: usize = 128;

/// The transport for large reads from dataservers. Short-circuit reads on the same host take precedence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadTransport {
    /// TCP where its port answers, otherwise QUIC.
    #[default]
    Auto,
    /// Only QUIC, which is always encrypted.
    Quic,
    /// Only TCP: a read fails instead of falling back. For tests and measurements.
    Tcp,
}

impl ReadTransport {
    /// Returns the value of `QUARRY_READ_TRANSPORT`, or the default if that is unset or empty.
    ///
    /// # Errors
    /// `Configuration` for any other value than `auto`, `quic` and `tcp`.
    pub fn from_env() -> Result<ReadTransport> {
        let value = std::env::var_os(READ_TRANSPORT_VARIABLE).unwrap_or_default();
        let parsed = value.to_string_lossy().parse();
        parsed.map_err(|error: Error| error.context(READ_TRANSPORT_VARIABLE))
    }
}

impl FromStr for ReadTransport {
    type Err = Error;

    fn from_str(text: &str) -> Result<ReadTransport> {
        match typed::clean(text).to_ascii_lowercase().as_str() {
            "" | "auto" => Ok(ReadTransport::Auto),
            "quic" => Ok(ReadTransport::Quic),
            "tcp" => Ok(ReadTransport::Tcp),
            _ => {
                let text = text.escape_debug();
                let text = format!("invalid transport '{text}': expected auto, quic or tcp");
                Err(Error::new(Code::Configuration, text))
            }
        }
    }
}

/// Chooses the transport of each large read, and keeps the TCP connections.
pub(super) struct Reads {
    transport: ReadTransport,
    endpoint: Endpoint,
    links: Mutex<HashMap<PeerName, Arc<Link>>>,
    busy: Arc<Semaphore>,
    pool: Arc<Pool>,
}

impl Reads {
    pub fn new(transport: ReadTransport, endpoint: Endpoint) -> Reads {
        Reads {
            transport,
            endpoint,
            links: Mutex::default(),
            busy: Arc::new(Semaphore::new(BUSY_MAX)),
            pool: Arc::default(),
        }
    }

    /// Starts a read from a dataserver, and waits for the reply that precedes the frames.
    pub async fn read(
        &self,
        peer: net::Peer,
        user: Option<Uid>,
        wanted: ReadHeader,
    ) -> Result<ReadStream> {
        let read = match self.transport {
            // A relay carries only QUIC.
            _ if peer.connection.is_relayed() => None,
            ReadTransport::Auto => self.idle_or_later(&peer),
            ReadTransport::Quic => None,
            ReadTransport::Tcp => Some(self.idle_or_new(&peer).await?),
        };
        match read {
            Some(read) => read.start(user, wanted).await,
            None => read_over_quic(peer, user, wanted).await,
        }
    }

    /// Takes an idle connection. If there is none, opens one for a later read.
    fn idle_or_later(&self, peer: &net::Peer) -> Option<TcpRead> {
        let link = self.link(peer);
        let permit = link.try_permit(&self.busy)?;
        if let Some(connection) = self.pool.take(&link) {
            let pool = Arc::clone(&self.pool);
            return Some(TcpRead::new(link, pool, connection, permit, true));
        }
        let opening = link.try_opening()?;
        let pool = Arc::downgrade(&self.pool);
        let identity = self.endpoint.identity();
        task::spawn(async move {
            match (link.connect(&identity).await, pool.upgrade()) {
                (Ok(connection), Some(pool)) => pool.put(link, connection),
                (Ok(_), None) => {}
                (Err(error), _) => link.handle_failure(&error),
            }
            drop((permit, opening));
        });
        None
    }

    /// Takes an idle connection, or waits for a new one.
    async fn idle_or_new(&self, peer: &net::Peer) -> Result<TcpRead> {
        let link = self.link(peer);
        let permit = link.acquire_permit(&self.busy).await?;
        let connection = match self.pool.take(&link) {
            Some(connection) => connection,
            None => Box::pin(link.connect(&self.endpoint.identity())).await?,
        };
        let pool = Arc::clone(&self.pool);
        Ok(TcpRead::new(link, pool, connection, permit, false))
    }

    /// Returns the state for the current QUIC connection to a dataserver.
    fn link(&self, peer: &net::Peer) -> Arc<Link> {
        let mut links = self.links();
        let name = peer.connection.peer();
        if let Some(link) = links.get(name).filter(|link| !link.peer.is_closed()) {
            return Arc::clone(link);
        }
        let link = Arc::new(Link::new(peer.clone()));
        links.insert(name.clone(), Arc::clone(&link));
        link
    }

    fn links(&self) -> MutexGuard<'_, HashMap<PeerName, Arc<Link>>> {
        lock(&self.links)
    }

    /// Returns the number of bytes received from a dataserver over TCP.
    pub fn received(&self, peer: &net::Peer) -> u64 {
        let links = self.links();
        let link = links.get(peer.connection.peer());
        link.map_or(0, |link| link.received())
    }

    /// Drops the state for a dataserver, unless it has a TCP connection.
    pub fn release(&self, name: &PeerName) {
        let mut links = self.links();
        if links
            .get(name)
            .is_some_and(|link| Arc::strong_count(link) == 1)
        {
            links.remove(name);
        }
    }

    /// Closes the idle connections.
    pub fn disconnect(&self) {
        self.links().clear();
        self.pool.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transport_is_parsed_as_people_type_it() {
        assert_eq!("".parse(), Ok(ReadTransport::Auto));
        assert_eq!(" TCP\r".parse(), Ok(ReadTransport::Tcp));
        assert_eq!("\"quic\"".parse(), Ok(ReadTransport::Quic));
        let error = "udp".parse::<ReadTransport>().unwrap_err();
        assert_eq!(error.code, Code::Configuration);
    }
}
