//! Decides whether the leader's view of the disks is complete enough to show.

use super::Health;
use quarry_common::limits::HEARTBEAT_EVERY;
use quarry_common::map::ClusterMap;
use quarry_common::wire::meta::Liveness;
use std::time::{Duration, Instant};

impl Health {
    /// The time in which running servers find a new leader, and in which a disk gets substitutes.
    pub(crate) const SETTLES_WITHIN: Duration = HEARTBEAT_EVERY.saturating_mul(3);

    /// Whether running servers may not have found this leader yet.
    pub(crate) fn is_new(&self, now: Instant) -> bool {
        self.listens_for(now) < Health::SETTLES_WITHIN
    }

    /// Whether a first heartbeat is due, or the placement groups are about to follow a change of liveness. Until then
    /// a healthy cluster would seem to lack space or disks.
    pub(crate) fn is_settling(&self, map: &ClusterMap, now: Instant) -> bool {
        let is_recent = |at| now.saturating_duration_since(at) < Health::SETTLES_WITHIN;
        let mut disks = map.topology.disks.iter();
        self.unplaced_since.is_some_and(is_recent)
            || (self.is_new(now)
                && disks.any(|(id, disk)| self.serves(*id, disk) == Liveness::Unknown))
    }

    /// Records that the placement groups match the liveness as of the last [`Health::advance`].
    pub(crate) fn handle_placed(&mut self) {
        if !self.changed {
            self.unplaced_since = None;
        }
    }
}
