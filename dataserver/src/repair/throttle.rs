//! Throttles repair traffic while the dataserver is serving clients. Otherwise repair runs at full
//! speed.

use quarry_common::sync::lock;
use quarry_common::worker::Pace;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The repair rate while clients read or write. It is an eighth of one disk's bandwidth, so clients
/// hardly notice, and a terabyte is still copied within five hours.
const BYTES_PER_SECOND: u64 = 64 << 20;

/// How long repair stays throttled after the last client request.
const CLIENTS_FOR: Duration = Duration::from_secs(2);

/// Throttles all copies to a dataserver's disks.
#[derive(Default)]
pub struct RepairThrottle(Mutex<State>);

#[derive(Default)]
struct State {
    client_at: Option<Instant>,
    /// When the next bytes may be taken.
    free_at: Option<Instant>,
}

impl State {
    fn has_clients(&self, now: Instant) -> bool {
        self.client_at
            .is_some_and(|at| now.saturating_duration_since(at) < CLIENTS_FOR)
    }

    /// Takes `len` bytes, and returns how long to wait before they are copied.
    fn take(&mut self, len: usize, now: Instant) -> Duration {
        if !self.has_clients(now) {
            self.free_at = None;
            return Duration::ZERO;
        }
        let from = self.free_at.map_or(now, |at| at.max(now));
        let takes = Duration::from_nanos(len as u64 * 1_000_000_000 / BYTES_PER_SECOND);
        self.free_at = Some(from + takes);
        from - now
    }
}

impl RepairThrottle {
    /// Whether a client has read or written in the last two seconds.
    pub fn has_clients(&self) -> bool {
        let state = lock(&self.0);
        state.has_clients(Instant::now())
    }

    /// The pace of repair at this moment.
    pub fn current(&self) -> Pace {
        match self.has_clients() {
            true => Pace::BytesPerSecond(BYTES_PER_SECOND),
            false => Pace::OnDemand,
        }
    }

    /// Records that a client reads or writes.
    pub fn note_client(&self) {
        let mut state = lock(&self.0);
        state.client_at = Some(Instant::now());
    }

    /// Waits until `len` bytes may be copied.
    pub async fn take(&self, len: usize) {
        let wait = {
            let mut state = lock(&self.0);
            state.take(len, Instant::now())
        };
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_is_slow_while_clients_are_served_and_free_afterwards() {
        let (mut state, now) = (State::default(), Instant::now());
        let second = BYTES_PER_SECOND as usize;
        assert_eq!(state.take(second, now), Duration::ZERO);
        assert_eq!(state.take(second, now), Duration::ZERO);
        state.client_at = Some(now);
        assert_eq!(state.take(second, now), Duration::ZERO);
        assert_eq!(state.take(second, now), Duration::from_secs(1));
        assert_eq!(state.take(second, now), Duration::from_secs(2));
        assert_eq!(state.take(second, now + CLIENTS_FOR), Duration::ZERO);
    }
}
