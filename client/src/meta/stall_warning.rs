//! Logs one warning when operations stall, however many of them are waiting.

use quarry_common::sync::lock;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long an operation stalls before the first warning.
const WARN_AFTER: Duration = Duration::from_secs(3);

/// The minimum time between warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// A deadline further away than this is reported as no deadline.
const NO_DEADLINE: Duration = Duration::from_secs(365 * 86_400);

/// A rate limiter for stall warnings. It holds the time of the last one.
#[derive(Debug, Default)]
pub struct StallWarning(Mutex<Option<Instant>>);

impl StallWarning {
    /// Logs `text` and the time left until `deadline`, if the operation that began at `since` has stalled for long
    /// enough and no warning was logged recently.
    pub fn warn(&self, since: Instant, deadline: Instant, text: impl FnOnce() -> String) {
        let now = Instant::now();
        if self.is_due(since, now) {
            match deadline.saturating_duration_since(now) {
                left if left > NO_DEADLINE => tracing::warn!("{}; still retrying", text()),
                left => tracing::warn!("{}; retrying for another {} s", text(), left.as_secs()),
            }
        }
    }

    fn is_due(&self, since: Instant, now: Instant) -> bool {
        if now.saturating_duration_since(since) < WARN_AFTER {
            return false;
        }
        let mut warned_at = lock(&self.0);
        let is_due = warned_at.is_none_or(|at| now.saturating_duration_since(at) >= WARN_INTERVAL);
        if is_due {
            *warned_at = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_stalls_log_one_warning_per_interval() {
        let stall_warning = StallWarning::default();
        let since = Instant::now();
        assert!(
            !stall_warning.is_due(since, since + WARN_AFTER / 2),
            "too early"
        );
        let now = since + WARN_AFTER;
        assert!(stall_warning.is_due(since, now));
        assert!(
            !stall_warning.is_due(since, now),
            "a second stalled operation"
        );
        assert!(!stall_warning.is_due(since, now + WARN_INTERVAL / 2));
        assert!(stall_warning.is_due(since, now + WARN_INTERVAL));
    }
}
