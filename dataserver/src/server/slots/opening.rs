//! Opens or formats the directory of a vacant slot, and registers it next to the disks that serve.

use super::Slot;
use crate::disk::directory::volume::Volume;
use crate::disk::{Disk, DiskIdentity, Fingerprint, check_new_directory};
use crate::node::disks::probe_disk;
use crate::server::new_disks::Inventory;
use crate::server::startup::{self, Found, Opening};
use crate::server::{REGISTER_EVERY, REGISTER_WAIT, blocking, encryption, reports};
use quarry_common::encryption::check_encrypted;
use quarry_common::ids::DiskId;
use quarry_common::mounts;
use quarry_common::wire::meta::{DiskReport, MetaBody, MetaReply, Registration};
use quarry_common::{Code, Error, Kind, Result};
use std::path::PathBuf;

impl Slot {
    /// Takes the directory into service. Returns `None` for an empty one that may not be formatted.
    pub(super) async fn open(
        &mut self,
        found: Fingerprint,
        may_format: bool,
    ) -> Result<Option<Disk>> {
        if encryption::is_required(&self.all.metaservers).await? {
            let path = self.path.clone();
            blocking(move || check_encrypted(&path)).await?;
        }
        let cluster = self.all.node.cluster;
        let options = self.config.borrow().disk_options();
        let opening = match self.late.take() {
            Some(late) => late,
            None => Opening::begin(&self.path, cluster, options)?,
        };
        let disk = match blocking(move || opening.wait()).await? {
            Ok(Found::Open(disk)) => disk,
            Ok(Found::Empty(_)) if !may_format => return Ok(None),
            Ok(Found::Empty(path)) => {
                let disk = self.register(self.screen().await?).await?;
                let format = move || {
                    if Fingerprint::of(&path) != found {
                        let text = "the directory changed during its registration";
                        return Err(Error::new(Code::Configuration, text));
                    }
                    Disk::format(&path, DiskIdentity { cluster, disk })?;
                    Disk::open(&path, cluster, options)
                };
                blocking(format).await?
            }
            Err(broken) => {
                return Err(Error::new(
                    Code::DiskFailed,
                    broken.failed.unwrap_or_default(),
                ));
            }
        };
        match self.attach(&disk).await {
            Ok(()) => Ok(Some(disk)),
            Err(error) => {
                let close = move || {
                    drop(disk);
                    Err(error)
                };
                blocking(close).await
            }
        }
    }

    async fn attach(&self, disk: &Disk) -> Result<()> {
        let node = &self.all.node;
        let metaservers = &self.all.metaservers;
        let id = disk.identity().disk;
        if let Ok(other) = node.disks.find(id) {
            let text = format!("it is a copy of disk {id} at {}", other.path().display());
            return Err(Error::new(Code::Configuration, text));
        }
        let probed = disk.clone();
        let confirmed = disk.clone();
        let probe = blocking(move || Ok(probe_disk(&probed))).await?;
        self.register(probe.report.clone()).await?;
        blocking(move || confirmed.confirm_start()).await?;
        metaservers.follower().attach(std::iter::once(disk));
        node.add_disk(disk.clone(), probe)?;
        tracing::info!("disk {id} at {} is in service", self.path.display());
        // The periodic report repeats this, and shows its errors.
        drop(reports::send_classes(node, metaservers).await);
        Ok(())
    }

    /// Checks that the empty directory is not the mount point of an unmounted disk, and returns its report.
    async fn screen(&self) -> Result<DiskReport> {
        let (config, map) = (self.config.borrow().clone(), self.all.node.membership.map());
        let path = self.path.clone();
        let server = self.all.server;
        let former = self.mount_point.clone();
        let named = |disk: &Disk| (disk.identity().disk, disk.path().to_owned());
        let (found, in_use): (Vec<DiskId>, Vec<PathBuf>) =
            self.all.node.disks.list().iter().map(named).unzip();
        blocking(move || {
            check_new_directory(&path)?;
            let refuse = |text: String| Err(Error::new(Code::Configuration, text));
            if let Some((former, now)) = former.zip(mounts::mount_point(&path))
                && former != now
                && former.starts_with(&now)
            {
                return refuse(format!(
                    "nothing is mounted at {}, where the previous disk was: mount the new disk, and reload",
                    former.display()
                ));
            }
            let configured = config.disks.iter().map(|disk| &disk.path);
            let vacant = configured.filter(|path| !in_use.contains(path));
            let inventory = Inventory {
                recorded: startup::recorded_disks(&map.topology, server),
                found,
                vacant: vacant.map(|path| mounts::resolve(path)).collect(),
                uses_root: in_use.iter().any(|path| mounts::is_on_root(path)),
            };
            let directory = startup::empty_directory(&path, &config.replace_disk);
            inventory.check(&directory)?;
            if inventory.is_misplaced(&directory) && !directory.is_replacement {
                return refuse(format!(
                    "{} is on the root file system, unlike this dataserver's other disks: mount its file system, \
                     or list it in 'replace_disk' if it belongs there, and reload",
                    path.display()
                ));
            }
            Ok(startup::report_of_empty(&path, &config.replace_disk))
        })
        .await
    }

    /// Registers the directory, waiting for the metaservers as long as it takes, and returns the id of its disk.
    async fn register(&self, mut report: DiskReport) -> Result<DiskId> {
        let node = &self.all.node;
        let path = self.path.clone();
        let volume = blocking(move || Ok(Volume::of(&path))).await?;
        // The leader treats a registration as a heartbeat. So this disk must not look ready, and no other may be
        // missing.
        report.failed = Some("the dataserver is opening it".to_owned());
        loop {
            let map = node.membership.map();
            let disks = node
                .disks
                .reports_with(report.clone(), volume.clone(), &map.topology);
            let body = MetaBody::Register(Registration {
                disks: node.complete(disks),
                ..self.all.registration.clone()
            });
            match self.all.metaservers.call(body, REGISTER_WAIT).await {
                Ok(MetaReply::Registered(registered)) if !registered.disks.is_empty() => {
                    return Ok(registered.disks[0]);
                }
                Ok(_) => return Err(Error::malformed("unexpected reply type")),
                Err(error) if matches!(error.kind(), Kind::Retry | Kind::Unavailable) => {}
                Err(error) => return Err(error),
            }
            tokio::time::sleep(REGISTER_EVERY).await;
        }
    }
}
