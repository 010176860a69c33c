//! A metaserver's Prometheus metrics: its own, and on the leader those of the whole cluster.

use super::ShardService;
use quarry_common::ids::{ServerId, ShardId};
use quarry_metaserver_raft::Raft;
use quarry_metaserver_state::engine::tracked::KEYS_READ;
use quarry_metaserver_state::ops::history::schedules;
use quarry_metaserver_store::{DiskSpace, blocking};
use quarry_monitor::{BoxFuture, Samples, Series, Source, catalog, collect_server};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The time for the cluster's metrics. It is below the exporter's timeout, so that the metaserver's own still arrive.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(4);

/// Answers scrapes and readiness probes until it is dropped.
pub(crate) fn publish_metrics(
    service: Arc<ShardService>,
    raft: Arc<Raft>,
    server: ServerId,
) -> BoxFuture<'static, ()> {
    quarry_monitor::publish(Metaserver {
        service,
        raft,
        server,
    })
}

struct Metaserver {
    service: Arc<ShardService>,
    raft: Arc<Raft>,
    server: ServerId,
}

impl Source for Metaserver {
    fn collect(&self) -> BoxFuture<'_, Samples> {
        Box::pin(async move {
            let service = &*self.service;
            let mut samples = Samples::default();
            let leads = service.check_leading().is_ok();
            let mut out = samples.series();
            let mut out = out.with("server", self.server);
            if service.is_first() {
                collect_own(service, leads, &mut out)
            } else {
                collect_shard(service, leads, &mut out.with("shard", service.shard()))
            }
            if leads {
                let collecting = Box::pin(collect_as_leader(&self.service, &mut samples));
                let collected = tokio::time::timeout(CLUSTER_TIMEOUT, collecting).await;
                match collected {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => samples.fail("the cluster", error),
                    Err(late) => samples.fail("the cluster", late),
                }
            }
            samples
        })
    }

    fn readiness(&self) -> Result<(), String> {
        let ready = self.raft.check_ready();
        ready.map_err(|reason| match self.service.shard() {
            ShardId::FIRST => format!("metaserver {}: {reason}", self.server),
            shard => format!("metaserver {}, shard {shard}: {reason}", self.server),
        })
    }
}

fn collect_own(service: &ShardService, leads: bool, out: &mut Series<'_>) {
    collect_server(out, &service.endpoint.identity(), &service.workers);
    collect_requests(service, out);
    let raft = service.consensus.metrics();
    out.set(
        &catalog::METASERVER_KEYS_READ,
        KEYS_READ.load(Ordering::Relaxed),
    );
    out.set(&catalog::RAFT_IS_LEADER, leads);
    out.set(&catalog::RAFT_TERM, raft.term);
    out.set(&catalog::RAFT_LAST_INDEX, raft.last_log.unwrap_or(0));
    out.set(&catalog::RAFT_APPLIED_INDEX, raft.applied.unwrap_or(0));
    out.set(&catalog::RAFT_LOG, raft.log_len);
    if let Ok(space) = blocking(|| DiskSpace::of(&service.settings.dir)) {
        out.set(&catalog::METASERVER_DISK_SIZE, space.total);
        out.set(&catalog::METASERVER_DISK_FREE, space.free);
    }
}

/// The Raft metrics of a shard other than shard 0 have their own names, so that queries about shard 0 need no filter.
fn collect_shard(service: &ShardService, leads: bool, out: &mut Series<'_>) {
    collect_requests(service, out);
    let raft = service.consensus.metrics();
    out.set(&catalog::SHARD_IS_LEADER, leads);
    out.set(&catalog::SHARD_TERM, raft.term);
    out.set(&catalog::SHARD_APPLIED_INDEX, raft.applied.unwrap_or(0));
    for worker in service.workers.reports() {
        let mut out = out.with("role", service.identity.name().role);
        let mut out = out.with("worker", &worker.name);
        out.set(&catalog::WORKER_ROUNDS, worker.rounds);
        out.set(&catalog::WORKER_FAILING, worker.failing_ms.is_some());
    }
}

/// Writes the metrics of a shard's requests and of its audit log.
fn collect_requests(service: &ShardService, out: &mut Series<'_>) {
    service.request_metrics.collect(
        out,
        &catalog::METASERVER_REQUEST_DURATION,
        &catalog::METASERVER_REQUEST_ERRORS,
    );
    if let Some(audit) = service.audit_stats() {
        out.set(&catalog::AUDIT_WRITTEN, audit.written);
        out.set(&catalog::AUDIT_LOST, audit.lost);
        out.set(&catalog::AUDIT_GAPS, audit.gaps);
        out.set(&catalog::AUDIT_FAILING, audit.is_failing);
    }
}

pub(super) fn collect_schedules(
    service: &ShardService,
    out: &mut Series<'_>,
) -> quarry_common::Result<()> {
    let mut ok = 0u64;
    let mut failed = 0u64;
    let mut paused = 0u64;
    for (_, _, schedule) in schedules::schedules(&*service.kv, None)? {
        match (schedule.paused, schedule.failed) {
            (true, _) => paused += 1,
            (false, Some(_)) => failed += 1,
            (false, None) => ok += 1,
        }
    }
    for (outcome, count) in [("ok", ok), ("failed", failed), ("paused", paused)] {
        out.with("state", outcome)
            .set(&catalog::CLUSTER_SCHEDULES, count);
    }
    Ok(())
}

/// Adds a leader's metrics: its shard's conversion, quotas and schedules, and in shard 0 also those of the cluster.
async fn collect_as_leader(
    service: &Arc<ShardService>,
    samples: &mut Samples,
) -> quarry_common::Result<()> {
    blocking(|| service.collect_conversion(&mut samples.series()))?;
    let backups = service.own_backup_status().await?;
    let (quotas, unknown) = super::quota_metrics::quotas(service).await?;
    let collect_own = |out: &mut Series<'_>| {
        super::quota_metrics::collect(&quotas, unknown, out);
        out.set(&catalog::CLUSTER_BACKUPS_OVERDUE, backups.overdue);
        out.set(
            &catalog::CLUSTER_BACKUP_AGE,
            backups.oldest.unwrap_or_default().as_secs(),
        );
    };
    if let Some(cluster) = service.cluster() {
        collect_own(&mut samples.series());
        return super::cluster::metrics::collect(&cluster, samples).await;
    }
    let out = &mut samples.series();
    collect_own(&mut out.with("shard", service.shard()));
    blocking(|| collect_schedules(service, &mut out.with("shard", service.shard())))
}
