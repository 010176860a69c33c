//! Starts and stops a dashboard.

use crate::api;
use crate::connections::{Connections, Principal};
use crate::logins::{LINK_LIFE, Logins};
use crate::observer::Observer;
use crate::overview::Report;
use crate::tls::{self, CertificateSource, Certificates};
use quarry_client::Client;
use quarry_common::identity::{Authority, Credential};
use quarry_common::ids::{ClusterId, ServerId};
use quarry_common::sync::lock;
use quarry_common::wire::meta::dashboard::{Link, LinkIssuer};
use quarry_common::{Code, Error, Result};
use quarry_monitor::http::{Limits, Listener};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, DropGuard};

/// A browser opens up to six connections, and a reverse proxy makes many browsers share one address.
const CONNECTIONS_MAX: usize = 256;
const CONNECTIONS_PER_ADDRESS_MAX: usize = 64;

/// Fits the longest path and name in percent-encoding, and the cookies of other applications on the host.
const HEAD_LEN_MAX: usize = 32 << 10;

/// The API requests that may wait for the leader at a time. The others queue until their timeout.
const CLUSTER_REQUESTS_MAX: usize = 8;

/// Fetches the status, for a program that embeds a dashboard.
pub type Reporter = fn(Client) -> Pin<Box<dyn Future<Output = Result<Report>>>>;

/// The settings of a dashboard.
pub struct Config {
    /// Issues the certificates with which the dashboard connects.
    pub authority: Authority,
    /// At least one metaserver. The dashboard learns of the others.
    pub metaservers: Vec<(ServerId, String)>,
    /// Fetches the status.
    pub reporter: Reporter,
    /// The dashboard's access control.
    pub access: Access,
}

/// The access control of a dashboard.
pub enum Access {
    /// Everybody on this machine, over plain HTTP, as the user of this certificate. For development clusters.
    Loopback(Box<Credential>),
    /// Users who have logged in, over HTTPS.
    Login {
        /// The metaserver that serves it.
        server: ServerId,
        /// Where browsers reach it, with a trailing slash.
        url: String,
        /// The dashboard's TLS certificate.
        certificate: CertificateSource,
    },
}

/// [`Access`] at run time.
pub(crate) enum Gate {
    Loopback(Principal),
    Login(Arc<LoginGate>),
}

pub(crate) struct LoginGate {
    pub server: ServerId,
    pub logins: Mutex<Logins>,
    url: String,
    certificates: Arc<Certificates>,
}

impl LinkIssuer for LoginGate {
    fn link(&self, credential: &Credential, is_admin: bool) -> Result<Link> {
        let token = tls::random_token()?;
        let user = Principal::of(credential, is_admin);
        // Browsers do not send the fragment, so neither a proxy's log nor a link preview gets the token.
        let url = format!("{}#login={token}", self.url);
        lock(&self.logins).add_link(token, user, Instant::now());
        Ok(Link {
            url,
            valid_for: LINK_LIFE,
            fingerprint: self.certificates.fingerprint(),
            is_issued_by_cluster: self.certificates.is_issued_by_cluster(),
        })
    }
}

/// The state that all requests share.
pub(crate) struct Shared {
    pub cluster: ClusterId,
    pub gate: Gate,
    pub observer: Observer,
    pub connections: Connections,
    pub cluster_requests: Semaphore,
}

impl Shared {
    fn new(
        authority: Authority,
        metaservers: Vec<(ServerId, String)>,
        access: Access,
        reporter: Option<Reporter>,
    ) -> Result<Shared> {
        let authority = Arc::new(authority);
        let gate = match access {
            Access::Loopback(credential) => Gate::Loopback(Principal::of(&credential, true)),
            Access::Login {
                server,
                url,
                certificate,
            } => Gate::Login(Arc::new(LoginGate {
                server,
                logins: Mutex::default(),
                url,
                certificates: Arc::new(Certificates::new(certificate, Arc::clone(&authority))?),
            })),
        };
        Ok(Shared {
            cluster: authority.cluster(),
            gate,
            observer: Observer::new(reporter),
            connections: Connections::new(authority, metaservers),
            cluster_requests: Semaphore::new(CLUSTER_REQUESTS_MAX),
        })
    }

    fn login_gate(&self) -> Option<&Arc<LoginGate>> {
        match &self.gate {
            Gate::Login(gate) => Some(gate),
            Gate::Loopback(_) => None,
        }
    }

    async fn run_in_background(&self) {
        match self.login_gate() {
            Some(gate) => {
                let observing = Box::pin(self.observer.run(&self.connections));
                tokio::join!(observing, gate.certificates.keep_current());
            }
            None => {
                // Most development clusters are never looked at, and benchmarks run on them.
                self.observer.first_visit().await;
                Box::pin(self.observer.run(&self.connections)).await;
            }
        }
    }
}

/// A running dashboard. It has one thread of its own, so it never takes more than one core from its metaserver.
/// Dropping it stops it.
pub struct Dashboard {
    links: Option<Arc<LoginGate>>,
    _stop: DropGuard,
}

impl Dashboard {
    /// Starts serving. The cluster need not be up.
    ///
    /// # Errors
    /// `Configuration` if the certificate is unusable, or [`Access::Loopback`] has a listener on another address.
    pub fn start(listener: Listener, config: Config) -> Result<Dashboard> {
        let reporter = Some(config.reporter);
        let shared = Shared::new(
            config.authority,
            config.metaservers,
            config.access,
            reporter,
        )?;
        Dashboard::spawn(listener, Arc::new(shared))
    }

    /// Like [`Dashboard::serve`], with events that survive a restart in a file of `dir`.
    #[doc(hidden)]
    pub fn serve_with_events(
        listener: Listener,
        authority: Authority,
        metaservers: Vec<(ServerId, String)>,
        access: Access,
        dir: &std::path::Path,
    ) -> Result<Dashboard> {
        let shared = Shared::new(authority, metaservers, access, None)?;
        shared
            .observer
            .keep_events_in(dir.join("dashboard-events.json"));
        Dashboard::spawn(listener, Arc::new(shared))
    }

    /// Like [`Dashboard::start`], with the status and the health model of `quarry status`.
    #[doc(hidden)]
    pub fn serve(
        listener: Listener,
        authority: Authority,
        metaservers: Vec<(ServerId, String)>,
        access: Access,
    ) -> Result<Dashboard> {
        let shared = Shared::new(authority, metaservers, access, None)?;
        Dashboard::spawn(listener, Arc::new(shared))
    }

    fn spawn(listener: Listener, shared: Arc<Shared>) -> Result<Dashboard> {
        let links = shared.login_gate().cloned();
        let address = listener.local_addr();
        if links.is_none() && !address.ip().is_loopback() {
            let text = format!(
                "a dashboard without a login cannot listen on {address}: use a loopback address"
            );
            return Err(Error::new(Code::Configuration, text));
        }
        let acceptor = links.as_ref().map(|gate| tls::acceptor(&gate.certificates));
        let acceptor = acceptor.transpose()?;
        let limits = Limits {
            connections: CONNECTIONS_MAX,
            connections_per_address: CONNECTIONS_PER_ADDRESS_MAX,
            head_len: HEAD_LEN_MAX,
            body_len: api::BODY_LEN_MAX as u64,
            ..Limits::default()
        };
        let failed = |error: std::io::Error| {
            Error::new(Code::Io, format!("cannot start the dashboard: {error}"))
        };
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().map_err(failed)?;
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let serve = move || {
            runtime.block_on(async {
                let router = api::router(Arc::clone(&shared));
                tokio::select! {
                    () = listener.serve(router, acceptor, limits) => {}
                    () = shared.run_in_background() => {}
                    () = stopped.cancelled() => {}
                }
            });
        };
        let thread = std::thread::Builder::new().name("dashboard".into());
        thread.spawn(serve).map_err(failed)?;
        Ok(Dashboard {
            links,
            _stop: stop.drop_guard(),
        })
    }

    /// The hook with which the metaserver answers `quarry dashboard`. `None` if there is no login.
    pub fn link_issuer(&self) -> Option<Arc<dyn LinkIssuer>> {
        self.links.clone().map(|gate| gate as Arc<dyn LinkIssuer>)
    }
}
