//! The state that all handlers and workers of one shard share.

use super::Invalidations;
use super::cluster::ClusterState;
use super::map_throttle::{MapThrottle, is_sent};
use super::requests::HandlerState;
use super::requests::caller::Peer;
use super::shards::ShardState;
use crate::audit::{AuditStats, Queue};
use crate::clock::ClusterClock;
use crate::controller::{DiskTimeouts, Health};
use crate::session::Leases;
use quarry_common::identity::{Authority, Identity, PeerName};
use quarry_common::ids::{Epoch, PgId, PoolId, Version};
use quarry_common::limits::CAPABILITY_LIFE;
use quarry_common::map::diff::{MapDiff, MapQuery, Scope};
use quarry_common::map::{ClusterMap, MapUpdate};
use quarry_common::net::{Dial, Endpoint};
use quarry_common::sync::{lock, read_lock, write_lock};
use quarry_common::token::Key;
use quarry_common::trace::{self, Phase};
use quarry_common::version::{Feature, FeatureLevel};
use quarry_common::wire::Revision;
use quarry_common::{Error, Result, codec};
use quarry_metaserver_raft::{Consensus, Origin};
use quarry_metaserver_state::cluster::map_state::{self, journal};
use quarry_metaserver_state::cluster::{accounts, rotation};
use quarry_metaserver_state::engine::level;
use quarry_metaserver_state::format::reply::{Answer, Reply};
use quarry_metaserver_state::machine::command::{Action, Command};
use quarry_metaserver_store::{Kv, blocking};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The configured settings of a leader.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The first chunk ids are granted after this many dataservers have registered.
    pub dataservers_wanted: usize,
    /// The grace period of a pending delete.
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

impl Settings {
    fn disk_timeouts(&self) -> DiskTimeouts {
        DiskTimeouts {
            down_after: self.down_after,
            out_after: self.out_after,
            flap_wait: self.flap_wait,
        }
    }

    /// The interval at which the leader renews the sessions that it opens for itself.
    pub(super) fn renew_every(&self) -> Duration {
        self.session_lease / 6
    }
}

/// The state that all requests to one shard of a metaserver share.
pub struct ShardService {
    pub(super) consensus: Arc<dyn Consensus>,
    pub(super) kv: Arc<dyn Kv>,
    /// The identity at startup. The endpoint has the current certificate.
    pub(super) identity: Arc<Identity>,
    pub(super) endpoint: Endpoint,
    pub(super) authority: Authority,
    pub(super) settings: Settings,
    /// The whole configuration, as the header of a checkpoint stores it.
    pub(crate) checkpoint_settings: Vec<(String, u64)>,
    pub(super) clock: Arc<ClusterClock>,
    /// When this service started. The previous leader may have been an earlier run of it.
    pub(super) began_at: Instant,
    /// Whether the fields below are valid, which they are only while this metaserver leads.
    is_serving: AtomicBool,
    /// The map in the state, and the key that signs capabilities; loaded after each change.
    map: RwLock<Arc<ClusterMap>>,
    capability_key: RwLock<Option<Key>>,
    /// Held while they are loaded, so that concurrent changes share one load.
    loading: Mutex<()>,
    leases: Mutex<Leases>,
    health: Mutex<Health>,
    /// The clients' invalidation streams.
    pub(super) invalidations: Arc<Invalidations>,
    /// Connections to other servers, for the leader's own requests.
    pub(super) dial: Dial,
    pub(super) pending_deletes: super::workers::gc::PendingDeletes,
    /// The data that the latest scan for conversion has skipped.
    pub(super) conversion_skipped: Mutex<Option<quarry_common::wire::meta::convert::Skipped>>,
    pub(super) handlers: HandlerState,
    pub(super) shards: ShardState,
    /// `None` in every shard but shard 0.
    pub(super) cluster: Option<Arc<ClusterState>>,
    audit: Option<Arc<Queue>>,
    /// The state that the endpoint's admission rules were last read from.
    pub(super) admitted: tokio::sync::watch::Sender<Option<super::workers::admission::Generation>>,
    /// Wakes the placement controller.
    pub(super) map_changed: Notify,
    /// For clients and for dataservers, so that clients cannot delay a lease.
    map_throttles: [MapThrottle; 2],
    /// This metaserver's background work.
    pub(crate) workers: quarry_common::worker::Workers,
    /// Counts the requests that this metaserver has answered.
    pub(super) request_metrics: quarry_monitor::RequestMetrics,
}

impl ShardService {
    /// Creates a service of shard 0, which only redirects to the leader until this metaserver leads.
    pub fn new(
        consensus: Arc<dyn Consensus>,
        kv: Arc<dyn Kv>,
        identity: Arc<Identity>,
        authority: Authority,
        endpoint: Endpoint,
        settings: Settings,
        invalidations: Arc<Invalidations>,
    ) -> ShardService {
        let now = Instant::now();
        ShardService {
            consensus,
            kv,
            identity,
            handlers: HandlerState::new(&authority),
            shards: ShardState::new(settings.commit_protocol),
            cluster: Some(Arc::default()),
            authority,
            health: Mutex::new(Health::with_timeouts(settings.disk_timeouts(), now)),
            leases: Mutex::new(Leases::with_length(settings.session_lease, [], now)),
            settings,
            checkpoint_settings: Vec::new(),
            clock: Arc::new(ClusterClock::new(Version::default())),
            began_at: now,
            audit: None,
            is_serving: AtomicBool::new(false),
            map: RwLock::default(),
            capability_key: RwLock::default(),
            loading: Mutex::default(),
            invalidations,
            dial: Dial::with_relays(endpoint.offering(Revision::LATEST)),
            endpoint,
            pending_deletes: Default::default(),
            conversion_skipped: Mutex::default(),
            admitted: tokio::sync::watch::Sender::new(None),
            map_changed: Notify::new(),
            map_throttles: MapThrottle::pair(),
            workers: Default::default(),
            request_metrics: Default::default(),
        }
    }

    /// Starts or stops serving as the leader.
    pub(super) fn set_serving(&self, serving: bool) {
        self.is_serving.store(serving, Ordering::Release);
    }

    pub(super) fn is_serving(&self) -> bool {
        self.is_serving.load(Ordering::Acquire)
    }

    /// The cluster's feature level.
    pub(crate) fn level(&self) -> Result<FeatureLevel> {
        level::load(&*self.kv)
    }

    /// Whether the cluster's level includes a feature.
    pub(super) fn offers(&self, feature: Feature) -> Result<bool> {
        Ok(self.level()? >= feature.level())
    }

    /// Fails with `NotSupported` unless the cluster's level includes a feature. The error names the request as `what`.
    pub(super) fn require(&self, feature: Feature, what: &str) -> Result<()> {
        self.level()?.require(feature.level(), what)
    }

    /// Proposes a command and returns its reply.
    pub(crate) async fn propose(&self, seen: Version, action: Action) -> Result<Reply> {
        if action.level() > FeatureLevel::V1 {
            self.level()?.require(action.level(), "this request")?;
        }
        let origin = match &action {
            Action::Mutate {
                session,
                caller,
                op,
                ..
            }
            | Action::MutateConfirmed {
                session,
                caller,
                op,
                ..
            } => Some(Origin::new(caller.uid, *session, op)),
            _ => None,
        };
        let bytes = codec::encode(&Command { seen, action });
        let _timer = trace::phase(Phase::Commit);
        let began = std::time::Instant::now();
        let answer = self.consensus.propose_from(origin, bytes.into()).await?;
        self.note_commit(began);
        codec::decode::<Answer>("a command's reply", &answer)?
    }

    /// Proposes a command that changes the map, and loads the new map.
    pub(crate) async fn change_map(&self, action: Action) -> Result<Reply> {
        let reply = self.propose(Version::default(), action).await;
        self.load_map()?;
        reply
    }

    /// Loads the map and the signing key from the state.
    pub(crate) fn load_map(&self) -> Result<()> {
        blocking(|| {
            let _one = lock(&self.loading);
            let view = self.kv.view();
            let older = self.map();
            *write_lock(&self.capability_key) = rotation::signing_key(&*view)?;
            if map_state::epoch(&*view)? > older.epoch {
                let map = Arc::new(journal::reload(&*view, &older)?);
                *write_lock(&self.map) = map;
            }
            self.map_changed.notify_one();
            Ok(())
        })
    }

    /// A page of the changes to the map.
    pub(super) async fn map_diff(&self, peer: &Peer, query: &MapQuery) -> Result<Box<MapDiff>> {
        self.map_page(peer, query, |diff, _| Box::new(diff)).await
    }

    async fn map_page<T: serde::Serialize>(
        &self,
        peer: &Peer,
        query: &MapQuery,
        format: impl FnOnce(MapDiff, &ClusterMap) -> T,
    ) -> Result<T> {
        let throttle = &self.map_throttles[usize::from(peer.dataserver().is_ok())];
        let slot = throttle.admit(query).await?;
        let map = self.map();
        let page = format(journal::answer(&*self.kv, &map, query)?, &map);
        let len = codec::encode(&page).len();
        throttle.hold(query, slot, len, is_sent(&peer.connection, len));
        Ok(page)
    }

    /// A page of the changes to the map in the format of the revisions before 4, which has the whole topology if any of
    /// it has changed.
    pub(super) async fn map_update(
        &self,
        peer: &Peer,
        since: Epoch,
        from: Option<(PoolId, PgId)>,
    ) -> Result<MapUpdate> {
        let query = MapQuery {
            from,
            ..MapQuery::new(since, Scope::Whole)
        };
        self.map_page(peer, &query, |mut diff, map| {
            if diff.topology.is_some() {
                diff.update.topology = Some(map.topology.clone());
            }
            diff.update
        })
        .await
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

    /// Sets the audit log, if this metaserver keeps one.
    pub(crate) fn with_audit(self, audit: Option<Arc<Queue>>) -> ShardService {
        ShardService { audit, ..self }
    }

    /// The counters of the audit log, if this metaserver keeps one.
    pub fn audit_stats(&self) -> Option<AuditStats> {
        self.audit.as_deref().map(Queue::stats)
    }

    /// Uses the clock that also dates the log entries.
    #[must_use]
    pub fn with_clock(self, clock: Arc<ClusterClock>) -> ShardService {
        ShardService { clock, ..self }
    }

    /// The expiry time of a capability that is issued now.
    pub(super) fn capability_expiry(&self) -> u64 {
        self.clock.latest().seconds() + CAPABILITY_LIFE.as_secs()
    }

    /// Issues a certificate that earlier revocations of the name do not cover, whatever the clock says.
    pub(super) fn issue_unrevoked(&self, name: &PeerName, valid: Duration) -> Result<Identity> {
        let revoked_until = accounts::revoked_until(&*self.kv, name.role, name.id())?;
        self.authority
            .issue_after(name, valid, self.clock.now().into(), revoked_until)
    }
}
