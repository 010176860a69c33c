//! Runs the balancer on the leader, and answers the admin requests about it.

use super::detection::CHECK_EVERY;
use crate::controller::Planner;
use crate::controller::balance::{Conditions, Space, next_command, survey_with};
use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::ids::PoolId;
use quarry_common::map::{ClusterMap, DiskState};
use quarry_common::sync::lock;
use quarry_common::version::Feature;
use quarry_common::wire::meta::Liveness;
use quarry_common::wire::meta::balance::{
    BalanceLimit, BalanceMode, BalanceOp, BalanceStatus, Delay,
};
use quarry_common::worker::{Pace, Progress, Unit, Worker};
use quarry_common::{Code, Result};
use quarry_metaserver_state::cluster::map_state::balance::{Change, is_paused, pace};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::blocking;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The interval between updates of the progress, and between attempts after an error.
const EVERY: Duration = Duration::from_secs(1);

/// After a long computation the balancer rests for this many times as long. Hosts that join or fill up in quick
/// succession then share one run.
const REST_FACTOR: u32 = 4;

/// The state that the balancer shares with status requests.
#[derive(Debug, Default)]
pub(in crate::serve::cluster) struct Shared(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The conditions for which this leader has chosen the targets.
    planned: Option<Conditions>,
    space: Space,
    delay: Option<Delay>,
    /// The pools whose targets did not fit into the topology.
    oversized: Vec<PoolId>,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

/// The balancer of one leadership. It runs in the placement loop, ahead of the planner, so that no group starts moving to
/// a target that is about to change.
pub(super) struct Balancer {
    worker: Worker,
    /// The most groups that were left to move since there last were none.
    groups: u64,
    reported_at: Instant,
    rests_until: Instant,
}

impl Balancer {
    pub(super) fn start(service: &ClusterService) -> Balancer {
        *service.state.balancing.lock() = State::default();
        Balancer {
            worker: service.workers.register("balance", Pace::OnDemand),
            groups: 0,
            reported_at: Instant::now(),
            rests_until: Instant::now(),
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
        let check = |mode| Ok((mode, service.must_balance(&map, mode)?));
        let (mode, is_due) = match service.balance_mode().and_then(check) {
            Ok(found) => found,
            Err(error) => {
                self.worker.record(Err(&error));
                return false;
            }
        };
        // A new leader waits to learn which disks are full.
        let is_ready = all_heard || !has_data(&map);
        let is_postponed = is_due && Instant::now() < self.rests_until;
        if is_due && is_ready && !is_postponed {
            let rest = match self.worker.step(rebalance(service, &space, mode)).await {
                Some(spent) if spent > CHECK_EVERY => spent * REST_FACTOR,
                Some(_) => Duration::ZERO,
                None => EVERY,
            };
            self.rests_until = Instant::now() + rest;
        }
        // A status request that holds the summary must not delay the planner.
        if self.reported_at.elapsed() >= EVERY
            && let Ok(mut summary) = service.state.map_summary.try_lock()
        {
            blocking(|| service.update_summary(&mut summary));
            self.report(summary.groups_to_move());
        }
        planner.set_limits(&space, mode == BalanceMode::Held || is_postponed)
    }

    fn report(&mut self, left: u64) {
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

/// Splits each pool as far as it needs, and then chooses its targets. Returns the time spent computing.
async fn rebalance(service: &ClusterService, space: &Space, mode: BalanceMode) -> Result<Duration> {
    let paused = mode == BalanceMode::Paused;
    let planned_for = service.map();
    let pools: Vec<PoolId> = planned_for.topology.pools.keys().copied().collect();
    let mut spent = Duration::ZERO;
    let mut oversized = Vec::new();
    for pool in pools {
        loop {
            let begun = Instant::now();
            let action = blocking(|| next_command(&service.map(), pool, space, paused));
            spent += begun.elapsed();
            let Some(action) = action else {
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
                Err(error) if error.code == Code::OldMap => return Ok(spent),
                Err(error) if error.code == Code::TooBig => {
                    tracing::warn!(%pool, %error, "cannot balance a pool");
                    oversized.push(pool);
                    break;
                }
                Err(error) => return Err(error),
            }
        }
    }
    // If the conditions have changed since, which a split does too, the next round checks the targets again.
    let mut state = service.state.balancing.lock();
    state.planned = Some(Conditions::of(&planned_for, space, paused));
    state.oversized = oversized;
    Ok(spent)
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
    fn must_balance(&self, map: &ClusterMap, mode: BalanceMode) -> Result<bool> {
        // A new cluster is balanced once, when the last of its dataservers has registered.
        if !matches!(mode, BalanceMode::On | BalanceMode::Paused) || self.is_forming(map)? {
            return Ok(false);
        }
        let state = self.state.balancing.lock();
        Ok(state.planned
            != Some(Conditions::of(
                map,
                &state.space,
                mode == BalanceMode::Paused,
            )))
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
        let is_due = self.must_balance(&before, mode)?;
        let mut summary = self.state.map_summary.lock().await;
        // Read again: targets that were chosen just now are not in the earlier map.
        let map = blocking(|| self.update_summary(&mut summary));
        let planning = is_due || map.topology.changed_at != before.topology.changed_at;
        let state = self.state.balancing.lock();
        let mut pools = survey_with(&map, &summary, &state.space);
        for pool in &mut pools {
            if state.oversized.contains(&pool.pool) {
                pool.limit = Some(BalanceLimit::TooManyGroups);
            } else if planning || mode != BalanceMode::On {
                // The targets are not the best that the balancer can find.
                pool.limit
                    .take_if(|limit| *limit != BalanceLimit::TooManyGroups);
            }
        }
        let delay = state.delay;
        Ok(BalanceStatus {
            mode,
            pace: pace(&*self.kv)?,
            planning,
            delay: delay.filter(|_| pools.iter().any(|pool| pool.waiting > 0)),
            pools,
        })
    }
}
