//! The set of disks of a dataserver, and their status reports.

use crate::disk::directory::volume::{self, Volume};
use crate::disk::{Disk, Space};
use quarry_common::ids::DiskId;
use quarry_common::map::Topology;
use quarry_common::sync::lock;
use quarry_common::wire::meta::DiskReport;
use quarry_common::wire::meta::workers::SyncTime;
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, OnceLock};

/// The disks of a dataserver, including failed ones, which may still serve reads.
pub struct Disks {
    state: Mutex<State>,
    lent: Lent,
}

struct State {
    open: BTreeMap<DiskId, OpenDisk>,
    /// The reports of disks that could not be opened, or were closed.
    broken: Vec<DiskReport>,
}

struct OpenDisk {
    disk: Disk,
    last_probe: Option<DiskProbe>,
    sync_time: Option<SyncTime>,
}

/// An append-only list of the handles that were returned by reference.
#[derive(Default)]
struct Lent(OnceLock<Box<(Disk, Lent)>>);

impl Lent {
    fn keep(&self, disk: &Disk) -> &Disk {
        let (first, rest) = &**self
            .0
            .get_or_init(|| Box::new((disk.clone(), Lent::default())));
        if first.is_same(disk) { first } else { rest.keep(disk) }
    }
}

impl Disks {
    /// Takes the open disks, and the reports of those that could not be opened.
    pub fn new(open: Vec<Disk>, broken: Vec<DiskReport>) -> Disks {
        let entry = |disk: Disk| {
            (
                disk.identity().disk,
                OpenDisk {
                    disk,
                    last_probe: None,
                    sync_time: None,
                },
            )
        };
        let open = open.into_iter().map(entry).collect();
        Disks {
            state: Mutex::new(State { open, broken }),
            lent: Lent::default(),
        }
    }

    /// The disk with that id. It then stays open for as long as this set exists, and cannot be replaced.
    ///
    /// # Errors
    /// `NotMember` if it is not in this server, `DiskFailed` if it could not be opened.
    pub fn get(&self, disk: DiskId) -> Result<&Disk> {
        Ok(self.lent.keep(&self.find(disk)?))
    }

    /// Like [`Disks::get`], but keeps the disk open only until the handle is dropped.
    pub(crate) fn find(&self, disk: DiskId) -> Result<Disk> {
        let state = lock(&self.state);
        if let Some(found) = state.open.get(&disk) {
            return Ok(found.disk.clone());
        }
        let broken = state.broken.iter().find(|report| report.disk == Some(disk));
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

    /// The open disks. They then stay open, as with [`Disks::get`].
    pub fn all(&self) -> impl Iterator<Item = &Disk> {
        self.list().into_iter().map(|disk| self.lent.keep(&disk))
    }

    /// Handles of the open disks.
    pub(crate) fn list(&self) -> Vec<Disk> {
        let state = lock(&self.state);
        state.open.values().map(|open| open.disk.clone()).collect()
    }

    /// Whether the disk at `path` could not be opened, or was closed.
    pub(crate) fn is_broken(&self, path: &Path) -> bool {
        let state = lock(&self.state);
        state
            .broken
            .iter()
            .any(|report| Path::new(&report.path) == path)
    }

    /// Adds a registered disk. `Configuration` if its id is in use.
    pub(super) fn insert(&self, disk: Disk, probe: DiskProbe) -> Result<()> {
        let id = disk.identity().disk;
        let mut state = lock(&self.state);
        if state.open.contains_key(&id) {
            return Err(Error::new(
                Code::Configuration,
                format!("it is a copy of disk {id}"),
            ));
        }
        state
            .broken
            .retain(|report| report.disk != Some(id) && report.path != probe.report.path);
        state.open.insert(
            id,
            OpenDisk {
                disk,
                last_probe: Some(probe),
                sync_time: None,
            },
        );
        Ok(())
    }

    /// Stops serving `disk`, and reports it as failed from now on.
    pub(crate) fn remove(&self, disk: &Disk, why: &str) {
        let mut state = lock(&self.state);
        state.open.remove(&disk.identity().disk);
        state.broken.push(DiskReport {
            failed: Some(disk.failure().unwrap_or(why).to_owned()),
            ..DiskProbe::silent(disk).report
        });
    }

    /// Records how fast a disk syncs, or that this is unknown.
    pub(crate) fn set_sync_time(&self, disk: DiskId, time: Option<SyncTime>) {
        if let Some(open) = lock(&self.state).open.get_mut(&disk) {
            open.sync_time = time;
        }
    }

    /// The sync times that are known.
    pub(crate) fn sync_times(&self) -> Vec<SyncTime> {
        let state = lock(&self.state);
        state
            .open
            .values()
            .filter_map(|open| open.sync_time)
            .collect()
    }

    /// The probe of a disk from the latest [`Disks::gather`].
    pub(crate) fn last_probe(&self, disk: DiskId) -> Option<DiskProbe> {
        lock(&self.state).open.get(&disk)?.last_probe.clone()
    }

    /// Probes all disks, and returns their reports. Blocks.
    pub fn reports(&self) -> Vec<DiskReport> {
        self.gather(self.list().iter().map(probe_disk).collect())
    }

    /// The reports of the probed disks, followed by those of the disks that are not open.
    pub fn gather(&self, looked: Vec<DiskProbe>) -> Vec<DiskReport> {
        let mut state = lock(&self.state);
        let mut reports = Vec::new();
        let mut volumes = Vec::new();
        for mut probe in looked {
            let mut volume = None;
            if let Some(open) = probe.report.disk.and_then(|disk| state.open.get_mut(&disk)) {
                if let Some(seconds) = open.disk.watchdog().hung_for() {
                    let why = || format!("not responding for {seconds} s");
                    probe.report.failed.get_or_insert_with(why);
                }
                open.last_probe = Some(probe.clone());
                volume = open.disk.volume();
            }
            volumes.push(
                probe
                    .device
                    .map(|device| volume.unwrap_or(Volume::plain(device))),
            );
            reports.push(probe.report);
        }
        share(&mut reports, volumes);
        reports.extend(state.broken.iter().cloned());
        reports
    }

    /// The report of a further disk on `volume`, followed by the latest ones of the working disks in `topology`.
    pub(crate) fn reports_with(
        &self,
        new: DiskReport,
        volume: Option<Volume>,
        topology: &Topology,
    ) -> Vec<DiskReport> {
        let (mut reports, mut volumes) = (vec![new], vec![volume]);
        for (id, open) in &lock(&self.state).open {
            if let Some(probe) = &open.last_probe
                && probe.report.failed.is_none()
                && topology.disks.contains_key(id)
            {
                reports.push(probe.report.clone());
                volumes.push(open.disk.volume());
            }
        }
        share(&mut reports, volumes);
        reports
    }
}

/// The result of probing a disk.
#[derive(Clone, Debug)]
pub struct DiskProbe {
    /// The report for the metaservers, before the capacity is divided among disks that share a file system.
    pub report: DiskReport,
    /// The device id of the disk's file system.
    pub device: Option<u64>,
}

/// Probes a disk. Blocks on the file system.
pub fn probe_disk(disk: &Disk) -> DiskProbe {
    disk.measure_volume();
    DiskProbe {
        report: report_of(disk),
        device: device_of(disk.path()),
    }
}

impl DiskProbe {
    /// A placeholder for a disk that has not completed a probe. Does no IO.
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

/// Builds the report of an open disk for the metaservers. Blocks.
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

/// The device id of a path, or of its nearest existing ancestor.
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
