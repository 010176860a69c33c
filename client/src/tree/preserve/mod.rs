//! Gives a copy the metadata of its source, so that it is never more open than the source on the way.
//!
//! Every copier creates an entry as `initial` says, and then follows `plan`. Both are pure. [`Settler`] takes the
//! steps in a cluster, and [`local::apply`](super::local::apply) on a local file system.

mod cluster;
mod metadata;
mod plan;
#[cfg(test)]
mod tests;

pub use cluster::{Change, Settled, Settler};
pub use metadata::Metadata;
pub use plan::Options;

pub(crate) use cluster::operations;
pub(crate) use plan::{Plan, Refused, Stage, Step, exposure, initial, plan, set_ids};
