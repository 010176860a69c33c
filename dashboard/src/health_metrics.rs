//! Exports the health model as metrics, so that the alerts follow the same code as `quarry status` and the dashboard.

use crate::connections::{Connections, Principal};
use quarry_admin::health::Health;
use quarry_admin::status::ClusterReport;
use quarry_common::identity::Authority;
use quarry_common::ids::ServerId;
use quarry_common::sync::lock;
use quarry_common::wire::meta::workers::REPORT_EVERY;
use quarry_common::{Code, Error, Result};
use quarry_monitor::{BoxFuture, Samples, Source, catalog, publish_auxiliary};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

/// An older result is left out. Prometheus itself treats a sample of this age as stale.
const AGE_MAX: Duration = Duration::from_secs(300);

/// Adds the cluster's health to the metrics of this process, until it is dropped.
///
/// Each scrape starts the poll that serves the next one. A scrape thus never waits for a server that is down, and a
/// process that is not scraped sends no requests.
pub struct HealthMetrics {
    _stop: DropGuard,
}

impl HealthMetrics {
    /// Starts its thread. The cluster need not be up.
    ///
    /// # Errors
    /// `Io` if the thread cannot start.
    pub fn start(
        authority: Authority,
        metaservers: Vec<(ServerId, String)>,
    ) -> Result<HealthMetrics> {
        let failed = |error: std::io::Error| {
            Error::new(
                Code::Io,
                format!("cannot start the health metrics: {error}"),
            )
        };
        let connections = Connections::new(Arc::new(authority), metaservers);
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().map_err(failed)?;
        let latest = Latest::default();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let run = move || {
            runtime.block_on(async {
                tokio::select! {
                    () = publish_auxiliary(latest.clone()) => {}
                    () = latest.refresh(&connections) => {}
                    () = stopped.cancelled() => {}
                }
            });
        };
        let thread = std::thread::Builder::new().name("health".into());
        thread.spawn(run).map_err(failed)?;
        Ok(HealthMetrics {
            _stop: stop.drop_guard(),
        })
    }
}

#[derive(Clone, Default)]
struct Latest {
    /// `None` if the last poll failed. This metaserver may be the one that is cut off, so it then gives no verdict.
    health: Arc<Mutex<Option<(Instant, Health)>>>,
    scraped: Arc<Notify>,
}

impl Latest {
    async fn refresh(&self, connections: &Connections) {
        let user = Principal::observer();
        loop {
            self.scraped.notified().await;
            connections.expire(Instant::now());
            let polled = Box::pin(poll(connections, &user)).await;
            if let Err(error) = &polled {
                tracing::debug!(%error, "cannot fetch the status for the health metrics");
                connections.close(&user);
            }
            *lock(&self.health) = polled.ok().map(|health| (Instant::now(), health));
            tokio::time::sleep(REPORT_EVERY).await;
        }
    }
}

async fn poll(connections: &Connections, user: &Principal) -> Result<Health> {
    let client = connections.get(user).await?;
    let cluster = ClusterReport::polled(&client).await?;
    connections.learn(&cluster.report.metaservers);
    Ok(cluster.health())
}

impl Source for Latest {
    fn collect(&self) -> BoxFuture<'_, Samples> {
        self.scraped.notify_one();
        let samples = match &*lock(&self.health) {
            Some((at, health)) if at.elapsed() < AGE_MAX => samples(health),
            _ => Samples::default(),
        };
        Box::pin(std::future::ready(samples))
    }

    fn readiness(&self) -> std::result::Result<(), String> {
        Ok(())
    }
}

fn samples(health: &Health) -> Samples {
    let mut counts = BTreeMap::new();
    for condition in &health.conditions {
        let key = (condition.kind(), condition.verdict().severity());
        *counts.entry(key).or_insert(0u64) += 1;
    }
    let mut samples = Samples::default();
    let mut out = samples.series();
    out.set(&catalog::CLUSTER_HEALTH, health.verdict.severity() as u32);
    for ((kind, severity), count) in counts {
        out.with("kind", kind)
            .with("severity", severity.name())
            .set(&catalog::CLUSTER_CONDITIONS, count);
    }
    samples
}
