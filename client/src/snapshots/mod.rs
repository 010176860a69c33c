//! Operations built on snapshots: comparing two states of a tree, restoring from a snapshot, and snapshot schedules.

mod diff;
mod restore;
mod schedules;
pub(crate) mod side;
mod subtree;

pub use diff::{Change, Difference};
pub use restore::Replaced;
