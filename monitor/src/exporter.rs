//! Serves `/metrics`, `/healthz`, `/readyz` and `/runbooks`.

use crate::http::{Limits, Listener};
use crate::registry::{AUXILIARY, REGISTRY};
use crate::{catalog, process, runbooks};
use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use quarry_common::time::Nanos;
use quarry_common::{Code, Error, Result};
use std::net::SocketAddr;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How long a scrape waits for a source. Prometheus gives up after 10 s by default.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a readiness probe waits for a source.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

const PATHS: &str = "Quarry serves /metrics, /healthz, /readyz and /runbooks on this port\n";

/// The metrics endpoint of this process. It serves until it is dropped.
///
/// It has a thread of its own, so it answers while a server starts or is overloaded, and its clients cannot take more than
/// one core.
#[derive(Debug)]
pub struct Exporter {
    address: SocketAddr,
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl Exporter {
    /// Binds `address` and starts to serve. Needs no runtime.
    ///
    /// # Errors
    /// `Configuration` if the address cannot be bound, and `Io` if the thread cannot start.
    pub fn start(address: SocketAddr) -> Result<Exporter> {
        let listener = Listener::bind(address, "metrics")?;
        let address = listener.local_addr();
        let stop = CancellationToken::new();
        let serving = listener.serve(router(Nanos::now()), None, Limits::default());
        let serving = stop.clone().run_until_cancelled_owned(serving);
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let thread = builder.enable_all().build().and_then(|runtime| {
            let thread = std::thread::Builder::new().name("metrics".to_owned());
            thread.spawn(move || {
                runtime.block_on(serving);
            })
        });
        let thread = thread.map_err(|error| {
            Error::new(Code::Io, "cannot start the metrics thread").with_source(error)
        })?;
        tracing::info!("serving metrics at http://{address}/metrics");
        Ok(Exporter {
            address,
            stop,
            thread: Some(thread),
        })
    }

    /// The bound address, with the port that the kernel chose for port 0.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Exporter {
    fn drop(&mut self) {
        self.stop.cancel();
        // The port is free once the thread has ended. A panic there has been reported already.
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

fn router(started_at: Nanos) -> Router {
    Router::new()
        .route("/", get(|| async { PATHS }))
        .route("/metrics", get(move || metrics(started_at)))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readiness))
        .route("/runbooks", get(|| async { Html(runbooks::page()) }))
        .fallback(|| async { (StatusCode::NOT_FOUND, PATHS) })
}

async fn metrics(started_at: Nanos) -> Response {
    let (mut samples, auxiliary, ready) = tokio::join!(
        REGISTRY.collect(SCRAPE_TIMEOUT),
        AUXILIARY.collect(SCRAPE_TIMEOUT),
        REGISTRY.readiness(PROBE_TIMEOUT)
    );
    samples.merge(auxiliary);
    let failures = samples.failures();
    let mut out = samples.series();
    out.set(&catalog::READY, ready.is_ok());
    out.set(&catalog::COLLECTION_FAILURES, failures);
    out.set(&catalog::RUNBOOKS_INFO, true);
    process::collect(&mut out, started_at);
    match samples.encode() {
        Ok(text) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

async fn readiness() -> (StatusCode, String) {
    match REGISTRY.readiness(PROBE_TIMEOUT).await {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(reason) => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("not ready: {reason}\n"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpStream;

    fn fetch(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).unwrap();
        let timeout = Some(Duration::from_secs(60));
        stream.set_read_timeout(timeout).unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn a_process_without_a_server_is_alive_but_not_ready() {
        let exporter = Exporter::start(([127, 0, 0, 1], 0).into()).unwrap();
        let address = exporter.local_addr();
        for (path, status, part) in [
            ("/healthz", 200, "\r\n\r\nok\n"),
            ("/readyz", 503, "not ready: starting"),
            ("/metrics", 200, "\nquarry_ready 0\n"),
            ("/metrics", 200, "\nprocess_resident_memory_bytes "),
            ("/metric", 404, "/metrics"),
        ] {
            let response = fetch(address, path);
            let line = format!("HTTP/1.1 {status} ");
            assert!(response.starts_with(&line), "{response}");
            assert!(response.contains(part), "{response}");
        }
        let taken = Exporter::start(address).unwrap_err();
        assert_eq!(taken.code, Code::Configuration, "{taken}");
    }
}
