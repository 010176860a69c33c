//! The IO and the clock of cache coherence.
//!
//! [`files`], [`probes`] and [`directories`] run the two cores, and carry out their actions. The other modules turn requests
//! and the leader's invalidations into events, and choose the TTLs of replies.

pub mod calls;
mod dentries;
pub mod directories;
pub mod expiry;
pub mod files;
pub mod housekeeping;
pub mod invalidator;
mod leases;
mod mappings;
pub mod moved_dirs;
pub mod open_retries;
mod pages;
mod probes;
mod search_permission;
pub mod stale_names;

use super::deadlines;
use super::directory::Directories;
use super::inodes::InodeTable;
use crate::restart::names::CachedNames;
use calls::Calls;
use fuser::Notifier;
use libc::{CLOSE_RANGE_UNSHARE, SYS_close_range};
use probes::Probes;
use quarry_client::Client;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;
use tokio::runtime::Handle;

/// The mount's access to the kernel's caches.
pub struct Kernel {
    /// Set once mounted.
    pub notifier: OnceLock<Notifier>,
    pub probes: Probes,
    mountpoint: PathBuf,
    inodes: Arc<InodeTable>,
    directories: Mutex<Directories>,
    leases: Arc<CachedNames>,
    calls: Arc<Calls>,
    client: Client,
    runtime: Handle,
}

impl Kernel {
    /// Creates the driver of a mount at `place`, on the current runtime.
    pub fn new(
        client: Client,
        inodes: Arc<InodeTable>,
        leases: Arc<CachedNames>,
        place: &Path,
    ) -> Arc<Kernel> {
        Arc::new(Kernel {
            notifier: OnceLock::new(),
            probes: Probes::new(place),
            mountpoint: place.to_owned(),
            inodes,
            directories: Mutex::default(),
            leases,
            calls: Arc::default(),
            client,
            runtime: Handle::current(),
        })
    }

    fn run_at(&self, at: Instant, work: impl FnOnce() + Send + 'static) {
        self.runtime.spawn(async move {
            tokio::time::sleep_until(at.into()).await;
            work();
        });
    }
}

/// Waits for `work` until the deadline of an acknowledgement.
async fn briefly<T>(work: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(deadlines::ACKNOWLEDGEMENT, work)
        .await
        .ok()
}

/// Gives this thread a descriptor table of its own with only the standard streams, before it uses a path in the mount. If the
/// process is killed, the thread keeps waiting for its reply, and only closing the FUSE device ends that wait. This has no effect
/// before Linux 5.9.
///
/// # Safety
/// The thread must then use only descriptors that it opens itself.
unsafe fn close_inherited_descriptors() {
    // SAFETY: the call unshares the table before it closes anything, so other threads keep their descriptors.
    unsafe { libc::syscall(SYS_close_range, 3, u32::MAX, CLOSE_RANGE_UNSHARE) };
}
