//! Opens this metaserver's replica of one shard, and starts the tasks that it runs whether it leads or not.

use super::alarm::Alarm;
use super::verifier::Verifier;
use super::{Setup, WARN_AGAIN_AFTER, check_cluster};
use crate::audit::Queue;
use crate::clock::ClusterClock;
use crate::serve::{
    BootstrapOptions, Invalidations, LeaderStatus, Settings, ShardService, follow_admission,
    keep_time, lead, publish_metrics,
};
use quarry_common::identity::Authority;
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::net::Endpoint;
use quarry_common::task::Stop;
use quarry_common::worker::{Pace, Worker};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft::{Consensus, Raft, RaftOptions};
use quarry_metaserver_state::cluster::map_state;
use quarry_metaserver_state::engine::audit::Sink;
use quarry_metaserver_state::engine::level;
use quarry_metaserver_state::machine::apply::Machine;
use quarry_metaserver_store::{Kv, Recent, Resources, Rocks, Watched};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The interval at which a metaserver announces its new address.
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);

/// The interval at which the metaservers report to each other.
const CHECK_PEERS_EVERY: Duration = Duration::from_secs(1);

/// The interval between checks of the audit log.
const CHECK_AUDIT_EVERY: Duration = Duration::from_secs(1);

/// Which replica to open.
pub(super) struct Replica {
    pub(super) shard: ShardId,
    pub(super) dir: PathBuf,
    /// The voters that it accepts until its log names others.
    pub(super) members: BTreeMap<ServerId, String>,
}

impl Replica {
    /// Opens the state, and refuses that of another cluster or of a newer release.
    pub(super) fn open_state(&self, setup: &Setup, alarm: &Arc<Alarm>) -> Result<Arc<dyn Kv>> {
        let resources = if setup.config.has_default_cache() {
            setup.store.clone()
        } else {
            Resources::new(setup.config.store_sizes())
        };
        let rocks = Rocks::open_with(&self.dir.join("state"), &resources)?;
        let alarm = Arc::clone(alarm);
        let read_failed = Arc::new(move |error: Error| alarm.read_failed(error));
        let store = Arc::new(Watched::new(rocks, read_failed));
        let kv: Arc<dyn Kv> = Arc::new(Recent::new(store));
        level::check_supported(&*kv, &self.dir)?;
        check_cluster(&map_state::load(&*kv.view())?, &setup.identity, &self.dir)?;
        Ok(kv)
    }
}

/// An open replica.
pub(super) struct Group {
    pub(super) service: Arc<ShardService>,
    pub(super) raft: Arc<Raft>,
    dir: PathBuf,
    alarm: Arc<Alarm>,
    audit: Option<Arc<Queue>>,
}

impl Group {
    /// Joins the Raft group with the state `kv`. `first` is the service of shard 0, unless this is that shard.
    pub(super) async fn open(
        setup: &Setup,
        endpoint: &Endpoint,
        replica: &Replica,
        kv: Arc<dyn Kv>,
        alarm: &Arc<Alarm>,
        first: Option<&Arc<ShardService>>,
    ) -> Result<Group> {
        let authority = Authority::from_pem(&setup.authority.to_pem())?;
        let audit = setup.audit.queue(replica.shard)?;
        let clock = Arc::new(match first {
            Some(first) => first.clock_for_other_shard(),
            None => ClusterClock::open(&*kv)?,
        });
        let entry_clock = Arc::clone(&clock);
        let raised = Arc::clone(alarm);
        let options = RaftOptions {
            clock: Arc::new(move || entry_clock.entry_time().micros()),
            network: setup.network(endpoint),
            told_of: replica.members.clone(),
            timing: setup.config.timing()?,
            fatal: Arc::new(move |error| raised.raise(error)),
            ..RaftOptions::new(&replica.dir, setup.server, replica.shard)
        };
        let invalidations = Arc::new(Invalidations::new(setup.config.registrations_mib, first));
        let machine = Machine::heard_by(Arc::clone(&invalidations) as Arc<_>);
        let machine =
            Arc::new(machine.with_audit(audit.clone().map(|queue| queue as Arc<dyn Sink>)));
        let raft = Arc::new(Raft::rejoin(options, Arc::clone(&kv), machine).await?);
        alarm.attach(&raft);
        let mut service = ShardService::new(
            Arc::clone(&raft) as Arc<dyn Consensus>,
            kv,
            Arc::clone(&setup.identity),
            authority,
            endpoint.clone(),
            settings(setup, replica),
            invalidations,
        );
        service.checkpoint_settings = setup.config.for_checkpoints();
        service.set_staging_rate(setup.config.staging_rate_mib);
        let service = service.with_log(raft.log_reader(), setup.config.archive_log);
        let service = match first {
            Some(first) => service.for_shard(replica.shard, Arc::clone(first)),
            None => service.with_dashboard(Arc::clone(&setup.dashboard)),
        };
        Ok(Group {
            service: Arc::new(service.with_clock(clock).with_audit(audit.clone())),
            raft,
            dir: replica.dir.clone(),
            alarm: Arc::clone(alarm),
            audit,
        })
    }

    /// Starts the tasks. The result shows whether this replica serves as the leader.
    pub(super) fn spawn_tasks(
        &self,
        setup: &Setup,
        stop: &Stop,
    ) -> Result<watch::Receiver<LeaderStatus>> {
        let service = || Arc::clone(&self.service);
        let raft = || Arc::clone(&self.raft);
        let shard = self.service.shard();
        let workers = &self.service.workers;
        self.service.update_admission()?;
        stop.spawn_cancellable("admission", follow_admission(service()));
        let (leads, led) = watch::channel(LeaderStatus::No);
        let options = BootstrapOptions {
            seed: setup.seed.clone(),
            address: setup.address(),
        };
        stop.spawn("leading", lead(service(), options, leads, stop.clone()));
        let worker = workers.register("announce address", Pace::Every(10 * ANNOUNCE_EVERY));
        stop.spawn_cancellable(
            "announcing",
            announce(
                raft(),
                service(),
                setup.address(),
                worker,
                Arc::clone(&self.alarm),
            ),
        );
        stop.spawn_cancellable("log retention", service().keep_log_for_archive());
        stop.spawn_cancellable("clock", keep_time(service()));
        stop.spawn_cancellable("metrics", publish_metrics(service(), raft(), setup.server));
        let worker = workers.register("peers", Pace::Every(CHECK_PEERS_EVERY));
        let member = raft();
        stop.spawn_cancellable("peers", async move { member.watch_peers(worker).await });
        if let Some(audit) = self.audit.clone() {
            let worker = workers.register("audit log", Pace::Every(CHECK_AUDIT_EVERY));
            stop.spawn_cancellable("audit log", monitor_audit_log(audit, worker));
        }
        let verifier = Verifier::new(
            self.dir.clone(),
            (setup.server, shard),
            workers,
            stop.clone(),
        );
        stop.spawn("verifier", verifier.run(Arc::clone(&self.alarm)));
        Ok(led)
    }
}

fn settings(setup: &Setup, replica: &Replica) -> Settings {
    let config = &setup.config;
    Settings {
        dataservers_wanted: setup
            .seed
            .as_ref()
            .map_or(0, |seed| seed.dataservers as usize),
        doom_grace: Duration::from_secs(config.doom_grace_seconds),
        session_lease: Duration::from_secs(config.session_lease_seconds),
        down_after: Duration::from_secs(config.down_after_seconds),
        out_after: Duration::from_secs(config.out_after_seconds),
        flap_wait: Duration::from_secs(config.flap_wait_seconds),
        dir: replica.dir.clone(),
        program: config.program.clone(),
        commit_protocol: config.commit_protocol,
    }
}

/// Shows a failure of the audit log in `quarry status` and in this server's log.
async fn monitor_audit_log(audit: Arc<Queue>, worker: Worker) {
    worker.run(|| std::future::ready(audit.check())).await;
}

/// Tells the other metaservers where this one is reached, until they know.
async fn announce(
    raft: Arc<Raft>,
    service: Arc<ShardService>,
    address: String,
    worker: Worker,
    alarm: Arc<Alarm>,
) {
    let shard = service.shard();
    loop {
        // The other process may have been out of reach when this one started.
        if shard == ShardId::FIRST
            && let Err(error) = raft.check_no_twin(&address).await
        {
            return alarm.raise(&error);
        }
        // Shard 0 may know where the members of this shard have moved.
        raft.suggest_addresses(&service.known_metaservers());
        let announced = raft.announce(&address).await;
        worker.record(announced.as_ref().copied());
        match announced {
            Ok(()) => worker.tick().await,
            // A replica that has left another shard is removed in a moment.
            Err(error) if error.code == Code::WrongRole && shard == ShardId::FIRST => {
                tracing::warn!("{error}");
                tokio::time::sleep(WARN_AGAIN_AFTER).await;
            }
            Err(error) => {
                tracing::info!(%shard, %error, "cannot announce this metaserver's address to the others yet");
                tokio::time::sleep(ANNOUNCE_EVERY).await;
            }
        }
    }
}
