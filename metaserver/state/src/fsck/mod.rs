//! The metadata side of `quarry fsck`.
//!
//! [`Recount`] finds wrong counts, and [`correct`] is the command that fixes them. [`files_using`] finds the files that
//! use given chunks. The readers work in steps: they call `more` after each record, and pause when it returns false.
//! [`borders`] lists what a shard must agree on with others, and a restore uses `reconcile` to make them agree.

pub mod borders;
mod correct;
mod files;
mod paths;
mod reconcile;
mod recount;
mod tally;
#[cfg(test)]
mod tests;

pub use borders::check_shards;
pub use correct::{Correction, Corrections, correct};
pub use files::files_using;
#[doc(hidden)]
pub use reconcile::{reconcile, reconciliation};
pub use recount::{Findings, Limits, Recount};

/// The first key after `key`.
fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}
