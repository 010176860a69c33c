//! A dataserver's report as a difference to its previous one, so that idle workers cost the leader a counter each.

use super::workers::{DISKS_MAX, ServerReport, SyncTime, WORKERS_MAX, WorkerReport};
use crate::ids::DiskId;
use crate::wire::bounds;
use crate::wire::meta::balance::MovePace;
use serde::{Deserialize, Serialize};

/// A device for each disk, and the computer.
const USAGES_MAX: usize = DISKS_MAX + 1;

/// An error whose age is within this of the expected one is the same error.
const AGE_TOLERANCE_MS: u64 = 100;

/// The client load on a device or a computer, which disks of several dataservers may share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedUsage {
    /// Identifies the device or the computer within the cluster.
    pub key: u64,
    /// The sum of the disks' loads, in thousandths.
    pub load: u32,
    pub disks: u32,
}

impl SharedUsage {
    /// Adds other disks on the same device or computer.
    pub fn include(&mut self, other: SharedUsage) {
        self.load = self.load.saturating_add(other.load);
        self.disks = self.disks.saturating_add(other.disks);
    }
}

/// Everything that a dataserver reports in one interval.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerUpdate {
    pub number: u64,
    /// The update that this one builds on. If there is one, `report` has only the workers that have changed.
    pub base: Option<u64>,
    pub report: ServerReport,
    /// With a base, an entry for every worker: its rounds if nothing else has changed.
    #[serde(deserialize_with = "bounds::at_most::<_, _, WORKERS_MAX>")]
    pub rounds: Vec<Option<u64>>,
    #[serde(deserialize_with = "bounds::at_most::<_, _, DISKS_MAX>")]
    pub sync_times: Vec<SyncTime>,
    #[serde(deserialize_with = "bounds::at_most::<_, _, USAGES_MAX>")]
    pub usage: Vec<SharedUsage>,
    /// The digest of the down disks that the dataserver knows.
    pub down_digest: Option<u64>,
}

/// The reply to a [`ServerUpdate`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateReply {
    /// False if the leader lacks the base, and needs all workers.
    pub is_stored: bool,
    pub pace: MovePace,
    /// The disks that cannot be read, unless the dataserver knows them.
    pub down: Option<Vec<DiskId>>,
    pub down_digest: u64,
    /// The update's usage, summed over all dataservers.
    pub usage: Vec<SharedUsage>,
}

impl ServerUpdate {
    /// The whole report, given the number and the workers of the previous update. `None` unless that is the base.
    pub fn into_report(self, previous: Option<(u64, Vec<WorkerReport>)>) -> Option<ServerReport> {
        let mut report = self.report;
        let Some(base) = self.base else {
            return Some(report);
        };
        let (number, mut workers) = previous?;
        if number != base || workers.len() != self.rounds.len() {
            return None;
        }
        let mut changed = report.workers.into_iter();
        for (worker, rounds) in workers.iter_mut().zip(self.rounds) {
            match rounds {
                Some(rounds) => advance(worker, rounds, report.traffic.interval_ms),
                None => *worker = changed.next()?,
            }
        }
        report.workers = workers;
        Some(report)
    }
}

/// Updates a worker that has only finished further rounds.
fn advance(worker: &mut WorkerReport, rounds: u64, interval_ms: u64) {
    worker.rounds = rounds;
    if let Some(error) = &mut worker.last_error {
        error.ms_ago = error.ms_ago.saturating_add(interval_ms);
    }
}

/// Turns a dataserver's reports into updates.
#[derive(Debug, Default)]
pub struct UpdateEncoder {
    number: u64,
    /// The workers as the leader has them once it has stored the latest update.
    workers: Vec<WorkerReport>,
    is_stored: bool,
    down_digest: Option<u64>,
}

impl UpdateEncoder {
    /// The next update. It is complete unless the previous one was acknowledged.
    pub fn encode(
        &mut self,
        mut report: ServerReport,
        sync_times: Vec<SyncTime>,
        usage: Vec<SharedUsage>,
    ) -> ServerUpdate {
        let has_base =
            std::mem::take(&mut self.is_stored) && self.workers.len() == report.workers.len();
        let mut rounds = Vec::new();
        if has_base {
            for (known, mut worker) in self
                .workers
                .iter_mut()
                .zip(std::mem::take(&mut report.workers))
            {
                advance(known, worker.rounds, report.traffic.interval_ms);
                if let (Some(expected), Some(error)) = (&known.last_error, &mut worker.last_error)
                    && expected.ms_ago.abs_diff(error.ms_ago) <= AGE_TOLERANCE_MS
                {
                    error.ms_ago = expected.ms_ago;
                }
                let is_same = *known == worker;
                rounds.push(is_same.then_some(worker.rounds));
                if !is_same {
                    known.clone_from(&worker);
                    report.workers.push(worker);
                }
            }
        } else {
            self.workers.clone_from(&report.workers);
        }
        self.number += 1;
        ServerUpdate {
            number: self.number,
            base: has_base.then_some(self.number - 1),
            report,
            rounds,
            sync_times,
            usage,
            down_digest: self.down_digest.take(),
        }
    }

    /// Takes the reply to the latest update.
    pub fn acknowledge(&mut self, reply: &UpdateReply) {
        self.is_stored = reply.is_stored;
        self.down_digest = Some(reply.down_digest);
    }
}
