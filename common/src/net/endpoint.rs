//! QUIC endpoints: sockets, handshakes and admission of peers.
//!
//! In TLS 1.3 the client finishes its handshake before the server has verified the client's certificate. So
//! the server, after checking name and revocation, opens a unidirectional stream and sends its protocol
//! version. The client waits for that byte, and [`Endpoint::connect`] returns a rejection as an error with
//! its reason. The server's process number follows the version, to tell apart processes that share a copied
//! certificate. From [`Revision::V2`] on, the client sends a [`Hello`] on a unidirectional stream of its own, and the
//! server's follows the process number.

use super::admission::{Admission, Gate};
use super::connection::{Connection, EndCode, canonical, negotiated_revision, why};
use super::hello::Hello;
use super::probe::{ASK_EVERY, Listener, who_listens};
use super::profile::{DATAGRAM_LEN_MAX, LinkProfile};
use super::reset_key::{RandomIds, ResetKey};
use super::socket;
use crate::error::{Code, Error, Result};
use crate::identity::{Credential, Identity, PeerName, tls};
use crate::ids::ProcessNumber;
use crate::version::Build;
use crate::wire::Revision;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{EndpointConfig, Incoming, TokioRuntime};
use rustls_pki_types::CertificateDer;
use std::collections::VecDeque;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinHandle};

/// A peer that has not answered and let us in after this long is not there.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Handshakes of strangers in progress at most. One more makes the oldest go: an honest one takes
/// milliseconds, an idle one sits and is the oldest soon.
const HANDSHAKES_MAX: usize = 1_024;

/// With this many in progress, who dials must first show that it receives at its address (RFC 9000
/// §8.1.2): invented addresses cost us nothing then.
pub(super) const HANDSHAKES_TRUSTED: usize = 64;

/// The limit on an endpoint's connections. The leader has one per mount.
const CONNECTIONS_MAX: usize = 131_072;

/// Finished handshakes that wait for [`Endpoint::accept`].
const ACCEPTED_MAX: usize = 128;

/// What the acceptor says once the dialler is in: the version of everything after the handshake.
const WELCOME: u8 = 1;

/// The TLS alert for peers that have no ALPN id in common (RFC 7301).
const NO_APPLICATION_PROTOCOL: u8 = 120;

/// How long a closing endpoint waits until its peers have heard.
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
    settings: Arc<RwLock<Settings>>,
    gate: Arc<Gate>,
    /// The socket that was asked for; a client has none.
    listening: Option<Listening>,
    /// Sockets to dial from, made when first needed: IPv4, IPv6.
    dialling: Mutex<[Option<quinn::Endpoint>; 2]>,
}

struct Listening {
    quic: quinn::Endpoint,
    address: SocketAddr,
    /// A queue: the lock is held while waiting, so that each connection goes to one caller.
    accepted: tokio::sync::Mutex<mpsc::Receiver<Connection>>,
    acceptor: JoinHandle<()>,
}

/// What follows from the identity.
#[derive(Clone)]
struct Settings {
    identity: Arc<Identity>,
    dial: Arc<rustls::ClientConfig>,
    /// By profile: loopback, Ethernet.
    accept: Arc<[Arc<quinn::ServerConfig>; 2]>,
}

impl Settings {
    fn new(identity: Arc<Identity>) -> Result<Settings> {
        let tls = tls::server(&identity)?;
        let crypto = QuicServerConfig::try_from(tls).map_err(|error| {
            Error::bug("QUIC does not support the configured cipher suites").with_source(error)
        })?;
        let crypto = Arc::new(crypto);
        let config = |profile: LinkProfile| {
            let mut config = quinn::ServerConfig::with_crypto(crypto.clone());
            config
                .transport_config(profile.transport())
                .max_incoming(2 * HANDSHAKES_MAX)
                .incoming_buffer_size(64 << 10)
                .incoming_buffer_size_total(16 << 20)
                // The profile belongs to the path.
                .migration(false);
            Arc::new(config)
        };
        Ok(Settings {
            dial: Arc::new(tls::client(&identity)?),
            accept: Arc::new([config(LinkProfile::Loopback), config(LinkProfile::Ethernet)]),
            identity,
        })
    }

    fn accept_with(&self, profile: LinkProfile) -> Arc<quinn::ServerConfig> {
        match profile {
            LinkProfile::Loopback => self.accept[0].clone(),
            LinkProfile::Ethernet | LinkProfile::Jumbo => self.accept[1].clone(),
        }
    }
}

impl Endpoint {
    /// Listens on `listen` and lets in those of the cluster whom `allow` allows, by name and
    /// certificate hash. [`Endpoint::set_admission`] adds rules that also end open connections.
    ///
    /// `allow` is asked once for each connection, from within a task: it must not block. Needs a
    /// tokio runtime. Port 0 takes a free one: see [`Endpoint::local_addr`].
    ///
    /// # Errors
    /// `Configuration`: the address cannot be listened on, or the identity not be used.
    pub fn server(
        identity: Arc<Identity>,
        listen: SocketAddr,
        allow: impl Fn(&PeerName, &[u8; 32]) -> bool + Send + Sync + 'static,
    ) -> Result<Endpoint> {
        let settings = Settings::new(identity)?;
        let socket = socket::bind(listen)?;
        let address = socket.local_addr().map_err(socket_failed)?;
        let key = ResetKey::derive(&settings.identity.key_der());
        let mut config = EndpointConfig::new(Arc::new(key));
        config
            .max_udp_payload_size(DATAGRAM_LEN_MAX)
            .map_err(|error| Error::bug("invalid maximum datagram size").with_source(error))?
            .cid_generator(|| Box::new(RandomIds));
        let quic = quinn::Endpoint::new(
            config,
            Some((*settings.accept_with(LinkProfile::Ethernet)).clone()),
            socket,
            Arc::new(TokioRuntime),
        )
        .map_err(socket_failed)?;
        let settings = Arc::new(RwLock::new(settings));
        let process = ProcessNumber(rand::random());
        let (finished, accepted) = mpsc::channel(ACCEPTED_MAX);
        let gate = Arc::<Gate>::default();
        let acceptor = tokio::spawn(accept_all(
            quic.clone(),
            process,
            settings.clone(),
            Arc::new(allow),
            gate.clone(),
            finished,
        ));
        Ok(Endpoint {
            offered: Revision::V1,
            inner: Arc::new(Inner {
                process,
                settings,
                gate,
                listening: Some(Listening {
                    quic,
                    address,
                    accepted: tokio::sync::Mutex::new(accepted),
                    acceptor,
                }),
                dialling: Mutex::default(),
            }),
        })
    }

    /// Only dials.
    ///
    /// # Errors
    /// `Configuration`: the identity cannot be used.
    pub fn client(identity: Arc<Identity>) -> Result<Endpoint> {
        Ok(Endpoint {
            offered: Revision::V1,
            inner: Arc::new(Inner {
                process: ProcessNumber(rand::random()),
                settings: Arc::new(RwLock::new(Settings::new(identity)?)),
                gate: Arc::default(),
                listening: None,
                dialling: Mutex::default(),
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

    /// Who this endpoint is.
    pub fn identity(&self) -> Arc<Identity> {
        self.settings().identity
    }

    /// What tells it from others with the same certificate.
    pub fn process(&self) -> ProcessNumber {
        self.inner.process
    }

    /// Takes a renewed identity for all connections from now on.
    ///
    /// # Errors
    /// `Configuration`: it cannot be used; the old one stays.
    pub fn set_identity(&self, identity: Arc<Identity>) -> Result<()> {
        let settings = Settings::new(identity)?;
        if let Some(listening) = &self.inner.listening {
            let config = (*settings.accept_with(LinkProfile::Ethernet)).clone();
            listening.quic.set_server_config(Some(config));
        }
        *self
            .inner
            .settings
            .write()
            .unwrap_or_else(|poisoned| poisoned.into_inner()) = settings;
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

    /// Where it listens; a client that has not dialled is at no address.
    ///
    /// # Errors
    /// `Configuration`: it does not listen.
    pub fn local_addr(&self) -> Result<SocketAddr> {
        match &self.inner.listening {
            Some(listening) => Ok(listening.address),
            None => Err(Error::new(
                Code::Configuration,
                "this endpoint does not listen",
            )),
        }
    }

    /// The next peer that is in. `None` once the endpoint is closed, and of a client.
    ///
    /// Cancel-safe. Handshakes go on at the same time and wait for nobody.
    pub async fn accept(&self) -> Option<Connection> {
        match &self.inner.listening {
            Some(listening) => listening.accepted.lock().await.recv().await,
            None => None,
        }
    }

    /// Connects to the peer of that name, which should be at `address`.
    ///
    /// Cancel-safe: a dropped attempt leaves nothing behind.
    ///
    /// # Errors
    /// `Unreachable`: nobody answers there within five seconds; `OtherServer`: somebody else of the cluster
    /// does, or what is no server of ours; `Configuration`: one of the two certificates is refused; `WrongRole`: we are not
    /// allowed there (revoked, or our role); `Overloaded`: it has too many connections.
    pub async fn connect(&self, address: SocketAddr, peer: &PeerName) -> Result<Connection> {
        let failed = |error: Error| error.context(format!("connect to {peer} at {address}"));
        let attempt = async {
            tokio::select! {
                biased;
                connected = self.handshake(address, peer) => connected,
                refused = not_ours(address) => Err(refused),
            }
        };
        match tokio::time::timeout(CONNECT_TIMEOUT, attempt).await {
            Ok(connected) => connected.map_err(failed),
            Err(_) => Err(failed(Error::new(
                Code::Unreachable,
                format!(
                    "no answer within {} s: check that the server is running and that no firewall blocks UDP",
                    CONNECT_TIMEOUT.as_secs()
                ),
            ))),
        }
    }

    async fn handshake(&self, address: SocketAddr, peer: &PeerName) -> Result<Connection> {
        let settings = self.settings();
        let (mut tls, refusal) = tls::dial(&settings.dial, &settings.identity, peer)?;
        tls.alpn_protocols = self.offered.alpn_offer();
        let crypto = QuicClientConfig::try_from(tls).map_err(|error| {
            Error::bug("QUIC does not support the configured cipher suites").with_source(error)
        })?;
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(LinkProfile::of(address).transport());
        let connecting = self
            .endpoint_for(address)?
            .connect_with(config, address, tls::SERVER_NAME)
            .map_err(|error| {
                Error::new(
                    Code::Unreachable,
                    format!("cannot start the connection ({error})"),
                )
                .with_source(error)
            })?;
        let failed = |error: quinn::ConnectionError| match refusal.get() {
            Some(refusal) => refused_by_us(refusal),
            None => refused_by_peer(error),
        };
        let quic = connecting.await.map_err(failed)?;
        let credential = peer_of(&quic)?;
        let greets = negotiated_revision(&quic) >= Revision::V2;
        if greets {
            // A failure means that the server has closed the connection. Reading the welcome reports why.
            let _closed = send_greeting(&quic, &Hello::now().encode()).await;
        }
        let mut welcome = quic.accept_uni().await.map_err(failed)?;
        let mut version = [0];
        if let Err(error) = welcome.read_exact(&mut version).await {
            return Err(match quic.close_reason() {
                Some(reason) => refused_by_peer(reason),
                None => Error::new(
                    Code::Unreachable,
                    format!("the server did not accept the connection ({error})"),
                ),
            });
        }
        if version != [WELCOME] {
            quic.close(EndCode::Malformed.into(), b"unknown version");
            return Err(Error::new(
                Code::TooNew,
                format!(
                    "the server uses protocol version {}, but this program uses version {WELCOME}: run the same quarry release on both",
                    version[0]
                ),
            ));
        }
        // Older acceptors do not say it.
        let mut process = [0; 8];
        let told = welcome.read_exact(&mut process).await.is_ok();
        let process = told.then(|| ProcessNumber(u64::from_le_bytes(process)));
        let hello = match greets {
            true => Some(Hello::read(&mut welcome).await?),
            false => None,
        };
        let connection = Connection::new(quic, credential, hello, process);
        self.inner.gate.admit(&connection)?;
        Ok(connection)
    }

    /// The listening socket where it can reach the address, else one to dial from.
    fn endpoint_for(&self, address: SocketAddr) -> Result<quinn::Endpoint> {
        if let Some(Listening {
            quic,
            address: local,
            ..
        }) = &self.inner.listening
        {
            let anywhere = local.ip().is_unspecified();
            let loopback = local.ip().to_canonical().is_loopback();
            let to_loopback = address.ip().to_canonical().is_loopback();
            let reaches = anywhere || loopback == to_loopback;
            let speaks = local.is_ipv4() == address.is_ipv4() || (anywhere && local.is_ipv6());
            if reaches && speaks {
                return Ok(quic.clone());
            }
        }
        let mut dialling = self
            .inner
            .dialling
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner());
        let (slot, any): (_, IpAddr) = match address {
            SocketAddr::V4(_) => (&mut dialling[0], Ipv4Addr::UNSPECIFIED.into()),
            SocketAddr::V6(_) => (&mut dialling[1], Ipv6Addr::UNSPECIFIED.into()),
        };
        if let Some(quic) = slot {
            return Ok(quic.clone());
        }
        let mut config = EndpointConfig::default();
        config
            .max_udp_payload_size(DATAGRAM_LEN_MAX)
            .map_err(|error| Error::bug("invalid maximum datagram size").with_source(error))?;
        let socket = socket::bind(SocketAddr::new(any, 0))?;
        let quic = quinn::Endpoint::new(config, None, socket, Arc::new(TokioRuntime))
            .map_err(socket_failed)?;
        *slot = Some(quic.clone());
        Ok(quic)
    }

    /// Ends all connections, tells the peers why, and waits up to a second until they have heard.
    pub async fn close(&self, reason: &str) {
        let mut quics: Vec<quinn::Endpoint> = self
            .inner
            .dialling
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
            .iter()
            .flatten()
            .cloned()
            .collect();
        if let Some(listening) = &self.inner.listening {
            listening.acceptor.abort();
            quics.push(listening.quic.clone());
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

    fn settings(&self) -> Settings {
        settings_of(&self.inner.settings)
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.acceptor.abort();
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({})", self.settings().identity.name())
    }
}

fn settings_of(settings: &RwLock<Settings>) -> Settings {
    settings
        .read()
        .unwrap_or_else(|poisoned| poisoned.into_inner())
        .clone()
}

fn socket_failed(error: std::io::Error) -> Error {
    Error::new(
        Code::Configuration,
        format!("cannot use the UDP socket ({error})"),
    )
    .with_source(error)
}

/// Sends one message on a unidirectional stream.
async fn send_greeting(quic: &quinn::Connection, bytes: &[u8]) -> Result<()> {
    let lost = |error: &dyn fmt::Display| {
        let text = format!("the peer disconnected during the handshake ({error})");
        Error::new(Code::Disconnected, text)
    };
    let mut stream = quic.open_uni().await.map_err(refused_by_peer)?;
    stream
        .write_all(bytes)
        .await
        .map_err(|error| lost(&error))?;
    stream.finish().map_err(|error| lost(&error))
}

/// The certificate of an authenticated peer.
fn peer_of(quic: &quinn::Connection) -> Result<Credential> {
    let certificates = quic
        .peer_identity()
        .and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok())
        .unwrap_or_default();
    let certificate = certificates
        .first()
        .ok_or_else(|| Error::bug("a peer without a certificate passed the handshake"))?;
    Credential::parse(certificate)
        .map_err(|refusal| Error::new(Code::Configuration, refusal.to_string()))
}

fn refused_by_us(refusal: &crate::identity::Refusal) -> Error {
    use crate::identity::Refusal;
    let code = match refusal {
        // The address may have been given to another server: the map will tell.
        Refusal::OtherPeer { .. } => Code::OtherServer,
        Refusal::Unreadable
        | Refusal::NotSigned(_)
        | Refusal::ForeignCluster { .. }
        | Refusal::Expired(_)
        | Refusal::NotYetValid(_)
        | Refusal::NoName(_)
        | Refusal::Unusable => Code::Configuration,
    };
    Error::new(code, format!("cannot verify the server: {refusal}"))
}

fn refused_by_peer(error: quinn::ConnectionError) -> Error {
    use quinn::ConnectionError::{ApplicationClosed, ConnectionClosed, TransportError};
    let tls_code = match &error {
        ConnectionClosed(close) => Some(close.error_code),
        TransportError(own) => Some(own.code),
        _ => None,
    };
    if tls_code == Some(quinn::TransportErrorCode::crypto(NO_APPLICATION_PROTOCOL)) {
        let text = format!(
            "the peer speaks no protocol revision of this program (quarry {}): it runs a much older or newer release, or is not quarry; upgrade the older side",
            Build::current().version
        );
        return Error::new(Code::Configuration, text);
    }
    let code = match &error {
        ApplicationClosed(close) if close.error_code == EndCode::NotAllowed.into() => {
            Code::WrongRole
        }
        ApplicationClosed(close) if close.error_code == EndCode::Overloaded.into() => {
            Code::Overloaded
        }
        ConnectionClosed(close)
            if close.error_code == quinn::TransportErrorCode::CONNECTION_REFUSED =>
        {
            Code::Overloaded
        }
        // TLS alerts are 0x100 and above (RFC 9001 §4.8).
        ConnectionClosed(close) if u64::from(close.error_code) >= 0x100 => Code::Configuration,
        TransportError(own) if u64::from(own.code) >= 0x100 => Code::Configuration,
        _ => Code::Unreachable,
    };
    let told = Error::new(code, why(&error));
    match &error {
        // Its words are told whole; the source would only repeat them.
        ConnectionClosed(close) if !close.reason.is_empty() => told,
        _ => told.with_source(error),
    }
}

/// Ends when nothing listens there, or when something else than a QUIC server does.
async fn not_ours(address: SocketAddr) -> Error {
    loop {
        match who_listens(address, ASK_EVERY).await {
            Listener::Nobody(error) => return error,
            Listener::Other => {
                let text = "the service at this address is not a quarry server: check the address";
                return Error::new(Code::OtherServer, text);
            }
            // The handshake decides, unless it ends first.
            Listener::Quic => tokio::time::sleep(ASK_EVERY).await,
        }
    }
}

/// Takes in all that dial, each in a task of its own.
async fn accept_all(
    quic: quinn::Endpoint,
    process: ProcessNumber,
    settings: Arc<RwLock<Settings>>,
    allow: Arc<impl Fn(&PeerName, &[u8; 32]) -> bool + Send + Sync + 'static>,
    gate: Arc<Gate>,
    finished: mpsc::Sender<Connection>,
) {
    let trusted = Arc::new(Semaphore::new(HANDSHAKES_TRUSTED));
    let mut handshakes: VecDeque<AbortHandle> = VecDeque::with_capacity(HANDSHAKES_MAX);
    while let Some(incoming) = quic.accept().await {
        if quic.open_connections() >= CONNECTIONS_MAX {
            incoming.refuse();
            continue;
        }
        let permit = trusted.clone().try_acquire_owned().ok();
        if permit.is_none() && !incoming.remote_address_validated() && incoming.may_retry() {
            if let Err(error) = incoming.retry() {
                tracing::debug!(%error, "an address could not be validated");
            }
            continue;
        }
        if handshakes.len() >= HANDSHAKES_MAX
            && let Some(oldest) = handshakes.pop_front()
        {
            oldest.abort();
        }
        let settings = settings_of(&settings);
        let (allow, gate, finished) = (allow.clone(), gate.clone(), finished.clone());
        let task = tokio::spawn(async move {
            let remote = canonical(incoming.remote_address());
            let welcomed = welcome(incoming, process, &settings, &*allow, &gate);
            let result = tokio::time::timeout(CONNECT_TIMEOUT, welcomed).await;
            drop(permit);
            match result {
                Ok(Ok(connection)) => {
                    tracing::debug!(peer = %connection.peer(), %remote, "connected");
                    // Closed: nobody accepts any more, and dropping it tells the peer.
                    let _closed = finished.send(connection).await;
                }
                Ok(Err(error)) => tracing::info!(%remote, %error, "refused a peer"),
                Err(_) => tracing::debug!(%remote, "handshake timed out"),
            }
        });
        handshakes.push_back(task.abort_handle());
    }
}

async fn welcome(
    incoming: Incoming,
    process: ProcessNumber,
    settings: &Settings,
    allow: &(impl Fn(&PeerName, &[u8; 32]) -> bool + Sync),
    gate: &Gate,
) -> Result<Connection> {
    let profile = LinkProfile::of_incoming(incoming.remote_address().ip(), incoming.local_ip());
    let quic = incoming
        .accept_with(settings.accept_with(profile))
        .map_err(refused_by_peer)?
        .await
        .map_err(refused_by_peer)?;
    let credential = peer_of(&quic)?;
    let name = &credential.name;
    if !allow(name, &credential.hash) {
        let text = format!(
            "{name} is not allowed here: its certificate is revoked, or its role may not connect to this server"
        );
        quic.close(EndCode::NotAllowed.into(), text.as_bytes());
        return Err(Error::new(Code::WrongRole, text));
    }
    let mut greeting = vec![WELCOME];
    greeting.extend_from_slice(&process.0.to_le_bytes());
    let mut hello = None;
    if negotiated_revision(&quic) >= Revision::V2 {
        let mut stream = quic.accept_uni().await.map_err(refused_by_peer)?;
        hello = Some(Hello::read(&mut stream).await?);
        greeting.extend(Hello::now().encode());
    }
    let connection = Connection::new(quic.clone(), credential, hello, None);
    gate.admit(&connection)?;
    send_greeting(&quic, &greeting).await?;
    Ok(connection)
}
