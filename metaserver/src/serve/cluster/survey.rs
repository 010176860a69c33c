//! Finds out the version, certificate and clock of every server.
//!
//! A handshake shows all three, whatever release the server runs, so the leader opens a short connection to each.

use super::ClusterService;
use quarry_common::identity::{Credential, PeerName};
use quarry_common::ids::ServerId;
use quarry_common::net::Dial;
use quarry_common::sync::lock;
use quarry_common::time::Nanos;
use quarry_common::version::Build;
use quarry_common::wire::meta::servers::{Handshake, ServerInfo, ServerRole, Servers};
use quarry_common::{Code, Error, Result, task};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, watch};

/// How long a successful probe is reused for a status request.
const FRESH_FOR: Duration = Duration::from_secs(1);

/// The reuse time per dataserver, if the total exceeds [`FRESH_FOR`]. It limits status requests to 10 handshakes a second.
const FRESH_FOR_EACH: Duration = Duration::from_millis(100);

/// How long a status request waits for probes. A server that is down takes five seconds to time out.
const STATUS_WAIT: Duration = Duration::from_millis(700);

/// The limit on concurrent handshakes.
const PROBES_MAX: usize = 64;

type Key = (ServerRole, ServerId);

/// The results of the probes. They are kept across terms, so a server that is down keeps its last known version.
pub(super) struct Survey {
    probes: Mutex<HashMap<Key, Probe>>,
    permits: Semaphore,
    /// Signals each finished probe.
    finished: watch::Sender<()>,
}

#[derive(Default)]
struct Probe {
    running: bool,
    /// When the latest finished probe began.
    began_at: Option<Instant>,
    seen: Option<Handshake>,
    error: Option<Error>,
}

impl Default for Survey {
    fn default() -> Survey {
        Survey {
            probes: Mutex::default(),
            permits: Semaphore::new(PROBES_MAX),
            finished: watch::Sender::new(()),
        }
    }
}

impl Survey {
    fn probes(&self) -> MutexGuard<'_, HashMap<Key, Probe>> {
        lock(&self.probes)
    }

    /// Makes the next request probe a dataserver again, because it has restarted.
    pub(super) fn expire(&self, server: ServerId) {
        if let Some(probe) = self.probes().get_mut(&(ServerRole::Dataserver, server)) {
            probe.began_at = None;
        }
    }

    /// The servers whose latest handshake failed because one side refused the other's certificate.
    pub(super) fn refused_certificates<'a>(
        &self,
        servers: &'a [ServerInfo],
    ) -> Vec<(&'a ServerInfo, Error)> {
        let probes = self.probes();
        let refused = |server: &'a ServerInfo| {
            let error = probes.get(&(server.role, server.id))?.error.as_ref()?;
            (error.code == Code::Configuration).then(|| (server, error.clone()))
        };
        servers.iter().filter_map(refused).collect()
    }

    /// Starts a probe unless one is running or began after `since`. Returns whether one that began after `since` has
    /// finished.
    fn refresh(
        self: &Arc<Self>,
        dial: &Dial,
        name: PeerName,
        server: &ServerInfo,
        since: Instant,
    ) -> bool {
        let key = (server.role, server.id);
        let mut probes = self.probes();
        let probe = probes.entry(key).or_default();
        if probe.began_at.is_some_and(|at| at >= since) {
            return true;
        }
        if std::mem::replace(&mut probe.running, true) {
            return false;
        }
        let survey = Arc::clone(self);
        let dial = dial.clone();
        let address = server.address.clone();
        task::spawn(async move {
            let _permit = survey.permits.acquire().await;
            let began_at = Instant::now();
            let result = dial.anew(&name, &address).await;
            let mut probes = survey.probes();
            let probe = probes.entry(key).or_default();
            (probe.running, probe.began_at) = (false, Some(began_at));
            probe.error = result.as_ref().err().cloned();
            if let Ok(connection) = result {
                let (build, ahead) = (connection.peer_build(), connection.peer_clock_ahead_ms());
                probe.seen = Some(handshake(
                    connection.peer_credential(),
                    build.clone(),
                    ahead,
                ));
            }
            survey.finished.send_replace(());
        });
        false
    }
}

fn handshake(credential: &Credential, build: Build, clock_ahead_ms: Option<i64>) -> Handshake {
    Handshake {
        build,
        expires_at: credential.not_after.into(),
        renews_at: credential.renew_at().into(),
        clock_ahead_ms,
    }
}

impl ClusterService {
    /// All servers, for status reports. Servers that are slow to respond are reported as they were last seen.
    pub(super) async fn servers(&self) -> Result<Servers> {
        let now = Instant::now();
        let fresh_for = FRESH_FOR.max(FRESH_FOR_EACH * self.map().topology.servers.len() as u32);
        self.survey(now.checked_sub(fresh_for).unwrap_or(now), STATUS_WAIT)
            .await
    }

    /// All servers, from probes that began after `since`. A server whose probe does not finish within `wait` has an
    /// error.
    pub(super) async fn survey(&self, since: Instant, wait: Duration) -> Result<Servers> {
        let own = (ServerRole::Metaserver, self.identity.name().server_id()?);
        let cluster = self.identity.name().cluster;
        let mut servers = self.unprobed_servers();
        let deadline = tokio::time::Instant::now() + wait;
        let mut finished = self.state.survey.finished.subscribe();
        let mut pending: Vec<&ServerInfo> = servers.iter().collect();
        pending.retain(|server| (server.role, server.id) != own);
        loop {
            pending.retain(|server| {
                let name = match server.role {
                    ServerRole::Metaserver => PeerName::metaserver(cluster, server.id),
                    ServerRole::Dataserver => PeerName::dataserver(cluster, server.id),
                };
                !self.state.survey.refresh(&self.dial, name, server, since)
            });
            if pending.is_empty()
                || tokio::time::timeout_at(deadline, finished.changed())
                    .await
                    .is_err()
            {
                break;
            }
        }
        let probes = self.state.survey.probes();
        for server in &mut servers {
            let key = (server.role, server.id);
            if key == own {
                let identity = self.endpoint.identity();
                server.seen = Some(handshake(identity.credential(), Build::current(), Some(0)));
            } else if let Some(probe) = probes.get(&key) {
                let late = probe.began_at.is_none_or(|at| at < since);
                server.seen = probe.seen.clone();
                server.error = probe
                    .error
                    .as_ref()
                    .map(|error| error.text.clone())
                    .or_else(|| late.then(|| "no answer yet".to_owned()));
            }
        }
        Ok(Servers {
            level: self.level()?,
            now: Nanos::now(),
            servers,
        })
    }

    fn unprobed_servers(&self) -> Vec<ServerInfo> {
        let info = |role, id, address| ServerInfo {
            role,
            id,
            address,
            seen: None,
            error: None,
        };
        let members = self.consensus.members().into_iter();
        let metaservers =
            members.map(|member| info(ServerRole::Metaserver, member.id, member.address));
        let map = self.map();
        let dataservers = map.topology.servers.iter();
        let dataservers = dataservers
            .map(|(id, server)| info(ServerRole::Dataserver, *id, server.address.clone()));
        metaservers.chain(dataservers).collect()
    }
}
