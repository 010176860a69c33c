//! The leader's placement controller: decides which disks are serving and which disks hold each placement group.

pub(crate) mod balance;
mod changes;
pub(crate) mod computers;
mod counts;
pub(crate) mod damage;
pub(crate) mod faults;
mod health;
mod liveness;
pub(crate) mod order;
mod plan;
pub(crate) mod pools;
mod reclaim;
pub(crate) mod retirement;
#[cfg(test)]
mod scale;
#[cfg(test)]
mod simulation;
mod summary;

pub use crate::deprecated::controller::*;
pub use counts::count;
pub use health::{DiskTimeouts, Health};
pub(crate) use health::{FLAP_WAIT, named};
pub use liveness::DiskLiveness;
pub(crate) use plan::ROWS_PER_COMMAND;
pub use plan::{Placement, Planner};
pub use reclaim::PendingReclaim;
pub(crate) use summary::MapSummary;

use quarry_common::map::ClusterMap;
use std::time::Duration;

/// A disk or a link is slow if it takes this many times as long as the others.
const SLOW_FACTOR: u32 = 10;

/// How long the result of a pass over all disks is reused if no event outdates it: 50 ms per full hundred of disks, and
/// at most 2 s.
pub(crate) fn scan_interval(map: &ClusterMap) -> Duration {
    Duration::from_millis(50) * (map.topology.disks.len() / 100).min(40) as u32
}
