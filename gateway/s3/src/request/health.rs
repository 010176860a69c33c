//! Answers MinIO's health probes, which compose files, load balancers and `mc ready` send.

use crate::gateway::Gateway;
use http::request::Parts;
use s3s::{Body, HttpResponse, S3Result, s3_error};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How long a probe waits for the cluster. Probers commonly give up after five seconds.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(3);

/// The subject of a probe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    Gateway,
    Cluster,
}

impl Probe {
    /// Recognizes a probe among unsigned requests. Signed ones still reach a bucket with the name `minio`.
    pub fn of(gateway: &Gateway, head: &Parts) -> Option<Probe> {
        let name = head.uri.path().strip_prefix("/minio/health/")?;
        let probe = match name.trim_end_matches('/') {
            "live" => Probe::Gateway,
            "ready" | "cluster" | "cluster/read" => Probe::Cluster,
            _ => return None,
        };
        (head.method.is_safe() && gateway.domains.hosted_bucket(head).is_none()).then_some(probe)
    }

    pub async fn answer(self, gateway: &Gateway) -> S3Result<HttpResponse> {
        if self == Probe::Cluster {
            // Concurrent probes share one request.
            let asking = Box::pin(gateway.keys.refresh(Instant::now()));
            if !matches!(timeout(CLUSTER_TIMEOUT, asking).await, Ok(Ok(()))) {
                return Err(s3_error!(
                    ServiceUnavailable,
                    "the gateway cannot reach the cluster: see its log"
                ));
            }
        }
        Ok(HttpResponse::new(Body::empty()))
    }
}
