//! Runs the balancer on the leader, and answers the admin requests about it.

use crate::controller::Planner;
use crate::controller::balance::{Conditions, Space, next_command, survey};
use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::ids::{Epoch, PoolId};
use quarry_common::map::{ClusterMap, DiskState};
use quarry_common::sync::lock;
use quarry_common::version::Feature;
use quarry_common::wire::meta::Liveness;
use quarry_common::wire::meta::balance::{
    BalanceMode, BalanceOp, BalanceStatus, Delay, PoolBalance,
};
use quarry_common::worker::{Pace, Progress, Unit, Worker};
use quarry_common::{Code, Result};
use quarry_metaserver_state::cluster::map_state::balance::{Change, is_paused, pace};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::blocking;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The interval between updates of the progress, and between attempts after an error.
const EVERY: Duration = Duration::from_secs(1);

/// What the balancer shares with status requests.
#[derive(Debug, Default)]
pub(in crate::serve::cluster) struct Shared(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The conditions for which this leader has chosen the targets.
    planned: Option<Conditions>,
    space: Space,
    delay: Option<Delay>,
    /// The last survey, and the epoch of its map.
    surveyed: Option<(Epoch, Arc<[PoolBalance]>)>,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// The distribution of the pools. It visits every group, so it is kept until the map changes.
    fn survey(&self, map: &ClusterMap) -> Arc<[PoolBalance]> {
        let space = {
            let state = self.lock();
            match &state.surveyed {
                Some((epoch, pools)) if *epoch == map.epoch => return Arc::clone(pools),
                _ => state.space.clone(),
            }
        };
        let pools: Arc<[PoolBalance]> = blocking(|| survey(map, &space)).into();
        self.lock().surveyed = Some((map.epoch, Arc::clone(&pools)));
        pools
    }
}

/// The balancer of one leadership. It runs in the placement loop, ahead of the planner, so that no group starts moving to
/// a target that is about to change.
pub(super) struct Balancer {
    worker: Worker,
    /// The most groups that were left to move since there last were none.
    groups: u64,
    reported_at: Instant,
    failed_at: Option<Instant>,
}

impl Balancer {
    pub(super) fn start(service: &ClusterService) -> Balancer {
        *service.state.balancing.lock() = State::default();
        Balancer {
            worker: service.workers.register("balance", Pace::OnDemand),
            groups: 0,
            reported_at: Instant::now(),
            failed_at: None,
        }
    }

    /// Responds to changes of the disks. Returns whether the planner's limits have changed.
    pub(super) async fn round(&mut self, service: &ClusterService, planner: &mut Planner) -> bool {
        let map = service.map();
        let (space, all_heard) = measure(service, &map);
        {
            let mut state = service.state.balancing.lock();
            state.space.clone_from(&space);
            state.delay = planner.delay();
        }
        let mode = match service.balance_mode() {
            Ok(mode) => mode,
            Err(error) => {
                self.worker.record(Err(&error));
                return false;
            }
        };
        // A new leader waits to learn which disks are full.
        let is_ready = all_heard || !has_data(&map);
        let may_retry = self.failed_at.is_none_or(|at| at.elapsed() >= EVERY);
        if is_ready && may_retry && service.must_balance(&map, mode) {
            let done = self.worker.step(rebalance(service, &space, mode)).await;
            self.failed_at = done.is_none().then(Instant::now);
        }
        if self.reported_at.elapsed() >= EVERY {
            self.report(&service.state.balancing.survey(&service.map()));
        }
        planner.set_limits(&space, mode == BalanceMode::Held)
    }

    fn report(&mut self, pools: &[PoolBalance]) {
        let left = pools.iter().map(|pool| pool.moving + pool.waiting);
        let left: u64 = left.map(u64::from).sum();
        self.groups = if left == 0 { 0 } else { self.groups.max(left) };
        self.worker.set_progress((left > 0).then_some(Progress {
            done: self.groups - left,
            total: Some(self.groups),
            unit: Unit::Groups,
        }));
        self.reported_at = Instant::now();
    }
}

fn has_data(map: &ClusterMap) -> bool {
    map.topology.pools.values().any(|pool| pool.in_use)
}

/// The space on the disks, and whether the leader knows of each whether it is up.
fn measure(service: &ClusterService, map: &ClusterMap) -> (Space, bool) {
    let servers = service
        .health()
        .servers_with(map, &HashMap::new(), Instant::now());
    let disks = servers.iter().flat_map(|server| &server.disks);
    let mut disks = disks.filter(|disk| disk.state != DiskState::Out);
    let reports: Vec<_> = disks
        .clone()
        .map(|disk| (disk.disk, &disk.report))
        .collect();
    let space = service.state.balancing.lock().space.after(map, &reports);
    (space, disks.all(|disk| disk.serves != Liveness::Unknown))
}

/// Splits each pool as far as it needs, and then chooses its targets.
async fn rebalance(service: &ClusterService, space: &Space, mode: BalanceMode) -> Result<()> {
    let paused = mode == BalanceMode::Paused;
    let planned_for = service.map();
    let pools: Vec<PoolId> = planned_for.topology.pools.keys().copied().collect();
    for pool in pools {
        loop {
            let map = service.map();
            let Some(action) = blocking(|| next_command(&map, pool, space, paused)) else {
                break;
            };
            let is_split = matches!(action, Action::Split(_));
            match service.change_map(action).await {
                Ok(_) if is_split => tracing::info!(%pool, "doubled the placement groups"),
                Ok(_) => {
                    tracing::info!(%pool, "updated the targets of placement groups");
                    break;
                }
                // The topology has changed meanwhile.
                Err(error) if error.code == Code::OldMap => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }
    // If the conditions have changed since, which a split does too, the next round checks the targets again.
    service.state.balancing.lock().planned = Some(Conditions::of(&planned_for, space, paused));
    Ok(())
}

impl ClusterService {
    fn balance_mode(&self) -> Result<BalanceMode> {
        Ok(if !self.offers(Feature::Rebalancing)? {
            BalanceMode::NeedsUpgrade
        } else if self.is_held()? {
            BalanceMode::Held
        } else if is_paused(&*self.kv)? {
            BalanceMode::Paused
        } else {
            BalanceMode::On
        })
    }

    /// Whether the conditions have changed since the targets were chosen.
    fn must_balance(&self, map: &ClusterMap, mode: BalanceMode) -> bool {
        // A new cluster is balanced once, when the last of its dataservers has registered.
        let is_complete = map.topology.servers.len() >= self.settings.dataservers_wanted;
        let runs = matches!(mode, BalanceMode::On | BalanceMode::Paused);
        let state = self.state.balancing.lock();
        let conditions = Conditions::of(map, &state.space, mode == BalanceMode::Paused);
        runs && (is_complete || has_data(map)) && state.planned != Some(conditions)
    }

    /// Answers a request about the balancer.
    pub(in crate::serve::cluster) async fn balance(
        &self,
        peer: &Peer,
        op: BalanceOp,
    ) -> Result<BalanceStatus> {
        self.consensus.read_barrier().await?;
        let change = match op {
            BalanceOp::Status => None,
            BalanceOp::Pause => Some(Change::SetPaused(true)),
            BalanceOp::Resume => Some(Change::SetPaused(false)),
            BalanceOp::SetPace(pace) => Some(Change::SetPace(pace)),
        };
        if let Some(change) = change {
            self.check_admin(peer)?;
            self.require(Feature::Rebalancing, "balancing")?;
            self.change_map(Action::Balance(change)).await?;
        }
        let mode = self.balance_mode()?;
        let before = self.map();
        let is_due = self.must_balance(&before, mode);
        // Read again: targets that were chosen just now are not in the earlier map.
        let map = self.map();
        let planning = is_due || map.topology.changed_at != before.topology.changed_at;
        let mut pools = self.state.balancing.survey(&map).to_vec();
        if planning || mode != BalanceMode::On {
            // The targets are not the best that the balancer can find.
            pools.iter_mut().for_each(|pool| pool.limit = None);
        }
        let delay = self.state.balancing.lock().delay;
        Ok(BalanceStatus {
            mode,
            pace: pace(&*self.kv)?,
            planning,
            delay: delay.filter(|_| pools.iter().any(|pool| pool.waiting > 0)),
            pools,
        })
    }
}
