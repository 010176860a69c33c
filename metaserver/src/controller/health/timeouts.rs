//! Applies the timeouts of failure detection, and logs the changes of liveness.
//!
//! The disks are visited only after a change, or when a timeout can have expired. Regular heartbeats are neither.

use super::{Health, SUSPECT_AFTER};
use crate::controller::liveness::{DiskLiveness, Event};
use quarry_common::ids::DiskId;
use quarry_common::map::ClusterMap;
use std::time::Instant;

impl Health {
    /// Applies the timeouts. Returns whether any disk's liveness has changed since the last call.
    pub fn advance(&mut self, map: &ClusterMap, now: Instant) -> bool {
        self.apply_timeouts(map, now);
        self.take_changed()
    }

    /// Whether any disk's liveness has changed since the last call of [`Health::take_changed`].
    pub(crate) fn has_changed(&self) -> bool {
        self.changed
    }

    /// Like [`Health::has_changed`], and clears that flag.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    /// Applies the timeouts. Returns whether it had to visit the disks.
    pub(crate) fn apply_timeouts(&mut self, map: &ClusterMap, now: Instant) -> bool {
        let topology = &map.topology;
        if self
            .quiet
            .is_some_and(|(epoch, until)| epoch == topology.changed_at && now < until)
        {
            return false;
        }
        self.histories
            .retain(|disk, _| topology.disks.contains_key(disk));
        let mut quiet_for = self.timeouts.down_after;
        for (id, disk) in &topology.disks {
            let silence = self.silence(disk.server, now);
            if silence >= self.down_after(now) {
                // It stays down when strain prolongs the timeout.
                self.gone.insert(disk.server);
                self.handle(*id, Event::Silent, now);
                continue;
            }
            match self.timeouts.down_after.checked_sub(silence) {
                Some(left) => quiet_for = quiet_for.min(left),
                None if self.gone.contains(&disk.server) => {}
                // A ping still shows a closed port.
                None => {
                    self.handle_suspect(map, disk.server);
                    quiet_for = quiet_for.min(SUSPECT_AFTER);
                }
            }
            if self.has_heard(disk.server) && self.report(disk.server, *id).is_none() {
                self.handle(*id, Event::Failed, now);
            }
            match self.returns_in(*id, now) {
                Some(left) if left.is_zero() => self.handle(*id, Event::Steady, now),
                Some(left) => quiet_for = quiet_for.min(left),
                None => {}
            }
        }
        self.quiet = now
            .checked_add(quiet_for)
            .map(|until| (topology.changed_at, until));
        for ((before, after), disks) in self.unlogged.drain(..) {
            let (is, was) = if disks.len() == 1 { ("is", "was") } else { ("are", "were") };
            tracing::info!("{} {is} {after}, {was} {before}", named(disks));
        }
        true
    }

    /// Adds a change of liveness to the next log line for its kind.
    pub(super) fn log_change(&mut self, disk: DiskId, change: (DiskLiveness, DiskLiveness)) {
        match self.unlogged.iter_mut().find(|(kind, _)| *kind == change) {
            Some((_, disks)) => disks.push(disk),
            None => self.unlogged.push((change, vec![disk])),
        }
    }
}

/// `disk 3`, or `disks 1-12, 40`.
pub(crate) fn named(mut disks: Vec<DiskId>) -> String {
    disks.sort_unstable();
    let runs = disks.chunk_by(|one, next| next.0 - one.0 == 1);
    let runs = runs.map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    let noun = if disks.len() == 1 { "disk" } else { "disks" };
    format!("{noun} {}", runs.collect::<Vec<_>>().join(", "))
}
