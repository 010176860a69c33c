//! Handles drains, removals, maintenance windows and their preview, and runs the leader's task that completes
//! removals. The planner moves the data.

use crate::controller::retirement::{Outlook, due_removal, share_of};
use crate::controller::scan_interval;
use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use crate::serve::shards::sizes::GroupSizes;
use quarry_common::ids::{DiskId, PgId, ServerId};
use quarry_common::map::{ClusterMap, Topology};
use quarry_common::time::Nanos;
use quarry_common::version::Feature;
use quarry_common::wire::meta::retirement::{
    Device, DrainPhase, Impact, MAINTENANCE_SECONDS_MAX, Maintenance, RetirementOp,
    RetirementReply, Retirements,
};
use quarry_common::worker::{Pace, Progress, Unit, Worker};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::map_state::retirement::{
    self, Change, Goal, Load, PlansRecord, Step, disks_of,
};
use quarry_metaserver_state::cluster::map_state::{self};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::blocking;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval between checks for disks that are drained.
const EVERY: Duration = Duration::from_millis(500);

/// Removes the disks and dataservers that are to be removed as soon as they are drained, forever.
pub(super) async fn complete_removals(service: ClusterService) {
    let worker = service.workers.register("drain", Pace::Every(EVERY));
    loop {
        worker.tick().await;
        worker.step(service.complete_removal(&worker)).await;
        let interval = scan_interval(&service.map());
        tokio::time::sleep(interval.saturating_sub(EVERY)).await;
    }
}

/// The plans, and a map that is at least as new.
struct Current {
    plans: PlansRecord,
    map: Arc<ClusterMap>,
}

impl ClusterService {
    pub(in crate::serve::cluster) async fn retirement(
        &self,
        peer: &Peer,
        op: RetirementOp,
    ) -> Result<RetirementReply> {
        self.consensus.read_barrier().await?;
        if op != RetirementOp::List {
            self.check_admin(peer)?;
        }
        if !matches!(op, RetirementOp::List | RetirementOp::WhatIf { .. }) {
            let what = "taking disks and dataservers out of service";
            self.require(Feature::Rebalancing, what)?;
        }
        let current = self.current_plans()?;
        let step = match &op {
            RetirementOp::List => None,
            RetirementOp::WhatIf { devices, racks } => {
                let sizes = self.group_sizes().await?;
                let mut impact = blocking(|| self.what_if(&current.map, devices, racks, &sizes))?;
                let mut servers = Vec::from_iter(current.map.topology.servers.keys().copied());
                servers.retain(|id| devices.contains(&Device::Server(*id)));
                impact.writable &= self.quorum_loss(&servers, racks).await?.is_none();
                return Ok(RetirementReply::Impact(impact));
            }
            // A retry can arrive after the removal.
            RetirementOp::Remove { device, .. } if retirement::was_removed(&*self.kv, *device)? => {
                None
            }
            RetirementOp::Remove { device, force } => {
                let goal = if *force { Goal::Abandon } else { Goal::Remove };
                Some(self.plan_drain(&current, *device, goal).await?)
            }
            RetirementOp::Drain(device) => {
                Some(self.plan_drain(&current, *device, Goal::Empty).await?)
            }
            RetirementOp::Undrain(device) => {
                self.find_disks(&current.map.topology, *device)?;
                Some(Step::Undrain(*device))
            }
            RetirementOp::Maintain {
                server,
                seconds,
                force,
            } => {
                let step = blocking(|| self.plan_maintenance(&current, *server, *seconds, *force))?;
                if *seconds > 0
                    && !force
                    && let Some(loss) = self.quorum_loss(&[*server], &[]).await?
                    && loss.is_avoidable
                {
                    let text = format!(
                        "{}: bring the other metaservers back first, or repeat with --force if the machine stays on",
                        loss.text
                    );
                    return Err(Error::new(Code::Busy, text));
                }
                Some(step)
            }
        };
        if let Some(step) = step {
            self.change_plans(&current, step).await?;
            tracing::info!(by = %peer.name, ?op, "accepted a drain or maintenance request");
        }
        let current = self.current_plans()?;
        blocking(|| self.retirements(&current)).map(RetirementReply::List)
    }

    fn current_plans(&self) -> Result<Current> {
        let plans = retirement::plans(&*self.kv)?;
        if self.map().epoch < map_state::epoch(&*self.kv)? {
            self.load_map()?;
        }
        let map = self.map();
        Ok(Current { plans, map })
    }

    async fn change_plans(&self, current: &Current, step: Step) -> Result<()> {
        let seen = current.plans.changes;
        self.change_map(Action::Retire(Change { seen, step }))
            .await?;
        self.follow_maintenance()
    }

    pub(in crate::serve::cluster) fn outlook<'a>(&self, map: &'a ClusterMap) -> Outlook<'a> {
        let servers = self
            .health()
            .servers_with(map, &HashMap::new(), Instant::now());
        Outlook::new(map, servers, self.state.scrub_reports.bad_replicas())
    }

    /// The disks of a device, or an error that says whether it was removed.
    fn find_disks(&self, topology: &Topology, device: Device) -> Result<BTreeSet<DiskId>> {
        if retirement::was_removed(&*self.kv, device)? {
            let text = format!("{device} was removed from the cluster");
            return Err(Error::new(Code::NotFound, text));
        }
        disks_of(topology, device)
    }

    /// Checks a drain or a removal, and measures what it has to move.
    async fn plan_drain(&self, current: &Current, device: Device, goal: Goal) -> Result<Step> {
        let sizes = self.group_sizes().await?;
        blocking(|| self.plan_drain_of(current, device, goal, &sizes))
    }

    fn plan_drain_of(
        &self,
        current: &Current,
        device: Device,
        goal: Goal,
        sizes: &GroupSizes,
    ) -> Result<Step> {
        let map = &*current.map;
        let disks = self.find_disks(&map.topology, device)?;
        if goal == Goal::Remove {
            self.check_not_held("a removal")?;
        }
        let outlook = self.outlook(map);
        outlook.check_heard()?;
        let dead: BTreeSet<DiskId> = disks
            .iter()
            .copied()
            .filter(|disk| !outlook.is_up(*disk))
            .collect();
        let is_abandoned = goal == Goal::Abandon && dead == disks;
        let is_running = disks
            .iter()
            .all(|disk| current.plans.drains.contains_key(disk));
        let mut checked = Ok(());
        if !is_abandoned && !is_running {
            checked = outlook.check_drain(&disks, &|pool, pg| sizes.of(pool, pg));
        }
        if goal == Goal::Remove && !dead.is_empty() {
            checked = checked.and_then(|()| outlook.check_dispensable(&dead));
        }
        checked.map_err(|mut error| {
            if goal == Goal::Remove && dead == disks {
                error
                    .text
                    .push_str("; if it is lost for good, --force removes it regardless");
            }
            let verb = if goal == Goal::Empty { "drain" } else { "remove" };
            error.context(format_args!("cannot {verb} {device}"))
        })?;
        Ok(Step::Drain {
            device,
            goal,
            loads: loads(map, &disks, sizes),
            out: dead.into_iter().filter(|_| goal == Goal::Abandon).collect(),
        })
    }

    fn plan_maintenance(
        &self,
        current: &Current,
        server: ServerId,
        seconds: u32,
        force: bool,
    ) -> Result<Step> {
        let topology = &current.map.topology;
        let disks = self.find_disks(topology, Device::Server(server))?;
        if seconds == 0 {
            return Ok(Step::Maintain(server, None));
        }
        if seconds > MAINTENANCE_SECONDS_MAX {
            let text = format!(
                "a maintenance window lasts at most 7 days: for a longer absence run 'quarry dataserver drain {server}'"
            );
            return Err(Error::new(Code::Invalid, text));
        }
        let mut others = self.open_windows(&current.plans);
        others.remove(&server);
        if !force {
            let outlook = self.outlook(&current.map);
            outlook.check_heard()?;
            let excused = others.keys().flat_map(|other| current.map.disks_of(*other));
            let excused = excused.map(|(disk, _)| disk).collect();
            outlook.check_outage(&disks, &excused).map_err(|error| {
                let remedy = match others.keys().next() {
                    Some(other) => format!(
                        "finish with dataserver {other} first ('quarry dataserver maintenance {other} --end')"
                    ),
                    None => "wait until 'quarry status' shows all data fully replicated".to_owned(),
                };
                let text = format!("without dataserver {server}, {}: {remedy}, or repeat with --force", error.text);
                Error::new(error.code, text)
            })?;
        }
        let length = Nanos::from_parts(seconds.into(), 0);
        let until = Nanos(self.clock.now().0.saturating_add(length.0));
        Ok(Step::Maintain(server, Some(until)))
    }

    /// The time left in each maintenance window that is open.
    fn open_windows(&self, plans: &PlansRecord) -> BTreeMap<ServerId, Duration> {
        let now = self.clock.now();
        let windows = plans.maintenance.iter().filter(|(_, until)| **until > now);
        windows
            .map(|(server, until)| (*server, until.since(now)))
            .collect()
    }

    /// [`ClusterService::open_windows`] of the current plans.
    pub(in crate::serve::cluster) fn maintenance_windows(
        &self,
    ) -> Result<BTreeMap<ServerId, Duration>> {
        Ok(self.open_windows(&retirement::plans(&*self.kv)?))
    }

    /// Tells the failure detector which dataservers are in maintenance. Called before it marks any disk out.
    pub(super) fn follow_maintenance(&self) -> Result<()> {
        let windows = self.maintenance_windows()?;
        self.health().set_maintenance(windows);
        Ok(())
    }

    fn what_if(
        &self,
        map: &ClusterMap,
        devices: &[Device],
        racks: &[String],
        sizes: &GroupSizes,
    ) -> Result<Impact> {
        let mut failing = BTreeSet::new();
        for device in devices {
            failing.extend(self.find_disks(&map.topology, *device)?);
        }
        for rack in racks {
            failing.extend(disks_in_rack(map, rack)?);
        }
        let outlook = self.outlook(map);
        outlook.check_heard()?;
        Ok(outlook.impact(&failing, &|pool, pg| sizes.of(pool, pg)))
    }

    fn retirements(&self, current: &Current) -> Result<Retirements> {
        let plans = &current.plans;
        let window = |(server, left): (ServerId, Duration)| Maintenance {
            server,
            until: plans.maintenance[&server],
            left_ms: u64::try_from(left.as_millis()).unwrap_or(u64::MAX),
        };
        let mut list = Retirements {
            leaving_servers: plans.leaving.keys().copied().collect(),
            removed_servers: retirement::removed_servers(&*self.kv)?,
            maintenance: self.open_windows(plans).into_iter().map(window).collect(),
            ..Retirements::default()
        };
        if plans.drains.is_empty() {
            self.health()
                .handle_drains(&BTreeMap::new(), Instant::now());
            return Ok(list);
        }
        let outlook = self.outlook(&current.map);
        let (remaining, rate) = outlook.remaining(plans);
        let unchanged = self.health().handle_drains(&remaining, Instant::now());
        let status =
            |(disk, left): (DiskId, _)| outlook.drain_status(plans, disk, left, unchanged[&disk]);
        list.drains = remaining.into_iter().filter_map(status).collect();
        list.bytes_per_second = rate;
        // The plans of a restored cluster may be outdated, and its disks may have chunks that the map does not show.
        if let Err(held) = self.check_not_held("a removal") {
            let removals = list.drains.iter_mut();
            for drain in
                removals.filter(|drain| plans.goal(drain.disk, drain.server) == Goal::Remove)
            {
                drain.phase = drain.phase.min(DrainPhase::Finishing);
                drain.obstacle = Some(held.text.clone());
            }
        }
        Ok(list)
    }

    /// Removes one device that is due, if there is one.
    async fn complete_removal(&self, worker: &Worker) -> Result<()> {
        let current = self.current_plans()?;
        let Current { plans, map } = &current;
        if plans.drains.is_empty() && plans.leaving.is_empty() {
            worker.set_progress(None);
            return Ok(());
        }
        let list = blocking(|| self.retirements(&current))?;
        let total: u64 = plans.drains.values().map(|drain| drain.load.bytes).sum();
        let left: u64 = list.drains.iter().map(|drain| drain.bytes_left).sum();
        worker.set_progress((left > 0).then_some(Progress {
            done: total.saturating_sub(left),
            total: Some(total),
            unit: Unit::Bytes,
        }));
        if let Some(device) = due_removal(&map.topology, plans, &list.drains) {
            let clock = self.clock.latest();
            self.change_plans(&current, Step::Remove { device, clock })
                .await?;
            tracing::info!("removed {device} from the cluster");
            return self.update_admission();
        }
        // A dataserver that is leaving may have started with a new disk.
        let is_new = |(disk, _): (DiskId, _)| !plans.drains.contains_key(&disk);
        let mut leaving = plans.leaving.iter();
        if let Some((server, goal)) = leaving.find(|(server, _)| map.disks_of(**server).any(is_new))
        {
            let step = self
                .plan_drain(&current, Device::Server(*server), *goal)
                .await?;
            self.change_plans(&current, step).await?;
        }
        Ok(())
    }
}

/// Measures the data on each of `disks`.
fn loads(map: &ClusterMap, disks: &BTreeSet<DiskId>, sizes: &GroupSizes) -> BTreeMap<DiskId, Load> {
    let mut all: BTreeMap<DiskId, Load> = BTreeMap::new();
    for (pool, rows) in &map.rows {
        for (pg, row) in (0..).map(PgId).zip(rows) {
            for disk in row.sources().iter().filter(|disk| disks.contains(disk)) {
                let load = all.entry(*disk).or_default();
                load.share += share_of(rows.len() as u32);
                load.bytes += sizes.of(*pool, pg);
            }
        }
    }
    all
}

fn disks_in_rack(map: &ClusterMap, rack: &str) -> Result<Vec<DiskId>> {
    let servers = &map.topology.servers;
    let racks: BTreeSet<&str> = servers
        .values()
        .map(|server| server.rack.as_str())
        .collect();
    if !racks.contains(rack) {
        let labels: Vec<&str> = racks.into_iter().filter(|rack| !rack.is_empty()).collect();
        let known = if labels.is_empty() {
            "no dataserver has a rack label".to_owned()
        } else {
            format!("the racks are {}", labels.join(", "))
        };
        let text = format!("there is no rack '{}': {known}", rack.escape_debug());
        return Err(Error::new(Code::NotFound, text));
    }
    let inside = servers.iter().filter(|(_, server)| server.rack == rack);
    let disks = inside.flat_map(|(id, _)| map.disks_of(*id));
    Ok(disks.map(|(disk, _)| disk).collect())
}
