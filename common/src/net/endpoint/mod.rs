//! QUIC endpoints: the sockets and identity of one process, and the connections that it makes and accepts.

mod accept;
mod backlog;
mod connect;
mod handshake;
mod ports;
mod settings;

#[cfg(test)]
pub(super) use accept::HANDSHAKES_TRUSTED;

use self::accept::Acceptor;
use self::settings::{Settings, SharedSettings};
use super::admission::{Admission, Gate};
use super::connect::probe::any_like;
use super::connection::{Connection, EndCode, Route};
use super::relay::Tunnel;
use super::socket::{self, Sockets};
use crate::error::{Code, Error, Result};
use crate::identity::{Identity, PeerName};
use crate::ids::ProcessNumber;
use crate::sync::lock;
use crate::wire::Revision;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// The timeout for a handshake, including the acceptor's welcome.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Finished handshakes that wait for [`Endpoint::accept`].
const ACCEPTED_MAX: usize = 128;

/// How long a closing endpoint waits for its peers to acknowledge.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends and receives for one process. Cheap to clone; [`Endpoint::close`] ends all its connections.
#[derive(Clone)]
pub struct Endpoint {
    inner: Arc<Inner>,
    /// The newest revision that outgoing connections offer.
    offered: Revision,
}

struct Inner {
    process: ProcessNumber,
    settings: SharedSettings,
    gate: Arc<Gate>,
    /// `None` for a client.
    listening: Option<Listening>,
    /// Sockets to dial from, by their address and the index of their port. They are opened on first use.
    dialling: Mutex<Dialling>,
    ports: Mutex<ports::Ports>,
}

type Dialling = BTreeMap<(IpAddr, u64), quinn::Endpoint>;

struct Listening {
    sockets: Sockets,
    /// A queue: the lock is held while waiting, so that each connection goes to one caller.
    accepted: tokio::sync::Mutex<mpsc::Receiver<Connection>>,
    /// One task per socket.
    acceptors: Vec<JoinHandle<()>>,
    /// Only those tasks keep it alive, so that `accepted` closes with them.
    acceptor: Weak<Acceptor>,
}

impl Endpoint {
    /// Listens on `listen` and admits the members of the cluster that `allow` allows, by name and
    /// certificate hash. [`Endpoint::set_admission`] adds rules that also end open connections.
    ///
    /// `allow` is called once for each connection, from within a task: it must not block. Needs a
    /// tokio runtime. Port 0 takes a free one: see [`Endpoint::local_addr`].
    ///
    /// # Errors
    /// `Configuration`: the address cannot be listened on, or the identity cannot be used.
    pub fn server(
        identity: Arc<Identity>,
        listen: SocketAddr,
        allow: impl Fn(&PeerName, &[u8; 32]) -> bool + Send + Sync + 'static,
    ) -> Result<Endpoint> {
        let settings = Settings::new(identity)?;
        let sockets = Sockets::listen(listen, &settings.identity.key_der(), &settings.accept)?;
        let settings = SharedSettings::new(settings);
        let process = ProcessNumber(rand::random());
        let (finished, accepted) = mpsc::channel(ACCEPTED_MAX);
        let gate = Arc::<Gate>::default();
        let acceptor = Arc::new(Acceptor::new(
            process,
            settings.clone(),
            Box::new(allow),
            Arc::clone(&gate),
            finished,
        ));
        let listening = Listening {
            acceptors: acceptor.start(&sockets),
            acceptor: Arc::downgrade(&acceptor),
            sockets,
            accepted: tokio::sync::Mutex::new(accepted),
        };
        Ok(Endpoint {
            offered: Revision::V1,
            inner: Arc::new(Inner {
                process,
                settings,
                gate,
                listening: Some(listening),
                dialling: Mutex::default(),
                ports: Mutex::default(),
            }),
        })
    }

    /// An endpoint that only dials.
    ///
    /// # Errors
    /// `Configuration`: the identity cannot be used.
    pub fn client(identity: Arc<Identity>) -> Result<Endpoint> {
        Ok(Endpoint {
            offered: Revision::V1,
            inner: Arc::new(Inner {
                process: ProcessNumber(rand::random()),
                settings: SharedSettings::new(Settings::new(identity)?),
                gate: Arc::default(),
                listening: None,
                dialling: Mutex::default(),
                ports: Mutex::default(),
            }),
        })
    }

    /// A handle to the same endpoint whose outgoing connections offer all revisions up to `newest`.
    ///
    /// The default is [`Revision::V1`], because only the caller knows which replies it can decode:
    /// [`Revision::V2`] needs [`MetaAnswer::decode`](crate::wire::meta::MetaAnswer::decode). Incoming
    /// connections may use any revision.
    #[must_use]
    pub fn offering(&self, newest: Revision) -> Endpoint {
        Endpoint {
            inner: Arc::clone(&self.inner),
            offered: newest,
        }
    }

    /// The identity that new connections present.
    pub fn identity(&self) -> Arc<Identity> {
        self.inner.settings.get().identity
    }

    /// The number that distinguishes this endpoint from others with the same certificate.
    pub fn process(&self) -> ProcessNumber {
        self.inner.process
    }

    /// Uses a renewed identity for all new connections.
    ///
    /// # Errors
    /// `Configuration`: it cannot be used; the old one stays.
    pub fn set_identity(&self, identity: Arc<Identity>) -> Result<()> {
        let settings = Settings::new(identity)?;
        if let Some(listening) = &self.inner.listening {
            for quic in listening.sockets.all() {
                quic.set_server_config(Some((*settings.accept).clone()));
            }
        }
        self.inner.settings.set(settings);
        Ok(())
    }

    /// Like [`Endpoint::set_identity`], but closes the open connections if the identity has another key. Sessions and
    /// capabilities are bound to the hash that a connection showed.
    pub(crate) fn replace_identity(&self, identity: Arc<Identity>) -> Result<()> {
        let has_new_key = identity.hash() != self.identity().hash();
        self.set_identity(identity)?;
        if has_new_key {
            self.inner.gate.close_all("the certificate was replaced");
        }
        Ok(())
    }

    /// Applies new rules to all connections in both directions, and closes the open ones that they refuse.
    pub fn set_admission(&self, admission: Admission) {
        self.inner.gate.set(admission);
    }

    /// Why servers were recently refused as too old or too new, each with its remedy.
    pub fn incompatible_servers(&self) -> Vec<String> {
        self.inner.gate.incompatible_servers()
    }

    /// The address on which it listens.
    ///
    /// # Errors
    /// `Configuration`: it does not listen.
    pub fn local_addr(&self) -> Result<SocketAddr> {
        match &self.inner.listening {
            Some(listening) => Ok(listening.sockets.address()),
            None => Err(Error::new(
                Code::Configuration,
                "this endpoint does not listen",
            )),
        }
    }

    /// The next admitted peer. `None` once the endpoint is closed, and always for a client.
    ///
    /// Cancel-safe. Handshakes proceed in the background.
    pub async fn accept(&self) -> Option<Connection> {
        match &self.inner.listening {
            Some(listening) => listening.accepted.lock().await.recv().await,
            None => None,
        }
    }

    /// Answers a handshake that arrives through a tunnel. [`Endpoint::accept`] returns the connection.
    pub(super) async fn accept_in_tunnel(&self, tunnel: Tunnel) -> Result<()> {
        let config = (*self.inner.settings.get().accept).clone();
        let quic = tunnel.into_endpoint(Some(config))?;
        // A dialer that must prove its address starts a second handshake.
        let accepting = async {
            while let Some(incoming) = quic.accept().await
                && let Some(listening) = &self.inner.listening
                && let Some(acceptor) = listening.acceptor.upgrade()
            {
                acceptor.begin_handshake(incoming, Route::Relayed);
            }
        };
        let _elapsed = tokio::time::timeout(CONNECT_TIMEOUT, accepting).await;
        quic.set_server_config(None);
        Ok(())
    }

    /// The local addresses from which this endpoint dials, apart from a listening one.
    #[doc(hidden)]
    pub fn dialling_addresses(&self) -> Vec<SocketAddr> {
        self.dialling()
            .values()
            .filter_map(|quic| quic.local_addr().ok())
            .collect()
    }

    /// Closes all connections with a reason, and waits up to a second for the peers to acknowledge.
    pub async fn close(&self, reason: &str) {
        let mut quics: Vec<quinn::Endpoint> = self.dialling().values().cloned().collect();
        if let Some(listening) = &self.inner.listening {
            listening.stop_accepting();
            quics.extend_from_slice(listening.sockets.all());
        }
        for quic in &quics {
            quic.close(EndCode::Done.into(), reason.as_bytes());
        }
        let idle = async {
            for quic in &quics {
                quic.wait_idle().await;
            }
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, idle).await.is_err() {
            tracing::debug!("some peers did not acknowledge the connection close");
        }
    }

    /// The listening socket if it can reach the address, and otherwise one to dial from.
    fn socket_for(&self, address: SocketAddr, port: u64) -> Result<quinn::Endpoint> {
        let mut from = any_like(address);
        if let Some(Listening { sockets, .. }) = &self.inner.listening {
            let local = sockets.address();
            let anywhere = local.ip().is_unspecified();
            let loopback = local.ip().to_canonical().is_loopback();
            let to_loopback = address.ip().to_canonical().is_loopback();
            let reaches = anywhere || loopback == to_loopback;
            let speaks = local.is_ipv4() == address.is_ipv4() || (anywhere && local.is_ipv6());
            if reaches && speaks {
                if port == ports::USUAL {
                    return Ok(sockets.receiver_of(address).clone());
                }
                from = local.ip();
            }
        }
        let mut dialling = self.dialling();
        if let Some(quic) = dialling.get(&(from, port)) {
            return Ok(quic.clone());
        }
        let quic = socket::dial_from(SocketAddr::new(from, 0))?;
        dialling.insert((from, port), quic.clone());
        Ok(quic)
    }

    fn dialling(&self) -> MutexGuard<'_, Dialling> {
        lock(&self.inner.dialling)
    }
}

impl Listening {
    fn stop_accepting(&self) {
        self.acceptors.iter().for_each(JoinHandle::abort);
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.stop_accepting();
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({})", self.identity().name())
    }
}
