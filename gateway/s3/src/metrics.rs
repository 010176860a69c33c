//! A gateway's Prometheus metrics and readiness.

use crate::auth::Keys;
use crate::gateway::Gateway;
use quarry_monitor::{BoxFuture, Counter, RequestMetrics, Samples, Source, catalog};
use std::sync::Arc;

/// The counters of a gateway. The byte counts are those of HTTP bodies.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    pub requests: RequestMetrics,
    pub read_bytes: Counter,
    pub written_bytes: Counter,
    pub transfer_errors: Counter,
}

/// Answers scrapes and readiness probes until it is dropped.
pub(crate) fn publish(gateway: Arc<Gateway>) -> BoxFuture<'static, ()> {
    quarry_monitor::publish(Published(gateway))
}

struct Published(Arc<Gateway>);

impl Source for Published {
    fn collect(&self) -> BoxFuture<'_, Samples> {
        let (metrics, mut samples) = (&self.0.metrics, Samples::default());
        let mut out = samples.series();
        metrics.requests.collect(
            &mut out,
            &catalog::GATEWAY_REQUEST_DURATION,
            &catalog::GATEWAY_REQUEST_ERRORS,
        );
        for (metric, counter) in [
            (&catalog::GATEWAY_READ_BYTES, &metrics.read_bytes),
            (&catalog::GATEWAY_WRITTEN_BYTES, &metrics.written_bytes),
            (&catalog::GATEWAY_TRANSFER_ERRORS, &metrics.transfer_errors),
        ] {
            out.set(metric, counter.get());
        }
        Box::pin(std::future::ready(samples))
    }

    fn readiness(&self) -> Result<(), String> {
        let age = self.0.keys.age();
        if age < Keys::AGE_MAX {
            return Ok(());
        }
        Err(format!(
            "the gateway has not reached the cluster for {} s",
            age.as_secs()
        ))
    }
}
