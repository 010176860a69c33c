//! Collects the servers' reports on their background work. The leader keeps the latest one of each server in memory.

use super::forecast::Forecast;
use super::users::UserLoads;
use crate::serve::ShardService;
use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::encryption::Encryption;
use quarry_common::identity::{PeerName, Role};
use quarry_common::ids::ServerId;
use quarry_common::limits::PATH_LEN_MAX;
use quarry_common::net::MetaCall;
use quarry_common::sync::lock;
use quarry_common::wire::meta::servers::ServerRole;
use quarry_common::wire::meta::workers::{
    ClusterActivity, REPORT_EVERY, ServerReport, ServerUpdate, ServerWorkers, SharedUsage,
    TEXT_LEN_MAX, Traffic, UpdateReply, WorkerReport, WorkersOp, WorkersReply, millis,
};
use quarry_common::wire::meta::{AdminOp, MetaBody};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::map_state::balance;
use quarry_metaserver_store::blocking;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

/// A page ends with the server that brings it to this many workers. With the longest texts it still fits a message.
const PAGE_WORKERS: usize = 1_024;

/// A server whose report is older than this no longer counts as busy.
const BUSY_FOR: Duration = Duration::from_secs(10);

/// The traffic in a report counts for this long, so that one late report leaves no gap.
const TRAFFIC_FOR: Duration = Duration::from_secs(5);

type Key = (ServerRole, ServerId);

/// The latest report of each server.
#[derive(Default)]
pub(in crate::serve::cluster) struct Reports {
    servers: BTreeMap<Key, (Instant, ServerReport)>,
    directories: BTreeMap<Key, Vec<(String, Encryption)>>,
    /// Computed once per interval, because it visits every disk.
    activity: ClusterActivity,
    down_digest: u64,
    /// The number of the update from which each dataserver's report stems.
    updates: BTreeMap<ServerId, u64>,
    /// Each dataserver's use of each device and computer.
    usage: BTreeMap<(u64, ServerId), (Instant, SharedUsage)>,
    moves: Forecast,
    user_loads: UserLoads,
}

impl Reports {
    fn set_activity(&mut self, activity: ClusterActivity) {
        if activity.pace != self.activity.pace {
            self.moves = Forecast::default();
        }
        self.down_digest = BuildHasherDefault::<DefaultHasher>::new().hash_one(&activity.down);
        self.activity = activity;
    }

    fn handle_update(
        &mut self,
        server: ServerId,
        mut update: ServerUpdate,
        now: Instant,
    ) -> UpdateReply {
        let mut usage = std::mem::take(&mut update.usage);
        for total in &mut usage {
            self.usage.insert((total.key, server), (now, *total));
            let sharers = (total.key, ServerId(0))..=(total.key, ServerId(u32::MAX));
            for ((_, other), (_, part)) in self.usage.range(sharers) {
                if *other != server {
                    total.include(*part);
                }
            }
        }
        let knows_down = update.down_digest == Some(self.down_digest);
        let key = (ServerRole::Dataserver, server);
        let workers = self.servers.remove(&key).map(|(_, report)| report.workers);
        let number = self.updates.insert(server, update.number);
        let report = update.into_report(number.zip(workers));
        let is_stored = report.is_some();
        self.servers
            .extend(report.map(|report| (key, (now, report))));
        UpdateReply {
            is_stored,
            pace: self.activity.pace,
            down: (!knows_down).then(|| self.activity.down.clone()),
            down_digest: self.down_digest,
            usage,
        }
    }

    fn current_traffic(&self) -> Vec<Traffic> {
        let reports = self.servers.values();
        let current = reports.filter(|(at, _)| at.elapsed() < TRAFFIC_FOR);
        current.map(|(_, report)| report.traffic.clone()).collect()
    }

    fn page(&self, after: Option<Key>, now: Instant) -> WorkersReply {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut rest = self.servers.range((from, Bound::Unbounded));
        let mut servers = Vec::new();
        let mut workers = 0;
        while workers < PAGE_WORKERS
            && let Some(((role, id), (at, report))) = rest.next()
        {
            workers += report.workers.len().max(1);
            servers.push(ServerWorkers {
                role: *role,
                id: *id,
                reported_ms_ago: millis(now.saturating_duration_since(*at)),
                report: report.clone(),
            });
        }
        let more = rest.next().is_some();
        WorkersReply::Page { servers, more }
    }
}

/// Sends this metaserver's report to the leader, or tidies the reports if it leads. Runs until it is dropped.
pub(crate) async fn report_workers(service: Arc<ShardService>, paths: Vec<PathBuf>) {
    let Some(service) = service.cluster() else {
        return;
    };
    loop {
        tokio::time::sleep(REPORT_EVERY).await;
        let examine = |path: &PathBuf| (path.display().to_string(), Encryption::of(path));
        let directories = blocking(|| paths.iter().map(examine).collect());
        if service.is_serving() {
            let own = key_of(service.identity.name()).map(|key| (key, directories));
            service.reports().directories.extend(own);
            service.refresh_reports();
            let traffic = service.reports().current_traffic();
            service.sample_load(&traffic);
        } else {
            service.forget_load();
            *service.reports() = Reports::default();
            let mut ops = vec![
                WorkersOp::Report(service.own_report()),
                WorkersOp::Directories(directories),
            ];
            let loads = service.own_user_loads();
            if !loads.is_empty() {
                ops.push(WorkersOp::UserLoads(loads));
            }
            for op in ops {
                if let Err(error) = service.report_to_leader(op).await {
                    tracing::debug!(%error, "cannot report to the leader");
                }
            }
        }
    }
}

impl ClusterService {
    fn reports(&self) -> MutexGuard<'_, Reports> {
        lock(&self.state.worker_reports)
    }

    fn own_report(&self) -> ServerReport {
        let mut workers = self.workers.reports();
        let mut refusals = self.refusals().report();
        for replica in self.other_replicas() {
            let more = replica.refusals().report();
            refusals.count += more.count;
            refusals.last_ms_ago = refusals
                .last_ms_ago
                .into_iter()
                .chain(more.last_ms_ago)
                .min();
            workers.extend(replica.workers.reports().into_iter().map(|mut worker| {
                worker.name = format!("{} (shard {})", worker.name, replica.shard());
                worker
            }));
        }
        ServerReport {
            workers,
            has_clients: false,
            refusals,
            traffic: Traffic::default(),
        }
    }

    async fn report_to_leader(&self, op: WorkersOp) -> Result<()> {
        let own = self.identity.name().server_id()?;
        let Some(leader) = self.consensus.leader().filter(|leader| leader.id != own) else {
            return Ok(());
        };
        let name = PeerName::metaserver(self.identity.name().cluster, leader.id);
        let peer = self.dial.get(&name, &leader.address).await?;
        let op = AdminOp::Workers(op);
        let call = MetaCall::of(MetaBody::Admin(op));
        call.send(&peer, REPORT_EVERY).await?.result.map(drop)
    }

    /// Forgets servers that have left the cluster, and recomputes the activity.
    fn refresh_reports(&self) {
        let map = self.map();
        let members = self.consensus.members();
        let down = {
            let mut health = self.health();
            health.compare_speeds(&map);
            health.unreadable_disks(&map)
        };
        let groups_to_move = self.groups_to_move().unwrap_or(0);
        let stored_pace = balance::pace(&*self.kv);
        let mut reports = self.reports();
        let pace = stored_pace.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the pace of moves");
            reports.activity.pace
        });
        reports.servers.retain(|(role, id), _| match role {
            ServerRole::Metaserver => members.iter().any(|member| member.id == *id),
            ServerRole::Dataserver => map.topology.servers.contains_key(id),
        });
        let servers = reports.servers.iter();
        let busy =
            servers.filter(|(_, (at, report))| report.has_clients && at.elapsed() < BUSY_FOR);
        let busy = busy.map(|((_, id), _)| *id).collect();
        reports.set_activity(ClusterActivity { busy, down, pace });
        reports
            .updates
            .retain(|id, _| map.topology.servers.contains_key(id));
        reports.usage.retain(|_, (at, _)| at.elapsed() < BUSY_FOR);
        reports
            .user_loads
            .retain(|_, (at, _)| at.elapsed() < TRAFFIC_FOR);
        reports.moves.observe(groups_to_move, Instant::now());
    }

    /// The placement groups that are moving or waiting to move.
    fn groups_to_move(&self) -> Option<u64> {
        let mut workers = self.workers.reports().into_iter();
        let progress = workers.find(|worker| worker.name == "balance")?.progress?;
        progress.total?.checked_sub(progress.done)
    }

    /// The directories that a server has reported.
    pub(in crate::serve::cluster) fn directories_of(
        &self,
        server: Key,
    ) -> Option<Vec<(String, Encryption)>> {
        self.reports().directories.get(&server).cloned()
    }

    /// Answers a request about background work.
    pub(in crate::serve::cluster) fn workers_op(
        &self,
        peer: &Peer,
        op: WorkersOp,
    ) -> Result<WorkersReply> {
        let now = Instant::now();
        match op {
            WorkersOp::Report(report) => {
                let key = key_of(&peer.name)?;
                check_texts(&report)?;
                let mut reports = self.reports();
                reports.servers.insert(key, (now, report));
                Ok(WorkersReply::Noted(reports.activity.clone()))
            }
            WorkersOp::Update(update) => {
                let server = peer.dataserver()?;
                let map = self.map();
                check_texts(&update.report)?;
                self.health()
                    .handle_sync_times(&map, server, &update.sync_times);
                Ok(WorkersReply::Updated(
                    self.reports().handle_update(server, *update, now),
                ))
            }
            WorkersOp::Identify(names) => {
                peer.dataserver()?;
                self.identify(&names).map(WorkersReply::Identified)
            }
            WorkersOp::UserLoads(loads) => {
                let key = key_of(&peer.name)?;
                self.reports().user_loads.insert(key, (now, loads));
                Ok(WorkersReply::Noted(ClusterActivity::default()))
            }
            WorkersOp::BusiestUsers => {
                let mut loads = self.reports().user_loads.clone();
                loads.insert(key_of(self.identity.name())?, (now, self.own_user_loads()));
                self.busiest_users(peer, loads)
                    .map(WorkersReply::BusiestUsers)
            }
            WorkersOp::MovesEnd => {
                peer.user()?;
                Ok(WorkersReply::SecondsLeft(
                    self.reports().moves.seconds_left(now),
                ))
            }
            WorkersOp::SyncTimes(times) => {
                let server = peer.dataserver()?;
                let map = self.map();
                self.health().handle_sync_times(&map, server, &times);
                // Dataservers take the activity only from the reply to a report.
                Ok(WorkersReply::Noted(ClusterActivity::default()))
            }
            WorkersOp::Directories(directories) => {
                if directories
                    .iter()
                    .any(|(path, _)| path.len() > PATH_LEN_MAX)
                {
                    return Err(Error::malformed("the path of a directory is too long"));
                }
                let mut reports = self.reports();
                reports.directories.insert(key_of(&peer.name)?, directories);
                Ok(WorkersReply::Noted(ClusterActivity::default()))
            }
            WorkersOp::Encryption => {
                peer.user()?;
                self.encryption().map(WorkersReply::Encryption)
            }
            WorkersOp::SlowDisks => {
                peer.user()?;
                Ok(WorkersReply::SlowDisks(self.health().slow_disks()))
            }
            WorkersOp::List { after } => {
                peer.user()?;
                let own = (ServerRole::Metaserver, self.identity.name().server_id()?);
                let report = self.own_report();
                let mut reports = self.reports();
                reports.servers.insert(own, (now, report));
                Ok(reports.page(after, now))
            }
        }
    }
}

fn key_of(name: &PeerName) -> Result<Key> {
    match name.role {
        Role::Metaserver => Ok((ServerRole::Metaserver, name.server_id()?)),
        Role::Dataserver => Ok((ServerRole::Dataserver, name.server_id()?)),
        Role::User | Role::Join => Err(Error::new(
            Code::WrongRole,
            format!("{name} may not act as a server"),
        )),
    }
}

fn check_texts(report: &ServerReport) -> Result<()> {
    if report.workers.iter().any(has_long_text) {
        let text = format!("a worker's name or error exceeds {TEXT_LEN_MAX} bytes");
        return Err(Error::malformed(text));
    }
    Ok(())
}

fn has_long_text(worker: &WorkerReport) -> bool {
    let error = worker.last_error.as_ref();
    worker.name.len() > TEXT_LEN_MAX || error.is_some_and(|error| error.text.len() > TEXT_LEN_MAX)
}

impl ShardService {
    /// Whether any dataserver has served clients lately. Only the leader of shard 0 knows.
    pub(in crate::serve) fn cluster_has_clients(&self) -> bool {
        let Some(state) = &self.cluster else {
            return false;
        };
        let reports = lock(&state.worker_reports);
        let mut all = reports.servers.values();
        all.any(|(at, report)| report.has_clients && at.elapsed() < BUSY_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::codec::encode;
    use quarry_common::ids::DiskId;
    use quarry_common::wire::meta::workers::UpdateEncoder;
    use quarry_common::worker::{Pace, Workers};

    #[test]
    fn updates_carry_only_changes_and_give_the_whole_report() {
        let (workers, server) = (Workers::default(), ServerId(1));
        let register = |n| {
            workers.register_for_disk("garbage collection", DiskId(n), Pace::Every(REPORT_EVERY))
        };
        let registered: Vec<_> = (0..72).map(register).collect();
        let (mut reports, mut encoder) = (Reports::default(), UpdateEncoder::default());
        let mut exchange = |reports: &mut Reports| {
            let report = ServerReport {
                workers: workers.reports(),
                ..ServerReport::default()
            };
            let update = encoder.encode(report.clone(), Vec::new(), Vec::new());
            let sent = encode(&update).len();
            let reply = reports.handle_update(server, update, Instant::now());
            encoder.acknowledge(&reply);
            let stored = reports.servers.values().next().map(|(_, stored)| stored);
            assert_eq!(stored, reply.is_stored.then_some(&report));
            (sent + encode(&reply).len(), reply)
        };
        let with_down = |count| ClusterActivity {
            down: (0..count).map(DiskId).collect(),
            ..ClusterActivity::default()
        };
        reports.set_activity(with_down(480));
        assert!(exchange(&mut reports).0 > 3_000);
        registered.iter().for_each(|worker| worker.record(Ok(())));
        registered[7].set_pace(Pace::OnDemand);
        let (len, reply) = exchange(&mut reports);
        assert!(reply.is_stored && len < 250, "{len}");
        reports.set_activity(with_down(1));
        assert_eq!(exchange(&mut reports).1.down, Some(vec![DiskId(0)]));
        let mut new_leader = Reports::default();
        assert!(!exchange(&mut new_leader).1.is_stored);
        assert!(exchange(&mut new_leader).1.is_stored);
    }

    #[test]
    fn the_usage_of_a_device_is_summed_over_its_dataservers() {
        let mut reports = Reports::default();
        for (server, key, load, expected) in [
            (1, 7, 100, (100, 1)),
            (2, 7, 50, (150, 2)),
            (3, 8, 10, (10, 1)),
            (1, 7, 0, (50, 2)),
        ] {
            let usage = vec![SharedUsage {
                key,
                load,
                disks: 1,
            }];
            let update =
                UpdateEncoder::default().encode(ServerReport::default(), Vec::new(), usage);
            let total = reports
                .handle_update(ServerId(server), update, Instant::now())
                .usage[0];
            assert_eq!((total.load, total.disks), expected);
        }
    }

    #[test]
    fn pages_list_every_server_once() {
        let workers = Workers::default();
        let register = |_| workers.register("test", Pace::OnDemand);
        let _registered: Vec<_> = (0..PAGE_WORKERS / 2).map(register).collect();
        let report = ServerReport {
            workers: workers.reports(),
            ..ServerReport::default()
        };
        let (mut reports, now) = (Reports::default(), Instant::now());
        for id in 1..=5 {
            let key = (ServerRole::Dataserver, ServerId(id));
            reports.servers.insert(key, (now, report.clone()));
        }
        let (mut pages, mut after) = (Vec::new(), None);
        while let WorkersReply::Page { servers, more } = reports.page(after, now) {
            after = servers.last().map(|server| (server.role, server.id));
            pages.push(Vec::from_iter(servers.iter().map(|server| server.id.0)));
            if !more {
                break;
            }
        }
        assert_eq!(pages, [vec![1, 2], vec![3, 4], vec![5]]);
    }
}
