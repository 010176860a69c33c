//! Decides how long to retry when dataservers refuse capabilities.

use quarry_common::retry::Backoff;
use std::time::{Duration, Instant};

/// How long refusals are retried with new capabilities. The first refusal usually means that a capability has expired.
/// A new one is refused only until the dataserver has fetched a new key, or while clocks are stepping. After this long,
/// a clock is wrong for good, and the dataserver's error says so.
const RETRIED_FOR: Duration = Duration::from_secs(15);

/// The refused capabilities of one read or write.
#[derive(Debug)]
pub(crate) struct Refusals {
    deadline: Option<Instant>,
    backoff: Backoff,
}

impl Refusals {
    /// Starts without a refusal.
    pub fn new() -> Refusals {
        Refusals {
            deadline: None,
            backoff: Backoff::new(Duration::from_millis(30), Duration::from_secs(2)),
        }
    }

    /// Records a refusal at `now`. Returns the pause before the next attempt, or `None` to give up.
    pub fn handle(&mut self, now: Instant) -> Option<Duration> {
        let Some(deadline) = self.deadline else {
            self.deadline = Some(now + RETRIED_FOR);
            return Some(Duration::ZERO);
        };
        (now < deadline).then(|| self.backoff.next_delay())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_retry_is_immediate_and_few_more_fill_the_period() {
        let (mut refusals, begun) = (Refusals::new(), Instant::now());
        assert_eq!(refusals.handle(begun), Some(Duration::ZERO));
        let (mut waited, mut attempts) = (Duration::ZERO, 0);
        while let Some(pause) = refusals.handle(begun + waited) {
            (waited, attempts) = (waited + pause, attempts + 1);
        }
        assert!(waited >= RETRIED_FOR && attempts < 20, "{attempts}");
    }
}
