//! A lock has one holder at a time, its fencing numbers rise, and a former holder can change nothing.

use super::member::Member;
use super::{DIRS, Shared};
use crate::world::lock;
use quarry_client::{LockLease, LockOptions, PathLock};
use quarry_common::error::{Code, Result};
use quarry_simulator::{Crash, now};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// One acquisition, in true time.
#[derive(Debug)]
struct Hold {
    asked: Duration,
    granted: Duration,
    safe_until: Duration,
    released: Duration,
}

/// The acquisitions of each directory's lock, by their fencing numbers.
#[derive(Default)]
pub struct Locks([Mutex<BTreeMap<u64, Hold>>; 2]);

impl Locks {
    /// Records a lease. It must run on the holder's host.
    fn note_lease(&self, side: usize, fence: u64, lease: &LockLease) {
        let (at, left) = (
            now(),
            lease.safe_until.checked_duration_since(Instant::now()),
        );
        let mut holds = lock(&self.0[side]);
        if let Some(left) = left.filter(|_| lease.lost.is_none()) {
            holds.get_mut(&fence).unwrap().safe_until = at + left;
        }
        for (fence, earlier) in holds.iter() {
            for (_, later) in holds.range(fence + 1..) {
                assert!(
                    earlier.asked <= later.granted,
                    "the fencing number fell from {later:?} to {earlier:?}"
                );
                let end = earlier.safe_until.min(earlier.released);
                assert!(
                    end <= later.granted,
                    "a lock has two holders: {earlier:?} and {later:?}"
                );
            }
        }
    }

    fn note_release(&self, side: usize, fence: u64) {
        lock(&self.0[side]).get_mut(&fence).unwrap().released = now();
    }
}

impl Member {
    async fn acquire(&self, side: usize) -> Result<PathLock> {
        let (asked, path) = (now(), format!("{}/lock", DIRS[side]));
        let held = self
            .client
            .lock(path.as_bytes(), LockOptions::default())
            .await?;
        let (shared, fence, mut leases) = (Arc::clone(&self.shared), held.fence(), held.lease());
        tracing::debug!(fence, "locked {path}");
        let hold = Hold {
            asked,
            granted: now(),
            safe_until: Duration::ZERO,
            released: Duration::MAX,
        };
        assert!(
            lock(&shared.locks.0[side]).insert(fence, hold).is_none(),
            "two holders have the fencing number {fence}"
        );
        shared.world.count("locks");
        self.machine.spawn(async move {
            loop {
                let lease = leases.borrow_and_update().clone();
                shared.locks.note_lease(side, fence, &lease);
                if leases.changed().await.is_err() {
                    return;
                }
            }
        });
        Ok(held)
    }

    /// Lets time pass under a lock. Sometimes the holder is gone for about a lease.
    pub async fn linger(&self) {
        let world = &self.shared.world;
        if world.has_faults() && world.chance(10) {
            self.disturb(self.shared.lease() * world.number(70..140) as u32 / 100);
        }
        world
            .pause(if world.chance(25) { 0..4_000 } else { 0..30 })
            .await;
    }

    /// Reads a counter and adds to it under a lock, and continues even if the lock is lost.
    pub async fn work_under_lock(self, side: usize) -> Result<()> {
        let (held, locks) = (self.acquire(side).await?, &self.shared.locks);
        let path = format!("{}/guarded", DIRS[1 - side]).into_bytes();
        let work = async {
            let before = match self.client.counter_get(&path).await {
                Err(error) if error.code == Code::NotFound => 0,
                value => value?,
            };
            self.linger().await;
            let has_successor = lock(&locks.0[side])
                .keys()
                .any(|fence| *fence > held.fence());
            let mut transaction = self.client.transaction();
            transaction
                .while_holding(&held)
                .counter_add(&path, 1, 0o644);
            let committed = transaction.commit().await.map_err(|failed| failed.error)?;
            assert!(!has_successor, "a former holder of a lock has committed");
            assert_eq!(
                committed.counters,
                [before + 1],
                "a counter has changed under a lock"
            );
            Ok(())
        };
        let done: Result<()> = Box::pin(work).await;
        if done
            .as_ref()
            .is_err_and(|error| error.code == Code::SessionLost)
        {
            self.shared.world.count("fenced-holders");
        }
        locks.note_release(side, held.fence());
        done.and(held.release().await)
    }
}

impl Shared {
    /// Adds a client that takes a lock and crashes, while another waits for the lock.
    pub(super) async fn crash_a_holder(self: &Arc<Self>, crash: Crash) {
        let (victim, side) = (Member::connect(self, "victim").await, self.any_side());
        let (holder, host) = (victim.clone(), victim.machine.host);
        lock(&self.world.cluster.client_hosts).retain(|other| *other != host);
        let held = victim
            .machine
            .spawn(async move { holder.acquire(side).await })
            .await
            .unwrap();
        self.any_member()
            .start(|member| member.work_under_lock(side));
        self.world.think(0..4_000).await;
        tracing::info!("crashing the holder of a lock: {crash:?}");
        host.crash(crash);
        self.sessions.note_crash(&lock(&victim.sessions), crash);
        if let (Ok(held), Crash::Kill) = (&held, crash) {
            self.locks.note_release(side, held.fence());
        }
        self.world.count("crashed-clients");
        // Destructors would wake the tasks of the dead process.
        std::mem::forget((held, victim));
    }
}
