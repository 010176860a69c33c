//! Turns changed and uncovered names into events of their directories.
//!
//! If the kernel revalidates each dentry on use, a notification would only detach the mounts below it, so none is sent.

use super::calls::Call;
use crate::coherence::call::Verdict;
use crate::coherence::deadlines;
use crate::coherence::directory::{Batch, Event, Wait};
use crate::state::MountState;
use quarry_client::Names;
use quarry_common::ids::InodeId;
use std::time::Duration;
use tokio::time::timeout;

impl MountState {
    /// The names in the metadata caches of all shards.
    pub fn cached_names(&self) -> Names {
        let caches = self.client.metadata_caches();
        caches.flat_map(|cache| cache.names()).collect()
    }

    /// Expires dentries as soon as their directories are unlocked, and returns a call for each directory.
    pub fn expire_dentries(&self, names: Names) -> Vec<Call> {
        if self.caches_dentries() {
            self.kernel.expire(names, Wait::UntilSent)
        } else {
            Vec::new()
        }
    }

    /// Expires dentries, and waits up to `limit` for each directory that no request keeps locked.
    pub async fn expire_and_wait(&self, names: Names, limit: Duration) {
        for of_dir in names.into_iter().filter(|_| self.caches_dentries()) {
            for call in self.kernel.expire(vec![of_dir], Wait::UnlessLocked(limit)) {
                call.verdict().await;
            }
        }
    }

    /// Removes or expires dentries that a client changes, together with `inodes`. If that is late, paths through the
    /// directory wait where they can, and opens look their paths up again.
    pub async fn retract_dentries(
        &self,
        (dir, names): (InodeId, Vec<Box<[u8]>>),
        is_removal: bool,
        inodes: &[InodeId],
    ) {
        if !self.caches_dentries() {
            return;
        }
        let is_leased = (names.iter()).any(|name| self.restart.names.lease(dir, name).is_some());
        // A change across shards also notifies its own client.
        let is_own = is_removal
            && (names.iter()).all(|name| self.changing_names.contains((dir, name.clone())))
            && self.client.metadata_caches().count() > 1;
        let call = self.kernel.calls.begin();
        let batch = Batch {
            call: call.id,
            names,
            is_removal,
        };
        let event = if is_own {
            Event::ChangedHere { batch, is_leased }
        } else {
            Event::ChangedElsewhere { batch, is_leased }
        };
        self.kernel.step_directories([(dir, event)]);
        if call.verdict().await != Verdict::Late {
            return;
        }
        self.invalidate_attrs_surely(dir).await;
        if let Some(notifier) = self.kernel.notifier.get().filter(|_| !is_own).cloned() {
            tracing::debug!("the dentries of directory {dir} are still locked");
            // This needs no lock, and drops the dentries of the inodes that are not in use.
            let numbers = Vec::from_iter(inodes.iter().map(|inode| self.inodes.number(*inode)));
            let pruning = tokio::task::spawn_blocking(move || notifier.prune(&numbers));
            timeout(deadlines::COURTESY, pruning).await.ok();
            self.kernel.end_leases(self.cached_names());
        }
    }
}
