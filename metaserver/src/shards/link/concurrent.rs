//! Concurrency within one task. Futures are polled in a fixed order, so a simulation can be replayed.

use super::Host;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

/// The longest delay before a retry is 2 to this power, in milliseconds: several times the duration of a commit.
const BACK_OFF_DOUBLINGS_MAX: u32 = 7;

/// Futures that run concurrently. Every wake-up polls all of them, so this suits dozens and not thousands.
pub struct Unordered<F> {
    running: Vec<(usize, Pin<Box<F>>)>,
}

impl<F: Future> Unordered<F> {
    /// The futures run only while [`Unordered::completed`] is awaited.
    pub fn new(futures: Vec<F>) -> Unordered<F> {
        let running = futures.into_iter().map(Box::pin).enumerate().collect();
        Unordered { running }
    }

    /// The index and output of the next future that completes, or `None` if none is left. Cancel-safe.
    pub async fn completed(&mut self) -> Option<(usize, F::Output)> {
        poll_fn(|context| {
            for at in 0..self.running.len() {
                if let Poll::Ready(output) = self.running[at].1.as_mut().poll(context) {
                    return Poll::Ready(Some((self.running.remove(at).0, output)));
                }
            }
            if self.running.is_empty() { Poll::Ready(None) } else { Poll::Pending }
        })
        .await
    }
}

/// Runs the futures concurrently, and returns their outputs in the order of the futures.
pub async fn join_all<F: Future>(futures: Vec<F>) -> Vec<F::Output> {
    let mut outputs = Vec::with_capacity(futures.len());
    let mut running = Unordered::new(futures);
    while let Some(output) = running.completed().await {
        outputs.push(output);
    }
    outputs.sort_unstable_by_key(|(index, _)| *index);
    outputs.into_iter().map(|(_, output)| output).collect()
}

/// The output of `future`, or `None` if it has not completed within `limit`.
pub async fn timeout<F: Future>(host: &dyn Host, limit: Duration, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut expiry = host.sleep(limit);
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => expiry.as_mut().poll(context).map(|()| None),
    })
    .await
}

/// Sleeps before a retry, for a random time whose limit starts at 1 ms and doubles with each `attempt`.
pub async fn back_off(host: &dyn Host, attempt: u32) {
    let limit_us = 1_000_u64 << attempt.min(BACK_OFF_DOUBLINGS_MAX);
    let delay = Duration::from_micros(1 + host.random() % limit_us);
    host.sleep(delay).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn after_yields(count: u32) -> u32 {
        for _ in 0..count {
            tokio::task::yield_now().await;
        }
        count
    }

    #[tokio::test]
    async fn outputs_keep_the_order_of_their_futures() {
        let futures = Vec::from([3, 0, 2].map(after_yields));
        assert_eq!(join_all(futures).await, [3, 0, 2]);
    }

    #[tokio::test]
    async fn a_slow_future_does_not_delay_the_others() {
        let mut running = Unordered::new(Vec::from([50, 1].map(after_yields)));
        assert_eq!(running.completed().await, Some((1, 1)));
        assert_eq!(running.completed().await, Some((0, 50)));
        assert_eq!(running.completed().await, None);
    }
}
