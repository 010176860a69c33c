//! Collects the servers' reports on their background work. The leader keeps the latest one of each server in memory.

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
    ClusterActivity, REPORT_EVERY, ServerReport, ServerWorkers, TEXT_LEN_MAX, Traffic,
    WorkerReport, WorkersOp, WorkersReply, millis,
};
use quarry_common::wire::meta::{AdminOp, MetaBody};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::map_state::balance;
use quarry_metaserver_store::blocking;
use std::collections::BTreeMap;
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
}

impl Reports {
    fn current_traffic(&self) -> Vec<Traffic> {
        let reports = self.servers.values();
        let current = reports.filter(|(at, _)| at.elapsed() < TRAFFIC_FOR);
        current.map(|(_, report)| report.traffic.clone()).collect()
    }

    fn page(&self, after: Option<Key>, now: Instant) -> WorkersReply {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut rest = self.servers.range((from, Bound::Unbounded));
        let (mut servers, mut workers) = (Vec::new(), 0);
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
            for op in [
                WorkersOp::Report(service.own_report()),
                WorkersOp::Directories(directories),
            ] {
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
        for replica in self.other_replicas() {
            workers.extend(replica.workers.reports().into_iter().map(|mut worker| {
                worker.name = format!("{} (shard {})", worker.name, replica.shard());
                worker
            }));
        }
        ServerReport {
            workers,
            has_clients: false,
            refusals: self.refusals().report(),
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
        let (map, members) = (self.map(), self.consensus.members());
        let down = {
            let mut health = self.health();
            health.compare_speeds(&map);
            let disks = map.topology.disks.iter();
            let down = disks.filter(|(id, disk)| !health.is_read(**id, disk));
            down.map(|(id, _)| *id).collect()
        };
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
        reports.activity = ClusterActivity { busy, down, pace };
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
                if report.workers.iter().any(has_long_text) {
                    let text = format!("a worker's name or error exceeds {TEXT_LEN_MAX} bytes");
                    return Err(Error::malformed(text));
                }
                let mut reports = self.reports();
                reports.servers.insert(key, (now, report));
                Ok(WorkersReply::Noted(reports.activity.clone()))
            }
            WorkersOp::SyncTimes(times) => {
                let (server, map) = (peer.dataserver()?, self.map());
                self.health().handle_sync_times(&map, server, &times);
                Ok(WorkersReply::Noted(self.reports().activity.clone()))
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
                Ok(WorkersReply::Noted(reports.activity.clone()))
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
    use quarry_common::worker::{Pace, Workers};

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
