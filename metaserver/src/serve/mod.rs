//! Handles requests from clients, dataservers and admins.
//!
//! [`Service`] holds the state that they share. `requests` authenticates and dispatches each request. Mutations go
//! through Raft, and reads through a read barrier and a view of the state. A process has one service for each of its
//! `shards`.

mod audit;
mod cluster;
mod leadership;
mod lookup;
mod metrics;
mod requests;
mod shards;
mod workers;

pub use crate::deprecated::serve::*;
pub(crate) use cluster::admin::dashboard::DashboardSlot;
pub use cluster::workers::members::reconcile_members;
pub(crate) use cluster::workers::reports::report_workers;
pub use leadership::{BootstrapOptions, LeaderStatus, lead};
pub(crate) use metrics::publish_metrics;
pub use requests::connection::accept_loop;
pub use requests::invalidation::Invalidations;
pub use requests::locks::expire_dead_clients;
pub use workers::admission::follow_admission;
pub use workers::clock::keep_time;
pub use workers::gc::collect_garbage;
pub use workers::maintenance::{place, run_maintenance};
pub use workers::merging::merge;
pub use workers::schedules::run_schedules;

use crate::clock::ClusterClock;
use crate::controller::{DiskTimeouts, Health};
use crate::kv::Kv;
use crate::raft::Consensus;
use crate::session::{ClientLiveness, Leases, LockQueues};
use crate::state::command::{Action, Answer, Command, Reply};
use crate::state::{level, map_state};
use quarry_common::identity::{Authority, Identity};
use quarry_common::ids::{KeyNumber, Version};
use quarry_common::map::ClusterMap;
use quarry_common::net::{Connection, Dial, Endpoint};
use quarry_common::sync::{lock, read_lock, write_lock};
use quarry_common::token::Key;
use quarry_common::trace::{self, Phase};
use quarry_common::version::{Feature, FeatureLevel};
use quarry_common::wire::Revision;
use quarry_common::{Error, Result, codec};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

impl Settings {
    fn disk_timeouts(&self) -> DiskTimeouts {
        DiskTimeouts {
            down_after: self.down_after,
            out_after: self.out_after,
            flap_wait: self.flap_wait,
        }
    }

    /// The interval at which the leader renews the sessions that it opens for itself.
    fn renew_every(&self) -> Duration {
        self.session_lease / 6
    }
}

/// The configured settings of a leader.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The first chunk ids are given out after so many dataservers have registered.
    pub dataservers_wanted: usize,
    /// Disks delete a doomed chunk after this long.
    pub doom_grace: Duration,
    /// A session that is not renewed for this long ends.
    pub session_lease: Duration,
    /// A disk is down after this long without a heartbeat.
    pub down_after: Duration,
    /// A disk that was down for this long is out.
    pub out_after: Duration,
    /// The first wait of a disk that fails repeatedly, before it is up again.
    pub flap_wait: Duration,
    /// The directory of the state.
    pub dir: PathBuf,
    /// The program that makes backups.
    pub program: Option<PathBuf>,
    /// The protocol for transactions among three or more shards.
    pub commit_protocol: crate::shards::commit::Protocol,
}

/// The state that all requests to one shard of a metaserver share.
pub struct Service {
    consensus: Arc<dyn Consensus>,
    kv: Arc<dyn Kv>,
    /// The identity at startup. The endpoint has the current certificate.
    identity: Arc<Identity>,
    endpoint: Endpoint,
    authority: Authority,
    settings: Settings,
    clock: Arc<ClusterClock>,
    /// When this process began: whoever led before it may have been it.
    began_at: Instant,
    /// Whether the fields below are valid, which they are only while this metaserver leads.
    is_serving: AtomicBool,
    /// The map in the state, and the key that signs capabilities; loaded after each change.
    map: RwLock<Arc<ClusterMap>>,
    capability_key: RwLock<Option<Key>>,
    /// Signs open-file tokens. Only the metaservers have this key.
    opening_key: Key,
    leases: Mutex<Leases>,
    waiting: Mutex<LockQueues>,
    client_liveness: Mutex<ClientLiveness<Connection>>,
    health: Mutex<Health>,
    /// The clients' invalidation streams.
    invalidations: Arc<Invalidations>,
    /// The way to dataservers, for the leader's own questions.
    dial: Dial,
    introducing: cluster::dataservers::BeingIntroduced,
    survey: Arc<cluster::survey::Survey>,
    scrub_reports: cluster::admin::scrub::ScrubReports,
    status_cache: tokio::sync::Mutex<shards::totals::StatusCache>,
    pending_deletes: workers::gc::PendingDeletes,
    copies: shards::copies::CopyState,
    shards: shards::ShardState,
    commits: crate::shards::commit::Driver,
    exports: shards::exports::Exports,
    balancing: cluster::workers::balancing::Shared,
    gateways: Mutex<cluster::admin::gateways::Gateways>,
    recounts: requests::fsck::Recounts,
    planner: crate::shards::planner::Planner,
    dashboard: cluster::admin::dashboard::DashboardState,
    audit: Option<Arc<crate::audit::Queue>>,
    /// The state that the endpoint's admission rules were last read from.
    admitted: tokio::sync::watch::Sender<Option<workers::admission::Generation>>,
    /// Wakes the placement controller.
    map_changed: Notify,
    /// This metaserver's background work.
    pub(crate) workers: quarry_common::worker::Workers,
    worker_reports: Mutex<cluster::workers::reports::Reports>,
    queues: requests::overload::RequestQueues,
    /// Counts the requests that this metaserver has answered.
    requests: quarry_monitor::RequestMetrics,
}

impl Service {
    /// Creates a service of shard 0, which only redirects to the leader until this metaserver leads.
    pub fn new(
        consensus: Arc<dyn Consensus>,
        kv: Arc<dyn Kv>,
        identity: Arc<Identity>,
        authority: Authority,
        endpoint: Endpoint,
        settings: Settings,
        invalidations: Arc<Invalidations>,
    ) -> Service {
        let now = Instant::now();
        Service {
            consensus,
            kv,
            identity,
            opening_key: Key {
                number: KeyNumber(0),
                secret: authority.secret("quarry openings of files 1"),
            },
            authority,
            health: Mutex::new(Health::with_timeouts(settings.disk_timeouts(), now)),
            leases: Mutex::new(Leases::with_length(settings.session_lease, [], now)),
            commits: crate::shards::commit::Driver::new(settings.commit_protocol),
            settings,
            clock: Arc::new(ClusterClock::new(Version::default())),
            began_at: now,
            gateways: Mutex::default(),
            recounts: Default::default(),
            planner: Default::default(),
            dashboard: Default::default(),
            audit: None,
            is_serving: AtomicBool::new(false),
            map: RwLock::default(),
            capability_key: RwLock::default(),
            waiting: Mutex::default(),
            client_liveness: Mutex::default(),
            invalidations,
            dial: Dial::new(endpoint.offering(Revision::LATEST)),
            endpoint,
            survey: cluster::survey::Survey::new(),
            scrub_reports: Default::default(),
            introducing: Mutex::default(),
            status_cache: Default::default(),
            pending_deletes: Default::default(),
            copies: Default::default(),
            shards: Default::default(),
            exports: Default::default(),
            balancing: Default::default(),
            admitted: tokio::sync::watch::Sender::new(None),
            map_changed: Notify::new(),
            workers: Default::default(),
            worker_reports: Mutex::default(),
            queues: Default::default(),
            requests: Default::default(),
        }
    }

    /// Starts or stops serving as the leader.
    fn set_serving(&self, serving: bool) {
        self.is_serving.store(serving, Ordering::Release);
    }

    fn is_serving(&self) -> bool {
        self.is_serving.load(Ordering::Acquire)
    }

    /// The cluster's feature level.
    pub(crate) fn level(&self) -> Result<FeatureLevel> {
        level::load(&*self.kv)
    }

    /// Whether the cluster's level includes a feature.
    fn offers(&self, feature: Feature) -> Result<bool> {
        Ok(self.level()? >= feature.level())
    }

    /// Fails with `NotSupported` unless the cluster's level includes a feature. The error names the request as `what`.
    fn require(&self, feature: Feature, what: &str) -> Result<()> {
        self.level()?.require(feature.level(), what)
    }

    /// Proposes a command and returns its reply.
    pub(crate) async fn propose(&self, seen: Version, action: Action) -> Result<Reply> {
        if action.level() > FeatureLevel::V1 {
            self.level()?.require(action.level(), "this request")?;
        }
        let bytes = codec::encode(&Command { seen, action });
        let _timer = trace::phase(Phase::Commit);
        let answer = self.consensus.propose(bytes.into()).await?;
        codec::decode::<Answer>("a command's reply", &answer)?
    }

    /// Proposes a command that changes the map, and takes the new map over.
    pub(crate) async fn change_map(&self, action: Action) -> Result<Reply> {
        let reply = self.propose(Version::default(), action).await;
        self.load_map()?;
        reply
    }

    /// Takes the map over from the state.
    pub(crate) fn load_map(&self) -> Result<()> {
        let view = self.kv.view();
        let map = map_state::load(&*view)?;
        *write(&self.capability_key) = crate::state::rotation::signing_key(&*view)?;
        let mut current = write(&self.map);
        if map.epoch >= current.epoch {
            *current = Arc::new(map);
        }
        drop(current);
        self.map_changed.notify_one();
        Ok(())
    }

    /// The map as of the last change that this metaserver has seen.
    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        Arc::clone(&read_lock(&self.map))
    }

    pub(crate) fn capability_key(&self) -> Result<Key> {
        let key = read_lock(&self.capability_key).clone();
        key.ok_or_else(|| Error::bug("the state has no capability key"))
    }

    pub(crate) fn leases(&self) -> MutexGuard<'_, Leases> {
        lock(&self.leases)
    }

    pub(crate) fn health(&self) -> MutexGuard<'_, Health> {
        lock(&self.health)
    }
}

fn write<T>(lock: &RwLock<T>) -> std::sync::RwLockWriteGuard<'_, T> {
    write_lock(&lock)
}
