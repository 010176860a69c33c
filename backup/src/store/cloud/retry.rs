//! Decides whether and when a failed request is repeated.

use super::failure::Class;
use super::settings::Workaround;
use quarry_common::retry::Backoff;
use std::time::{Duration, Instant};

/// How long a request is retried after its first failure, if the store has responded before.
pub const RETRY_FOR: Duration = Duration::from_secs(600);

/// Retries if the store has never responded, so that its address is probably wrong, or if the failure is unclear.
const FEW_RETRIES: u32 = 7;

/// The time limit on [`FEW_RETRIES`], from the start of the request. The first retry is made even after this limit.
const FEW_RETRIES_FOR: Duration = Duration::from_secs(30);

const FIRST_DELAY: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 100 });
const DELAY_MAX: Duration = Duration::from_secs(15);

/// The retry state of one request.
pub struct Retry {
    begun: Instant,
    first_failure: Option<Instant>,
    /// Retries that counted against `FEW_RETRIES`.
    doubtful: u32,
    workarounds_tried: usize,
    backoff: Backoff,
}

impl Retry {
    pub fn new(now: Instant) -> Retry {
        Retry {
            begun: now,
            first_failure: None,
            doubtful: 0,
            workarounds_tried: 0,
            backoff: Backoff::new(FIRST_DELAY, DELAY_MAX),
        }
    }

    /// The first of `workarounds` that this request has not tried.
    pub fn next_workaround(&mut self, workarounds: &[Workaround]) -> Option<Workaround> {
        let next = workarounds.get(self.workarounds_tried)?;
        self.workarounds_tried += 1;
        Some(*next)
    }

    /// The delay before the next attempt, or `None` if the failure is final.
    pub fn next_delay(
        &mut self,
        class: Class,
        has_answered: bool,
        now: Instant,
    ) -> Option<Duration> {
        // An upload may run for hours before it fails, so its duration does not count.
        let first_failure = *self.first_failure.get_or_insert(now);
        let goes_on = match class {
            Class::Transient if has_answered => now - first_failure < RETRY_FOR,
            Class::Transient | Class::Unclear => {
                self.doubtful += 1;
                let is_early = now - self.begun < FEW_RETRIES_FOR;
                self.doubtful == 1 || is_early && self.doubtful <= FEW_RETRIES
            }
            _ => false,
        };
        goes_on.then(|| self.backoff.next_delay())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the retries of a request whose attempts each take `seconds`.
    fn retries(class: Class, has_answered: bool, seconds: u64) -> u32 {
        let mut now = Instant::now();
        let mut retry = Retry::new(now);
        let mut count = 0;
        loop {
            now += Duration::from_secs(seconds);
            match retry.next_delay(class, has_answered, now) {
                Some(delay) => now += delay,
                None => return count,
            }
            count += 1;
        }
    }

    #[test]
    fn only_transient_failures_of_a_known_store_are_retried_for_long() {
        assert!(retries(Class::Transient, true, 0) > 40);
        assert_eq!(retries(Class::Transient, true, 3_600), 1);
        assert_eq!(retries(Class::Transient, false, 0), FEW_RETRIES);
        assert_eq!(retries(Class::Transient, false, 60), 1);
        assert_eq!(retries(Class::Unclear, true, 0), FEW_RETRIES);
        assert_eq!(retries(Class::Denied, true, 0), 0);
    }
}
