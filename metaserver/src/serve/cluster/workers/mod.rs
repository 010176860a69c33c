//! The background tasks of shard 0, each with the requests that control it.

pub(super) mod balancing;
mod detection;
mod forecast;
pub(in crate::serve) mod members;
pub(in crate::serve) mod placement;
mod pool_removal;
pub(in crate::serve) mod reports;
mod retirement;
mod rotation;
mod users;

use super::ClusterService;
use super::recovery::archiver::archive_logs;
use super::recovery::fencing::fence_former;
use crate::serve::{place, reconcile_members};
use pool_removal::remove_pools;
use quarry_common::task::Stop;
use retirement::complete_removals;
use rotation::rotate_keys;
use std::sync::Arc;

impl ClusterService {
    /// Starts the tasks that only the leader of shard 0 runs.
    pub(in crate::serve) fn spawn_workers(&self, part: &Stop) {
        part.spawn_cancellable("placement", place(Arc::clone(&self.shard)));
        part.spawn_cancellable("probes", super::faults::probe(self.clone()));
        part.spawn_cancellable("drain", complete_removals(self.clone()));
        part.spawn_cancellable("pool removal", remove_pools(self.clone()));
        part.spawn_cancellable("keys", rotate_keys(self.clone()));
        part.spawn_cancellable("members", reconcile_members(Arc::clone(&self.shard)));
        part.spawn_cancellable("archive", archive_logs(self.clone()));
        part.spawn_cancellable("fencing", fence_former(self.clone()));
    }
}
