//! Takes the disks that fail their probes out of service, exactly as if their dataserver had reported them as failed.

use super::Health;
use crate::controller::liveness::{DiskLiveness, Event};
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::map::ClusterMap;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

impl Health {
    /// Replaces the evicted disks and their reasons. One that is no longer among them returns with its next heartbeat.
    pub(crate) fn set_evicted(&mut self, evicted: BTreeMap<DiskId, String>, now: Instant) {
        for disk in evicted.keys() {
            self.handle(*disk, Event::Failed, now);
        }
        self.evicted = evicted;
    }

    /// The dataservers that send heartbeats.
    pub(crate) fn servers_up(&self, map: &ClusterMap, now: Instant) -> BTreeSet<ServerId> {
        let is_up = |id: &ServerId| {
            self.has_heard(*id)
                && !self.gone.contains(id)
                && self.silence(*id, now) < self.down_after(now)
        };
        map.topology.servers.keys().copied().filter(is_up).collect()
    }

    /// For how long a disk has been up without a break.
    pub(crate) fn up_for(&self, disk: DiskId, now: Instant) -> Duration {
        let history = self
            .histories
            .get(&disk)
            .filter(|history| history.liveness == DiskLiveness::Up);
        history.map_or(Duration::ZERO, |history| {
            now.saturating_duration_since(history.since)
        })
    }

    /// The bytes per second that repair copies to a dataserver.
    pub(crate) fn copy_rate_to(&self, server: ServerId) -> u64 {
        self.heard
            .get(&server)
            .map_or(0, |heard| heard.copying.values().sum())
    }
}
