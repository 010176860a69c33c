//! Decides which requests are slow, and logs a bounded number of them.

use super::{Class, Phase, Trace};
use crate::duration::parse_seconds;
use crate::net::Connection;
use crate::sync::lock;
use crate::typed::clean;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

/// The environment variable with the duration from which a request is slow, such as `250ms`, or `off`.
pub const SLOW_REQUEST_VARIABLE: &str = "QUARRY_SLOW_REQUEST";

const DEFAULT_THRESHOLD: Duration = Duration::from_secs(1);

/// A stall makes thousands of requests slow at once. At most this many are logged per window.
const LINES_PER_WINDOW: u32 = 20;
const WINDOW: Duration = Duration::from_secs(10);

static THRESHOLD: LazyLock<Option<Duration>> = LazyLock::new(|| {
    let text = std::env::var(SLOW_REQUEST_VARIABLE).unwrap_or_default();
    parse_threshold(&text).unwrap_or_else(|error| {
        tracing::warn!(
            "invalid {SLOW_REQUEST_VARIABLE} ({error}): logging requests that take {DEFAULT_THRESHOLD:?} or longer"
        );
        Some(DEFAULT_THRESHOLD)
    })
});

static SLOW_REQUESTS: AtomicU64 = AtomicU64::new(0);

static LIMIT: Mutex<RateLimit> = Mutex::new(RateLimit::new());

/// The number of slow requests in this process so far, whether they were logged or not.
pub fn slow_requests() -> u64 {
    SLOW_REQUESTS.load(Ordering::Relaxed)
}

fn parse_threshold(text: &str) -> Result<Option<Duration>, String> {
    let text = clean(text).to_ascii_lowercase();
    match text.as_str() {
        "" => Ok(Some(DEFAULT_THRESHOLD)),
        "off" | "never" | "none" => Ok(None),
        duration => parse_seconds(duration).map(Some),
    }
}

/// Limits a log to 20 lines in 10 seconds.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct RateLimit {
    window_start: Option<Instant>,
    logged: u32,
    suppressed: u64,
}

impl RateLimit {
    const fn new() -> RateLimit {
        RateLimit {
            window_start: None,
            logged: 0,
            suppressed: 0,
        }
    }

    /// If a line may be logged, returns how many were suppressed since the previous one.
    pub fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.window_start.is_none_or(|start| now >= start + WINDOW) {
            (self.window_start, self.logged) = (Some(now), 0);
        }
        if self.logged == LINES_PER_WINDOW {
            self.suppressed += 1;
            return None;
        }
        self.logged += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

fn is_slow(trace: &Trace, elapsed: Duration, threshold: Duration) -> bool {
    match trace.request.class {
        Class::Read | Class::Write | Class::Control => elapsed >= threshold,
        Class::Stream => Duration::from_micros(trace.longest_wait.into()) >= threshold,
        Class::Wait => false,
    }
}

fn millis(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1e3
}

/// Where the time went, the longest part first: `commit 1200.4 ms, queue 3.0 ms, other 0.2 ms`.
fn breakdown(trace: &Trace, elapsed: Duration) -> String {
    let mut parts: Vec<(&str, Duration)> = (Phase::ALL.iter().zip(trace.waited))
        .filter(|(_, micros)| *micros > 0)
        .map(|(phase, micros)| (phase.name(), Duration::from_micros(micros.into())))
        .collect();
    let waited = parts.iter().map(|(_, time)| *time).sum();
    parts.push(("other", elapsed.saturating_sub(waited)));
    parts.sort_by_key(|(_, time)| std::cmp::Reverse(*time));
    let show = |(name, time): &(&str, Duration)| format!("{name} {:.1} ms", millis(*time));
    parts.iter().map(show).collect::<Vec<_>>().join(", ")
}

pub(super) fn log_if_slow(trace: &Trace, elapsed: Duration, connection: &Connection) {
    if !THRESHOLD.is_some_and(|threshold| is_slow(trace, elapsed, threshold)) {
        return;
    }
    let count = SLOW_REQUESTS.fetch_add(1, Ordering::Relaxed) + 1;
    let mut limit = lock(&LIMIT);
    let Some(suppressed) = limit.admit(Instant::now()) else {
        return;
    };
    drop(limit);
    let request = trace.request;
    let peer = connection.peer();
    let id = match request.id {
        Some((session, number)) => format!("{session}.{number}"),
        None => format!("p{}.{count}", std::process::id()),
    };
    tracing::warn!(
        request = %id,
        peer = %format_args!("{}/{}", peer.role, peer.id()),
        address = %connection.remote_address(),
        inode = request.inode.map(tracing::field::display),
        disk = request.disk.map(tracing::field::display),
        chunk = request.chunk.map(tracing::field::display),
        error = trace.error.map(tracing::field::debug),
        suppressed = (suppressed > 0).then_some(suppressed),
        "slow request: {} took {:.1} ms ({})",
        request.op,
        millis(elapsed),
        breakdown(trace, elapsed),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn the_threshold_is_a_duration_or_off() {
        for (text, expected) in [
            ("", Some(ms(1_000))),
            (" 250ms\r\n", Some(ms(250))),
            ("2", Some(ms(2_000))),
            ("Off", None),
        ] {
            assert_eq!(parse_threshold(text), Ok(expected), "{text}");
        }
        assert!(parse_threshold("soon").is_err());
    }

    #[test]
    fn the_longest_part_comes_first_and_the_rest_is_other() {
        let mut trace = Trace::new();
        trace.add(Phase::Queue, ms(3));
        trace.add(Phase::Commit, ms(700));
        trace.add(Phase::Commit, ms(500));
        assert_eq!(
            breakdown(&trace, ms(1_210)),
            "commit 1200.0 ms, other 7.0 ms, queue 3.0 ms"
        );
    }

    #[test]
    fn a_stream_is_slow_by_its_longest_wait_and_a_poll_never() {
        let mut trace = Trace::new();
        (0..10).for_each(|_| trace.add(Phase::Disk, ms(900)));
        for (class, expected) in [
            (Class::Write, true),
            (Class::Stream, false),
            (Class::Wait, false),
        ] {
            trace.request.class = class;
            assert_eq!(is_slow(&trace, ms(9_000), ms(1_000)), expected);
        }
        trace.request.class = Class::Stream;
        trace.add(Phase::Replica, ms(1_000));
        assert!(is_slow(&trace, ms(10_000), ms(1_000)));
    }

    #[test]
    fn suppressed_lines_are_counted_in_the_next_one() {
        let (mut limit, now) = (RateLimit::new(), Instant::now());
        let logged = (0..1_000).filter_map(|_| limit.admit(now)).count();
        assert_eq!(logged, 20);
        assert_eq!(limit.admit(now + WINDOW), Some(980));
        assert_eq!(limit.admit(now + WINDOW), Some(0));
    }
}
