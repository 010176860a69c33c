//! Counts requests, their durations and their errors, by operation.

use crate::catalog::Metric;
use crate::{Histogram, Series};
use quarry_common::sync::lock;
use quarry_common::trace::{Class, Finished};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// The name of an operation, and that of its class if the role has classes.
type Key = (&'static str, Option<&'static str>);

/// The requests of one server, gateway or mount. Operations appear with their first request.
#[derive(Debug, Default)]
pub struct RequestMetrics(Mutex<BTreeMap<Key, Operation>>);

#[derive(Clone, Debug, Default)]
struct Operation {
    durations: Histogram,
    errors: BTreeMap<String, u64>,
}

impl RequestMetrics {
    /// Counts a request that a metaserver or dataserver has finished.
    pub fn record(&self, finished: &Finished) {
        let error = finished.error.map(|code| format!("{code:?}"));
        let key = (finished.op, Some(finished.class.name()));
        self.count(key, finished.elapsed, error);
    }

    /// Counts a request of a gateway or mount. `error` becomes a label, so it must come from a fixed set.
    pub fn observe(&self, op: &'static str, elapsed: Duration, error: Option<String>) {
        self.count((op, None), elapsed, error);
    }

    /// The durations of all requests of a class since the start.
    pub fn latency(&self, class: Class) -> Histogram {
        let mut all = Histogram::default();
        for ((_, of), operation) in self.lock().iter() {
            if *of == Some(class.name()) {
                all.add(&operation.durations);
            }
        }
        all
    }

    /// Writes the histogram `durations` and the counter `errors`.
    pub fn collect(
        &self,
        out: &mut Series<'_>,
        durations: &'static Metric,
        errors: &'static Metric,
    ) {
        // Requests wait only for the copy.
        let operations = self.lock().clone();
        for ((op, class), operation) in operations {
            let mut out = out.with_optional("class", class);
            let mut out = out.with("op", op);
            out.set(durations, operation.durations);
            for (error, count) in operation.errors {
                out.with("error", error).set(errors, count);
            }
        }
    }

    fn count(&self, key: Key, elapsed: Duration, error: Option<String>) {
        let mut operations = self.lock();
        let operation = operations.entry(key).or_default();
        operation.durations.observe(elapsed);
        if let Some(error) = error {
            *operation.errors.entry(error).or_default() += 1;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, Operation>> {
        lock(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Samples, catalog};

    #[test]
    fn a_failed_request_counts_as_a_request_and_as_an_error() {
        let requests = RequestMetrics::default();
        requests.observe("open", Duration::from_millis(2), None);
        requests.observe("open", Duration::from_secs(99), Some("EIO".to_owned()));
        let mut samples = Samples::default();
        requests.collect(
            &mut samples.series(),
            &catalog::MOUNT_REQUEST_DURATION,
            &catalog::MOUNT_REQUEST_ERRORS,
        );
        let text = samples.encode().unwrap();
        for line in [
            r#"quarry_mount_request_duration_seconds_bucket{op="open",le="0.001"} 0"#,
            r#"quarry_mount_request_duration_seconds_bucket{op="open",le="0.0025"} 1"#,
            r#"quarry_mount_request_duration_seconds_bucket{op="open",le="+Inf"} 2"#,
            r#"quarry_mount_request_duration_seconds_count{op="open"} 2"#,
            r#"quarry_mount_request_errors_total{op="open",error="EIO"} 1"#,
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
    }
}
