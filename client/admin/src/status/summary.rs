//! The output of `quarry status`. The text and `--json` both render this one value.

use super::state::{State, server_state, state};
use super::{ClusterReport, checks, versions};
use crate::health::{Severity, notices, problems};
use quarry_common::erasure::Scheme;
use quarry_common::ids::{DiskId, Epoch, PoolId, ServerId};
use quarry_common::map::Pool;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::health::{disks, has_reported, is_out, is_replaced, used};
use quarry_common::wire::meta::admin::PgCounts;
use quarry_common::wire::meta::servers::{ServerRole, Servers};
use quarry_common::wire::meta::{
    DiskStatus, Liveness, MetaserverStatus, RaftProgress, ServerStatus, Status as Report,
};
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;

/// The health and usage of a cluster.
#[derive(Debug, Serialize)]
pub struct Summary {
    pub cluster: String,
    pub epoch: Epoch,
    pub feature_level: FeatureLevel,
    /// True if there are no problems and this leader knows the state of every dataserver.
    pub healthy: bool,
    pub severity: Severity,
    /// The verdict as a sentence.
    pub verdict: &'static str,
    /// Problems, each with its remedy.
    pub problems: Vec<String>,
    /// Conditions that are worth knowing but put no data at risk.
    pub notices: Vec<String>,
    pub leader: ServerId,
    pub leads_for_ms: u64,
    pub metaservers: Vec<Metaserver>,
    pub servers: Vec<Server>,
    pub pools: Vec<PoolSummary>,
    pub rebuild: Rebuild,
    pub bytes: u64,
    pub files: u64,
    pub directories: u64,
    pub sessions: u64,
    pub orphans: u64,
    pub unreferenced_chunks: u64,
    pub doomed_chunks: u64,
    /// The grace period before a chunk that is pending delete is deleted.
    pub doom_grace_seconds: u64,
    /// Bytes in the trash of all reporting disks. Trash is kept for a day, or until the space is
    /// needed.
    pub trash_bytes: u64,
    pub copied_bytes: u64,
    /// The keys that other subsystems add.
    #[serde(flatten)]
    pub sections: BTreeMap<&'static str, serde_json::Value>,
    /// The lines of text that other subsystems add, each with its label.
    #[serde(skip)]
    pub section_lines: Vec<(&'static str, String)>,
}

/// A metaserver, possibly one that is only invited.
#[derive(Debug, Serialize)]
pub struct Metaserver {
    pub server: ServerId,
    pub address: String,
    pub role: Role,
    pub votes: bool,
    pub answers: bool,
    /// The metaserver's release when it was last reached.
    pub version: Option<String>,
}

/// A dataserver.
#[derive(Debug, Serialize)]
pub struct Server {
    pub server: ServerId,
    pub address: String,
    pub host: String,
    pub state: State,
    pub heard_ms_ago: Option<u64>,
    pub disks: Vec<Disk>,
    /// Bytes used on all its disks, if any has reported.
    pub used: Option<u64>,
    pub total: Option<u64>,
    /// The dataserver's release when it was last reached.
    pub version: Option<String>,
}

/// A disk.
#[derive(Debug, Serialize)]
pub struct Disk {
    pub disk: DiskId,
    pub path: String,
    pub state: State,
    pub failed: Option<String>,
    pub returns_in_ms: Option<u64>,
    /// Milliseconds until the disk is marked out, unless [`Rebuild::held_back`] is set.
    pub out_in_ms: Option<u64>,
}

/// A pool and its PG counts. Each PG is either clean or unclean, and may also be in several of the
/// other states.
#[derive(Debug, Serialize)]
pub struct PoolSummary {
    pub pool: PoolId,
    pub name: String,
    /// The scheme of an erasure pool.
    #[serde(serialize_with = "as_text")]
    pub erasure: Option<Scheme>,
    /// In an erasure pool, here and below, k fragments count as one replica and each further one as another.
    pub replicas: usize,
    pub min_members: usize,
    pub in_use: bool,
    pub pg_count: u32,
    pub clean: u32,
    pub unclean: u32,
    pub filling: u32,
    pub rebuilding: u32,
    pub crowded: u32,
    pub degraded: u32,
    pub unwritable: u32,
    /// PG counts, indexed by the minimum number of replicas that their chunks have on disks that
    /// are up.
    pub groups_by_copies: Vec<u32>,
    /// The estimated number of chunks in those PGs, if any disk has reported.
    pub chunks_by_copies: Option<Vec<u64>>,
}

fn as_text<S: Serializer>(scheme: &Option<Scheme>, serializer: S) -> Result<S::Ok, S::Error> {
    let text = scheme.map(|scheme| scheme.to_string());
    text.serialize(serializer)
}

/// The progress of running and pending rebuilds.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Rebuild {
    /// PGs with a member that is backfilling.
    pub groups: u64,
    /// The estimated number of chunks to check or copy.
    pub chunks: Option<u64>,
    pub bytes_per_second: u64,
    /// An upper estimate.
    pub seconds_left: Option<u64>,
    /// PGs with a substitute member that accepts new writes but does not backfill yet, because the
    /// down disk may return.
    pub waiting_groups: u64,
    /// Milliseconds until the first down disk is marked out and its rebuild starts.
    pub begins_in_ms: Option<u64>,
    /// Too many disks are down at once for any to be marked out automatically.
    pub held_back: bool,
    /// Why none of `groups` makes progress.
    pub stalled: Option<String>,
}

impl Summary {
    /// Summarizes the leader's report.
    pub fn of(cluster: &ClusterReport) -> Summary {
        let ClusterReport {
            report,
            metaservers,
            versions,
            ..
        } = cluster;
        let averages = Averages::of(report);
        let sections = || cluster.sections.iter();
        let health = cluster.health();
        let located = |all: Vec<String>| {
            Vec::from_iter(
                all.into_iter()
                    .map(|one| crate::health::with_hosts(one, report)),
            )
        };
        let metaservers = metaservers.iter();
        let servers = report.servers.iter();
        let pools = report.pools.iter();
        Summary {
            cluster: report.cluster.to_string(),
            epoch: report.epoch,
            feature_level: versions.level,
            healthy: health.is_healthy(),
            severity: health.verdict.severity(),
            verdict: health.verdict.sentence(),
            problems: located(problems(&health.conditions)),
            notices: located(notices(&health.conditions)),
            leader: report.leader,
            leads_for_ms: report.leads_for_ms,
            metaservers: metaservers.map(|one| metaserver(one, versions)).collect(),
            servers: servers.map(|one| server(one, versions)).collect(),
            pools: pools.map(|pool| pool_summary(pool, &averages)).collect(),
            rebuild: rebuild(report, &averages, health.stall()),
            bytes: report.bytes,
            files: report.files,
            directories: report.directories,
            sessions: report.sessions,
            orphans: report.orphans,
            unreferenced_chunks: report.unreferenced_chunks,
            doomed_chunks: report.doomed_chunks,
            doom_grace_seconds: cluster.doom_grace.as_secs(),
            trash_bytes: disks(report).map(|(_, disk)| disk.report.trash).sum(),
            copied_bytes: disks(report).map(|(_, disk)| disk.report.copied).sum(),
            sections: sections().flat_map(|one| one.json.clone()).collect(),
            section_lines: sections().flat_map(|one| one.lines.clone()).collect(),
        }
    }
}

/// A metaserver's role, as the leader sees it. The serialized names are part of the `--json` interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[allow(missing_docs, reason = "`label` describes the variants")]
pub enum Role {
    #[serde(rename = "leads")]
    Leader,
    #[serde(rename = "follows")]
    Follower,
    #[serde(rename = "catches up")]
    CatchingUp,
    /// A voter that may have lost entries, and does not vote until it has caught up.
    #[serde(rename = "catches up")]
    Rebuilding,
    #[serde(rename = "does not answer")]
    Unresponsive,
    #[serde(rename = "invited, does not answer")]
    InvitedUnresponsive,
}

impl Role {
    /// Derives the role from the leader's report.
    pub fn of(metaserver: &MetaserverStatus) -> Role {
        match (&metaserver.standing, metaserver.leads, metaserver.votes) {
            (None, _, true) => Role::Unresponsive,
            (None, _, false) => Role::InvitedUnresponsive,
            (Some(_), true, _) => Role::Leader,
            (Some(_), _, false) => Role::CatchingUp,
            (Some(RaftProgress { is_new: true, .. }), _, true) => Role::Rebuilding,
            (Some(_), false, true) => Role::Follower,
        }
    }

    /// The role in text output.
    pub fn label(self) -> &'static str {
        match self {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::CatchingUp => "catching up",
            Role::Rebuilding => "rebuilding",
            Role::Unresponsive => "not responding",
            Role::InvitedUnresponsive => "invited, not responding",
        }
    }
}

fn metaserver(one: &MetaserverStatus, versions: &Servers) -> Metaserver {
    Metaserver {
        server: one.id,
        address: one.address.clone(),
        role: Role::of(one),
        votes: one.votes,
        answers: one.standing.is_some(),
        version: versions::version(versions, ServerRole::Metaserver, one.id),
    }
}

fn server(server: &ServerStatus, versions: &Servers) -> Server {
    let known = server.disks.iter().any(has_reported);
    let current = || {
        server
            .disks
            .iter()
            .filter(|disk| !is_replaced(server, disk))
    };
    let sum = |of: fn(&DiskStatus) -> u64| known.then(|| current().map(of).sum());
    let disk = |disk: &DiskStatus| Disk {
        disk: disk.disk,
        path: disk.report.path.clone(),
        state: if is_replaced(server, disk) {
            State::Replaced
        } else {
            state(disk.serves, is_out(disk))
        },
        failed: disk.report.failed.clone(),
        returns_in_ms: disk.returns_in_ms,
        out_in_ms: disk.out_in_ms,
    };
    Server {
        server: server.server,
        address: server.address.clone(),
        host: server.host.clone(),
        state: server_state(server),
        heard_ms_ago: server.heard_ms_ago,
        disks: server.disks.iter().map(disk).collect(),
        used: sum(used),
        total: sum(|disk| disk.report.total),
        version: versions::version(versions, ServerRole::Dataserver, server.server),
    }
}

fn pool_summary((id, pool, counts): &(PoolId, Pool, PgCounts), averages: &Averages) -> PoolSummary {
    let replicas = pool.redundancy.copies();
    let groups = &counts.copies[..=replicas];
    let chunks = groups
        .iter()
        .map(|groups| averages.chunks_of((*groups).into()));
    PoolSummary {
        pool: *id,
        name: pool.name.clone(),
        erasure: pool.redundancy.scheme(),
        replicas,
        min_members: pool.redundancy.min_members(),
        in_use: pool.in_use,
        pg_count: pool.pg_count,
        clean: counts.clean,
        unclean: pool.pg_count.saturating_sub(counts.clean),
        filling: counts.filling,
        rebuilding: counts.rebuilding,
        crowded: counts.crowded,
        degraded: counts.degraded,
        unwritable: counts.unwritable,
        groups_by_copies: groups.to_vec(),
        chunks_by_copies: chunks.collect(),
    }
}

fn rebuild(report: &Report, averages: &Averages, stall: Option<&str>) -> Rebuild {
    let of = |count: fn(&PgCounts) -> u32| -> u64 {
        let pools = report.pools.iter();
        pools.map(|(.., counts)| u64::from(count(counts))).sum()
    };
    let groups = of(|counts| counts.rebuilding);
    let rate = stall.map_or_else(|| checks::copy_rate(report), |_| 0);
    // A pool that is not in use has no chunks.
    let in_use = report.pools.iter().any(|(_, pool, _)| pool.in_use);
    // No estimate is possible while some chunks have no replica to copy from.
    let is_whole = of(|counts| counts.copies[0]) == 0;
    let held_back = in_use && report.none_goes_out;
    let left = averages.bytes_of(groups).filter(|_| is_whole && !held_back);
    let out_in = disks(report).filter_map(|(_, disk)| disk.out_in_ms);
    Rebuild {
        groups,
        chunks: averages.chunks_of(groups),
        bytes_per_second: rate,
        seconds_left: left.and_then(|left| left.checked_div(rate)),
        waiting_groups: of(|counts| counts.filling).saturating_sub(groups),
        begins_in_ms: out_in.min().filter(|_| in_use && !report.none_goes_out),
        held_back,
        stalled: stall.map(str::to_owned),
    }
}

/// Estimates chunks and bytes from PG counts. The metaserver has no per-PG totals, so every PG is
/// assumed to be of average size.
struct Averages {
    chunks: u64,
    bytes: u64,
    /// The number of PG memberships on disks that are up.
    positions: u64,
}

impl Averages {
    fn of(report: &Report) -> Averages {
        let up = || disks(report).filter(|(_, disk)| disk.serves == Liveness::Up);
        let pool = report.pools.first();
        let replicas = pool.map_or(1, |(_, pool, _)| pool.redundancy.members() as u64);
        Averages {
            chunks: up().map(|(_, disk)| disk.report.chunks).sum(),
            bytes: report.bytes.saturating_mul(replicas),
            positions: up().map(|(_, disk)| u64::from(disk.groups)).sum(),
        }
    }

    /// Returns `None` while no disk is up to base an estimate on.
    fn share(&self, groups: u64, all: u64) -> Option<u64> {
        let product = u128::from(groups) * u128::from(all);
        let share = product.checked_div(u128::from(self.positions))?;
        Some(u64::try_from(share).unwrap_or(u64::MAX))
    }

    fn chunks_of(&self, groups: u64) -> Option<u64> {
        self.share(groups, self.chunks)
    }

    fn bytes_of(&self, groups: u64) -> Option<u64> {
        self.share(groups, self.bytes)
    }
}
