//! The leader's placement controller: decides which disks are serving and which disks hold each placement group.

pub(crate) mod balance;
mod counts;
pub(crate) mod damage;
mod health;
mod liveness;
mod plan;
pub(crate) mod pools;
mod reclaim;
pub(crate) mod retirement;
#[cfg(test)]
mod simulation;
mod summary;

pub use crate::deprecated::controller::*;
pub use counts::count;
pub(crate) use health::FLAP_WAIT;
pub use health::{DiskTimeouts, Health};
pub use liveness::DiskLiveness;
pub use plan::{Placement, Planner};
pub use reclaim::PendingReclaim;
pub(crate) use summary::MapSummary;
