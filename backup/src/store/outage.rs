//! Telling of a store that has fallen silent: requests are sent again for minutes, and somebody waits for them.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Who has waited so long asks whether the store is there, and waits as long for that.
const PROBE_AFTER: Duration = match cfg!(test) {
    true => Duration::from_millis(20),
    false => Duration::from_secs(10),
};

/// What is known of the silence of a store.
#[derive(Default)]
pub struct OutageDetector {
    /// Until there is an answer again.
    is_reported: AtomicBool,
}

impl OutageDetector {
    /// Waits for the answer to a request. If that takes long and the store is not there for anything else either, that is told, once:
    /// a pack may also take minutes, over a slow link.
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

    /// The store has answered.
    pub fn handle_answer(&self) {
        self.is_reported.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicU32;

    #[tokio::test]
    async fn an_outage_is_told_once_and_a_slow_link_is_none() {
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
