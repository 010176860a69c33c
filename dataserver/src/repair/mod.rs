//! Repair ensures that every member holds every chunk of its placement groups, and that other disks
//! do not keep them.
//!
//! Each disk runs three loops. [`worker`] backfills the groups that the disk has joined, as planned
//! by [`core`]. [`bad_copies`] replaces bad and missing copies. [`cleanup`] deletes chunks that the
//! disk no longer needs to hold.
//!
//! [`list`] and [`confirm`] serve requests from other dataservers and the metaservers. All copying
//! goes through [`fetch`]. Erasure pools have their own backfill and rules, in `fragments`.

pub mod backlog;
pub mod bad_copies;
pub mod cleanup;
pub mod confirm;
pub mod core;
#[cfg(test)]
mod fencing_tests;
pub mod fetch;
#[doc(hidden)]
pub mod filling;
pub(crate) mod fragments;
pub mod list;
pub mod moves;
pub mod stats;
pub mod throttle;
pub mod verify_queue;
pub mod worker;

#[allow(deprecated)]
pub use crate::deprecated::{leave, mend, pace, suspects, tally};

use crate::disk::Disk;
use crate::metaservers::Metaservers;
use crate::node::Node;
use std::sync::Arc;

/// The repair loops of a disk, until they are dropped. Cancel-safe.
pub async fn run(node: Arc<Node>, disk: Disk, metaservers: Metaservers) {
    tokio::join!(
        worker::run(Arc::clone(&node), disk.clone(), metaservers.clone()),
        fragments::backfill::run(Arc::clone(&node), disk.clone(), metaservers.clone()),
        bad_copies::run(Arc::clone(&node), disk.clone(), metaservers.clone()),
        cleanup::run(node, disk, metaservers),
    );
}
