//! Starts, runs and stops a metaserver.
//!
//! This file checks the configuration and connects the parts. `supervisor` runs them, and starts them again when `alarm`
//! reports a storage failure. `group` opens the replica of one shard, and `shards` starts and removes those other than
//! shard 0. Before each start `recovery` checks the files, and `standby` answers while it waits. `verifier` looks for
//! damage in the background.

mod alarm;
mod audit_logs;
mod directory;
mod group;
mod lock;
mod recovery;
mod security;
mod shards;
mod standby;
mod supervisor;
mod verifier;

pub(crate) use directory::shard_dir;
pub use directory::{check_directory, has_state};
pub(crate) use lock::DirectoryLock;

use crate::config::{ClusterSeed, MetaserverConfig};
use crate::serve::{LeaderStatus, accept_loop, report_as_follower, report_workers};
use audit_logs::AuditLogs;
use directory::create_directory;
use group::{Group, Replica};
use quarry_common::encryption::check_unlocked;
use quarry_common::identity::renewal::Renewer;
use quarry_common::identity::{Authority, Identity, Role};
use quarry_common::ids::{Epoch, ServerId, ShardId};
use quarry_common::map::ClusterMap;
use quarry_common::net::Endpoint;
use quarry_common::wire::Revision;
use quarry_common::wire::meta::dashboard::LinkIssuer;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft::{Network, Raft};
use quarry_metaserver_store::Resources;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use supervisor::{Running, Supervisor};
use tokio::sync::watch;

/// The timeout for a sole metaserver to lead. Replaying the log after a crash takes seconds, or longer on a slow disk.
const LEADING_WITHIN: Duration = Duration::from_secs(120);

/// The interval between warnings that space is low, or that this metaserver was removed.
const WARN_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// A running metaserver, on threads of its own. Dropping it stops it.
pub struct Metaserver {
    address: SocketAddr,
    supervisor: Supervisor,
    dashboard: crate::serve::DashboardSlot,
}

impl Metaserver {
    /// Starts a metaserver. Returns when a sole one leads, or any other takes part in its group. A new cluster is
    /// bootstrapped from `seed`.
    ///
    /// A metaserver whose disk is full waits for space, and one whose files are damaged waits until the others can rebuild
    /// it. This also returns when such a wait begins. A later failure that it cannot recover from ends the process.
    ///
    /// # Errors
    /// `Configuration` for a problem with the port, the directory or the identity. `ChecksumMismatch` if the files of the
    /// only metaserver are damaged.
    pub async fn start(
        config: MetaserverConfig,
        identity: Arc<Identity>,
        authority: Authority,
        seed: Option<ClusterSeed>,
    ) -> Result<Metaserver> {
        let server = check_identity(&identity, &authority, seed.as_ref())?;
        if let Some(seed) = &seed
            && !has_state(&config.dir)
        {
            seed.check().map_err(|error| error.context("the seed"))?;
        }
        config.timing()?;
        check_unlocked(&config.dir, Code::Configuration)?;
        create_directory(&config.dir)?;
        check_directory(&config.dir)?;
        if config.advertise.is_none() && config.listen.ip().is_unspecified() {
            let text = format!(
                "the metaserver listens on {}, which is not an address that other hosts can \
                 connect to: set 'advertise'",
                config.listen
            );
            return Err(Error::new(Code::Configuration, text));
        }
        let audit = Arc::new(AuditLogs::open(&config, identity.name().cluster)?);
        let setup = Setup {
            audit,
            store: Resources::new(config.store_sizes()),
            config,
            identity,
            authority: Arc::new(authority),
            seed,
            server,
            has_run: false,
            dashboard: Arc::default(),
        };
        let dashboard = Arc::clone(&setup.dashboard);
        let (supervisor, address) = Supervisor::start(setup).await?;
        Ok(Metaserver {
            address,
            supervisor,
            dashboard,
        })
    }

    /// Lets `quarry dashboard` get links to the dashboard in this process. Only the first call has an effect.
    pub fn set_dashboard(&self, links: Arc<dyn LinkIssuer>) {
        self.dashboard.get_or_init(|| links);
    }

    /// The address that it listens on.
    pub fn local_addr(&self) -> Result<SocketAddr> {
        Ok(self.address)
    }

    /// Refuses new requests, finishes those in progress, and closes the log and the state.
    pub async fn stop(self) -> Result<()> {
        self.supervisor.stop().await
    }
}

/// Everything that a metaserver starts from, apart from its files.
#[derive(Clone)]
struct Setup {
    config: MetaserverConfig,
    identity: Arc<Identity>,
    authority: Arc<Authority>,
    seed: Option<ClusterSeed>,
    server: ServerId,
    /// Whether it has run in this process. An empty directory then means lost files, not a new metaserver.
    has_run: bool,
    dashboard: crate::serve::DashboardSlot,
    /// The audit logs, which stay open while the metaserver restarts within the process.
    audit: Arc<AuditLogs>,
    /// The block cache that all shards share, unless its size is configured.
    store: Resources,
}

impl Setup {
    /// The replica of shard 0, with the metaservers that the seed and the configuration name.
    fn first_replica(&self) -> Replica {
        let founders = self.seed.iter().flat_map(|seed| &seed.metaservers);
        Replica {
            shard: ShardId::FIRST,
            dir: self.config.dir.clone(),
            members: founders.chain(&self.config.metaservers).cloned().collect(),
        }
    }

    /// The connections of one replica. The configured addresses let members that have all moved find each other.
    fn network(&self, endpoint: &Endpoint) -> Network {
        let network = Network::over(endpoint.offering(Revision::LATEST));
        for (id, address) in self.first_replica().members {
            network.suggest(id, &address);
        }
        network
    }

    /// The places with names, contents or keys. The authority's file is usually beside the identity.
    fn paths(&self) -> Vec<PathBuf> {
        let keys = self.identity.file().and_then(|file| file.path().parent());
        let all = [
            Some(&*self.config.dir),
            self.config.audit_log.as_deref(),
            keys,
        ];
        let mut all: Vec<PathBuf> = all.into_iter().flatten().map(Path::to_owned).collect();
        all.dedup();
        all
    }

    /// Where the others reach this metaserver.
    fn address(&self) -> String {
        let advertised = self.config.advertise.clone();
        advertised.unwrap_or_else(|| self.config.listen.to_string())
    }

    fn renewer(&self, endpoint: &Endpoint) -> Result<Renewer<Authority>> {
        let signer = Authority::from_pem(&self.authority.to_pem())?;
        let file = self.identity.file().cloned();
        Ok(Renewer::new(endpoint.clone(), file, signer))
    }
}

/// Opens the files and starts the tasks of a metaserver. Returns its status as the leader of shard 0 if it is the only
/// voter.
async fn launch(
    setup: &Setup,
    endpoint: &Endpoint,
    running: &mut Running,
    verifies_all: bool,
) -> Result<Option<watch::Receiver<LeaderStatus>>> {
    let replica = setup.first_replica();
    let stop = running.stop.clone();
    let kv = replica.open_state(setup, &running.alarm)?;
    // Before the first connection, because the certificate may have expired while the server was off.
    let mut renewer = setup.renewer(endpoint)?;
    renewer.renew_if_due().await;
    security::check(setup, endpoint, &*kv).await?;
    let group = Group::open(setup, endpoint, &replica, kv, &running.alarm, None).await?;
    let Group { service, raft, .. } = &group;
    running.raft = Some(Arc::clone(raft));
    // Before it answers the others: two processes could vote twice in one term.
    raft.check_no_twin(&setup.address()).await?;
    if !raft.is_initialised().await? && !raft.is_rebuilding() {
        match &setup.seed {
            Some(seed) => found(raft, setup.server, &setup.address(), seed).await?,
            None if !replica.members.is_empty() => {
                tracing::info!("waiting for the other metaservers to connect")
            }
            None => return Err(no_seed(&replica.dir)),
        }
    }
    let led = group.spawn_tasks(setup, &stop)?;
    stop.spawn_cancellable("renewal", renewer.run_as_worker(service.workers.clone()));
    stop.spawn_cancellable(
        "reports",
        report_workers(Arc::clone(service), setup.paths()),
    );
    stop.spawn_cancellable("follower reports", report_as_follower(Arc::clone(service)));
    let monitoring = directory::monitor_disk_space(replica.dir.clone(), &service.workers);
    stop.spawn_cancellable("disk space", monitoring);
    let others = shards::Hosting {
        setup: setup.clone(),
        endpoint: endpoint.clone(),
        first: Arc::clone(service),
        alarm: Arc::clone(&running.alarm),
        stop: stop.clone(),
        verifies_all,
    };
    others.start()?;
    let accepting = accept_loop(
        Arc::clone(service),
        Arc::clone(raft),
        endpoint.clone(),
        stop.clone(),
    );
    stop.spawn_cancellable("accept", accepting);
    Ok(raft.is_sole_voter().await?.then_some(led))
}

async fn wait_until_leading(led: &mut watch::Receiver<LeaderStatus>) -> Result<()> {
    let settled = led.wait_for(|lead| *lead != LeaderStatus::No);
    match tokio::time::timeout(LEADING_WITHIN, settled).await {
        Ok(Ok(lead)) => match &*lead {
            LeaderStatus::Failed(error) => Err(error.clone()),
            LeaderStatus::No | LeaderStatus::Yes => Ok(()),
        },
        Ok(Err(_)) | Err(_) => Err(Error::new(
            Code::Unreachable,
            format!(
                "this metaserver did not become the leader within {LEADING_WITHIN:?}: check its log"
            ),
        )),
    }
}

/// Bootstraps the Raft group of a new cluster, if this metaserver is the first in the seed. The others wait to be
/// contacted.
async fn found(raft: &Raft, server: ServerId, address: &str, seed: &ClusterSeed) -> Result<()> {
    if seed.metaservers.iter().map(|(id, _)| *id).min() != Some(server) {
        tracing::info!("waiting for the first metaserver to connect");
        return Ok(());
    }
    if let Some(other) = raft.find_group().await {
        tracing::warn!(
            "this metaserver's directory is empty, but metaserver {other} already belongs to a \
             Raft group: rebuilding from the others"
        );
        return Ok(());
    }
    let members = seed
        .metaservers
        .iter()
        .map(|(id, at)| if *id == server { (*id, address.to_owned()) } else { (*id, at.clone()) });
    raft.init(&members.collect::<Vec<_>>()).await
}

/// Checks that a metaserver's identity, CA and seed belong together, and returns its id.
///
/// # Errors
/// `Configuration`, with the remedy.
pub fn check_identity(
    identity: &Identity,
    authority: &Authority,
    seed: Option<&ClusterSeed>,
) -> Result<ServerId> {
    let wrong = |text: String| Err(Error::new(Code::Configuration, text));
    let name = identity.name();
    if name.role != Role::Metaserver || name.cluster != authority.cluster() {
        return wrong(format!(
            "{name} is not a metaserver of cluster {}, whose certificate authority it was given: \
             use the identity that 'quarry cluster init' created for it",
            authority.cluster()
        ));
    }
    if !authority.has_issued(identity) {
        return wrong(format!(
            "the identity of {name} comes from another CA than the one in its authority file: issue it again with 'quarry cert issue'"
        ));
    }
    let server = name.server_id()?;
    let Some(seed) = seed else {
        return Ok(server);
    };
    if seed.cluster != name.cluster {
        return wrong(format!(
            "the certificate belongs to cluster {}, but the seed to cluster {}: both must come \
             from the same 'quarry cluster init'",
            name.cluster, seed.cluster
        ));
    }
    if !seed.metaservers.iter().any(|(id, _)| *id == server) {
        return wrong(format!(
            "metaserver {server} is not listed in the seed: use the folder that 'quarry cluster init' created for it"
        ));
    }
    Ok(server)
}

/// Refuses the state of another cluster before changing anything in it.
fn check_cluster(map: &ClusterMap, identity: &Identity, dir: &Path) -> Result<()> {
    let found = map.topology.cluster;
    let own = identity.name().cluster;
    if map.epoch == Epoch::ZERO || found == own {
        return Ok(());
    }
    let text = format!(
        "'{}' holds the state of cluster {found}, but the certificate belongs to cluster {own}: \
         set 'dir' to this metaserver's own directory",
        dir.display()
    );
    Err(Error::new(Code::Configuration, text))
}

fn no_seed(dir: &Path) -> Error {
    let text = format!(
        "'{}' holds no metaserver state, and no seed for a new cluster was given: check 'dir', \
         or create a cluster with 'quarry cluster init'",
        dir.display()
    );
    Error::new(Code::Configuration, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::identity::{PeerName, SERVER_VALID};
    use quarry_common::ids::ClusterId;
    use std::time::SystemTime;

    /// Starts and stops the only metaserver of a cluster in a directory.
    async fn start(cluster: u8, dir: &Path) -> Result<()> {
        start_with(cluster, dir, 1).await
    }

    /// Starts a metaserver whose seed has this many `replicas`.
    async fn start_with(cluster: u8, dir: &Path, replicas: u8) -> Result<()> {
        let cluster = ClusterId([cluster; 16]);
        let authority = Authority::create(cluster, SystemTime::now())?;
        let name = PeerName::metaserver(cluster, ServerId(1));
        let identity = authority.issue(&name, SERVER_VALID, SystemTime::now())?;
        let seed = ClusterSeed {
            cluster,
            replicas,
            min_members: 1,
            pg_count: 4,
            dataservers: 1,
            metaservers: vec![(ServerId(1), "127.0.0.1:1".into())],
            users: Vec::new(),
        };
        let config = MetaserverConfig {
            cache_mib: 16,
            ..MetaserverConfig::new(([127, 0, 0, 1], 0).into(), dir.to_owned())
        };
        let started = Metaserver::start(config, Arc::new(identity), authority, Some(seed));
        started.await?.stop().await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_state_of_another_cluster_is_refused_and_not_changed() {
        let dir = tempfile::tempdir().unwrap();
        start(1, dir.path()).await.unwrap();
        let refused = start(2, dir.path()).await.unwrap_err();
        assert_eq!(refused.code, Code::Configuration, "{refused}");
        let both = [1, 2].map(|cluster| ClusterId([cluster; 16]).to_string());
        assert!(both.iter().all(|id| refused.text.contains(id)), "{refused}");
        start(1, dir.path()).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_seed_counts_only_where_there_is_no_state() {
        let dir = tempfile::tempdir().unwrap();
        let refused = start_with(1, dir.path(), 3).await.unwrap_err();
        assert_eq!(refused.code, Code::Configuration, "{refused}");
        for part in ["the seed: replicas = 3", "fewer replicas"] {
            assert!(refused.text.contains(part), "{refused}");
        }
        start_with(1, dir.path(), 1).await.unwrap();
        start_with(1, dir.path(), 3).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_foreign_directory_is_refused_and_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("chunks")).unwrap();
        let refused = start(1, dir.path()).await.unwrap_err();
        assert_eq!(refused.code, Code::Configuration, "{refused}");
        assert!(refused.text.contains("'chunks'"), "{refused}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        // Files beside the directory do not matter.
        start(1, &dir.path().join("chunks")).await.unwrap();
        for beside in ["identity.pem", "metaserver.toml", "lost+found"] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join(beside), "").unwrap();
            start(1, dir.path()).await.unwrap();
        }
    }
}
