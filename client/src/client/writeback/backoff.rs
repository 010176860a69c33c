//! The pause in requests for delegations after a recall, which gives the waiting client its turn. This module performs
//! no IO and reads no clock.
//!
//! The pause applies to all directories and users, because the holder does not know what the other client waits for. So
//! it is short after a single recall, such as that of an `ls -l`, and long only when recalls repeat.

use quarry_common::wire::meta::delegation::RECALL_BACKOFF;
use std::time::{Duration, Instant};

/// The pause after a single recall, from the return of the delegations. The leader retries the waiting request at once.
const SINGLE_BACKOFF: Duration = Duration::from_millis(20);

/// The pause that the latest recall has started.
#[derive(Debug, Default)]
pub struct RecallBackoff {
    until: Option<Instant>,
    /// The recall came soon after an earlier pause, which was therefore too short.
    is_repeated: bool,
}

impl RecallBackoff {
    /// Whether delegations may be requested.
    pub fn is_over(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| until <= now)
    }

    /// Starts a pause of at most `len`.
    pub fn handle_recalled(&mut self, len: Duration, now: Instant) {
        if self.is_over(now) {
            self.is_repeated = self.until.is_some_and(|until| now < until + RECALL_BACKOFF);
        }
        self.until = Some(now + len);
    }

    /// Records that no delegation is left to return.
    pub fn handle_returned(&mut self, now: Instant) {
        if !self.is_repeated {
            self.until = self.until.map(|until| until.min(now + SINGLE_BACKOFF));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The length of the pause after a recall at `at`, whose delegation is returned at once.
    fn pause(backoff: &mut RecallBackoff, at: Instant) -> Duration {
        backoff.handle_recalled(RECALL_BACKOFF, at);
        assert!(!backoff.is_over(at + RECALL_BACKOFF / 2));
        backoff.handle_returned(at);
        backoff.until.unwrap() - at
    }

    #[test]
    fn only_repeated_recalls_stop_write_back_for_long() {
        let (mut backoff, start) = (RecallBackoff::default(), Instant::now());
        let pauses =
            [0, 1, 2, 5, 10].map(|at| pause(&mut backoff, start + Duration::from_secs(at)));
        let (short, long) = (SINGLE_BACKOFF, RECALL_BACKOFF);
        assert_eq!(pauses, [short, long, long, long, short]);
    }
}
