//! Derives the problems, notices and figures of `quarry status`. The text and `--json` both render
//! this one value.

use super::{ClusterReport, versions};
use crate::commands::disk::{available, disks, is_replaced, used};
use crate::output::format::{counted, grouped, human};
use quarry_common::erasure::Scheme;
use quarry_common::ids::{DiskId, Epoch, PoolId, ServerId};
use quarry_common::limits::{CLIENT_FREE_PERCENT, FREED_AFTER};
use quarry_common::map::{DiskState, Pool};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::admin::PgCounts;
use quarry_common::wire::meta::servers::{ServerRole, Servers};
use quarry_common::wire::meta::{
    DiskStatus, Liveness, MetaserverStatus, RaftProgress, ServerStatus, Status as Report,
};
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;

/// Disk usage, in per cent, from which a disk is reported as a problem.
const NEARLY_FULL: u64 = 90;

/// The health and usage of a cluster.
#[derive(Debug, Serialize)]
pub struct Summary {
    pub cluster: String,
    pub epoch: Epoch,
    pub feature_level: FeatureLevel,
    /// True if there are no problems and this leader knows the state of every dataserver.
    pub healthy: bool,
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
    /// Their lines of text, each with its label.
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
    /// Its release when it was last reached.
    pub version: Option<String>,
}

/// The state of a server or a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Up,
    /// The leader was elected too recently to know.
    Unknown,
    Down,
    /// Down for so long that its data is being, or has been, rebuilt elsewhere.
    Out,
    /// A disk that another disk has replaced.
    Replaced,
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
    /// Its release when it was last reached.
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
        let mut problems = problems(cluster);
        problems.extend(sections().flat_map(|section| section.problems.clone()));
        let mut notices = notices(report);
        notices.extend(sections().flat_map(|section| section.notes.clone()));
        notices.extend(versions::notice(versions));
        let (metaservers, servers) = (metaservers.iter(), report.servers.iter());
        let pools = report.pools.iter();
        Summary {
            cluster: report.cluster.to_string(),
            epoch: report.epoch,
            feature_level: versions.level,
            healthy: problems.is_empty() && not_heard_yet(report) == 0,
            problems,
            notices,
            leader: report.leader,
            leads_for_ms: report.leads_for_ms,
            metaservers: metaservers.map(|one| metaserver(one, versions)).collect(),
            servers: servers.map(|one| server(one, versions)).collect(),
            pools: pools.map(|pool| pool_summary(pool, &averages)).collect(),
            rebuild: rebuild(report, &averages),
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
    // A disk that has not reported yet has a capacity of zero.
    let known = server.disks.iter().any(|disk| disk.report.total > 0);
    let sum = |of: fn(&DiskStatus) -> u64| known.then(|| server.disks.iter().map(of).sum());
    let disk = |disk: &DiskStatus| Disk {
        disk: disk.disk,
        path: disk.report.path.clone(),
        state: match is_replaced(server, disk) {
            true => State::Replaced,
            false => state(disk.serves, is_out(disk)),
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
        used: sum(|disk| used(disk).0),
        total: sum(|disk| disk.report.total),
        version: versions::version(versions, ServerRole::Dataserver, server.server),
    }
}

fn is_out(disk: &DiskStatus) -> bool {
    disk.state == DiskState::Out
}

fn server_state(server: &ServerStatus) -> State {
    let is_out = !server.disks.is_empty() && server.disks.iter().all(is_out);
    state(server.serves, is_out)
}

fn state(serves: Liveness, is_out: bool) -> State {
    match (serves, is_out) {
        (Liveness::Up, _) => State::Up,
        (Liveness::Unknown | Liveness::Down, true) => State::Out,
        (Liveness::Unknown, false) => State::Unknown,
        (Liveness::Down, false) => State::Down,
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

fn rebuild(report: &Report, averages: &Averages) -> Rebuild {
    let of = |count: fn(&PgCounts) -> u32| -> u64 {
        let pools = report.pools.iter();
        pools.map(|(.., counts)| u64::from(count(counts))).sum()
    };
    let groups = of(|counts| counts.rebuilding);
    let rate = disks(report).map(|(_, disk)| disk.copies_per_second).sum();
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
    }
}

/// Lists the problems, each with its remedy.
fn problems(cluster: &ClusterReport) -> Vec<String> {
    let ClusterReport {
        report,
        metaservers,
        warnings,
        ..
    } = cluster;
    let mut found = Vec::new();
    for one in metaservers {
        if one.votes && one.standing.is_none() {
            found.push(format!(
                "metaserver {} ({}) is not responding: start it, or check its log",
                one.id, one.address
            ));
        }
    }
    found.extend(warnings.iter().cloned());
    if report.servers.is_empty() {
        // This explains every PG problem, so omit those.
        found.push(
            "no dataserver has registered: start them with 'quarry dataserver run'".to_owned(),
        );
        return found;
    }
    let pools = report.pools.iter();
    let chunk_len = pools.map(|(_, pool, _)| u64::from(pool.chunk_len_max));
    let chunk_len = chunk_len.max().unwrap_or(0);
    for server in &report.servers {
        let mut sections = cluster.sections.iter();
        let is_planned = sections.any(|section| section.has_maintenance_of(server.server));
        if server_state(server) == State::Down && !is_planned {
            found.push(format!(
                "dataserver {} is down, {}: start it, or check its log",
                named(server),
                heard(server)
            ));
        }
    }
    // Disks that are out are being, or have been, rebuilt. The PG counts cover them.
    for (server, disk) in disks(report).filter(|(_, disk)| !is_out(disk)) {
        let name = disk_named(server, disk);
        let is_up = disk.serves == Liveness::Up;
        if let Some(why) = &disk.report.failed {
            found.push(format!("{name} has failed: {why}"));
        } else if let Some(ms) = disk.returns_in_ms {
            found.push(format!(
                "{name} is flapping (it went down repeatedly) and will rejoin in {} s: check the server's log",
                ms.div_ceil(1000)
            ));
        } else if disk.serves == Liveness::Down && server.serves == Liveness::Up {
            found.push(format!(
                "{name} is down although its server is up: check the server's log"
            ));
        } else if let Some(available) = is_up
            .then(|| available(disk))
            .filter(|available| *available < chunk_len)
        {
            found.push(format!(
                "{name} is full: {} available for files ({CLIENT_FREE_PERCENT}% is reserved for \
                 repair), less than one {} chunk: add disks, or remove files that are in no \
                 snapshot (their space is freed within about {} minutes)",
                human(available),
                human(chunk_len),
                FREED_AFTER.as_secs() / 60
            ));
        } else if is_up && used(disk).1 >= NEARLY_FULL {
            found.push(format!(
                "{name} is {}% full: add disks or remove files",
                used(disk).1
            ));
        }
        if disk.report.lost > 0 {
            found.push(format!(
                "{name} is missing {} chunks that no other disk has: its server's log lists them; \
                 restore the affected files from a backup",
                disk.report.lost
            ));
        }
    }
    for (id, pool, counts) in &report.pools {
        let groups = |count: u32, what: &str| {
            let all = u64::from(pool.pg_count);
            format!(
                "pool {id} '{}': {} of {} PGs {what}",
                pool.name,
                grouped(count.into()),
                grouped(all)
            )
        };
        if let Some(scheme) = pool.redundancy.scheme() {
            let problems = fragment_problems(scheme, counts).into_iter();
            let problems = problems.filter(|(count, _)| pool.in_use && *count > 0);
            found.extend(problems.map(|(count, what)| groups(count, &what)));
            continue;
        }
        if counts.unwritable > 0 {
            found.push(groups(
                counts.unwritable,
                "accept no writes: too few of their disks are up; restart the servers that are down",
            ));
        }
        if pool.in_use && counts.copies[0] > 0 {
            found.push(groups(
                counts.copies[0],
                "have chunks with no replica up: restart the servers that are down",
            ));
        }
        if pool.in_use && counts.copies[1] > 0 && pool.redundancy.members() > 1 {
            found.push(groups(
                counts.copies[1],
                "have chunks with one replica left: restart the servers that are down, and stop no others",
            ));
        }
        let whole = pool.redundancy.members();
        let fewer: u32 = counts.copies.iter().take(whole).skip(2).sum();
        // PGs for which there are too few disks are reported below.
        if pool.in_use && fewer > counts.degraded {
            let what = format!(
                "have chunks with fewer than {whole} replicas up: restart the servers that are down, or wait for the rebuild"
            );
            found.push(groups(fewer, &what));
        }
        if counts.degraded > 0 {
            found.push(groups(
                counts.degraded,
                "are missing a replica: there are too few disks; start or add some",
            ));
        }
    }
    found
}

/// The problems that groups of an erasure pool can have, each with the number of groups that have it.
fn fragment_problems(scheme: Scheme, counts: &PgCounts) -> [(u32, String); 4] {
    let (needed, all) = (scheme.data(), scheme.fragments());
    let restart = "restart the servers that are down";
    let fewer: u32 = counts.copies[2..=scheme.parity()].iter().sum();
    [
        (
            counts.copies[0],
            format!("cannot be read, with fewer than {needed} of {all} fragments up: {restart}"),
        ),
        (
            counts.copies[1],
            format!(
                "have only the {needed} fragments up that a read needs: {restart}, and stop no others"
            ),
        ),
        (
            if fewer > counts.degraded { fewer } else { 0 },
            format!("have fewer than {all} fragments up: {restart}, or wait for the rebuild"),
        ),
        (
            counts.degraded,
            format!("cannot be rebuilt, because {scheme} needs {all} hosts: start or add some"),
        ),
    ]
}

/// Counts the dataservers whose state this leader does not know yet.
fn not_heard_yet(report: &Report) -> usize {
    let states = report.servers.iter().map(server_state);
    states.filter(|state| *state == State::Unknown).count()
}

/// Lists conditions that are worth knowing but put no data at risk.
fn notices(report: &Report) -> Vec<String> {
    let mut found = Vec::new();
    let unknown = not_heard_yet(report);
    if unknown > 0 {
        found.push(format!(
            "metaserver {} became leader {:.1} s ago: no heartbeat yet from {unknown} of {}",
            report.leader,
            report.leads_for_ms as f64 / 1000.0,
            counted(report.servers.len() as u64, "dataserver", "dataservers")
        ));
    }
    // A pool that is not in use has no chunks.
    let is_whole = report.pools.iter().all(|(_, pool, counts)| {
        let fewer = &counts.copies[..pool.redundancy.copies()];
        !pool.in_use || fewer.iter().all(|groups| *groups == 0)
    });
    let held = match is_whole {
        true => "its data is fully replicated elsewhere",
        false => "its data is being rebuilt elsewhere, as far as space allows",
    };
    for server in &report.servers {
        if server_state(server) == State::Out {
            found.push(format!(
                "dataserver {} is out: {held}; restart or replace it",
                named(server)
            ));
            continue;
        }
        // A disk that is up again is about to rejoin.
        let is_away =
            |disk: &DiskStatus| disk.serves != Liveness::Up && disk.returns_in_ms.is_none();
        let gone = server.disks.iter().filter(|disk| is_out(disk));
        for disk in gone.filter(|disk| is_away(disk) && !is_replaced(server, disk)) {
            let why = match &disk.report.failed {
                Some(why) => format!(" ({why})"),
                None => String::new(),
            };
            found.push(format!(
                "{} is out{why}: {held}; repair or replace it",
                disk_named(server, disk)
            ));
        }
    }
    found
}

fn named(server: &ServerStatus) -> String {
    format!("{} ({}, {})", server.server, server.host, server.address)
}

fn disk_named(server: &ServerStatus, disk: &DiskStatus) -> String {
    format!(
        "disk {} ({} on {})",
        disk.disk, disk.report.path, server.host
    )
}

fn heard(server: &ServerStatus) -> String {
    match server.heard_ms_ago {
        None => "no heartbeat since the leader was elected".to_owned(),
        Some(ms) => format!("last heartbeat {:.1} s ago", ms as f64 / 1000.0),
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
