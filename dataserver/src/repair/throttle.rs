//! Throttles repair traffic while the dataserver is serving clients. Otherwise repair runs at full
//! speed.

use crate::config::DataserverOptions;
use quarry_common::ids::DiskId;
use quarry_common::sync::lock;
use quarry_common::worker::Pace;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long repair stays throttled after the last client request.
const CLIENTS_FOR: Duration = Duration::from_secs(2);

/// Throttles the copies to each of a dataserver's disks.
#[derive(Default)]
pub struct RepairThrottle(Mutex<State>);

struct State {
    bytes_per_second: u64,
    client_at: Option<Instant>,
    /// When each disk may take its next bytes. `None` stands for work that belongs to no disk.
    free_at: BTreeMap<Option<DiskId>, Instant>,
}

impl Default for State {
    fn default() -> State {
        State {
            bytes_per_second: u64::from(DataserverOptions::default().repair_rate_mib) << 20,
            client_at: None,
            free_at: BTreeMap::new(),
        }
    }
}

impl State {
    fn has_clients(&self, now: Instant) -> bool {
        self.client_at
            .is_some_and(|at| now.saturating_duration_since(at) < CLIENTS_FOR)
    }

    /// Takes `len` bytes, and returns how long to wait before they are copied.
    fn take(&mut self, disk: Option<DiskId>, len: usize, now: Instant) -> Duration {
        if !self.has_clients(now) {
            self.free_at.clear();
            return Duration::ZERO;
        }
        let from = self.free_at.get(&disk).map_or(now, |at| now.max(*at));
        let takes = Duration::from_nanos(len as u64 * 1_000_000_000 / self.bytes_per_second);
        self.free_at.insert(disk, from + takes);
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
        if self.has_clients() {
            Pace::BytesPerSecond(lock(&self.0).bytes_per_second)
        } else {
            Pace::OnDemand
        }
    }

    /// Records that a client reads or writes.
    pub fn note_client(&self) {
        let mut state = lock(&self.0);
        state.client_at = Some(Instant::now());
    }

    /// Sets the rate per disk, which must not be 0.
    pub(crate) fn set_rate(&self, mib_per_second: u32) {
        lock(&self.0).bytes_per_second = u64::from(mib_per_second) << 20;
    }

    /// Waits until `len` bytes may be copied. All callers together get the rate of one disk.
    pub async fn take(&self, len: usize) {
        self.wait(None, len).await;
    }

    /// Waits until `len` bytes may be copied to `disk`.
    pub(crate) async fn take_for(&self, disk: DiskId, len: usize) {
        self.wait(Some(disk), len).await;
    }

    async fn wait(&self, disk: Option<DiskId>, len: usize) {
        let wait = lock(&self.0).take(disk, len, Instant::now());
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_is_throttled_only_while_clients_are_served() {
        let (mut state, now) = (State::default(), Instant::now());
        let (disk, second) = (Some(DiskId(1)), state.bytes_per_second as usize);
        assert_eq!(state.take(disk, second, now), Duration::ZERO);
        assert_eq!(state.take(disk, second, now), Duration::ZERO);
        state.client_at = Some(now);
        assert_eq!(state.take(disk, second, now), Duration::ZERO);
        assert_eq!(state.take(disk, second, now), Duration::from_secs(1));
        assert_eq!(state.take(disk, second, now), Duration::from_secs(2));
        assert_eq!(state.take(Some(DiskId(2)), second, now), Duration::ZERO);
        assert_eq!(state.take(disk, second, now + CLIENTS_FOR), Duration::ZERO);
    }
}
