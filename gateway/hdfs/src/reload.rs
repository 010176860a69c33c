//! Coalesces reloads of a cached value, so that many cache misses cost one request.

use quarry_common::Result;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Mutex;

/// Runs one reload at a time.
#[derive(Debug, Default)]
pub(crate) struct Reloader {
    started: AtomicU64,
    /// The number of the last reload that succeeded.
    finished: Mutex<u64>,
}

impl Reloader {
    /// Returns when a reload that started after this call has succeeded: `reload`, or that of another caller.
    /// Cancel-safe.
    pub async fn run(&self, reload: impl Future<Output = Result<()>>) -> Result<()> {
        let before = self.started.load(Ordering::SeqCst);
        let mut finished = self.finished.lock().await;
        if *finished <= before {
            let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
            reload.await?;
            *finished = number;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn callers_during_a_reload_share_the_next_one() {
        let (reloader, count) = (Reloader::default(), AtomicU64::new(0));
        let run = || async {
            let reload = async {
                count.fetch_add(1, Ordering::SeqCst);
                tokio::task::yield_now().await;
                Ok(())
            };
            reloader.run(reload).await.unwrap();
        };
        tokio::join!(run(), run(), run(), run());
        assert_eq!(count.load(Ordering::SeqCst), 2);
    }
}
