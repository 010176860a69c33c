//! A stall timeout that is extended while the link is slow but making progress. It is not extended if the link is idle,
//! or if much other traffic has passed.
//!
//! Dead servers are detected separately (`while_alive`). This timeout catches a stream that is stuck although its
//! server responds, as with a hung disk or pipeline. At 10 Mbit/s with 32 concurrent files, a healthy stream waits 27 s
//! to move one 1 MiB frame, and abandoning it would only resend the frame.

use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The longest wait, however slow the link is.
const SLOW_MAX: Duration = Duration::from_secs(60);

/// How much traffic of other streams may precede the awaited data. Beyond that, the stream counts as stalled.
const AHEAD_LEN_MAX: u64 = 32 << 20;

/// A link that moved fewer bytes since the last check is idle: that much can be acknowledgements, keep-alives and
/// retransmissions.
const MOVED_LEN_MIN: u64 = 64 << 10;

/// Waits for `awaited` for `stall_timeout`, and longer while the link is slow but making progress. `moved` returns the
/// link's byte count.
///
/// Returns `None` and drops `awaited` if the wait times out.
pub fn with_stall_timeout<T>(
    stall_timeout: Duration,
    moved: impl Fn() -> u64,
    awaited: impl Future<Output = T>,
) -> impl Future<Output = Option<T>> {
    with_stall_timeout_up_to(SLOW_MAX, stall_timeout, moved, awaited)
}

/// Like [`with_stall_timeout`], with another limit on the whole wait.
pub(crate) async fn with_stall_timeout_up_to<T>(
    longest: Duration,
    stall_timeout: Duration,
    moved: impl Fn() -> u64,
    awaited: impl Future<Output = T>,
) -> Option<T> {
    tokio::pin!(awaited);
    let begun = Instant::now();
    let first = moved();
    let mut last = first;
    loop {
        if let Ok(done) = timeout(stall_timeout, &mut awaited).await {
            return Some(done);
        }
        let now = moved();
        let stands_still = now.saturating_sub(last) < MOVED_LEN_MIN;
        let had_its_turn = now.saturating_sub(first) >= AHEAD_LEN_MAX;
        if stands_still || had_its_turn || begun.elapsed() + stall_timeout > longest {
            return None;
        }
        last = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns when a wait that never completes times out, on a link with this rate in bytes per second.
    async fn given_up_after(rate: u64) -> Duration {
        let begun = Instant::now();
        let moved = || begun.elapsed().as_millis() as u64 * rate / 1_000;
        let never = std::future::pending::<()>();
        assert_eq!(
            with_stall_timeout(Duration::from_secs(10), moved, never).await,
            None
        );
        begun.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slower_link_extends_the_timeout_unless_it_is_idle() {
        for (rate, seconds) in [
            (0, 10),
            (1_000, 10),
            (100_000, 60),
            (1_250_000, 30),
            (100_000_000, 10),
        ] {
            let after = given_up_after(rate).await;
            assert_eq!(after.as_secs(), seconds, "{rate} bytes/s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_timely_result_is_returned() {
        let begun = Instant::now();
        let moved = || begun.elapsed().as_secs() * 100_000;
        let late = async {
            tokio::time::sleep(Duration::from_secs(45)).await;
            7
        };
        let came = with_stall_timeout(Duration::from_secs(4), moved, late).await;
        assert_eq!((came, begun.elapsed().as_secs()), (Some(7), 45));
    }
}
