//! Turns the configured directories into registered disks at startup.
//!
//! An empty directory may be the mount point of a disk that is not mounted. So startup opens the
//! existing disks, compares the empty directories with the host's mounts and the cluster map,
//! registers, formats the new disks with the assigned ids, and registers their first start.
//! A disk that is broken or rejected does not keep the others from serving.

use super::new_disks::{EmptyDirectory, Inventory, RecordedDisk};
use crate::config::DataserverConfig;
use crate::disk::{
    Disk, DiskIdentity, DiskOptions, Space, State, check_mounted, nameless, replacing,
};
use crate::node::disks::{Disks, report_of, share_capacity};
use quarry_common::ids::{ClusterId, DiskId, OpenNumber, ServerId};
use quarry_common::map::Topology;
use quarry_common::mounts;
use quarry_common::wire::meta::DiskReport;
use quarry_common::{Code, Error, Result, encryption};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The directories of a starting dataserver, in the order of its configuration.
pub struct Directories {
    found: Vec<Found>,
    /// Disks that cannot be opened. They are not registered, since their open numbers are unknown, but heartbeats
    /// report them.
    broken: Vec<DiskReport>,
    /// Directories whose identity could not be read.
    unreadable: Vec<PathBuf>,
    cluster: ClusterId,
    options: DiskOptions,
    replace: Vec<PathBuf>,
}

pub(super) enum Found {
    /// An open disk.
    Open(Disk),
    /// An empty or missing directory.
    Empty(PathBuf),
}

impl Directories {
    /// Inspects all directories concurrently, and opens those that are disks. Changes nothing else. Blocks for as long
    /// as recovery takes.
    ///
    /// # Errors
    /// Problems that an operator must fix: another cluster's disk, a directory with unrelated files, one in use,
    /// missing permissions, or a newer format. A disk that fails to open for another reason is skipped, and the others
    /// serve without it.
    pub fn open(config: &DataserverConfig, cluster: ClusterId) -> Result<Directories> {
        Ok(Directories::open_within(config, cluster, Duration::MAX)?.0)
    }

    /// Like [`Directories::open`], but waits at most `wait` after the first disk is open, and also returns the others.
    pub(super) fn open_within(
        config: &DataserverConfig,
        cluster: ClusterId,
        wait: Duration,
    ) -> Result<(Directories, BTreeMap<PathBuf, Opening>)> {
        let options = config.disk_options();
        let mut late = BTreeMap::new();
        for disk in &config.disks {
            late.insert(
                disk.path.clone(),
                Opening::begin(&disk.path, cluster, options)?,
            );
        }
        let mut inspected = BTreeMap::new();
        let mut first_at = None::<Instant>;
        while !late.is_empty() && first_at.is_none_or(|at| at.elapsed() < wait) {
            std::thread::sleep(Duration::from_millis(2));
            for (path, opening) in late.extract_if(.., |_, opening| opening.0.is_finished()) {
                let result = opening.wait();
                if matches!(result, Ok(Ok(Found::Open(_)))) {
                    first_at.get_or_insert_with(Instant::now);
                }
                inspected.insert(path, result);
            }
        }
        let mut found = Vec::new();
        let mut broken = Vec::new();
        let mut unreadable = Vec::new();
        for disk in &config.disks {
            let Some(result) = inspected.remove(&disk.path) else {
                tracing::warn!(
                    "starting without {}, which will serve once it is open",
                    disk.path.display()
                );
                unreadable.push(disk.path.clone());
                continue;
            };
            match result {
                Ok(Ok(one)) => {
                    if let Found::Open(there) = &one
                        && config.replace_disk.contains(&disk.path)
                    {
                        tracing::warn!(
                            "replace_disk: {} still holds disk {}, which stays in use unchanged",
                            disk.path.display(),
                            there.identity().disk
                        );
                    }
                    found.push(one);
                }
                Ok(Err(report)) => broken.push(report),
                Err(error) if is_breakage(&error) => {
                    tracing::error!(
                        "skipping {}, which cannot be read: {error}",
                        disk.path.display()
                    );
                    unreadable.push(disk.path.clone());
                }
                Err(error) => return Err(error),
            }
        }
        let directories = Directories {
            found,
            broken,
            unreadable,
            cluster,
            options,
            replace: config.replace_disk.clone(),
        };
        Ok((directories, late))
    }

    /// Leaves out the empty directories that may be mount points without their file systems. The other disks serve without
    /// them. Blocks.
    ///
    /// # Errors
    /// `Configuration` if that leaves no directory.
    pub(super) fn screen_new(&mut self, topology: &Topology, server: ServerId) -> Result<()> {
        let inventory = self.inventory(topology, server);
        let mut refused = BTreeMap::new();
        for (at, found) in self.found.iter().enumerate() {
            let Found::Empty(path) = found else { continue };
            let directory = empty_directory(path, &self.replace);
            match check_mounted(path).and_then(|()| inventory.check(&directory)) {
                Err(error) => drop(refused.insert(at, error)),
                Ok(()) if inventory.is_misplaced(&directory) => tracing::warn!(
                    "the new disk {} is on the root file system, unlike this dataserver's other disks",
                    path.display()
                ),
                Ok(()) => {}
            }
        }
        self.refuse(refused)
    }

    /// Like [`Directories::screen_new`], for the directories that are not encrypted.
    pub(super) fn screen_unencrypted(&mut self) -> Result<()> {
        let checked = self
            .found
            .iter()
            .map(|found| encryption::check_encrypted(found.path()));
        let refused = checked
            .enumerate()
            .filter_map(|(at, checked)| Some((at, checked.err()?)));
        self.refuse(refused.collect())
    }

    fn refuse(&mut self, mut refused: BTreeMap<usize, Error>) -> Result<()> {
        let is_all = refused.len() == self.found.len();
        let fatal = is_all.then(|| refused.pop_first()).flatten();
        self.leave_out(refused);
        fatal.map_or(Ok(()), |(_, error)| Err(error))
    }

    fn inventory(&self, topology: &Topology, server: ServerId) -> Inventory {
        let mut inventory = Inventory {
            recorded: recorded_disks(topology, server),
            vacant: self
                .unreadable
                .iter()
                .map(|path| mounts::resolve(path))
                .collect(),
            ..Inventory::default()
        };
        let working = self.found.iter().map(|found| (found.id(), found.path()));
        let broken = self
            .broken
            .iter()
            .map(|report| (report.disk, Path::new(&report.path)));
        for (disk, path) in working.chain(broken) {
            match disk {
                Some(disk) => {
                    inventory.found.push(disk);
                    inventory.uses_root |= mounts::is_on_root(path);
                }
                None => inventory.vacant.push(mounts::resolve(path)),
            }
        }
        inventory
    }

    /// The reports with which the directories are registered. Blocks.
    pub fn reports(&self) -> Vec<DiskReport> {
        let mut reports: Vec<DiskReport> = self
            .found
            .iter()
            .map(|found| match found {
                Found::Open(disk) => report_of(disk),
                Found::Empty(path) => report_of_empty(path, &self.replace),
            })
            .collect();
        let paths: Vec<PathBuf> = reports
            .iter()
            .map(|report| PathBuf::from(&report.path))
            .collect();
        share_capacity(&mut reports, paths.iter());
        reports
    }

    /// Whether any directory still needs to be formatted.
    pub fn has_new(&self) -> bool {
        let is_new = |found: &Found| matches!(found, Found::Empty(_));
        self.found.iter().any(is_new)
    }

    /// Formats the empty directories with the ids from the registration, which are in the order of the reports. A
    /// directory that cannot be formatted is skipped, and the others serve without it. Blocks.
    ///
    /// # Errors
    /// Those of [`Disk::format`] and [`Disk::open`] that an operator must fix; `Malformed` for the wrong number of ids.
    pub fn format_new(&mut self, ids: &[DiskId]) -> Result<()> {
        if ids.len() != self.found.len() {
            return Err(Error::malformed(format!(
                "registered {} disks, but the metaserver returned {} ids",
                self.found.len(),
                ids.len()
            )));
        }
        for (found, disk) in std::mem::take(&mut self.found).into_iter().zip(ids) {
            let Found::Empty(path) = found else {
                self.found.push(found);
                continue;
            };
            let identity = DiskIdentity {
                cluster: self.cluster,
                disk: *disk,
            };
            let opened = Disk::format(&path, identity).and_then(|()| {
                tracing::info!("{} is now disk {disk}", path.display());
                Disk::open(&path, self.cluster, self.options)
            });
            match opened {
                Ok(opened) => self.found.push(Found::Open(opened)),
                Err(error) if is_to_be_settled(&error) => return Err(error),
                Err(error) => self.broken.push(broken(*disk, &path, error)),
            }
        }
        Ok(())
    }

    /// Whether two directories have the same disk id. Only an operator can decide which is the copy.
    pub fn has_copies(&self) -> bool {
        let mut seen = BTreeSet::new();
        let mut ids = self.found.iter().filter_map(Found::id);
        !ids.all(|id| seen.insert(id))
    }

    /// Skips the refused directories, given by their index in the reports. The others serve without them. Blocks.
    pub fn leave_out(&mut self, mut refused: BTreeMap<usize, Error>) {
        for (at, found) in std::mem::take(&mut self.found).into_iter().enumerate() {
            match (refused.remove(&at), found) {
                (None, found) => self.found.push(found),
                (Some(error), Found::Open(disk)) => {
                    let report = broken(disk.identity().disk, disk.path(), error);
                    self.broken.push(report);
                }
                (Some(error), Found::Empty(path)) => {
                    let path = path.display();
                    tracing::error!("skipping {path}: {error}");
                }
            }
        }
    }

    /// Records on every disk that its open number is registered. A disk on which that fails is skipped, and the others
    /// serve without it. Blocks.
    pub fn confirm(&mut self) {
        let found = std::mem::take(&mut self.found);
        for found in found {
            match &found {
                Found::Open(disk) => match disk.confirm_start() {
                    Ok(()) => self.found.push(found),
                    Err(error) => {
                        let path = disk.path();
                        self.broken.push(broken(disk.identity().disk, path, error));
                    }
                },
                Found::Empty(_) => self.found.push(found),
            }
        }
    }

    /// Returns the disks. Call this after the empty directories are formatted.
    pub fn into_disks(self) -> Disks {
        let open = self.found.into_iter().filter_map(|found| match found {
            Found::Open(disk) => Some(disk),
            Found::Empty(_) => None,
        });
        Disks::new(open.collect(), self.broken)
    }
}

impl Found {
    fn path(&self) -> &Path {
        match self {
            Found::Open(disk) => disk.path(),
            Found::Empty(path) => path,
        }
    }

    fn id(&self) -> Option<DiskId> {
        match self {
            Found::Open(disk) => Some(disk.identity().disk),
            Found::Empty(_) => None,
        }
    }
}

/// The disks that the cluster records for `server`. Blocks.
pub(super) fn recorded_disks(topology: &Topology, server: ServerId) -> Vec<RecordedDisk> {
    let own = topology
        .disks
        .iter()
        .filter(|(_, disk)| disk.server == server);
    let recorded = own.map(|(id, disk)| RecordedDisk {
        id: *id,
        path: mounts::resolve(Path::new(&disk.path)),
        state: disk.state,
        open_number: disk.open_number,
    });
    recorded.collect()
}

/// Inspects an empty directory's path and file system. Blocks.
pub(super) fn empty_directory(path: &Path, replace: &[PathBuf]) -> EmptyDirectory {
    EmptyDirectory {
        path: path.to_owned(),
        resolved: mounts::resolve(path),
        exists: path.exists(),
        is_on_root: mounts::is_on_root(path),
        is_replacement: replace.iter().any(|replaced| replaced == path),
    }
}

/// The report that registers an empty directory as a new disk. Blocks.
pub(super) fn report_of_empty(path: &Path, replace: &[PathBuf]) -> DiskReport {
    let existing = path.ancestors().find(|path| path.exists());
    let space = existing.and_then(|path| Space::of(path).ok());
    DiskReport {
        disk: None,
        path: path.display().to_string(),
        replaces_lost: replace.iter().any(|replaced| replaced == path),
        previous_open: OpenNumber(0),
        open_number: OpenNumber(0),
        total: space.map_or(0, |space| space.total),
        free: space.map_or(0, |space| space.free),
        chunks: 0,
        failed: None,
        trash: 0,
        lost: 0,
        copied: 0,
    }
}

/// A thread that inspects a directory, and opens it if it is a disk.
pub(super) struct Opening(JoinHandle<Result<Inspection>>);

impl Opening {
    pub(super) fn begin(path: &Path, cluster: ClusterId, options: DiskOptions) -> Result<Opening> {
        let path = path.to_owned();
        let thread = std::thread::Builder::new().name("disk-opener".into());
        let thread = thread.spawn(move || inspect(&path, cluster, options));
        thread.map(Opening).map_err(|error| {
            Error::new(Code::Overloaded, format!("cannot start a thread: {error}"))
        })
    }

    /// Blocks until the thread has finished.
    pub(super) fn wait(self) -> Result<Inspection> {
        let lost = |_| Err(Error::bug("a disk inspection thread failed"));
        self.0.join().unwrap_or_else(lost)
    }
}

/// The result of inspecting a directory, or the report of a broken disk.
type Inspection = Result<Found, DiskReport>;

fn inspect(path: &Path, cluster: ClusterId, options: DiskOptions) -> Result<Inspection> {
    let identity = match Disk::inspect(path)? {
        State::Missing | State::Empty => return Ok(Ok(Found::Empty(path.to_path_buf()))),
        State::Foreign => {
            return Err(Error::new(
                Code::Configuration,
                format!(
                    "{} is not empty and is not a Quarry disk: specify an empty directory, or mount the right file system there",
                    path.display()
                ),
            ));
        }
        State::Nameless => return Err(nameless(path)),
        State::Formatted(identity) => identity,
    };
    if let Err(error) = check_mounted(path) {
        let disk = identity.disk;
        tracing::warn!(
            "disk {disk} lies under a mount point, and mounting it would hide the disk: {error}"
        );
    }
    match Disk::open(path, cluster, options) {
        Ok(disk) => Ok(Ok(Found::Open(disk))),
        Err(error) if error.code == Code::NotFound => {
            let Error { text, source, .. } = error;
            let text = format!(
                "{text}: part of the disk is missing; restore it; {}",
                replacing(path)
            );
            let error = Error {
                code: Code::NotFound,
                text,
                source,
            };
            Ok(Err(broken(identity.disk, path, error)))
        }
        Err(error) if is_to_be_settled(&error) => Err(error),
        Err(error) => Ok(Err(broken(identity.disk, path, error))),
    }
}

/// Logs that a disk is out of service, and returns its report.
fn broken(disk: DiskId, path: &Path, error: Error) -> DiskReport {
    tracing::error!("disk {disk} is out of service: {error}");
    DiskReport {
        disk: Some(disk),
        path: path.display().to_string(),
        replaces_lost: false,
        previous_open: OpenNumber(0),
        open_number: OpenNumber(0),
        total: 0,
        free: 0,
        chunks: 0,
        failed: Some(error.text),
        trash: 0,
        lost: 0,
        copied: 0,
    }
}

/// Whether an error from a disk with a known identity needs an operator. Any other error marks the disk as broken.
fn is_to_be_settled(error: &Error) -> bool {
    matches!(
        error.code,
        Code::Configuration | Code::Busy | Code::AccessDenied | Code::TooNew
    )
}

/// Whether an error from an unidentified directory indicates a broken disk rather than a wrong configuration.
fn is_breakage(error: &Error) -> bool {
    matches!(
        error.code,
        Code::Io
            | Code::DiskFailed
            | Code::ReadOnly
            | Code::ChecksumMismatch
            | Code::DiskFull
            | Code::Overloaded
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::DiskConfig;
    use crate::disk::tests::mounts::Host;
    use std::fs;
    use std::sync::atomic::{AtomicBool, Ordering};

    const CLUSTER: ClusterId = ClusterId([1; 16]);

    /// A configuration with disks 1 and 2, which are formatted.
    fn two_disks() -> (tempfile::TempDir, DataserverConfig) {
        let dir = tempfile::tempdir().unwrap();
        let config = DataserverConfig {
            listen: "127.0.0.1:0".parse().unwrap(),
            advertise: None,
            metaservers: Vec::new(),
            host: None,
            rack: String::new(),
            zone: String::new(),
            disks: Vec::from([1, 2].map(|disk| DiskConfig {
                path: dir.path().join(format!("disk-{disk}")),
            })),
            direct_io: true,
            replace_disk: Vec::new(),
            collect_every_seconds: 3_600,
        };
        for (disk, at) in [1, 2].map(DiskId).into_iter().zip(&config.disks) {
            let cluster = CLUSTER;
            Disk::format(&at.path, DiskIdentity { cluster, disk }).unwrap();
        }
        (dir, config)
    }

    fn served(directories: Directories) -> Vec<u32> {
        let disks = directories.into_disks();
        disks.all().map(|disk| disk.identity().disk.0).collect()
    }

    fn failed(directories: &Directories) -> Vec<Option<DiskId>> {
        let broken = directories.broken.iter();
        broken.map(|report| report.disk).collect()
    }

    #[test]
    fn a_disk_without_one_of_its_folders_keeps_no_other_from_serving() {
        for folder in ["chunks/ab", "segments", "trash", "aside"] {
            let (_dir, config) = two_disks();
            fs::remove_dir(config.disks[0].path.join(folder)).unwrap();
            let directories = Directories::open(&config, CLUSTER).unwrap();
            assert_eq!(failed(&directories), [Some(DiskId(1))], "{folder}");
            let why = directories.broken[0].failed.clone().unwrap();
            for part in [folder, "restore it", "--replace-disk", "/disk-1'"] {
                assert!(why.contains(part), "{part} in {why}");
            }
            assert_eq!(served(directories), [2], "{folder}");
        }
    }

    #[test]
    fn problems_that_need_an_operator_fail_startup() {
        let (_dir, config) = two_disks();
        let in_use = Disk::open(&config.disks[0].path, CLUSTER, DiskOptions::default());
        let refused = Directories::open(&config, CLUSTER).err().unwrap();
        assert_eq!(refused.code, Code::Busy);
        drop(in_use);
        let other = Directories::open(&config, ClusterId([2; 16])).err();
        assert_eq!(other.unwrap().code, Code::Configuration);
        let directories = Directories::open(&config, CLUSTER).unwrap();
        assert!(!directories.has_copies());
        assert_eq!(served(directories), [1, 2]);
        let identity = config.disks[0].path.join("identity");
        fs::copy(identity, config.disks[1].path.join("identity")).unwrap();
        let directories = Directories::open(&config, CLUSTER).unwrap();
        assert!(directories.has_copies());
    }

    #[test]
    fn a_disk_without_its_identity_is_refused_with_the_remedy() {
        let (_dir, config) = two_disks();
        drop(Directories::open(&config, CLUSTER).unwrap());
        let path = &config.disks[0].path;
        fs::remove_file(path.join("identity")).unwrap();
        let refused = Directories::open(&config, CLUSTER).err().unwrap();
        assert_eq!(refused.code, Code::Configuration);
        let replaced = format!("--replace-disk {}'", path.display());
        for part in ["'identity' file is missing", "backup", &replaced] {
            assert!(refused.text.contains(part), "{part} in {refused}");
        }
    }

    #[test]
    fn a_directory_that_cannot_be_formatted_does_not_block_other_disks() {
        let (_dir, config) = two_disks();
        for disk in &config.disks {
            fs::remove_dir_all(&disk.path).unwrap();
        }
        // Make the write of the identity file fail.
        fs::create_dir_all(config.disks[0].path.join("identity.new")).unwrap();
        let mut directories = Directories::open(&config, CLUSTER).unwrap();
        directories.format_new(&[DiskId(1), DiskId(2)]).unwrap();
        assert_eq!(failed(&directories), [Some(DiskId(1))]);
        assert!(!directories.has_new());
        assert_eq!(served(directories), [2]);
    }

    #[test]
    #[ignore = "needs root: scripts/test.sh --cluster"]
    fn an_unmounted_directory_is_skipped_and_never_formatted() {
        let host = Host::new();
        host.run("mkdir a b && printf '%s\\n' \"/dev/a $PWD/a xfs\" \"/dev/b $PWD/b xfs\" >fstab");
        let (_dir, mut config) = two_disks();
        config.disks[0].path = host.path("a/quarry");
        config.disks[1].path = host.path("b");
        // Not even a setting that was left over from a replacement overrides the check.
        config.replace_disk = vec![host.path("b")];
        let screened = || {
            let mut directories = Directories::open(&config, CLUSTER).unwrap();
            let screened = directories.screen_new(&Topology::default(), ServerId(1));
            screened.map(|()| directories)
        };
        assert_eq!(screened().err().unwrap().code, Code::Configuration);
        host.run("mount -t tmpfs none a");
        let mut directories = screened().unwrap();
        directories.format_new(&[DiskId(1)]).unwrap();
        assert_eq!(served(directories), [1]);
        assert_eq!(fs::read_dir(host.path("b")).unwrap().count(), 0);
    }

    /// Opening the first disk blocks until the second has begun to open.
    #[test]
    fn disks_are_opened_at_the_same_time() {
        let (_dir, config) = two_disks();
        drop(Directories::open(&config, CLUSTER).unwrap());
        let [slow, other] = [0, 1].map(|at| config.disks[at].path.join("open"));
        let (number, of_other) = (fs::read(&slow).unwrap(), fs::read(&other).unwrap());
        fs::remove_file(&slow).unwrap();
        fs::remove_file(&other).unwrap();
        use rustix::fs::{CWD, FileType, Mode, mknodat};
        mknodat(CWD, &slow, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
        let in_time = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let began = Instant::now();
                while !other.exists() && began.elapsed() < Duration::from_secs(5) {
                    std::thread::sleep(Duration::from_millis(5));
                }
                in_time.store(other.exists(), Ordering::Release);
                fs::write(&slow, &number).unwrap();
            });
            let directories = Directories::open(&config, CLUSTER).unwrap();
            assert_eq!(served(directories), [1, 2]);
        });
        assert!(in_time.load(Ordering::Acquire));
        assert_ne!(fs::read(&other).unwrap(), of_other);
    }
}
