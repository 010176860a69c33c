//! The leader's soft state about planned work: maintenance windows and the progress of drains.

use super::Health;
use crate::controller::retirement::Remaining;
use quarry_common::ids::{DiskId, ServerId};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub(super) struct Planned {
    /// The time left in each open maintenance window.
    pub maintenance: BTreeMap<ServerId, Duration>,
    /// The data left on each draining disk, and when it last changed.
    drains: BTreeMap<DiskId, (Remaining, Instant)>,
}

impl Health {
    /// Takes over the open maintenance windows. The disks of those dataservers do not go out.
    pub(crate) fn set_maintenance(&mut self, left: BTreeMap<ServerId, Duration>) {
        self.planned.maintenance = left;
    }

    /// Records the data left on the draining disks, and returns for how long it has not changed.
    pub(crate) fn handle_drains(
        &mut self,
        all: &BTreeMap<DiskId, Remaining>,
        now: Instant,
    ) -> BTreeMap<DiskId, Duration> {
        let known = &mut self.planned.drains;
        known.retain(|disk, (before, _)| all.get(disk) == Some(&*before));
        let mut unchanged_for = BTreeMap::new();
        for (disk, remaining) in all {
            let (_, since) = known.entry(*disk).or_insert((*remaining, now));
            unchanged_for.insert(*disk, now.saturating_duration_since(*since));
        }
        unchanged_for
    }
}
