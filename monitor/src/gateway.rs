//! A gateway's Prometheus metrics and readiness.

use crate::{BoxFuture, Counter, RequestMetrics, Samples, Source, catalog};
use quarry_common::sync::lock;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A gateway is not ready after this long without an answer from the cluster. It outlasts an election.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The counters of a gateway.
#[derive(Debug)]
pub struct Metrics {
    /// The requests of clients.
    pub requests: RequestMetrics,
    /// The bytes sent to clients.
    pub read_bytes: Counter,
    /// The bytes received from clients.
    pub written_bytes: Counter,
    /// Transfers that ended with a network or protocol error.
    pub transfer_errors: Counter,
    /// Objects and directories that lifecycle rules have skipped.
    pub lifecycle_skipped: Counter,
    reached_at: Mutex<Instant>,
}

impl Metrics {
    /// The metrics of a gateway that has just connected to its cluster.
    pub fn new() -> Arc<Metrics> {
        Arc::new(Metrics {
            requests: RequestMetrics::default(),
            read_bytes: Counter::default(),
            written_bytes: Counter::default(),
            transfer_errors: Counter::default(),
            lifecycle_skipped: Counter::default(),
            reached_at: Mutex::new(Instant::now()),
        })
    }

    /// Records that the cluster has answered.
    pub fn handle_reached(&self) {
        *self.reached_at() = Instant::now();
    }

    /// Answers scrapes and readiness probes until it is dropped.
    pub fn publish(self: &Arc<Self>) -> BoxFuture<'static, ()> {
        let metrics = Arc::clone(self);
        self.publish_with(move || metrics.reached_at().elapsed())
    }

    /// Like [`Metrics::publish`], for a gateway that measures the time since the cluster's last answer itself.
    pub fn publish_with(
        self: &Arc<Self>,
        silence: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> BoxFuture<'static, ()> {
        crate::publish(Published {
            metrics: Arc::clone(self),
            silence: Box::new(silence),
        })
    }

    fn reached_at(&self) -> MutexGuard<'_, Instant> {
        lock(&self.reached_at)
    }
}

struct Published {
    metrics: Arc<Metrics>,
    silence: Box<dyn Fn() -> Duration + Send + Sync>,
}

impl Source for Published {
    fn collect(&self) -> BoxFuture<'_, Samples> {
        let metrics = &self.metrics;
        let mut samples = Samples::default();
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
            (
                &catalog::GATEWAY_LIFECYCLE_SKIPPED,
                &metrics.lifecycle_skipped,
            ),
        ] {
            out.set(metric, counter.get());
        }
        Box::pin(std::future::ready(samples))
    }

    fn readiness(&self) -> Result<(), String> {
        let silence = (self.silence)();
        if silence < SILENCE_MAX {
            return Ok(());
        }
        Err(format!(
            "the gateway has not reached the cluster for {} s",
            silence.as_secs()
        ))
    }
}
