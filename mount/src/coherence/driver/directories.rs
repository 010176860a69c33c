//! Runs the core of the directories, and carries out its actions.
//!
//! The whole cache is never invalidated at once (`FUSE_NOTIFY_INC_EPOCH`): that would detach the mounts below all dentries,
//! and can make `getcwd` fail.

use super::Kernel;
use super::calls::Call;
use super::expiry::expire;
use crate::coherence::directory::{Action, Batch, Directories, Event, Wait};
use crate::coherence::inodes::Place;
use fuser::INodeNo;
use quarry_client::Names;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, MutexGuard};
use std::time::Instant;

/// Groups names by their directories.
pub fn by_dir(places: impl IntoIterator<Item = Place>) -> Names {
    let mut dirs: HashMap<InodeId, Vec<_>> = HashMap::new();
    for (dir, name) in places {
        dirs.entry(dir).or_default().push(name);
    }
    dirs.into_iter().collect()
}

/// Records that a request holds the kernel's lock of a directory, until it is dropped.
pub struct DirectoryLock {
    kernel: Arc<Kernel>,
    dir: InodeId,
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        self.kernel.step_directories([(self.dir, Event::Unlocked)]);
    }
}

impl Kernel {
    pub(super) fn directories(&self) -> MutexGuard<'_, Directories> {
        lock(&self.directories)
    }

    /// Records that a request holds the lock of an inode, which may be a directory.
    pub fn mark_locked(self: &Arc<Self>, number: INodeNo) -> DirectoryLock {
        let dir = self.inodes.inode(number);
        self.step_directories([(dir, Event::Locked)]);
        DirectoryLock {
            kernel: self.clone(),
            dir,
        }
    }

    /// Waits until a directory has no stale dentries, before its attributes are returned.
    pub async fn wait_for_removals(self: &Arc<Self>, dir: InodeId) {
        if self.directories().is_stale(dir) {
            let call = self.calls.begin();
            self.step_directories([(dir, Event::AwaitRemovals(call.id))]);
            call.verdict().await;
        }
    }

    /// Starts to expire dentries, and returns a call for each directory.
    pub(super) fn expire(self: &Arc<Self>, all: Names, wait: Wait) -> Vec<Call> {
        let mut calls = Vec::new();
        let events = all
            .into_iter()
            .filter(|(_, names)| !names.is_empty())
            .map(|(dir, names)| {
                let call = self.calls.begin();
                let batch = Batch {
                    call: call.id,
                    names,
                    is_removal: false,
                };
                calls.push(call);
                (dir, Event::Expire(batch, wait))
            });
        self.step_directories(events);
        calls
    }

    /// Starts to expire those of the names that may have a long TTL.
    pub(super) fn end_leases(self: &Arc<Self>, mut all: Names) {
        for (dir, names) in &mut all {
            names.retain(|name| self.leases.lease(*dir, name).is_some());
        }
        self.expire(all, Wait::UntilSent);
    }

    /// Passes events to the core. One thread sends all their notifications.
    pub(super) fn step_directories(
        self: &Arc<Self>,
        events: impl IntoIterator<Item = (InodeId, Event)>,
    ) {
        let mut batches = Vec::new();
        for (dir, event) in events {
            let actions = self.directories().step(dir, event, Instant::now());
            for action in actions {
                match action {
                    Action::Answer(call, verdict) => self.calls.answer(call, verdict),
                    Action::Notify(batch) => batches.push((dir, batch)),
                    Action::EndLeases => {
                        let names = self
                            .client
                            .metadata_cache_of(dir)
                            .names_in(dir)
                            .map(Box::from)
                            .collect();
                        self.end_leases(vec![(dir, names)]);
                    }
                    Action::WakeAt(at) => self.wake_directory_at(dir, at),
                }
            }
        }
        if !batches.is_empty() {
            self.notify(batches);
        }
    }

    fn wake_directory_at(self: &Arc<Self>, dir: InodeId, at: Instant) {
        let kernel = self.clone();
        self.run_at(at, move || {
            kernel.step_directories([(dir, Event::Deadline)])
        });
    }

    fn notify(self: &Arc<Self>, batches: Vec<(InodeId, Batch)>) {
        let kernel = self.clone();
        self.runtime.spawn_blocking(move || {
            for (dir, batch) in batches {
                batch
                    .names
                    .iter()
                    .for_each(|name| kernel.invalidate_dentry(dir, name, batch.is_removal));
                kernel.step_directories([(dir, Event::Notified(batch.call))]);
            }
        });
    }

    fn invalidate_dentry(&self, dir: InodeId, name: &[u8], is_removal: bool) {
        let Some(notifier) = self.notifier.get() else {
            return;
        };
        let parent = self.inodes.number(dir);
        let send = || expire(notifier, parent, OsStr::from_bytes(name), is_removal);
        if let Err(error) = self.leases.end_lease(dir, name, send) {
            // Usually the parent is no longer a directory, or the mount has ended.
            tracing::debug!("cannot invalidate a dentry in {parent}: {error}");
        }
    }
}
