//! Takes disks into and out of service while the dataserver runs.
//!
//! Each configured directory is a *slot* with a task of its own, so a hung disk delays no other. A slot closes its disk
//! when the disk is unmounted, removed from the cluster or no longer configured. A vacant slot opens a disk that appears.

mod opening;

use super::startup::Opening;
use super::{blocking, monitor, removal};
use crate::config::DataserverConfig;
use crate::disk::directory::space::{INDEX_FREE_LEN, Space};
use crate::disk::{Disk, Fingerprint, check_mounted};
use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::{gc, repair, scrub};
use quarry_common::encryption::Encryption;
use quarry_common::ids::ServerId;
use quarry_common::mounts;
use quarry_common::sync::lock;
use quarry_common::wire::meta::Registration;
use quarry_common::worker::Pace;
use quarry_common::{Code, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// How often a slot checks what is mounted at its path.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// The state that the slots of a dataserver share.
pub(super) struct Slots {
    pub node: Arc<Node>,
    pub metaservers: Metaservers,
    pub server: ServerId,
    /// The server's address and labels.
    pub registration: Registration,
    /// Changes with each reload.
    pub config: watch::Sender<DataserverConfig>,
    /// The paths that have a task.
    pub started: Mutex<BTreeSet<PathBuf>>,
    /// The latest encryption status of each configured directory.
    pub encryption: Mutex<BTreeMap<PathBuf, Encryption>>,
    pub stop: CancellationToken,
    pub tasks: TaskTracker,
}

impl Slots {
    /// Starts a task for each directory of `config` that has none. `late` has the disks that startup did not wait for.
    pub(super) fn start(
        self: &Arc<Self>,
        config: &DataserverConfig,
        mut late: BTreeMap<PathBuf, Opening>,
    ) {
        for disk in &config.disks {
            if lock(&self.started).insert(disk.path.clone()) {
                let slot = Slot {
                    all: Arc::clone(self),
                    path: disk.path.clone(),
                    config: self.config.subscribe(),
                    is_reloaded: false,
                    tried: None,
                    mount_point: None,
                    late: late.remove(&disk.path),
                };
                let running = Box::pin(slot.run());
                self.tasks
                    .spawn(self.stop.clone().run_until_cancelled_owned(running));
            }
        }
    }

    /// Applies a new list of directories.
    pub(super) fn reload(self: &Arc<Self>, config: DataserverConfig) {
        self.start(&config, BTreeMap::new());
        self.config.send_replace(config);
    }

    fn start_workers(&self, disk: &Disk, stop: &CancellationToken) {
        let node = || Arc::clone(&self.node);
        let metaservers = || self.metaservers.clone();
        let every = Duration::from_secs(self.config.borrow().collect_every_seconds);
        let tasks = &self.tasks;
        let repair = Box::pin(repair::run(node(), disk.clone(), metaservers()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(repair));
        tasks.spawn(gc::run(
            node(),
            disk.clone(),
            metaservers(),
            every,
            stop.clone(),
        ));
        tasks.spawn(scrub::scrubber::run(
            node(),
            disk.clone(),
            metaservers(),
            stop.clone(),
        ));
        tasks.spawn(monitor::run(node(), disk.clone(), stop.clone()));
    }
}

struct Slot {
    all: Arc<Slots>,
    path: PathBuf,
    config: watch::Receiver<DataserverConfig>,
    /// Whether the slot has yet to act on a reload.
    is_reloaded: bool,
    /// The directory that could not be used. It is tried again when it changes or regains space, or on a reload.
    tried: Option<Fingerprint>,
    /// The mount point of the slot's latest disk.
    mount_point: Option<PathBuf>,
    late: Option<Opening>,
}

impl Slot {
    async fn run(mut self) -> Result<()> {
        let disks = &self.all.node.disks;
        let mut open = disks
            .list()
            .into_iter()
            .find(|disk| disk.path() == self.path);
        if disks.is_broken(&self.path) {
            self.tried = Some(self.fingerprint().await?);
        }
        loop {
            let disk = match open.take() {
                Some(disk) => disk,
                None => Box::pin(self.wait_for_disk()).await?,
            };
            self.serve(disk).await?;
        }
    }

    /// Runs the background work of `disk` for as long as it belongs here, and then closes it.
    async fn serve(&mut self, disk: Disk) -> Result<()> {
        let all = Arc::clone(&self.all);
        let id = disk.identity().disk;
        let workers = all.stop.child_token();
        all.start_workers(&disk, &workers);
        self.tried = None;
        let why = tokio::select! {
            () = removal::wait(&all.node, id) => {
                self.tried = Some(disk.fingerprint());
                "it was removed from the cluster"
            }
            why = self.wait_until_gone(disk.fingerprint()) => why?,
        };
        tracing::warn!("closing disk {id} at {}: {why}", self.path.display());
        workers.cancel();
        all.node.disks.remove(&disk, why);
        // Its threads open files by path, so no other disk may be opened here until they have ended.
        let close = move || {
            disk.close(why);
            Ok(())
        };
        blocking(close).await?;
        tracing::info!("disk {id} is closed, and can be unmounted");
        Ok(())
    }

    async fn wait_until_gone(&mut self, opened: Fingerprint) -> Result<&'static str> {
        let path = self.path.clone();
        self.mount_point = blocking(move || Ok(mounts::mount_point(&path))).await?;
        self.fingerprint().await?;
        loop {
            self.is_reloaded = false;
            self.pause().await;
            if !self.is_configured() {
                return Ok("it is no longer in the dataserver's configuration");
            }
            let found = self.fingerprint().await?;
            if found.is_locked {
                return Ok("its directory is locked");
            }
            if found != opened {
                return Ok("its directory was unmounted, replaced or emptied, or is unreadable");
            }
        }
    }

    async fn wait_for_disk(&mut self) -> Result<Disk> {
        // Shows in `quarry status` why the directory is not in use.
        let mut _failure = None;
        let mut may_format = false;
        let mut was_full = false;
        loop {
            if !self.is_configured() {
                (_failure, self.mount_point, may_format) = (None, None, false);
                lock(&self.all.encryption).remove(&self.path);
                if let Some(late) = self.late.take() {
                    drop(blocking(move || late.wait().map(drop)).await);
                }
                self.pause().await;
                continue;
            }
            if std::mem::take(&mut self.is_reloaded) {
                (self.tried, may_format) = (None, true);
            }
            let path = self.path.clone();
            let is_full = blocking(move || Space::of(&path))
                .await
                .is_ok_and(|space| space.free < INDEX_FREE_LEN.min(space.total / 100));
            if std::mem::replace(&mut was_full, is_full) && !is_full {
                self.tried = None;
            }
            let found = self.fingerprint().await?;
            // With a lease, the cluster map is recent.
            if self.tried != Some(found) && self.all.node.membership.check_lease().is_ok() {
                let mut is_transient = false;
                match self.open(found, may_format).await {
                    Ok(Some(disk)) => return Ok(disk),
                    Ok(None) => {}
                    Err(error) => {
                        is_transient = matches!(error.code, Code::Busy | Code::Overloaded);
                        tracing::error!("skipping {}: {error}", self.path.display());
                        let worker = self.all.node.workers.register("open disk", Pace::OnDemand);
                        worker.record(Err(&error));
                        _failure = Some(worker);
                    }
                }
                if !is_transient {
                    self.tried = Some(found);
                    // Only a mount that the host's configuration announces may become a new disk without a reload.
                    let path = self.path.clone();
                    may_format = blocking(move || check_mounted(&path)).await.is_err();
                }
            }
            self.pause().await;
        }
    }

    /// Waits until the next check is due, or the configuration is reloaded.
    async fn pause(&mut self) {
        let reloaded = tokio::time::timeout(CHECK_EVERY, self.config.changed()).await;
        self.is_reloaded |= reloaded.is_ok();
    }

    fn is_configured(&self) -> bool {
        let config = self.config.borrow();
        config.disks.iter().any(|disk| disk.path == self.path)
    }

    /// Examines the directory, and notes its encryption.
    async fn fingerprint(&self) -> Result<Fingerprint> {
        let path = self.path.clone();
        let (found, encryption) =
            blocking(move || Ok((Fingerprint::of(&path), Encryption::of(&path)))).await?;
        lock(&self.all.encryption).insert(self.path.clone(), encryption);
        Ok(found)
    }
}
