//! The state that all connections of a gateway share.

use crate::config::MEMORY_MAX;
use crate::exports::Exports;
use crate::tls::Tls;
use quarry_common::computer::Computer;
use quarry_common::task::Stop;
use quarry_monitor::gateway::Metrics;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::sync::Semaphore;

/// How long a stopping gateway waits for replies to be sent, and then for the lock of a flushed volume to be released.
const STOP_GRACE: Duration = Duration::from_secs(10);

/// The exports, settings and resources of a running gateway.
pub(crate) struct Gateway {
    pub exports: Box<dyn Exports>,
    pub tls: Option<Tls>,
    pub write_through: bool,
    /// A permit for each byte of the requests in flight.
    pub memory: Arc<Semaphore>,
    /// How many volumes could not be flushed and closed during the shutdown.
    pub failed_closes: AtomicUsize,
    pub metrics: Arc<Metrics>,
    pub stop: Stop,
}

impl Gateway {
    pub fn new(exports: Box<dyn Exports>, tls: Option<Tls>, write_through: bool) -> Arc<Gateway> {
        Arc::new(Gateway {
            exports,
            tls,
            write_through,
            memory: Arc::new(Semaphore::new(
                Computer::current().buffers(MEMORY_MAX.into(), 4) as usize,
            )),
            failed_closes: AtomicUsize::new(0),
            metrics: Metrics::new(),
            stop: Stop::new(),
        })
    }

    /// Waits until the gateway is stopping, and then for [`STOP_GRACE`].
    pub async fn grace_expired(&self) {
        self.stop.stopped().await;
        tokio::time::sleep(STOP_GRACE).await;
    }
}
