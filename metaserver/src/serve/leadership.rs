//! Starts and stops serving as the leader.
//!
//! The leader's in-memory state lives exactly as long as its leadership. It is built from the replicated state, which
//! holds everything that earlier leaders acknowledged, and is discarded at the end.

use super::shards::census::measure_usage;
use super::shards::copies::follow_first_shard;
use super::shards::exports::take_checkpoints;
use super::shards::follow_shard_table;
use super::shards::host::finish_transactions;
use super::shards::transactions::drop_shadows;
use super::workers::conversion::convert;
use super::{
    ShardService, collect_garbage, expire_dead_clients, merge, run_maintenance, run_schedules,
};
use crate::config::ClusterSeed;
use crate::session::{CACHE_DROPPED_AFTER, Leases};
use quarry_common::ids::ServerId;
use quarry_common::task::Stop;
use quarry_common::wire::meta::no_leader_because;
use quarry_common::{Error, Result};
use quarry_metaserver_raft::{OPENRAFT_LEASE, not_leader};
use quarry_metaserver_state::cluster::map_state::downs;
use quarry_metaserver_state::engine::delegations;
use quarry_metaserver_state::sessions::session;
use quarry_metaserver_store::blocking;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The delay before a leader that could not start serving tries again.
const AGAIN_AFTER: Duration = Duration::from_millis(200);

/// Whether this metaserver is serving as the leader.
#[derive(Clone, Debug, PartialEq)]
pub enum LeaderStatus {
    /// Another metaserver leads, or none does.
    No,
    /// This metaserver was elected, but could not start serving.
    Failed(Error),
    /// This metaserver is serving as the leader.
    Yes,
}

/// The inputs with which a leader bootstraps a new cluster.
pub struct BootstrapOptions {
    /// The initial configuration of a new cluster.
    pub seed: Option<ClusterSeed>,
    /// This metaserver's advertised address.
    pub address: String,
}

/// Serves as the leader whenever this metaserver is elected, until shutdown. Publishes the status in `lead`.
pub async fn lead(
    service: Arc<ShardService>,
    bootstrap_options: BootstrapOptions,
    lead: watch::Sender<LeaderStatus>,
    stop: Stop,
) {
    let shard = service.shard();
    let mut leading = service.consensus.leading();
    while !stop.is_stopped() {
        let begun = tokio::select! {
            () = stop.stopped() => return,
            begun = leading.wait_for(Option::is_some) => begun.map(|term| *term),
        };
        // Raft has shut down.
        let Ok(term) = begun else { return };
        let elected_at = Instant::now();
        if let Err(error) = service.begin_leading(&bootstrap_options).await {
            tracing::warn!(%shard, %error, "this metaserver was elected leader but cannot serve yet");
            service.end_leading();
            lead.send_replace(LeaderStatus::Failed(error));
            if !stop.sleep(AGAIN_AFTER).await {
                return;
            }
            continue;
        }
        tracing::info!(%shard, term, "this metaserver is the leader");
        lead.send_replace(LeaderStatus::Yes);
        let part = stop.part();
        spawn_tasks(&service, &part);
        part.spawn_cancellable("last leader", outlast(Arc::clone(&service), elected_at));
        tokio::select! {
            () = stop.stopped() => {}
            _ = leading.wait_for(|now| *now != term) => {}
        }
        service.end_leading();
        lead.send_replace(LeaderStatus::No);
        part.stop().await;
        tracing::info!(%shard, term, "this metaserver is no longer the leader");
    }
}

/// Starts the background work of a leader.
fn spawn_tasks(service: &Arc<ShardService>, part: &Stop) {
    let own = || Arc::clone(service);
    part.spawn_cancellable("housekeeping", run_maintenance(own()));
    part.spawn_cancellable("collection", collect_garbage(own()));
    part.spawn_cancellable("clients", expire_dead_clients(own()));
    part.spawn_cancellable("merging", merge(own()));
    part.spawn_cancellable("conversion", convert(own()));
    part.spawn_cancellable("schedules", run_schedules(own()));
    part.spawn_cancellable("checkpoints", take_checkpoints(own()));
    part.spawn_cancellable("transactions", finish_transactions(own()));
    part.spawn_cancellable("space accounting", measure_usage(own()));
    part.spawn_cancellable("shadows", drop_shadows(own()));
    if let Some(cluster) = service.cluster() {
        cluster.spawn_workers(part);
    } else {
        part.spawn_cancellable("copying", follow_first_shard(own()));
        part.spawn_cancellable("members", follow_shard_table(own()));
    }
}

/// Waits until all cache leases from the previous leader have expired, and then releases the replies to mutations. This
/// leader cannot invalidate those caches, so an earlier reply would allow stale reads.
///
/// A leader extends a cache lease only after a quorum has confirmed its leadership, and a member refuses to vote for
/// `OPENRAFT_LEASE` after contact with a leader. That quorum overlaps the one that elected this metaserver, so the last
/// lease began at least `OPENRAFT_LEASE` before `elected_at`. If the previous leader was this metaserver before a
/// restart, the last lease began before `began_at`.
async fn outlast(service: Arc<ShardService>, elected_at: Instant) {
    let until = (elected_at + CACHE_DROPPED_AFTER - OPENRAFT_LEASE)
        .max(service.began_at + CACHE_DROPPED_AFTER);
    tokio::time::sleep_until(until.into()).await;
    service.invalidations.table().handle_last_leader_over();
}

impl ShardService {
    async fn begin_leading(self: &Arc<Self>, bootstrap_options: &BootstrapOptions) -> Result<()> {
        // After the barrier, the local state contains every committed command.
        self.consensus.read_barrier().await?;
        self.check_clock().await?;
        self.consensus.announce(&bootstrap_options.address).await?;
        if let Some(cluster) = self.cluster() {
            cluster.begin_first_shard(bootstrap_options).await?;
        } else {
            self.activate_shard().await?;
            self.begin_copying().await?;
            self.invalidations.table().handle_lead();
        }
        let now = Instant::now();
        // Renewals and heartbeats are not replicated. So every session gets a full lease, and the silence of
        // dataservers counts from now. Only the recorded downtimes carry over.
        let sessions = blocking(|| session::all(&*self.kv))?.into_iter();
        let sessions = sessions.map(|(session, record)| (session, record.certificate));
        *self.leases() = Leases::with_length(self.settings.session_lease, sessions, now);
        self.health().reset(downs::downs(&*self.kv)?, now);
        let load = || delegations::Table::load(&*self.kv);
        self.invalidations.recalls.reset(load)?;
        self.update_admission()?;
        self.set_serving(true);
        Ok(())
    }

    fn end_leading(&self) {
        self.set_serving(false);
        self.invalidations.table().handle_deposed(Instant::now());
        let now = Instant::now();
        *self.leases() = Leases::with_length(self.settings.session_lease, [], now);
        self.forget_locks();
        self.health().reset([], now);
    }

    /// Checks that this metaserver is serving as the leader.
    ///
    /// # Errors
    /// `NotLeader`, whose text names the leader.
    pub(super) fn check_leading(&self) -> Result<()> {
        if self.is_serving() && self.consensus.is_leader() {
            return Ok(());
        }
        if let Some(obstacle) = self.consensus.election_obstacle() {
            return Err(no_leader_because(&obstacle));
        }
        let leader = self.consensus.leader();
        let own = self.identity.name().server_id()?;
        Err(not_leader(
            leader
                .filter(|leader| leader.id != own && !self.consensus.is_leader_silent())
                .as_ref(),
        ))
    }

    /// The ids and addresses of the voting members, which the cluster map lists as its metaservers.
    pub(super) fn voters(&self) -> Vec<(ServerId, String)> {
        let members = self.consensus.members().into_iter();
        members
            .filter(|member| member.votes)
            .map(|member| (member.id, member.address))
            .collect()
    }

    pub(super) fn voter_ids(&self) -> Vec<ServerId> {
        self.voters().into_iter().map(|(id, _)| id).collect()
    }
}
