//! Detects that a store has stopped responding. Requests are retried for minutes, so the waiting user gets one warning
//! per outage.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a request waits before the store is probed, and the timeout of that probe.
const PROBE_AFTER: Duration =
    if cfg!(test) { Duration::from_millis(20) } else { Duration::from_secs(10) };

/// Reports each outage of a store once.
#[derive(Default)]
pub struct OutageDetector {
    /// Set from the report until the store responds again.
    is_reported: AtomicBool,
}

impl OutageDetector {
    /// Waits for `request`. If it is slow and `probe` fails too, calls `report`, once per outage. A slow request alone
    /// is not an outage: uploading a pack over a slow link can take minutes.
    pub async fn wait<T, F: Future<Output = bool>>(
        &self,
        request: impl Future<Output = T>,
        probe: impl Fn() -> F,
        report: impl Fn(),
    ) -> T {
        tokio::select! {
            answer = request => answer,
            never = self.watch(probe, report) => match never {},
        }
    }

    async fn watch<F: Future<Output = bool>>(
        &self,
        probe: impl Fn() -> F,
        report: impl Fn(),
    ) -> Infallible {
        loop {
            sleep(PROBE_AFTER).await;
            if self.is_reported.load(Ordering::Relaxed) {
                continue;
            }
            let probe = timeout(PROBE_AFTER, probe()).await.unwrap_or(false);
            if !probe && !self.is_reported.swap(true, Ordering::Relaxed) {
                report();
            }
        }
    }

    /// Records that the store responded, which ends the outage.
    pub fn handle_answer(&self) {
        self.is_reported.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicU32;

    #[tokio::test]
    async fn an_outage_is_reported_once_and_a_slow_link_is_not_reported() {
        let outage_detector = OutageDetector::default();
        let reports = AtomicU32::new(0);
        let report = || {
            reports.fetch_add(1, Ordering::Relaxed);
        };
        let request = || sleep(20 * PROBE_AFTER);
        outage_detector
            .wait(request(), || async { true }, report)
            .await;
        assert_eq!(reports.load(Ordering::Relaxed), 0);
        for outage in 1..3 {
            let gone = || async { false };
            let hangs = || std::future::pending();
            tokio::join!(
                outage_detector.wait(request(), gone, report),
                outage_detector.wait(request(), hangs, report)
            );
            assert_eq!(reports.load(Ordering::Relaxed), outage);
            outage_detector.handle_answer();
        }
    }
}
