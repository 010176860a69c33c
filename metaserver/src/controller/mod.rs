//! The placement controller on the leader: which disks serve, and which disks hold which groups.

mod counts;
mod health;
mod liveness;
mod plan;
mod reclaim;
#[cfg(test)]
mod simulation;

pub use crate::deprecated::controller::*;
pub use counts::count;
pub use health::{DiskTimeouts, Health};
pub use liveness::DiskLiveness;
pub use plan::{Placement, Planner};
pub use reclaim::PendingReclaim;
