//! Decides when to ping, and how far each answer extends the cache lease. This module performs no IO and reads no clock.

use quarry_common::limits::INVALIDATION_LEASE;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A client skips every other ping after this long without cacheable replies, if its last ping has been answered.
const QUIET_AFTER: Duration = Duration::from_secs(10);

/// The pings of one stream.
pub(super) struct Pings {
    last: u64,
    /// The unanswered pings, each with the time at which it was sent, oldest first.
    unanswered: VecDeque<(u64, Instant)>,
    quiet_since: Instant,
    has_skipped: bool,
}

impl Pings {
    /// Starts after ping 0 has been answered.
    pub fn new(now: Instant) -> Pings {
        Pings {
            last: 0,
            unanswered: VecDeque::new(),
            quiet_since: now,
            has_skipped: false,
        }
    }

    /// Returns the number of the ping to send in this ping interval, if any.
    pub fn handle_tick(&mut self, is_active: bool, now: Instant) -> Option<u64> {
        if is_active {
            self.quiet_since = now;
        }
        let is_quiet = now >= self.quiet_since + QUIET_AFTER && self.unanswered.is_empty();
        self.has_skipped = is_quiet && !self.has_skipped;
        if self.has_skipped {
            return None;
        }
        self.last += 1;
        self.unanswered.push_back((self.last, now));
        Some(self.last)
    }

    /// Returns the end of the lease that an answer grants, unless a later ping has been answered.
    pub fn handle_pong(&mut self, number: u64) -> Option<Instant> {
        let answered = self.unanswered.partition_point(|(ping, _)| *ping <= number);
        let (ping, sent_at) = self.unanswered.drain(..answered).next_back()?;
        (ping == number).then_some(sent_at + INVALIDATION_LEASE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::limits::INVALIDATION_PING_INTERVAL;

    /// The pings in the second ten seconds of a stream whose answers arrive `lag` pings late.
    fn count(is_active: bool, lag: u64) -> usize {
        let start = Instant::now();
        let (mut pings, mut until) = (Pings::new(start), start + INVALIDATION_LEASE);
        let sent = (0..100).filter(|tick| {
            let now = start + INVALIDATION_PING_INTERVAL * *tick;
            assert!(until >= now + INVALIDATION_LEASE / 2);
            let ping = pings.handle_tick(is_active, now);
            until = ping
                .and_then(|ping| pings.handle_pong(ping - lag))
                .unwrap_or(until);
            assert!(until <= now + INVALIDATION_LEASE);
            ping.is_some() && *tick >= 50
        });
        sent.count()
    }

    #[test]
    fn only_a_quiet_client_with_prompt_answers_skips_pings() {
        assert_eq!(
            [count(false, 0), count(true, 0), count(false, 1)],
            [25, 50, 50]
        );
    }
}
