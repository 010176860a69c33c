//! Brings a mount to a state that another process can continue without any loss.

use super::entry::{Entry, Paused};
use super::store::Record;
use crate::fuse::device::Device;
use crate::state::MountState;
use quarry_common::error::{Code, Error, Result};
use quarry_common::sync::lock;
use std::fs::File;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// The longest wait for buffered data to be committed, while programs continue.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest wait for the last changes, while programs are paused.
pub const PAUSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest wait for the invalidations in progress, before the process leaves.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(50);

/// The number of inodes in one entry.
const INODES_PER_ENTRY: usize = 1_024;

impl MountState {
    /// Stops serving, and returns a copy of the store, which background tasks still change. Call
    /// [`MountState::resume`] after an error too.
    ///
    /// # Errors
    /// The changes in progress did not end in time.
    pub async fn pause(&self, device: &Device) -> Result<File> {
        let late = |_| {
            let text = "the mount is waiting for the cluster: check it with 'quarry status'";
            Error::new(Code::Unreachable, text)
        };
        let draining = async {
            // The next process's invalidation stream will not cover what the kernel has cached.
            if self.uses_invalidations {
                self.empty_caches().await;
            }
            self.commit_all().await
        };
        self.restart.is_draining.store(true, Ordering::SeqCst);
        timeout(DRAIN_TIMEOUT, draining).await.map_err(late)??;
        let pausing = async {
            device.stop().await;
            self.commit_all().await?;
            self.snapshot().await
        };
        timeout(PAUSE_TIMEOUT, pausing).await.map_err(late)?
    }

    /// Serves again after [`MountState::pause`], or begins to after a restore.
    pub async fn resume(&self, device: &Device) {
        self.client.thaw();
        self.restart.is_draining.store(false, Ordering::SeqCst);
        device.start().await;
    }

    /// Tells the servers that this paused process is leaving, unless it owes an acknowledgement.
    ///
    /// The end of the stream counts as one, but an invalidation that writes a dirty page back must wait for the next process.
    /// So that stream only goes silent, and the change waits for its lease.
    pub async fn leave(&self) {
        let unacknowledged = &self.restart.unacknowledged;
        unacknowledged.close();
        if timeout(LEAVE_TIMEOUT, unacknowledged.wait()).await.is_ok() {
            self.client.leave().await;
        }
    }

    async fn commit_all(&self) -> Result<()> {
        if let Some(cache) = &self.writeback {
            cache.return_all().await?;
        }
        // A file that fails keeps its risk, so its handles fail in the next process too.
        self.client.sync_shared(2 * DRAIN_TIMEOUT).await;
        Ok(())
    }

    async fn snapshot(&self) -> Result<File> {
        let client = self.client.freeze().await;
        let mut saved: Vec<Paused> = client.into_iter().map(Paused::Client).collect();
        self.settle_all();
        self.files.record_again();
        for (handle, open) in self.dirs.all() {
            let listing = open.save_listing().await;
            saved.extend(listing.map(|listing| Paused::Listing(handle, listing)));
        }
        let positions = self.export.iter().flat_map(|positions| positions.names());
        saved.extend(positions.map(Paused::Position));
        let mut inodes = self.inodes.save(self.client.losses()).into_iter();
        while inodes.len() > 0 {
            saved.push(Paused::Inodes(
                inodes.by_ref().take(INODES_PER_ENTRY).collect(),
            ));
        }
        for (handle, open) in self.files.all() {
            let failed = *lock(&open.failed_write);
            saved.extend(failed.map(|offset| Paused::FailedWrite { handle, offset }));
        }
        let entries = saved
            .into_iter()
            .map(|saved| Entry::Paused(Box::new(saved)));
        let _records: Vec<Record> = entries
            .map(|entry| self.restart.store.add(&entry))
            .collect();
        self.restart.store.copy().map_err(|error| {
            Error::new(Code::Io, format!("cannot copy the mount's state: {error}"))
        })
    }
}
