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
use probes::Probes;
use quarry_client::Client;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;
use tokio::runtime::Handle;

/// The mount's access to the kernel's caches.
pub struct Kernel {
    /// Set once mounted.
    pub notifier: OnceLock<Notifier>,
    pub probes: Probes,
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
