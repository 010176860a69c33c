//! The placement loop: marks disks out and in, and runs the balancer and the planner.

use super::balancing::Balancer;
use super::detection::{CHECK_EVERY, detect_failures};
use crate::controller::{
    DiskLiveness, Placement, Planner, ROWS_PER_COMMAND, named, order, pools, scan_interval,
};
use crate::serve::ShardService;
use crate::serve::cluster::ClusterService;
use quarry_common::ids::{DiskId, Epoch};
use quarry_common::map::{ClusterMap, DiskState};
use quarry_common::version::Feature;
use quarry_common::worker::Pace;
use quarry_common::{Code, Result};
use quarry_metaserver_state::cluster::map_state::retirement::removed_servers;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::blocking;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The pause after a failed round.
const PAUSE: Duration = Duration::from_secs(1);

/// Groups are reordered once the map has not changed for this long, because that interrupts their writes.
const REORDER_AFTER: Duration = Duration::from_secs(60);

/// Detects failures, marks disks out and in, and places groups whenever the map or a disk's liveness changes, forever.
pub async fn place(service: Arc<ShardService>) {
    let Some(service) = service.cluster() else {
        return;
    };
    // The set ends the task together with this one.
    let mut detector = JoinSet::new();
    detector.spawn(detect_failures(service.clone()));
    let mut controller = Controller {
        service: &service,
        planner: Planner::default(),
        balancer: Balancer::start(&service),
        planned: None,
        scanned: None,
        reorder_at: None,
    };
    let worker = service
        .workers
        .register("placement", Pace::Every(CHECK_EVERY));
    loop {
        let _ = tokio::time::timeout(CHECK_EVERY, service.map_changed.notified()).await;
        if worker.step(controller.round()).await.is_none() {
            tokio::time::sleep(PAUSE).await;
        } else if controller.planned.is_some() {
            service.health().handle_placed();
        }
    }
}

struct Controller<'a> {
    service: &'a ClusterService,
    planner: Planner,
    balancer: Balancer,
    /// The map for which the planner had nothing left to do.
    planned: Option<Epoch>,
    /// The topology and the time of the last pass over all disks.
    scanned: Option<(Epoch, Instant)>,
    /// When to check the order of the members in the planned map.
    reorder_at: Option<Instant>,
}

impl Controller<'_> {
    async fn round(&mut self) -> Result<()> {
        let service = self.service;
        if service.health().take_changed() {
            (self.planned, self.scanned) = (None, None);
        }
        let map = service.map();
        let epoch = map.epoch;
        let topology_at = map.topology.changed_at;
        let interval = scan_interval(&map);
        // A large pool is placed once, after the balancer, and not again for each dataserver that registers.
        let is_large = map
            .topology
            .pools
            .values()
            .any(|pool| pool.pg_count as usize > ROWS_PER_COMMAND);
        let is_deferred = is_large && service.is_forming(&map)?;
        drop(map);
        if self
            .scanned
            .is_none_or(|(seen, at)| seen != topology_at || at.elapsed() >= interval)
        {
            if self.balancer.round(service, &mut self.planner).await {
                self.planned = None;
            }
            service.record_liveness().await?;
            if service.tighten_rules().await? {
                // The balancer runs first, and the change has woken the next round.
                return Ok(());
            }
            self.scanned = Some((topology_at, Instant::now()));
        }
        if is_deferred {
            self.planned = Some(epoch);
            return Ok(());
        }
        while let Some(Placement { epoch, pool, rows }) = self.plan() {
            let groups = rows.len();
            match service
                .change_map(Action::Place { epoch, pool, rows })
                .await
            {
                Ok(_) => tracing::info!(%pool, groups, "updated placement groups"),
                // The map has changed meanwhile.
                Err(error) if error.code == Code::OldMap => {}
                Err(error) => return Err(error),
            }
            // In a large cluster there may always be a further move, which must not starve the steps above.
            if groups < ROWS_PER_COMMAND {
                break;
            }
        }
        Ok(())
    }

    fn plan(&mut self) -> Option<Placement> {
        let map = self.service.map();
        if self.planned == Some(map.epoch) {
            self.reorder_at.take_if(|at| *at <= Instant::now())?;
            return blocking(|| order::spread(&map));
        }
        self.reorder_at = Some(Instant::now() + REORDER_AFTER);
        let not_up = self.service.health().not_up_for_placement(&map);
        let liveness = |disk| not_up.get(&disk).copied().unwrap_or(DiskLiveness::Up);
        let mut placement = blocking(|| self.planner.plan(&map, &liveness));
        if let Some(Placement { pool, rows, .. }) = &mut placement
            && map
                .pool(*pool)
                .is_ok_and(|pool| !pool.in_use && pool.redundancy.scheme().is_none())
        {
            for (pg, members) in rows {
                *members = order::in_order(*pg, members);
            }
        }
        self.planned = placement.is_none().then_some(map.epoch);
        placement
    }
}

impl ClusterService {
    /// Whether the cluster is new, and some of its dataservers have yet to register.
    pub(super) fn is_forming(&self, map: &ClusterMap) -> Result<bool> {
        let topology = &map.topology;
        Ok(topology.pools.values().all(|pool| !pool.in_use)
            && topology.servers.len() + removed_servers(&*self.kv)?.len()
                < self.settings.dataservers_wanted)
    }

    /// Marks disks out or in, and stores for how long they have been down.
    async fn record_liveness(&self) -> Result<()> {
        self.follow_maintenance()?;
        let (states, notes) = {
            let map = self.map();
            let health = self.health();
            let now = Instant::now();
            (health.states(&map, now), health.notes(&map, now))
        };
        if !states.is_empty() {
            let marked = |wanted: DiskState| {
                let disks = states.iter().filter(|(_, state)| *state == wanted);
                let disks: Vec<DiskId> = disks.map(|(disk, _)| *disk).collect();
                (!disks.is_empty()).then(|| named(disks))
            };
            if let Some(disks) = marked(DiskState::In) {
                tracing::info!("marking {disks} in again");
            }
            if let Some(disks) = marked(DiskState::Out) {
                tracing::warn!(
                    "marking {disks} out after too long a downtime: the data will be rebuilt on other disks"
                );
            }
            self.change_map(Action::SetDisks(states)).await?;
        }
        if !notes.is_empty() {
            let millis =
                |down_for: Duration| u64::try_from(down_for.as_millis()).unwrap_or(u64::MAX);
            let disks = notes.iter();
            let disks = disks.map(|(disk, down_for)| (*disk, down_for.map(millis)));
            let action = Action::NoteDown(disks.collect());
            self.propose(Default::default(), action).await?;
            self.health().handle_noted(&notes);
        }
        Ok(())
    }

    /// Tightens the rules of a pool if that is due, and returns whether it was.
    async fn tighten_rules(&self) -> Result<bool> {
        if !self.offers(Feature::PoolChanges)? {
            return Ok(false);
        }
        let Some(action) = pools::due_command(&self.map()) else {
            return Ok(false);
        };
        match self.change_map(action).await {
            Err(error) if error.code != Code::OldMap => Err(error),
            _ => Ok(true),
        }
    }
}
