//! Starts, runs and stops a metaserver.
//!
//! This file checks the configuration and connects the parts. `supervisor` runs them, and starts them again when `alarm`
//! reports a storage failure. Before each start `recovery` checks the files, and `standby` answers while it waits.
//! `verifier` looks for damage in the background.

mod alarm;
mod lock;
mod recovery;
mod standby;
mod supervisor;
mod verifier;

pub(crate) use lock::DirectoryLock;

use crate::audit::{AuditLog, Queue, Retention};
use crate::clock::ClusterClock;
use crate::config::{ClusterSeed, MetaserverConfig};
use crate::kv::{Kv, Recent, Rocks, RocksOptions, Watched, warning};
use crate::raft::{Consensus, DAMAGED, Network, Raft, RaftOptions, SYNCED};
use crate::serve::{
    BootstrapOptions, Invalidations, LeaderStatus, Service, Settings, accept_loop, keep_time, lead,
};
use crate::state::apply::Machine;
use crate::state::audit::Sink;
use crate::state::{level, map_state};
use quarry_common::identity::renewal::Renewer;
use quarry_common::identity::{Authority, Identity, Role};
use quarry_common::ids::{Epoch, ServerId, ShardId};
use quarry_common::map::ClusterMap;
use quarry_common::net::Endpoint;
use quarry_common::wire::Revision;
use quarry_common::wire::meta::dashboard::LinkIssuer;
use quarry_common::worker::{Pace, Worker};
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use supervisor::{Running, Supervisor};
use tokio::sync::watch;
use verifier::Verifier;

/// Replaying what a crash left in the log takes seconds; this is for a slow disk.
const LEADING_WITHIN: Duration = Duration::from_secs(120);

/// The interval at which a metaserver announces its new address.
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);

/// The interval at which the metaservers report to each other.
const CHECK_PEERS_EVERY: Duration = Duration::from_secs(1);

/// The interval between checks of the free space. A disk can fill in minutes.
const CHECK_SPACE_EVERY: Duration = Duration::from_secs(5);

/// The interval between checks of the audit log.
const CHECK_AUDIT_EVERY: Duration = Duration::from_secs(1);

/// The interval between warnings that space is low, or that this metaserver was removed.
const WARN_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// A running metaserver, on threads of its own. Dropping it stops it.
pub struct Metaserver {
    address: SocketAddr,
    supervisor: Supervisor,
    dashboard: crate::serve::DashboardSlot,
}

impl Metaserver {
    /// Starts a metaserver on its state, and returns when it serves: a group of one when it leads, others when they
    /// take part. A new cluster begins with `seed`.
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
        let audit = open_audit_log(&config, &identity)?;
        let setup = Setup {
            audit,
            config,
            identity,
            authority,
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

    /// Where it listens.
    pub fn local_addr(&self) -> Result<SocketAddr> {
        Ok(self.address)
    }

    /// Stops: no new requests, then those under way, then the log and the state.
    pub async fn stop(self) -> Result<()> {
        self.supervisor.stop().await
    }
}

/// Everything that a metaserver starts from, apart from its files.
struct Setup {
    config: MetaserverConfig,
    identity: Arc<Identity>,
    authority: Authority,
    seed: Option<ClusterSeed>,
    server: ServerId,
    /// Whether it has run in this process. An empty directory then means lost files, not a new metaserver.
    has_run: bool,
    dashboard: crate::serve::DashboardSlot,
    /// It stays open while the metaserver restarts within the process.
    audit: Option<AuditLog>,
}

impl Setup {
    /// The metaservers that the seed and the configuration name.
    fn configured_members(&self) -> BTreeMap<ServerId, String> {
        let founders = self.seed.iter().flat_map(|seed| &seed.metaservers);
        founders.chain(&self.config.metaservers).cloned().collect()
    }

    fn renewer(&self, endpoint: &Endpoint) -> Result<Renewer<Authority>> {
        let signer = Authority::from_pem(&self.authority.to_pem())?;
        let file = self.identity.file().cloned();
        Ok(Renewer::new(endpoint.clone(), file, signer))
    }
}

/// Opens the files and starts the tasks of a metaserver. Returns its status as the leader if it is the only voter.
async fn launch(
    setup: &Setup,
    endpoint: &Endpoint,
    running: &mut Running,
) -> Result<Option<watch::Receiver<LeaderStatus>>> {
    let (config, seed, server) = (setup.config.clone(), setup.seed.clone(), setup.server);
    let (endpoint, identity) = (endpoint.clone(), Arc::clone(&setup.identity));
    let authority = Authority::from_pem(&setup.authority.to_pem())?;
    let address = config
        .advertise
        .clone()
        .unwrap_or_else(|| config.listen.to_string());
    let options = RocksOptions {
        cache_len: (config.cache_mib as usize) << 20,
        ..RocksOptions::default()
    };
    let rocks = Rocks::open(&config.dir.join("state"), options)?;
    let alarm = Arc::clone(&running.alarm);
    let read_failed = Arc::new(move |error: Error| alarm.read_failed(error));
    let store = Arc::new(Watched::new(rocks, read_failed));
    let kv: Arc<dyn Kv> = Arc::new(Recent::new(store));
    level::check_supported(&*kv, &config.dir)?;
    check_cluster(&map_state::load(&*kv.view())?, &identity, &config.dir)?;
    // Before the first connection, because the certificate may have expired while the server was off.
    let mut renewer = setup.renewer(&endpoint)?;
    renewer.renew_if_due().await;
    let clock = Arc::new(ClusterClock::open(&*kv)?);
    let entry_clock = Arc::clone(&clock);
    let alarm = Arc::clone(&running.alarm);
    let options = RaftOptions {
        clock: Arc::new(move || entry_clock.entry_time().micros()),
        network: Network::over(endpoint.offering(Revision::LATEST)),
        told_of: setup.configured_members(),
        timing: config.timing()?,
        fatal: Arc::new(move |error| alarm.raise(error)),
        ..RaftOptions::new(&config.dir, server, ShardId::FIRST)
    };
    let told_of = options.told_of.len();
    let invalidations = Arc::new(Invalidations::default());
    let audit = setup.audit.as_ref().map(AuditLog::queue);
    let machine = Machine::heard_by(Arc::clone(&invalidations) as Arc<_>);
    let machine = Arc::new(machine.with_audit(audit.clone().map(|queue| queue as Arc<dyn Sink>)));
    let raft = Arc::new(Raft::rejoin(options, Arc::clone(&kv), machine).await?);
    running.alarm.attach(&raft);
    running.raft = Some(Arc::clone(&raft));
    let settings = Settings {
        dataservers_wanted: seed.as_ref().map_or(0, |seed| seed.dataservers as usize),
        doom_grace: Duration::from_secs(config.doom_grace_seconds),
        session_lease: Duration::from_secs(config.session_lease_seconds),
        down_after: Duration::from_secs(config.down_after_seconds),
        out_after: Duration::from_secs(config.out_after_seconds),
        flap_wait: Duration::from_secs(config.flap_wait_seconds),
        dir: config.dir.clone(),
        program: config.program.clone(),
    };
    if !raft.is_initialised().await? && !raft.is_rebuilding() {
        match &seed {
            Some(seed) => found(&raft, server, &address, seed).await?,
            None if told_of > 0 => {
                tracing::info!("waiting for the other metaservers to connect")
            }
            None => return Err(no_seed(&config.dir)),
        }
    }

    let consensus: Arc<dyn Consensus> = Arc::clone(&raft) as Arc<dyn Consensus>;
    let service = Service::new(
        Arc::clone(&consensus),
        kv,
        identity,
        authority,
        endpoint.clone(),
        settings,
        invalidations,
    );
    let service = service.with_dashboard(Arc::clone(&setup.dashboard));
    let service = Arc::new(service.with_clock(clock).with_audit(audit.clone()));
    service.update_admission()?;
    let stop = running.stop.clone();
    let following = crate::serve::follow_admission(Arc::clone(&service));
    stop.spawn_cancellable("admission", following);
    let (leads, led) = watch::channel(LeaderStatus::No);
    let bootstrap_options = BootstrapOptions {
        seed,
        address: address.clone(),
    };
    stop.spawn(
        "leading",
        lead(Arc::clone(&service), bootstrap_options, leads, stop.clone()),
    );
    let worker = service
        .workers
        .register("announce address", Pace::Every(10 * ANNOUNCE_EVERY));
    stop.spawn_cancellable(
        "announcing",
        announce(Arc::clone(&consensus), address, worker),
    );
    stop.spawn_cancellable("clock", keep_time(Arc::clone(&service)));
    let metrics = crate::serve::publish_metrics(Arc::clone(&service), Arc::clone(&raft), server);
    stop.spawn_cancellable("metrics", metrics);
    stop.spawn_cancellable("renewal", renewer.run_as_worker(service.workers.clone()));
    stop.spawn_cancellable(
        "reports",
        crate::serve::report_workers(Arc::clone(&service)),
    );
    let worker = service
        .workers
        .register("disk space", Pace::Every(CHECK_SPACE_EVERY));
    stop.spawn_cancellable("disk space", monitor_disk_space(config.dir, worker));
    let worker = service
        .workers
        .register("peers", Pace::Every(CHECK_PEERS_EVERY));
    let watching = Arc::clone(&raft);
    stop.spawn_cancellable("peers", async move { watching.watch_peers(worker).await });
    if let Some(audit) = audit {
        let worker = service
            .workers
            .register("audit log", Pace::Every(CHECK_AUDIT_EVERY));
        stop.spawn_cancellable("audit log", monitor_audit_log(audit, worker));
    }
    let verifier = Verifier::new(
        setup.config.dir.clone(),
        server,
        &service.workers,
        stop.clone(),
    );
    stop.spawn("verifier", verifier.run(Arc::clone(&running.alarm)));
    let accepting = accept_loop(service, Arc::clone(&raft), endpoint.clone(), stop.clone());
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

/// Begins the group of a new cluster, if it is this metaserver that does: the first of the seed. The others wait to
/// be called.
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
    let members = seed.metaservers.iter().map(|(id, at)| match *id == server {
        true => (*id, address.to_owned()),
        false => (*id, at.clone()),
    });
    raft.init(&members.collect::<Vec<_>>()).await
}

/// Logs a warning every minute while the disk of the directory is nearly full.
async fn monitor_disk_space(dir: PathBuf, worker: Worker) {
    loop {
        worker.record(Ok(()));
        match warning(&dir) {
            Some(words) => {
                tracing::warn!("{words}");
                tokio::time::sleep(WARN_AGAIN_AFTER).await;
            }
            None => worker.tick().await,
        }
    }
}

fn open_audit_log(config: &MetaserverConfig, identity: &Identity) -> Result<Option<AuditLog>> {
    let Some(path) = &config.audit_log else {
        return Ok(None);
    };
    // Operators empty that directory to rebuild a metaserver, and `check_directory` refuses other files in a new one.
    let absolute = |path: &Path| std::path::absolute(path).ok();
    if (absolute(path).zip(absolute(&config.dir))).is_some_and(|(log, dir)| log.starts_with(dir)) {
        let text = format!(
            "the audit log '{}' is inside the metaserver's directory: set 'audit_log' to a file \
             elsewhere, such as /var/log/quarry/audit.log",
            path.display()
        );
        return Err(Error::new(Code::Configuration, text));
    }
    let retention = Retention {
        file_len: config.audit_log_max_mib.saturating_mul(1 << 20),
        files: config.audit_log_keep as usize,
    };
    AuditLog::open(path, retention, identity.name().cluster).map(Some)
}

/// Shows a failure of the audit log in `quarry status` and in this server's log.
async fn monitor_audit_log(audit: Arc<Queue>, worker: Worker) {
    worker.run(|| std::future::ready(audit.check())).await;
}

/// Tells the other metaservers where this one is reached, until they know.
async fn announce(consensus: Arc<dyn Consensus>, address: String, worker: Worker) {
    loop {
        let announced = consensus.announce(&address).await;
        worker.record(announced.as_ref().copied());
        match announced {
            Ok(()) => worker.tick().await,
            Err(error) if error.code == Code::WrongRole => {
                tracing::warn!("{error}");
                tokio::time::sleep(WARN_AGAIN_AFTER).await;
            }
            Err(error) => {
                tracing::info!(%error, "cannot announce this metaserver's address to the others yet");
                tokio::time::sleep(ANNOUNCE_EVERY).await;
            }
        }
    }
}

/// Checks that a metaserver's identity, authority and seed belong together; returns which one it is.
///
/// # Errors
/// `Configuration`, with what to change.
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

fn create_directory(dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir).map_err(|error| {
        let text = format!(
            "cannot create the metaserver directory '{}': check its path and permissions",
            dir.display()
        );
        Error::new(Code::Configuration, text).with_source(error)
    })
}

/// The entries that a metaserver creates in its directory.
const OWN: [&str; 7] = [
    DAMAGED,
    "log",
    "members",
    "new",
    "snapshots",
    "state",
    SYNCED,
];

/// Whether a directory holds the state of a metaserver, or a part of it.
pub fn has_state(dir: &Path) -> bool {
    let has_some = |part: &str| {
        let mut entries = std::fs::read_dir(dir.join(part)).into_iter().flatten();
        entries.next().is_some()
    };
    has_some("state") || has_some("log") || has_some(DAMAGED) || dir.join(SYNCED).exists()
}

/// Checks that a directory holds a metaserver's state, or nothing but keys, configuration and `lost+found`.
///
/// # Errors
/// `Configuration`, naming an entry that belongs to something else.
pub fn check_directory(dir: &Path) -> Result<()> {
    let failed = |error: std::io::Error| {
        let text = format!("cannot list the metaserver directory '{}'", dir.display());
        Error::new(Code::Configuration, text).with_source(error)
    };
    let mut foreign = None;
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        let name = name.to_string_lossy();
        if OWN.contains(&&*name) {
            return Ok(());
        }
        let is_nobodys = name == "lost+found" || name.ends_with(".pem") || name.ends_with(".toml");
        if !is_nobodys {
            foreign = Some(name.into_owned());
        }
    }
    let Some(foreign) = foreign else {
        return Ok(());
    };
    let text = format!(
        "'{}' contains '{foreign}' and no metaserver data: set 'dir' to this metaserver's \
         directory, or to an empty one for a new metaserver",
        dir.display()
    );
    Err(Error::new(Code::Configuration, text))
}

/// Refuses the state of another cluster, before anything of it is changed.
fn check_cluster(map: &ClusterMap, identity: &Identity, dir: &Path) -> Result<()> {
    let (found, own) = (map.topology.cluster, identity.name().cluster);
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

    /// Starts metaserver 1 of a cluster of its own on a directory, and stops it.
    async fn start(cluster: u8, dir: &Path) -> Result<()> {
        start_with(cluster, dir, 1).await
    }

    /// With a seed of so many copies.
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
    async fn a_directory_of_somebody_else_is_refused_and_nothing_is_made_in_it() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("chunks")).unwrap();
        let refused = start(1, dir.path()).await.unwrap_err();
        assert_eq!(refused.code, Code::Configuration, "{refused}");
        assert!(refused.text.contains("'chunks'"), "{refused}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        // What is beside a state is nobody's.
        start(1, &dir.path().join("chunks")).await.unwrap();
        for beside in ["identity.pem", "metaserver.toml", "lost+found"] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join(beside), "").unwrap();
            start(1, dir.path()).await.unwrap();
        }
    }
}
