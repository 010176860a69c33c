//! States the health of a cluster in one sentence.

use quarry_common::wire::health::{Shortfall, disks, is_out, lacks_replicas};
use quarry_common::wire::meta::Status;
use serde::Serialize;

/// How urgent a condition is. The discriminants are the values of a metric.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Nothing is wrong.
    #[default]
    Ok,
    /// Worth knowing, but no data is at risk.
    Notice,
    /// Everything works, but an operator should act.
    Warning,
    /// An outage or a loss has happened or is near.
    Critical,
}

impl Severity {
    /// The severity's name in text, JSON and the metrics.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Ok => "ok",
            Severity::Notice => "notice",
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

/// The state of a cluster as a whole. If several hold, the last one in this list is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// There is nothing to report.
    Healthy,
    /// There are only notices.
    Notice,
    /// The leader has not heard from every dataserver yet.
    NewLeader,
    /// There is a problem that no other verdict describes.
    Problem,
    /// There are several problems that no other verdict describes.
    SeveralProblems,
    /// Replicas are missing.
    UnderReplicated,
    /// Replicas are missing, and a rebuild is running.
    Rebuilding,
    /// A metaserver cannot write its audit log.
    Unaudited,
    /// Some data is on its last replica, or too many disks are down to rebuild them.
    AtRisk,
    /// A pool has no space for writes, or almost none.
    Full,
    /// Writes or probes fail although the disks are up.
    WritesFail,
    /// Some placement groups accept no writes.
    Unwritable,
    /// Some data is only on disks that are down or have bad replicas.
    MaybeUnreadable,
    /// The good replicas of some data are all on disks that are down.
    Unreadable,
    /// A shard other than shard 0 has no leader.
    ShardDown,
    /// Some data has no good replica.
    DataLost,
    /// No dataserver has registered, which explains every problem with data.
    NoDataservers,
    /// The leader does not give its status.
    Unknown,
    /// No metaserver leads.
    NoLeader,
}

impl Verdict {
    /// Combines the verdicts that single conditions imply with the state of the data.
    pub fn of(status: &Status, implied: &[Verdict]) -> Verdict {
        let pools = || status.pools.iter();
        let problems = implied.iter().filter(|one| **one >= Verdict::Problem);
        let is_lacking = lacks_replicas(status);
        let is_rebuilding = pools().any(|(.., counts)| counts.rebuilding > 0);
        let is_unwritable = pools().any(|(.., counts)| counts.unwritable > 0);
        let is_unreadable =
            pools().any(|(_, pool, counts)| Shortfall::of(pool, counts).unavailable > 0);
        let is_lost = disks(status).any(|(_, disk)| !is_out(disk) && disk.report.lost > 0);
        let found = [
            (problems.count() > 1).then_some(Verdict::SeveralProblems),
            is_lacking.then_some(Verdict::UnderReplicated),
            (is_lacking && is_rebuilding).then_some(Verdict::Rebuilding),
            is_unwritable.then_some(Verdict::Unwritable),
            is_unreadable.then_some(Verdict::Unreadable),
            is_lost.then_some(Verdict::DataLost),
            status.servers.is_empty().then_some(Verdict::NoDataservers),
        ];
        let worst = found.iter().flatten().chain(implied).max();
        worst.copied().unwrap_or(Verdict::Healthy)
    }

    /// How urgent it is.
    pub fn severity(self) -> Severity {
        match self {
            Verdict::Healthy => Severity::Ok,
            Verdict::Notice | Verdict::NewLeader => Severity::Notice,
            Verdict::Problem
            | Verdict::SeveralProblems
            | Verdict::UnderReplicated
            | Verdict::Rebuilding
            | Verdict::Unknown => Severity::Warning,
            Verdict::AtRisk
            | Verdict::Unaudited
            | Verdict::Full
            | Verdict::ShardDown
            | Verdict::NoDataservers
            | Verdict::WritesFail
            | Verdict::Unwritable
            | Verdict::MaybeUnreadable
            | Verdict::Unreadable
            | Verdict::DataLost
            | Verdict::NoLeader => Severity::Critical,
        }
    }

    /// The headline for people.
    pub fn sentence(self) -> &'static str {
        match self {
            Verdict::Healthy | Verdict::Notice => "The cluster is healthy.",
            Verdict::NewLeader => "A new leader is waiting for the dataservers to report.",
            Verdict::Problem => "The cluster is running, but one problem needs attention.",
            Verdict::SeveralProblems => {
                "The cluster is running, but several problems need attention."
            }
            Verdict::UnderReplicated => {
                "All data is readable, but some of it has fewer replicas than it should."
            }
            Verdict::Rebuilding => "All data is readable, and missing replicas are being rebuilt.",
            Verdict::Unaudited => "The audit log cannot be written, so records may be lost.",
            Verdict::AtRisk => "All data is readable, but further failures could lose some of it.",
            Verdict::Full => "Writes fail, or soon will, because the disks are full.",
            Verdict::ShardDown => "Some files cannot be opened, because their shard has no leader.",
            Verdict::WritesFail => "Some writes fail, although their servers are running.",
            Verdict::Unwritable => "Some writes fail or wait, because too few disks are up.",
            Verdict::MaybeUnreadable => {
                "Some data may be unreadable, because disks are down and others have bad replicas."
            }
            Verdict::Unreadable => {
                "Some data cannot be read, because all of its replicas, or too many of its fragments, are down or bad."
            }
            Verdict::DataLost => {
                "Some data is damaged or missing on every disk that should have it."
            }
            Verdict::NoDataservers => {
                "The cluster has no dataservers yet, so it cannot store files."
            }
            Verdict::Unknown => {
                "The cluster's health is unknown, because its status cannot be fetched."
            }
            Verdict::NoLeader => "The cluster has no leader, so files cannot be opened or changed.",
        }
    }
}
