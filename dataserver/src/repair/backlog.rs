//! The replicas that are known to be bad or missing, and when each is next attempted.

use crate::disk::ChunkName;
use quarry_common::ids::DiskId;
use quarry_common::retry::Backoff;
use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The delays between attempts: one second, doubling up to ten minutes.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(600));

/// The result of the attempts to repair a replica so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairState {
    /// No attempt has been conclusive yet.
    Pending,
    /// Nothing refers to the chunk, so garbage collection removes the replica.
    Unreferenced,
    /// The chunk is referenced, and no disk has it.
    Lost,
}

struct Waiting {
    state: RepairState,
    at: Instant,
    backoff: Backoff,
}

impl Waiting {
    fn new() -> Waiting {
        Waiting {
            state: RepairState::Pending,
            at: Instant::now(),
            backoff: BACKOFF,
        }
    }
}

/// The replicas that wait for repair on each disk of a dataserver.
#[derive(Default)]
pub struct Backlog {
    disks: Mutex<BTreeMap<DiskId, BTreeMap<ChunkName, Waiting>>>,
    added: watch::Sender<()>,
}

impl Backlog {
    fn with<T>(
        &self,
        disk: DiskId,
        work: impl FnOnce(&mut BTreeMap<ChunkName, Waiting>) -> T,
    ) -> T {
        let mut disks = lock(&self.disks);
        work(disks.entry(disk).or_default())
    }

    /// Signals each replica that becomes due early, on any disk.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.added.subscribe()
    }

    /// Adds a replica, due now, unless it is waiting already. Returns whether it is new.
    pub fn add(&self, disk: DiskId, name: ChunkName) -> bool {
        let is_new = self.with(disk, |all| {
            let is_new = !all.contains_key(&name);
            all.entry(name).or_insert_with(Waiting::new);
            is_new
        });
        if is_new {
            self.added.send_replace(());
        }
        is_new
    }

    /// Adds a replica, due now, and forgets any earlier attempts.
    pub fn retry(&self, disk: DiskId, name: ChunkName) {
        self.with(disk, |all| all.insert(name, Waiting::new()));
        self.added.send_replace(());
    }

    /// Makes all replicas of a disk due now, and forgets the earlier attempts.
    pub fn retry_all(&self, disk: DiskId) {
        self.with(disk, |all| {
            all.values_mut()
                .for_each(|waiting| *waiting = Waiting::new())
        });
        self.added.send_replace(());
    }

    /// Removes a replica that is good now, or is not needed.
    pub fn remove(&self, disk: DiskId, name: ChunkName) {
        self.with(disk, |all| all.remove(&name));
    }

    /// Schedules the next attempt. `state` is `None` if this one ended with an error.
    pub fn postpone(
        &self,
        disk: DiskId,
        name: ChunkName,
        state: Option<RepairState>,
        now: Instant,
    ) {
        self.with(disk, |all| {
            let Some(waiting) = all.get_mut(&name) else {
                return;
            };
            if state == Some(RepairState::Unreferenced) {
                waiting.backoff.skip_to_max();
            }
            waiting.state = state.unwrap_or(waiting.state);
            waiting.at = now + waiting.backoff.next_delay();
        });
    }

    /// The state of a replica, if it is waiting.
    pub fn state(&self, disk: DiskId, name: ChunkName) -> Option<RepairState> {
        self.with(disk, |all| all.get(&name).map(|waiting| waiting.state))
    }

    fn names(&self, disk: DiskId, wanted: impl Fn(&Waiting) -> bool) -> Vec<ChunkName> {
        self.with(disk, |all| {
            let found = all.iter().filter(|(_, waiting)| wanted(waiting));
            found.map(|(name, _)| *name).collect()
        })
    }

    /// The replicas whose next attempt is due.
    pub fn due(&self, disk: DiskId, now: Instant) -> Vec<ChunkName> {
        self.names(disk, |waiting| waiting.at <= now)
    }

    /// When the next attempt is due.
    pub fn next_due(&self, disk: DiskId) -> Option<Instant> {
        self.with(disk, |all| all.values().map(|waiting| waiting.at).min())
    }

    /// The replicas that are pending or lost.
    pub fn bad(&self, disk: DiskId) -> Vec<ChunkName> {
        self.names(disk, |waiting| waiting.state != RepairState::Unreferenced)
    }

    /// The replicas that no disk can supply.
    pub fn lost(&self, disk: DiskId) -> Vec<ChunkName> {
        self.names(disk, |waiting| waiting.state == RepairState::Lost)
    }

    /// How many replicas are pending, and how many are lost.
    pub fn counts(&self, disk: DiskId) -> (u64, u64) {
        self.with(disk, |all| {
            let count = |state| {
                all.values()
                    .filter(|waiting| waiting.state == state)
                    .count()
            };
            (
                count(RepairState::Pending) as u64,
                count(RepairState::Lost) as u64,
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{ChunkId, PoolId};

    #[test]
    fn replicas_count_as_bad_until_they_are_repaired_or_unreferenced() {
        let (backlog, disk) = (Backlog::default(), DiskId(1));
        let [a, b, c] = [1, 2, 3].map(|chunk| ChunkName {
            pool: PoolId(1),
            chunk: ChunkId(chunk),
        });
        assert_eq!(
            [a, b, c, a].map(|name| backlog.add(disk, name)),
            [true, true, true, false]
        );
        assert_eq!(
            (backlog.counts(disk), backlog.counts(DiskId(2))),
            ((3, 0), (0, 0))
        );
        let now = Instant::now();
        backlog.postpone(disk, a, Some(RepairState::Lost), now);
        backlog.postpone(disk, b, Some(RepairState::Unreferenced), now);
        assert_eq!(
            (backlog.due(disk, now), backlog.bad(disk)),
            (vec![c], vec![a, c])
        );
        backlog.postpone(disk, a, None, now);
        assert_eq!(backlog.lost(disk), [a], "an error changes no conclusion");
        backlog.remove(disk, c);
        assert_eq!(backlog.due(disk, now + Duration::from_secs(2)), [a]);
        backlog.retry_all(disk);
        assert_eq!(backlog.due(disk, Instant::now()), [a, b]);
    }
}
