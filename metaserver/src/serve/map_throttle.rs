//! Limits the large pages of the cluster map that are in flight.
//!
//! If hundreds of peers fetched megabytes at once, all would time out and start over, and Raft would starve. A page keeps
//! its slot until it has been sent, so the rate adapts to the leader's CPU and network.

use quarry_common::computer::Computer;
use quarry_common::map::diff::{MapQuery, Scope};
use quarry_common::net::Connection;
use quarry_common::{Code, Error, Result, task};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

/// Shorter pages are not limited.
const LARGE_LEN: usize = 32 << 10;

/// The limit on concurrent large pages. This many full pages cross a link of 1 Gb/s within the timeout of a heartbeat.
const SLOTS_MAX: usize = 32;

/// A slow or dead peer loses its slot after this time.
const HOLD_MAX: Duration = Duration::from_secs(1);
const POLL_EVERY: Duration = Duration::from_millis(2);

pub(super) struct MapThrottle {
    slots: Arc<Semaphore>,
    /// Only one new transfer at a time queues for a slot, so that those under way finish first.
    entrance: Mutex<()>,
    /// How long a new transfer may wait.
    wait_max: Duration,
    /// The newest epoch whose difference was large. That of an older epoch is no smaller.
    large_since: AtomicU64,
}

impl MapThrottle {
    /// The throttles for clients and for dataservers. A client waits less: it occupies the request queue, and retries
    /// sooner than a heartbeat does.
    pub(super) fn pair() -> [MapThrottle; 2] {
        let slots = SLOTS_MAX.min(2 * Computer::current().cores);
        [100, 500].map(|wait| MapThrottle::new(slots, Duration::from_millis(wait)))
    }

    fn new(slots: usize, wait_max: Duration) -> MapThrottle {
        MapThrottle {
            slots: Arc::new(Semaphore::new(slots)),
            entrance: Mutex::default(),
            wait_max,
            large_since: AtomicU64::new(0),
        }
    }

    /// Waits for a slot if the page is likely to be large. Only the first page of a transfer can be refused.
    pub(super) async fn admit(&self, query: &MapQuery) -> Result<Option<OwnedSemaphorePermit>> {
        if query.since.0 > self.large_since.load(Ordering::Relaxed)
            || matches!(query.scope, Scope::Chunks { .. })
        {
            return Ok(None);
        }
        // The semaphore is never closed.
        let slot = async { Arc::clone(&self.slots).acquire_owned().await.ok() };
        if query.from.is_some() {
            return Ok(slot.await);
        }
        let entering = async {
            let _first = self.entrance.lock().await;
            slot.await
        };
        timeout(self.wait_max, entering).await.map_err(|_| {
            let text = "the leader is sending the cluster map to many others";
            Error::new(Code::Overloaded, text)
        })
    }

    /// Keeps the slot of a large page until `is_sent`.
    pub(super) fn hold(
        &self,
        query: &MapQuery,
        slot: Option<OwnedSemaphorePermit>,
        len: usize,
        is_sent: impl Fn() -> bool + Send + Sync + 'static,
    ) {
        if len < LARGE_LEN || matches!(query.scope, Scope::Chunks { .. }) {
            return;
        }
        self.large_since.fetch_max(query.since.0, Ordering::Relaxed);
        task::spawn(timeout(HOLD_MAX, async move {
            while slot.is_some() && !is_sent() {
                sleep(POLL_EVERY).await;
            }
            drop(slot);
        }));
    }
}

/// Returns a test of whether `len` further bytes have left on a connection, and the peer has begun to acknowledge them.
/// Replies share one stream, which has no signal for a single one.
pub(super) fn is_sent(connection: &Connection, len: usize) -> impl Fn() -> bool + use<> {
    let (connection, before) = (connection.clone(), connection.stats());
    move || {
        let now = connection.stats();
        now.udp_tx.bytes >= before.udp_tx.bytes + len as u64
            && now.frame_rx.acks > before.frame_rx.acks
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::Epoch;
    use std::sync::atomic::AtomicBool;

    #[tokio::test(start_paused = true)]
    async fn a_large_transfer_waits_until_the_previous_page_has_been_sent() {
        let throttle = MapThrottle::new(1, HOLD_MAX / 4);
        let mut old = MapQuery::new(Epoch(5), Scope::Whole);
        throttle.hold(&old, None, LARGE_LEN, || false);
        let sent = Arc::new(AtomicBool::new(false));
        let (slot, flag) = (throttle.admit(&old).await.unwrap(), Arc::clone(&sent));
        throttle.hold(&old, slot, LARGE_LEN, move || flag.load(Ordering::Relaxed));
        let refused = throttle.admit(&old).await.unwrap_err();
        assert_eq!(refused.code, Code::Overloaded);
        let recent = MapQuery::new(Epoch(6), Scope::Whole);
        assert!(throttle.admit(&recent).await.unwrap().is_none());

        sent.store(true, Ordering::Relaxed);
        let slot = throttle.admit(&old).await.unwrap();
        // This peer is dead, but a transfer that is under way still gets its next page.
        throttle.hold(&old, slot, LARGE_LEN, || false);
        old.from = Some(Default::default());
        assert!(throttle.admit(&old).await.unwrap().is_some());
    }
}
