//! Handles partial failures: runs the probes, takes the reports of clients and followers, and answers for the verdict.

mod followers;
mod prober;
mod quorums;

pub(super) use followers::Redirected;
pub(crate) use followers::report_as_follower;
pub(super) use prober::probe;

use super::ClusterService;
use crate::controller::computers::Computers;
use crate::controller::faults::{FailureReport, FailureReports, Findings, Schedule, Symptom};
use crate::serve::requests::caller::Peer;
use quarry_common::Result;
use quarry_common::identity::Role;
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::sync::lock;
use quarry_common::wire::meta::faults::{Component, Fault, FaultsOp, FaultsReply, Trouble};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

/// The limit on the faults or parts in a reply.
const LISTED_MAX: usize = 32;

/// A client's failure at a disk that came up within this time may stem from its outage.
const SETTLED_AFTER: Duration = Duration::from_secs(12);

/// The leader's soft state about partial failures. Its lock is taken before that of the health.
#[derive(Default)]
pub(super) struct FaultState {
    schedule: Schedule,
    findings: Findings,
    failure_reports: FailureReports,
    computers: Computers,
    /// The followers whose latest probe from a new port has failed.
    closed_to: Vec<(ServerId, Instant)>,
}

impl ClusterService {
    fn faults(&self) -> MutexGuard<'_, FaultState> {
        lock(&self.state.faults)
    }

    pub(super) async fn faults_op(&self, peer: &Peer, op: FaultsOp) -> Result<FaultsReply> {
        match op {
            FaultsOp::Report(trouble, disks) => {
                self.handle_trouble(peer, trouble, &disks);
                Ok(FaultsReply::Avoid(
                    self.faults()
                        .findings
                        .avoided(&self.map().topology)
                        .take(LISTED_MAX)
                        .collect(),
                ))
            }
            FaultsOp::Follower(report) => self
                .handle_follower(peer, report)
                .await
                .map(|()| FaultsReply::Noted),
            FaultsOp::Status => self.list_faults(peer).map(FaultsReply::Status),
            FaultsOp::QuorumLoss(servers, racks) => {
                let loss = self.quorum_loss(&servers, &racks).await?;
                Ok(FaultsReply::QuorumLoss(loss.map(|loss| loss.text)))
            }
        }
    }

    /// Clears the probe results and failure reports of a dataserver that has restarted.
    pub(super) fn forget_faults(&self, server: ServerId) {
        let map = self.map();
        let mut faults = self.faults();
        faults.schedule.forget(server);
        faults.computers.retain(&map.topology, |id| id != server);
        faults.findings.retain(|id| id != server);
        faults
            .failure_reports
            .retain(|id| id != server, Instant::now());
        self.evict_disks(&mut faults);
    }

    /// Requests a probe round for a dataserver that a client of any release could not reach.
    pub(super) fn doubt_server(&self, server: ServerId) {
        self.faults()
            .schedule
            .handle_doubt(Component::Dataserver(server), Symptom::Fails);
    }

    /// Records that a request has arrived through a relay, for the verdict.
    pub(in crate::serve) fn handle_relayed(&self, peer: &Peer) {
        let own = self.identity.name().server_id();
        let Some(own) = own.ok().filter(|_| self.consensus.is_leader()) else {
            return;
        };
        let (report, reporter) = match peer.name.role {
            Role::Metaserver | Role::Dataserver => (
                FailureReport::ServerRelayed(own),
                format!("{} {}", peer.name.role, peer.name.id()),
            ),
            Role::User | Role::Join => (
                FailureReport::ClientRelayed(own),
                peer.connection.remote_address().ip().to_string(),
            ),
        };
        self.faults()
            .failure_reports
            .add(report, reporter, Instant::now());
    }

    fn handle_trouble(&self, peer: &Peer, trouble: Trouble, disks: &[DiskId]) {
        let map = self.map();
        let now = Instant::now();
        let mut faults = self.faults();
        let servers: Vec<ServerId> = disks
            .iter()
            .filter_map(|disk| Some(map.topology.disks.get(disk)?.server))
            .collect();
        faults.schedule.handle_hint(&servers, now);
        let report = match (trouble, servers.last()) {
            (Trouble::Unreachable, Some(server)) => FailureReport::Dataserver(*server),
            (Trouble::KeepsFailing, Some(server)) => FailureReport::WritesFail(*server),
            _ => return,
        };
        let is_strained = self.health().is_strained(now);
        if !is_strained
            && disks
                .iter()
                .all(|disk| self.health().up_for(*disk, now) >= SETTLED_AFTER)
        {
            faults.failure_reports.add(
                report,
                peer.connection.remote_address().ip().to_string(),
                now,
            );
        }
    }

    fn list_faults(&self, peer: &Peer) -> Result<Vec<Fault>> {
        let map = self.map();
        let shards = self.voters_of_shards()?;
        let is_admin = self.check_admin(peer).is_ok();
        let faults = self.faults();
        let mut all = faults.findings.faults(&map.topology);
        all.extend(faults.failure_reports.faults(is_admin));
        all.extend(faults.computers.faults(&map.topology, &shards));
        all.sort_by_key(|fault| fault.kind);
        all.truncate(LISTED_MAX);
        Ok(all)
    }
}
