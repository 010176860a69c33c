//! Finds the conditions of servers, disks and pools in the leader's report.

use super::state::{State, server_state};
use super::{ClusterReport, versions};
use crate::health::{Condition, Dataserver, DiskFault, PgFault};
use quarry_common::map::rules::{Domain, Rules};
use quarry_common::map::{DiskState, Pool};
use quarry_common::wire::health::{
    Shortfall, available, awaits_reports, disks, is_out, is_replaced, lacks_replicas, used_percent,
};
use quarry_common::wire::meta::faults::cut_off_text;
use quarry_common::wire::meta::{DiskStatus, Liveness, ServerStatus, Status};
use std::collections::BTreeSet;

/// Disk usage, in per cent, from which a disk is reported as a problem.
const NEARLY_FULL: u64 = 90;

/// The replicas that a pool should have if there are enough hosts.
const REPLICAS_ADVISED: usize = 3;

/// All conditions, in the order in which they are shown.
pub fn all(cluster: &ClusterReport) -> Vec<Condition> {
    let status = &cluster.report;
    let mut found = Vec::new();
    check_metaservers(cluster, &mut found);
    if status.servers.is_empty() {
        // This explains every PG problem, so omit those.
        found.push(Condition::NoDataservers);
    } else {
        check_dataservers(cluster, &mut found);
        check_disks(status, &mut found);
        check_pools(status, &mut found);
        check_out(status, &mut found);
    }
    found.extend(of_subsystems(cluster).cloned());
    check_backfill(status, &mut found);
    found.extend(versions::notice(&cluster.versions));
    found
}

/// The bytes per second that repair copies. The rate of a disk that is down is outdated.
pub fn copy_rate(status: &Status) -> u64 {
    let up = disks(status).filter(|(_, disk)| disk.serves == Liveness::Up);
    up.map(|(_, disk)| disk.copies_per_second).sum()
}

/// Corrects the workers' view of a stall. Their reports lag, and one that waits for a source need not fail.
fn check_backfill(status: &Status, found: &mut Vec<Condition>) {
    let is_stall = |one: &Condition| matches!(one, Condition::BackfillStalled { .. });
    let counts = || status.pools.iter().map(|(.., counts)| counts);
    if counts().all(|counts| counts.rebuilding == 0) {
        found.retain(|one| !is_stall(one));
    } else if counts().all(|counts| counts.rebuilding <= counts.copies[0])
        && (copy_rate(status) == 0 || found.iter().any(is_stall))
    {
        found.retain(|one| !is_stall(one));
        let cause = "the disks that have the data are down".to_owned();
        found.push(Condition::BackfillStalled { cause });
    }
}

fn of_subsystems(cluster: &ClusterReport) -> impl Iterator<Item = &Condition> {
    cluster.sections.iter().flat_map(|one| &one.conditions)
}

fn check_metaservers(cluster: &ClusterReport, found: &mut Vec<Condition>) {
    for one in &cluster.metaservers {
        let is_its_link = |condition: &Condition| match condition {
            Condition::Fault(fault) => fault.text.starts_with(&cut_off_text(one.id)),
            _ => false,
        };
        if one.votes && one.standing.is_none() && !of_subsystems(cluster).any(is_its_link) {
            found.push(Condition::MetaserverDown {
                server: one.id,
                address: one.address.clone(),
            });
        }
    }
    // The leader also words a shard's outage, for older clients. Only the cause after the colon can differ.
    let outages = of_subsystems(cluster).filter(|one| matches!(one, Condition::ShardDown { .. }));
    let outages: Vec<String> = outages.map(Condition::message).collect();
    let is_new = |text: &&String| {
        let subject = text.split(':').next();
        outages.iter().all(|one| one.split(':').next() != subject)
    };
    let warnings = cluster.warnings.iter().filter(is_new).cloned();
    found.extend(warnings.map(|text| Condition::LeaderWarning { text }));
}

fn check_dataservers(cluster: &ClusterReport, found: &mut Vec<Condition>) {
    let status = &cluster.report;
    let mut silent = 0;
    for server in &status.servers {
        let is_its_window = |condition: &Condition| match condition {
            Condition::Maintenance { window } => window.server == server.server,
            _ => false,
        };
        let state = server_state(server);
        silent += usize::from(state == State::Unknown);
        if state == State::Down && !of_subsystems(cluster).any(is_its_window) {
            found.push(Condition::DataserverDown {
                server: dataserver(server),
                heard_ms_ago: server.heard_ms_ago,
            });
        }
    }
    if silent > 0 {
        found.push(Condition::AwaitingHeartbeats {
            leader: status.leader,
            leads_for_ms: status.leads_for_ms,
            silent,
            all: status.servers.len(),
        });
    }
}

fn check_disks(status: &Status, found: &mut Vec<Condition>) {
    let pools = status.pools.iter();
    let chunk_len = pools.map(|(_, pool, _)| u64::from(pool.chunk_len_max));
    let chunk_len = chunk_len.max().unwrap_or(0);
    // Disks that are out are being, or have been, rebuilt. The PG counts cover them.
    for (server, disk) in disks(status).filter(|(_, disk)| !is_out(disk)) {
        let fault = disk_fault(server, disk, chunk_len);
        found.extend(fault.map(|fault| of_disk(server, disk, fault)));
        let count = disk.report.lost;
        if count > 0 {
            found.push(of_disk(server, disk, DiskFault::LostChunks { count }));
        }
    }
}

/// The first reason why a disk takes no writes, or soon will not.
fn disk_fault(server: &ServerStatus, disk: &DiskStatus, chunk_len: u64) -> Option<DiskFault> {
    if let Some(cause) = disk.report.failed.clone() {
        return Some(DiskFault::Failed { cause });
    }
    if let Some(returns_in_ms) = disk.returns_in_ms {
        return Some(DiskFault::Flapping { returns_in_ms });
    }
    let (available, percent) = (available(disk), used_percent(disk));
    match disk.serves {
        Liveness::Down if server.serves == Liveness::Up => Some(DiskFault::Down),
        Liveness::Up if available < chunk_len => Some(DiskFault::Full {
            available,
            chunk_len,
        }),
        Liveness::Up if percent >= NEARLY_FULL => Some(DiskFault::NearlyFull { percent }),
        Liveness::Up | Liveness::Down | Liveness::Unknown => None,
    }
}

fn check_pools(status: &Status, found: &mut Vec<Condition>) {
    for (id, pool, counts) in &status.pools {
        let mut report = |fault, count| {
            if count > 0 {
                found.push(Condition::Pgs {
                    pool: *id,
                    name: pool.name.clone(),
                    redundancy: pool.redundancy,
                    count,
                    all: pool.pg_count,
                    fault,
                });
            }
        };
        // Clients do not write to erasure pools.
        if pool.redundancy.scheme().is_none() {
            report(PgFault::Unwritable, counts.unwritable);
        } else if !pool.in_use {
            continue;
        }
        let shortfall = Shortfall::of(pool, counts);
        report(PgFault::Unavailable, shortfall.unavailable);
        report(PgFault::LastReplica, shortfall.last_replica);
        // A disk that has not reported is given no position, which does not mean that it is missing.
        let (degraded, crowded) =
            if awaits_reports(status) { (0, 0) } else { (counts.degraded, counts.crowded) };
        // Otherwise the lack of disks explains them all.
        if shortfall.reduced > degraded {
            report(PgFault::Reduced, shortfall.reduced);
        }
        report(PgFault::TooFewDisks, degraded);
        let hosts = count_hosts(status, pool, |disk| disk.state == DiskState::In);
        if hosts >= pool.redundancy.members() {
            report(PgFault::Crowded, crowded);
        }
        if pool.redundancy.scheme().is_none() {
            found.extend(few_replicas(pool, hosts));
            found.extend(full(status, pool));
        }
    }
    if status.none_goes_out {
        found.push(Condition::RebuildHeldBack);
    }
}

/// The hosts on which a pool has a disk that is `wanted`.
fn count_hosts(status: &Status, pool: &Pool, wanted: impl Fn(&DiskStatus) -> bool) -> usize {
    let rules = Rules::of(pool);
    let usable = disks(status).filter(|(_, disk)| rules.allows(disk.disk) && wanted(disk));
    BTreeSet::from_iter(usable.map(|(server, _)| &server.host)).len()
}

fn few_replicas(pool: &Pool, hosts: usize) -> Option<Condition> {
    let replicas = pool.redundancy.members();
    let advised = match Rules::of(pool).domain {
        Domain::Host => hosts.min(REPLICAS_ADVISED),
        // A third host need not be in a third rack or zone.
        Domain::Rack | Domain::Zone => hosts.min(2),
    };
    (replicas < advised).then(|| Condition::FewReplicas {
        name: pool.name.clone(),
        replicas,
        advised,
    })
}

/// Every member of a group must accept a write, so a pool is full once every group must have a member on a full host.
fn full(status: &Status, pool: &Pool) -> Option<Condition> {
    let hosts = count_hosts(status, pool, |disk| disk.serves != Liveness::Down);
    let with_space = count_hosts(status, pool, |disk| match disk.serves {
        Liveness::Up => available(disk) >= u64::from(pool.chunk_len_max),
        Liveness::Unknown => true,
        Liveness::Down => false,
    });
    (with_space < hosts.min(pool.redundancy.members())).then(|| Condition::PoolFull {
        name: pool.name.clone(),
    })
}

/// Finds the dataservers and disks that are out.
fn check_out(status: &Status, found: &mut Vec<Condition>) {
    let is_rebuilt = !lacks_replicas(status);
    for server in &status.servers {
        if server_state(server) == State::Out {
            let server = dataserver(server);
            found.push(Condition::DataserverOut { server, is_rebuilt });
            continue;
        }
        for disk in &server.disks {
            // A disk that is up again is about to rejoin.
            let is_away = disk.serves != Liveness::Up && disk.returns_in_ms.is_none();
            if is_out(disk) && is_away && !is_replaced(server, disk) {
                let cause = disk.report.failed.clone();
                found.push(of_disk(server, disk, DiskFault::Out { cause, is_rebuilt }));
            }
        }
    }
}

fn dataserver(server: &ServerStatus) -> Dataserver {
    Dataserver {
        id: server.server,
        host: server.host.clone(),
        address: server.address.clone(),
    }
}

fn of_disk(server: &ServerStatus, disk: &DiskStatus, fault: DiskFault) -> Condition {
    Condition::Disk {
        disk: disk.disk,
        path: disk.report.path.clone(),
        host: server.host.clone(),
        fault,
    }
}
