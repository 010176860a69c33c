//! The set of disks of a dataserver, and their status reports.

use crate::disk::directory::volume::{self, Volume};
use crate::disk::{Disk, Space};
use quarry_common::ids::DiskId;
use quarry_common::wire::meta::DiskReport;
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The disks of a dataserver, including failed ones, which may still serve reads.
pub struct Disks {
    open: BTreeMap<DiskId, Disk>,
    /// Disks that could not be opened, as they are reported.
    broken: Vec<DiskReport>,
}

impl Disks {
    /// Those that were opened and those that could not be.
    pub fn new(open: Vec<Disk>, broken: Vec<DiskReport>) -> Disks {
        let open = open
            .into_iter()
            .map(|disk| (disk.identity().disk, disk))
            .collect();
        Disks { open, broken }
    }

    /// The disk of that id.
    ///
    /// # Errors
    /// `NotMember` if it is not in this server, `DiskFailed` if it could not be opened.
    pub fn get(&self, disk: DiskId) -> Result<&Disk> {
        if let Some(found) = self.open.get(&disk) {
            return Ok(found);
        }
        let broken = self.broken.iter().find(|report| report.disk == Some(disk));
        Err(match broken.and_then(|report| report.failed.as_ref()) {
            Some(why) => Error::new(
                Code::DiskFailed,
                format!("disk {disk} is out of service: {why}"),
            ),
            None => Error::new(
                Code::NotMember,
                format!("disk {disk} does not belong to this dataserver"),
            ),
        })
    }

    /// All that are open.
    pub fn all(&self) -> impl Iterator<Item = &Disk> {
        self.open.values()
    }

    /// What the metaserver is told of each. Blocks: asks the file systems.
    pub fn reports(&self) -> Vec<DiskReport> {
        self.gather(self.open.values().map(probe_disk).collect())
    }

    /// What the metaserver is told of those that were looked at, and of those that could not be opened.
    pub fn gather(&self, looked: Vec<DiskProbe>) -> Vec<DiskReport> {
        let volume = |probe: &DiskProbe| {
            let device = probe.device?;
            let disk = probe.report.disk.and_then(|disk| self.open.get(&disk));
            Some(disk.and_then(Disk::volume).unwrap_or(Volume::plain(device)))
        };
        let volumes = looked.iter().map(volume).collect();
        let mut reports: Vec<DiskReport> = looked.into_iter().map(|looked| looked.report).collect();
        share(&mut reports, volumes);
        reports.extend(self.broken.iter().cloned());
        reports
    }
}

/// The result of probing a disk.
#[derive(Clone, Debug)]
pub struct DiskProbe {
    /// What the metaserver is told, as if nobody shared its file system.
    pub report: DiskReport,
    /// Its file system.
    pub device: Option<u64>,
}

/// Looks at a disk. Blocks: asks the file system.
pub fn probe_disk(disk: &Disk) -> DiskProbe {
    disk.measure_volume();
    DiskProbe {
        report: report_of(disk),
        device: device_of(disk.path()),
    }
}

impl DiskProbe {
    /// What is told of a disk that has never answered.
    pub fn silent(disk: &Disk) -> DiskProbe {
        DiskProbe {
            report: DiskReport {
                disk: Some(disk.identity().disk),
                path: disk.path().display().to_string(),
                replaces_lost: false,
                previous_open: disk.previous_open_number(),
                open_number: disk.open_number(),
                total: 0,
                free: 0,
                chunks: 0,
                failed: None,
                trash: 0,
                lost: 0,
                copied: 0,
            },
            device: None,
        }
    }
}

/// What the metaserver is told of a disk that is open. Blocks.
pub fn report_of(disk: &Disk) -> DiskReport {
    let (space, failed) = match (disk.space(), disk.failure()) {
        (Ok(space), failure) => (Some(space), failure.map(str::to_owned)),
        (Err(error), failure) => (None, Some(failure.unwrap_or(&error.text).to_owned())),
    };
    DiskReport {
        disk: Some(disk.identity().disk),
        path: disk.path().display().to_string(),
        replaces_lost: false,
        previous_open: disk.previous_open_number(),
        open_number: disk.open_number(),
        total: space.map_or(0, |space| space.total),
        free: space.map_or(0, |space| space.free),
        chunks: disk.counts().files + disk.counts().small,
        failed,
        trash: disk.trash_len(),
        lost: 0,
        copied: 0,
    }
}

/// Divides the capacity of a file system or storage pool among the disks on it, so that the cluster counts it once. Blocks.
pub fn share_capacity(reports: &mut [DiskReport], paths: impl Iterator<Item = impl AsRef<Path>>) {
    share(
        reports,
        paths.map(|path| Volume::of(path.as_ref())).collect(),
    );
}

/// The file system of a path; one that is not there yet will be in its parent's.
fn device_of(path: &Path) -> Option<u64> {
    let found = path.ancestors().find_map(|path| path.metadata().ok());
    found.map(|metadata| metadata.dev())
}

fn share(reports: &mut [DiskReport], volumes: Vec<Option<Volume>>) {
    let spaces = reports.iter().map(|report| Space {
        total: report.total,
        free: report.free,
    });
    let disks: Vec<_> = volumes.into_iter().zip(spaces).collect();
    for (report, share) in reports.iter_mut().zip(volume::shares(&disks)) {
        (report.total, report.free) = (share.total, share.free);
    }
}
