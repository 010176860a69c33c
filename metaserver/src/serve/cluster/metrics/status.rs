//! Turns the cluster's status into metrics.

use quarry_common::map::{DiskState, Pool};
use quarry_common::wire::health::{Shortfall, has_reported, is_out, is_replaced};
use quarry_common::wire::meta::admin::{DiskStatus, Liveness, PgCounts, Status};
use quarry_monitor::Series;
use quarry_monitor::catalog::{self, Metric};

/// Writes the sums over all shards.
pub(super) fn collect_totals(status: &Status, out: &mut Series<'_>) {
    out.set(&catalog::CLUSTER_FILES, status.files);
    out.set(&catalog::CLUSTER_DIRECTORIES, status.directories);
    out.set(&catalog::CLUSTER_FILE_BYTES, status.bytes);
    out.set(&catalog::CLUSTER_SESSIONS, status.sessions);
    let garbage = status.unreferenced_chunks + status.doomed_chunks;
    out.set(&catalog::CLUSTER_GARBAGE_CHUNKS, garbage);
}

/// Writes the metrics of the dataservers, their disks and the pools.
pub(super) fn collect(status: &Status, out: &mut Series<'_>) {
    out.with("cluster_id", status.cluster)
        .set(&catalog::CLUSTER_INFO, true);
    out.set(&catalog::CLUSTER_MAP_EPOCH, status.epoch.0);
    out.set(&catalog::CLUSTER_REBUILD_HELD_BACK, status.none_goes_out);
    for server in &status.servers {
        let mut out = out.with("server", server.server);
        let mut out = out.with("host", &server.host);
        set_up(&mut out, &catalog::CLUSTER_DATASERVER_UP, server.serves);
        for disk in &server.disks {
            if !is_replaced(server, disk) {
                collect_disk(disk, &mut out.with("disk", disk.disk));
            }
        }
    }
    for (_, pool, counts) in &status.pools {
        let mut out = out.with("pool", &pool.name);
        out.set(&catalog::CLUSTER_PGS, pool.pg_count);
        for (state, count) in pg_states(pool, counts) {
            out.with("state", state)
                .set(&catalog::CLUSTER_PGS_IN_STATE, count);
        }
    }
}

/// Leaves the series out while a new leader does not know, so that an election looks like neither an outage nor a recovery.
fn set_up(out: &mut Series<'_>, metric: &'static Metric, liveness: Liveness) {
    if liveness != Liveness::Unknown {
        out.set(metric, liveness == Liveness::Up);
    }
}

fn collect_disk(disk: &DiskStatus, out: &mut Series<'_>) {
    set_up(out, &catalog::CLUSTER_DISK_UP, disk.serves);
    let state = match disk.state {
        DiskState::In => "in",
        DiskState::Draining => "draining",
        DiskState::Out => "out",
    };
    out.with("state", state)
        .set(&catalog::CLUSTER_DISK_STATE, true);
    let report = &disk.report;
    if !is_out(disk) && has_reported(disk) {
        out.set(&catalog::CLUSTER_DISK_SIZE, report.total);
        out.set(&catalog::CLUSTER_DISK_FREE, report.free);
        out.set(&catalog::CLUSTER_DISK_CHUNKS, report.chunks);
        out.set(&catalog::CLUSTER_DISK_LOST_CHUNKS, report.lost);
    }
}

fn pg_states(pool: &Pool, counts: &PgCounts) -> [(&'static str, u32); 6] {
    let shortfall = Shortfall::of(pool, counts);
    [
        ("clean", counts.clean),
        ("rebuilding", counts.rebuilding),
        ("unwritable", counts.unwritable),
        ("under_replicated", shortfall.total()),
        ("last_replica", shortfall.last_replica),
        ("unavailable", shortfall.unavailable),
    ]
}
