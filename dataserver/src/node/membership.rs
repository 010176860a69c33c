//! The dataserver's view of the cluster: the cluster map, the keys and the write lease.

use quarry_common::ids::{ChunkId, Epoch, KeyNumber, PoolId};
use quarry_common::limits::WRITE_LEASE;
use quarry_common::map::{ClusterMap, Row};
use quarry_common::sync::lock;
use quarry_common::token::Key;
use quarry_common::wire::meta::admin::Keys;
use quarry_common::{Code, Error, Result};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// How long a write with a newer epoch waits for the matching cluster map.
const MAP_WAIT: Duration = Duration::from_secs(2);

/// Time since boot, including suspend, so that the lease also expires while the machine sleeps.
pub fn boot_time() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(
        u64::try_from(now.tv_sec).unwrap_or(0),
        u32::try_from(now.tv_nsec).unwrap_or(0),
    )
}

/// The right to accept writes. It expires [`WRITE_LEASE`] after the last answered heartbeat was
/// *sent*.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    sent_at: Option<Duration>,
}

impl Lease {
    /// Renews the lease after a reply to the heartbeat that was sent at `sent_at`.
    pub fn renew(&mut self, sent_at: Duration) {
        self.sent_at = self.sent_at.max(Some(sent_at));
    }

    /// Checks that the dataserver may accept and acknowledge writes at `now`.
    ///
    /// # Errors
    /// `NoLease`.
    pub fn check(self, now: Duration) -> Result<()> {
        let refuse = |text: String| Err(Error::new(Code::NoLease, text));
        let Some(sent_at) = self.sent_at else {
            return refuse(
                "this dataserver has just started and has not reached the metaservers yet".into(),
            );
        };
        let silence = now.saturating_sub(sent_at);
        if silence < WRITE_LEASE {
            return Ok(());
        }
        refuse(format!(
            "this dataserver has not reached the metaservers for {:.1} s",
            silence.as_secs_f64()
        ))
    }
}

/// The dataserver's view of the cluster. Locks are held only to copy a pointer.
pub struct Membership {
    map: watch::Sender<Arc<ClusterMap>>,
    keys: Mutex<Arc<Keys>>,
    lease: Mutex<Lease>,
    wanted: Notify,
}

impl Membership {
    /// Starts with keys, but without a map or a lease. Writes are refused until a heartbeat succeeds.
    pub fn new(keys: Keys) -> Membership {
        Membership {
            map: watch::Sender::default(),
            keys: Mutex::new(Arc::new(keys)),
            lease: Mutex::default(),
            wanted: Notify::new(),
        }
    }

    /// The newest map.
    pub fn map(&self) -> Arc<ClusterMap> {
        Arc::clone(&self.map.borrow())
    }

    /// The newest keys.
    pub fn keys(&self) -> Arc<Keys> {
        Arc::clone(&lock(&self.keys))
    }

    /// The capability key with this number. A number that is newer than all known ones triggers a heartbeat, so the
    /// key is here when the client retries.
    pub fn capability_key(&self, number: KeyNumber) -> Option<Key> {
        let keys = self.keys();
        if keys.capability.iter().all(|key| key.number < number) {
            self.wanted.notify_one();
        }
        keys.capability
            .iter()
            .find(|key| key.number == number)
            .cloned()
    }

    /// Applies the reply to a heartbeat that was sent at `sent_at` (by [`boot_time`]).
    ///
    /// The new map is installed before the lease is renewed, under the map's lock. With a renewed lease and the old
    /// map, the dataserver would acknowledge writes of a stale epoch.
    pub fn take_over(&self, map: Option<ClusterMap>, keys: Keys, sent_at: Duration) {
        self.install(map.map(Arc::new), keys, sent_at);
    }

    /// Like [`Membership::take_over`], for a shared map.
    pub(crate) fn install(&self, map: Option<Arc<ClusterMap>>, keys: Keys, sent_at: Duration) {
        *lock(&self.keys) = Arc::new(keys);
        self.map.send_if_modified(|ours| {
            let mut lease = lock(&self.lease);
            let has_changed = map.is_some() || lease.check(boot_time()).is_err();
            if let Some(map) = map {
                *ours = map;
            }
            lease.renew(sent_at);
            has_changed
        });
    }

    /// Checks that this dataserver holds a write lease.
    ///
    /// # Errors
    /// `NoLease`.
    pub fn check_lease(&self) -> Result<()> {
        let lease = *lock(&self.lease);
        lease.check(boot_time())
    }

    /// Waits until this dataserver holds a write lease. Returns false if that takes longer than `so_long`.
    pub async fn wait_for_lease(&self, so_long: Duration) -> bool {
        let mut changes = self.map.subscribe();
        let held = tokio::time::timeout(so_long, async {
            while self.check_lease().is_err() {
                if changes.changed().await.is_err() {
                    return;
                }
            }
        });
        held.await.is_ok()
    }

    /// Returns the receipt key if this dataserver may acknowledge a write of `epoch` now: it holds a lease, and the
    /// chunk's group still has that epoch.
    ///
    /// # Errors
    /// `NoLease`; `OldMap` if the chunk's group has a newer epoch.
    pub fn standing(&self, pool: PoolId, chunk: ChunkId, epoch: Epoch) -> Result<Key> {
        self.check_lease()?;
        let map = self.map();
        let (_, row) = map.locate(pool, chunk)?;
        check_epoch(row, epoch, chunk)?;
        self.keys().receipt.clone().ok_or_else(|| {
            Error::new(
                Code::NoLease,
                "this dataserver has no receipt key yet: it gets one with its next heartbeat",
            )
        })
    }

    /// Returns a map in which the chunk's group has at least `epoch`, waiting for a newer map if necessary.
    ///
    /// # Errors
    /// `Overloaded` (retryable) if no such map arrives in time; those of [`ClusterMap::locate`].
    pub async fn map_of(
        &self,
        pool: PoolId,
        chunk: ChunkId,
        epoch: Epoch,
    ) -> Result<Arc<ClusterMap>> {
        let knows = |map: &ClusterMap| {
            let row = map.locate(pool, chunk);
            row.is_ok_and(|(_, row)| row.epoch >= epoch)
        };
        let map = self.map_with(epoch, knows).await;
        if map.is_err() {
            self.map().locate(pool, chunk)?;
        }
        map
    }

    /// Returns a map that satisfies `knows`. If the current one does not, triggers a heartbeat and waits. `epoch` is
    /// the caller's epoch, for the error text.
    ///
    /// # Errors
    /// `Overloaded` (retryable) if no such map arrives in time.
    pub async fn map_with(
        &self,
        epoch: Epoch,
        knows: impl Fn(&ClusterMap) -> bool,
    ) -> Result<Arc<ClusterMap>> {
        let map = self.map();
        if knows(&map) {
            return Ok(map);
        }
        self.wanted.notify_one();
        let mut changes = self.map.subscribe();
        let found = tokio::time::timeout(MAP_WAIT, changes.wait_for(|map| knows(map))).await;
        if let Ok(Ok(map)) = found {
            return Ok(Arc::clone(&map));
        }
        Err(Error::new(
            Code::Overloaded,
            format!(
                "this dataserver's cluster map (epoch {}) is older than the caller's ({epoch}), and the \
                 metaservers did not send a newer one in time",
                map.epoch
            ),
        ))
    }

    /// Subscribes to the cluster map. The renewal of an expired lease also signals a change.
    pub fn changes(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.map.subscribe()
    }

    /// Waits until a request needs a newer map or newer keys.
    pub async fn map_wanted(&self) {
        self.wanted.notified().await;
    }
}

/// Checks that a write's `epoch` is the current epoch of its group.
///
/// # Errors
/// `OldMap`.
pub fn check_epoch(row: &Row, epoch: Epoch, chunk: ChunkId) -> Result<()> {
    if row.epoch == epoch {
        return Ok(());
    }
    Err(Error::new(
        Code::OldMap,
        format!(
            "the placement group of chunk {chunk} changed members in epoch {}, but the write is for epoch {epoch}",
            row.epoch
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_counts_from_sending_and_ends_by_itself() {
        let second = Duration::from_secs;
        let mut lease = Lease::default();
        assert_eq!(lease.check(second(1)).unwrap_err().code, Code::NoLease);
        lease.renew(second(10));
        lease.renew(second(9));
        assert_eq!(lease.check(second(10)), Ok(()));
        assert_eq!(
            lease.check(second(14) - Duration::from_nanos(1)),
            Ok(()),
            "a reply to an older heartbeat does not shorten the lease"
        );
        assert_eq!(lease.check(second(14)).unwrap_err().code, Code::NoLease);
    }

    #[test]
    fn subscribers_wake_only_for_a_new_map_or_a_regained_lease() {
        let membership = Membership::new(Keys::default());
        let mut changes = membership.changes();
        let sent_at = boot_time() + Duration::from_secs(3_600);
        let newer = Some(ClusterMap::default());
        for (map, wakes) in [(None, true), (None, false), (newer, true)] {
            membership.take_over(map, Keys::default(), sent_at);
            assert_eq!(changes.borrow_and_update().has_changed(), wakes);
        }
    }

    #[test]
    fn no_write_is_acknowledged_before_the_first_heartbeat() {
        let membership = Membership::new(Keys::default());
        let standing = membership.standing(PoolId(1), ChunkId(1), Epoch(1));
        assert_eq!(standing.unwrap_err().code, Code::NoLease);
    }
}
