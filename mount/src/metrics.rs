//! A mount's Prometheus metrics and readiness. Neither contacts the cluster, so an idle mount stays disconnected.

use fuser::Errno;
use quarry_client::Client;
use quarry_common::sync::lock;
use quarry_common::task::Stop;
use quarry_monitor::{BoxFuture, Counter, RequestMetrics, Samples, Source, catalog};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A mount is not ready while a request has waited this long. It outlasts an election and the failover of a write.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The counters of a mount.
#[derive(Debug, Default)]
pub struct Metrics {
    requests: RequestMetrics,
    /// Data in replies to the kernel's reads.
    pub read_bytes: Counter,
    /// Data accepted from the kernel's writes.
    pub written_bytes: Counter,
    waiting: Mutex<WaitingRequests>,
}

/// The start of each waiting request, by order of arrival.
#[derive(Debug, Default)]
struct WaitingRequests {
    next: u64,
    since: BTreeMap<u64, Instant>,
}

/// Counts a request as waiting until it is dropped.
pub struct Waiting(Arc<Metrics>, u64);

/// Keeps a mount in the metrics of its process until it is dropped.
pub struct Publication(Stop);

impl Metrics {
    /// Counts a request that was answered.
    pub fn record(&self, op: &'static str, began_at: Instant, error: Option<Errno>) {
        let error = error.map(errno_name);
        self.requests.observe(op, began_at.elapsed(), error);
    }

    /// Notes that a request could not be answered at once.
    pub fn begin_wait(self: &Arc<Self>) -> Waiting {
        let mut waiting = lock(&self.waiting);
        let number = waiting.next;
        waiting.next += 1;
        waiting.since.insert(number, Instant::now());
        Waiting(Arc::clone(self), number)
    }

    /// Starts a task that answers scrapes and readiness probes.
    pub fn publish(self: &Arc<Self>, mountpoint: String, client: Client) -> Publication {
        let metrics = Arc::clone(self);
        let stop = Stop::new();
        let source = Published {
            metrics,
            mountpoint,
            client,
        };
        stop.spawn_cancellable("metrics", quarry_monitor::publish(source));
        Publication(stop)
    }

    /// The number of waiting requests, and the longest wait.
    fn waits(&self, now: Instant) -> (usize, Duration) {
        let waiting = lock(&self.waiting);
        let oldest = waiting.since.values().next().copied().unwrap_or(now);
        (waiting.since.len(), now.saturating_duration_since(oldest))
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        lock(&self.0.waiting).since.remove(&self.1);
    }
}

impl Drop for Publication {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// The name of an errno that operators look for, and the number of any other.
fn errno_name(errno: Errno) -> String {
    let name = match errno.code() {
        libc::EACCES => "EACCES",
        libc::EEXIST => "EEXIST",
        libc::EINTR => "EINTR",
        libc::EINVAL => "EINVAL",
        libc::EIO => "EIO",
        libc::ENODATA => "ENODATA",
        libc::ENOENT => "ENOENT",
        libc::ENOSPC => "ENOSPC",
        libc::ENOTEMPTY => "ENOTEMPTY",
        libc::EPERM => "EPERM",
        libc::EROFS => "EROFS",
        libc::ESTALE => "ESTALE",
        other => return other.to_string(),
    };
    name.to_owned()
}

struct Published {
    metrics: Arc<Metrics>,
    mountpoint: String,
    client: Client,
}

impl Source for Published {
    fn collect(&self) -> BoxFuture<'_, Samples> {
        let metrics = &self.metrics;
        let mut samples = Samples::default();
        let mut out = samples.series();
        let mut out = out.with("mountpoint", &self.mountpoint);
        metrics.requests.collect(
            &mut out,
            &catalog::MOUNT_REQUEST_DURATION,
            &catalog::MOUNT_REQUEST_ERRORS,
        );
        out.set(&catalog::MOUNT_READ_BYTES, metrics.read_bytes.get());
        out.set(&catalog::MOUNT_WRITTEN_BYTES, metrics.written_bytes.get());
        let cache = self.client.disk_cache_stats();
        out.set(&catalog::MOUNT_CACHE_HIT_BYTES, cache.hit_bytes);
        out.set(&catalog::MOUNT_CACHE_MISS_BYTES, cache.miss_bytes);
        let (count, longest) = metrics.waits(Instant::now());
        out.set(&catalog::MOUNT_WAITING_REQUESTS, count);
        out.set(&catalog::MOUNT_LONGEST_WAIT, longest);
        Box::pin(std::future::ready(samples))
    }

    fn readiness(&self) -> Result<(), String> {
        let (_, longest) = self.metrics.waits(Instant::now());
        if longest < WAIT_MAX {
            return Ok(());
        }
        Err(format!(
            "a request has waited for {} s: check the cluster with 'quarry status'",
            longest.as_secs()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_wait_is_that_of_the_oldest_unanswered_request() {
        let metrics = Arc::new(Metrics::default());
        let first = metrics.begin_wait();
        let between = Instant::now();
        let second = metrics.begin_wait();
        let later = between + WAIT_MAX;
        assert!(matches!(metrics.waits(later), (2, longest) if longest >= WAIT_MAX));
        drop(first);
        assert!(matches!(metrics.waits(later), (1, longest) if longest <= WAIT_MAX));
        drop(second);
        assert_eq!(metrics.waits(later), (0, Duration::ZERO));
    }
}
