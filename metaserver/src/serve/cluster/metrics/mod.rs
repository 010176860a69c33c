//! Gathers the cluster's metrics on the leader, from the same sources as `quarry status`.

mod status;

use super::ClusterService;
use crate::serve::metrics::collect_schedules;
use quarry_common::Result;
use quarry_common::wire::meta::MetaserverStatus;
use quarry_metaserver_state::cluster::map_state::retirement;
use quarry_metaserver_state::cluster::recovery;
use quarry_metaserver_store::blocking;
use quarry_monitor::{Samples, Series, catalog};
use std::time::{Duration, Instant};

/// How long the result of a handshake with a server is reused. This bounds the handshakes, however often scrapes come.
const CLOCKS_REUSED_FOR: Duration = Duration::from_secs(60);

/// Writes the metrics. They need no read barrier, because a stale value lasts only until the next scrape.
pub(in crate::serve) async fn collect(
    service: &ClusterService,
    samples: &mut Samples,
) -> Result<()> {
    let out = &mut samples.series();
    let ((status, has_all_totals), usage) =
        tokio::try_join!(service.current_status(false), service.usage())?;
    status::collect(&status, out);
    if has_all_totals {
        status::collect_totals(&status, out);
    }
    service.collect_capacity(&status, &usage, out)?;
    blocking(|| collect_stored(service, out))?;

    let now = Instant::now();
    let since = now.checked_sub(CLOCKS_REUSED_FOR).unwrap_or(now);
    // The handshakes that this starts serve the next scrape.
    let survey = service.survey(since, Duration::ZERO).await?;
    out.set(&catalog::CLUSTER_FEATURE_LEVEL, survey.level.0);
    for server in survey.servers {
        if let Some(ms) = server.seen.and_then(|seen| seen.clock_ahead_ms) {
            out.with("role", server.role)
                .with("server", server.id)
                .set(&catalog::CLUSTER_CLOCK_OFFSET, ms as f64 / 1e3);
        }
    }
    let (voters, shards) = tokio::join!(service.metaservers(), service.other_shards_up());
    collect_voters(&voters?, out);
    for (shard, is_up) in shards? {
        out.with("shard", shard)
            .set(&catalog::CLUSTER_SHARD_UP, is_up);
    }
    Ok(())
}

fn collect_voters(metaservers: &[MetaserverStatus], out: &mut Series<'_>) {
    let applied = |one: &MetaserverStatus| Some(one.standing.as_ref()?.applied.unwrap_or(0));
    let leader = metaservers.iter().find(|one| one.leads).and_then(applied);
    for one in metaservers.iter().filter(|one| one.votes) {
        let mut out = out.with("server", one.id);
        out.set(&catalog::CLUSTER_METASERVER_UP, one.standing.is_some());
        if let Some((leader, own)) = leader.zip(applied(one)) {
            out.set(&catalog::CLUSTER_METASERVER_LAG, leader.saturating_sub(own));
        }
    }
}

/// Writes the state of scrubbing, maintenance windows, schedules and checkpoints.
fn collect_stored(service: &ClusterService, out: &mut Series<'_>) -> Result<()> {
    for disk in service.scrub_status()?.disks {
        if let Some(report) = disk.report.filter(|_| disk.is_reporting) {
            let mut out = out.with("server", disk.server);
            let mut out = out.with("disk", disk.disk);
            out.set(&catalog::CLUSTER_DISK_BAD_REPLICAS, report.bad);
            out.set(&catalog::CLUSTER_DISK_SCRUB_OVERDUE, report.is_overdue);
        }
    }

    let state = &*service.kv;
    let now = service.clock.now();
    let map = service.map();
    let windows = retirement::plans(state)?.maintenance;
    for server in map.topology.servers.keys() {
        let is_open = windows.get(server).is_some_and(|until| *until > now);
        out.with("server", server)
            .set(&catalog::CLUSTER_DATASERVER_MAINTENANCE, is_open);
    }

    collect_schedules(service, out)?;

    let checkpoints = recovery::checkpoints(state)?;
    if let Some(newest) = checkpoints.newest {
        out.set(&catalog::CLUSTER_CHECKPOINT_TIME, newest.taken_at.seconds());
    }
    if let Some(schedule) = checkpoints.schedule {
        let is_failing = schedule.failure.is_some();
        out.set(&catalog::CLUSTER_CHECKPOINT_FAILING, is_failing);
    }
    if let Some(archive) = service.archive_status()? {
        out.set(&catalog::CLUSTER_ARCHIVE_LAG, archive.lag.as_secs_f64());
    }
    Ok(())
}
