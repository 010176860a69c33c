//! The placement controller on the leader: which disks serve, and which disks hold which groups.

mod counts;
mod health;
mod life;
mod plan;
mod room;
#[cfg(test)]
mod simulation;

pub use counts::count;
pub use health::{DiskTimeouts, Health};
pub use life::Life;
pub use plan::{Placement, Planner};
pub use room::Leaving;
