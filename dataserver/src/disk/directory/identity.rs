//! The files that make a directory a disk of a cluster: its identity, its open number and its lock.

use super::health::io_error;
use crate::disk::format::frame::{self, Kind};
use quarry_common::encryption;
use quarry_common::ids::{ClusterId, DiskId, OpenNumber};
use quarry_common::{Code, Error, Result, durable};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The file with the disk's identity.
const IDENTITY_FILE: &str = "identity";
/// The file with the open numbers.
const OPEN_FILE: &str = "open";
/// The file that a running dataserver holds locked.
const LOCK_FILE: &str = "lock";
/// Created by `mkfs.ext4`, so a directory that has only this counts as empty.
const LOST_AND_FOUND: &str = "lost+found";
/// The entry of a data directory in which a dataserver may keep its own identity and configuration. The disk never touches it,
/// and a directory that has only this counts as empty.
pub const SERVER_DIRECTORY: &str = "server";

pub(in crate::disk) const IDENTITY: Kind = Kind {
    magic: *b"QDsk",
    version: 1,
    name: "disk identity",
    body_len_max: 1024,
};
const OPENS: Kind = Kind {
    magic: *b"QOpn",
    version: 1,
    name: "disk open number",
    body_len_max: 64,
};

/// The paths inside a disk's directory.
#[derive(Clone, Debug)]
pub struct DiskPaths {
    /// The directory itself.
    pub root: PathBuf,
    /// Chunk files, in 256 folders.
    pub chunks: PathBuf,
    /// Segments.
    pub segments: PathBuf,
    /// The index.
    pub index: PathBuf,
    /// Quarantine markers.
    pub quarantine: PathBuf,
    /// Deleted files that await removal.
    pub trash: PathBuf,
}

impl DiskPaths {
    /// The paths of the disk at `root`.
    pub fn of(root: &Path) -> DiskPaths {
        DiskPaths {
            root: root.to_path_buf(),
            chunks: root.join("chunks"),
            segments: root.join("segments"),
            index: root.join("index"),
            quarantine: root.join("aside"),
            trash: root.join("trash"),
        }
    }

    /// The folder of chunk files with number `folder`.
    pub fn folder(&self, folder: u8) -> PathBuf {
        self.chunks.join(format!("{folder:02x}"))
    }

    fn names(&self) -> [&Path; 5] {
        [
            &self.chunks,
            &self.segments,
            &self.index,
            &self.quarantine,
            &self.trash,
        ]
    }
}

/// The cluster and disk that a directory belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskIdentity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The disk.
    pub disk: DiskId,
}

/// The result of inspecting a path before opening it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The path does not exist.
    Missing,
    /// An empty directory, or one whose formatting was interrupted: it can be formatted.
    Empty,
    /// A directory with unrelated contents.
    Foreign,
    /// A disk that lost its identity file.
    Nameless,
    /// A disk.
    Formatted(DiskIdentity),
}

/// Returns the state of `path`.
///
/// Errors: `NotDirectory` for a file, `AccessDenied`, `TooNew` for a newer format (with both numbers),
/// `ChecksumMismatch` for a damaged identity; each text names the remedy.
pub fn inspect(path: &Path) -> Result<State> {
    encryption::check_unlocked(path, Code::Io)?;
    let metadata = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(State::Missing),
        found => found.map_err(|error| io_error("inspect", path, error))?,
    };
    if !metadata.is_dir() {
        return Err(Error::new(
            Code::NotDirectory,
            format!(
                "{} is not a directory: each dataserver disk must be a directory; specify another path",
                path.display()
            ),
        ));
    }
    let file = path.join(IDENTITY_FILE);
    match fs::read(&file) {
        Ok(bytes) => {
            let identity = frame::decode(&IDENTITY, &bytes).map_err(|error| {
                let remedy = match error.code {
                    Code::TooNew => "",
                    _ => "; the file is damaged: restore it from a backup, or add a new disk to the cluster",
                };
                Error::new(error.code, format!("{}: {}{remedy}", file.display(), error.text))
            })?;
            Ok(State::Formatted(identity))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let paths = DiskPaths::of(path);
            let was_disk = paths.chunks.exists() && paths.segments.exists();
            Ok(if is_empty(path)? {
                State::Empty
            } else if was_disk {
                State::Nameless
            } else {
                State::Foreign
            })
        }
        Err(error) => Err(io_error("read", &file, error)),
    }
}

/// Whether a directory is empty, apart from ignored entries and the remains of an interrupted format.
fn is_empty(path: &Path) -> Result<bool> {
    let paths = DiskPaths::of(path);
    let ours: Vec<_> = paths
        .names()
        .iter()
        .filter_map(|own| own.file_name())
        .map(|name| name.to_os_string())
        .collect();
    for item in fs::read_dir(path).map_err(|error| io_error("list", path, error))? {
        let item = item.map_err(|error| io_error("list", path, error))?;
        let name = item.file_name();
        if name == LOST_AND_FOUND
            || name == SERVER_DIRECTORY
            || name == format!("{IDENTITY_FILE}.new").as_str()
            || name == LOCK_FILE
        {
            continue;
        }
        if !ours.contains(&name) || has_files(&item.path())? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether there is anything but directories below `path`.
fn has_files(path: &Path) -> Result<bool> {
    if !path.is_dir() {
        return Ok(true);
    }
    for item in fs::read_dir(path).map_err(|error| io_error("list", path, error))? {
        if has_files(&item.map_err(|error| io_error("list", path, error))?.path())? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Checks that `path` is missing or empty.
///
/// Errors: `NotEmpty` if something is there, and those of [`inspect`].
pub fn check_empty(path: &Path) -> Result<()> {
    match inspect(path)? {
        State::Missing | State::Empty => {}
        State::Formatted(found) => {
            return Err(Error::new(
                Code::NotEmpty,
                format!(
                    "{} is already disk {} of cluster {}: specify an empty directory, or empty this one if its data is no longer needed",
                    path.display(),
                    found.disk,
                    found.cluster
                ),
            ));
        }
        State::Foreign => {
            return Err(Error::new(
                Code::NotEmpty,
                format!(
                    "{} is not empty and is not a Quarry disk: specify an empty directory",
                    path.display()
                ),
            ));
        }
        State::Nameless => return Err(nameless(path)),
    }
    Ok(())
}

/// Durably formats `path` as the disk `identity`, creating the directory if needed. The identity file is written
/// last, so a directory that has one is fully formatted.
///
/// Errors: those of [`check_empty`], and IO errors.
pub fn format(path: &Path, identity: DiskIdentity) -> Result<()> {
    check_empty(path)?;
    let paths = DiskPaths::of(path);
    let make = |path: &Path| match fs::create_dir(path) {
        // Left by a formatting that was interrupted.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made.map_err(|error| io_error("create", path, error)),
    };
    let sync =
        |path: &Path| durable::sync_directory(path).map_err(|error| io_error("sync", path, error));
    // Also creates missing parents.
    durable::create_directory(path).map_err(|error| io_error("create", path, error))?;
    paths.names().into_iter().try_for_each(make)?;
    (0..=255).try_for_each(|folder| make(&paths.folder(folder)))?;
    sync(&paths.chunks)?;
    sync(path)?;
    // An existing directory may have just been created by another process, which did not sync its parent.
    if let Some(parent) = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
    {
        sync(parent)?;
    }
    let file = path.join(IDENTITY_FILE);
    durable::replace(&file, &frame::encode(&IDENTITY, &identity))
        .map_err(|error| io_error("write", &file, error))
}

/// The identity of the disk at `path`, which must belong to `cluster`.
///
/// Errors: those of [`inspect`]; `NotFound` if the path holds no disk, `Configuration` for another cluster's disk;
/// each text names the remedy.
pub fn expect(path: &Path, cluster: ClusterId) -> Result<DiskIdentity> {
    let shown = path.display();
    match inspect(path)? {
        State::Formatted(identity) if identity.cluster == cluster => Ok(identity),
        State::Formatted(identity) => Err(Error::new(
            Code::Configuration,
            format!(
                "{shown} is disk {} of cluster {}, but this dataserver belongs to cluster {cluster}: specify \
                 another directory, or mount the right disk there",
                identity.disk, identity.cluster
            ),
        )),
        State::Missing => Err(Error::new(
            Code::NotFound,
            format!(
                "directory {shown} does not exist: is its file system mounted? A new disk must be formatted first"
            ),
        )),
        State::Empty => Err(Error::new(
            Code::NotFound,
            format!(
                "{shown} is empty, but a disk with data was expected: is its file system mounted? If its data is lost, add it as a new disk"
            ),
        )),
        State::Foreign => Err(Error::new(
            Code::NotFound,
            format!(
                "{shown} is not empty and is not a Quarry disk: mount the right disk there, or add an empty directory as a new disk"
            ),
        )),
        State::Nameless => Err(nameless(path)),
    }
}

/// The error for a disk whose identity file is missing, with the remedy.
pub fn nameless(path: &Path) -> Error {
    let shown = path.display();
    let text = format!(
        "{shown} is a disk whose '{IDENTITY_FILE}' file is missing: restore that file from a backup; {}",
        replacing(path)
    );
    Error::new(Code::Configuration, text)
}

/// Instructions for replacing a disk whose data is lost.
pub fn replacing(path: &Path) -> String {
    let kept = if path.join(SERVER_DIRECTORY).exists() {
        format!(" (except for '{SERVER_DIRECTORY}')")
    } else {
        String::new()
    };
    format!(
        "if that is not possible, empty the directory{kept} and start the dataserver with '--replace-disk {}': \
                 it becomes a new disk and is backfilled from the other replicas",
        path.display()
    )
}

/// The device and inode numbers of a directory. They change when a file system is mounted over it or unmounted.
pub fn directory_id(path: &Path) -> Result<(u64, u64)> {
    let metadata = fs::metadata(path).map_err(|error| io_error("inspect", path, error))?;
    Ok((metadata.dev(), metadata.ino()))
}

/// Changes when a data directory is mounted, unmounted, replaced, emptied or locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// The [`directory_id`] of the path, or of its nearest ancestor that exists.
    pub(in crate::disk) directory: Option<(u64, u64)>,
    pub(in crate::disk) has_identity: bool,
    pub(crate) is_locked: bool,
}

impl Fingerprint {
    /// The current fingerprint of `path`. Blocks.
    pub fn of(path: &Path) -> Fingerprint {
        Fingerprint {
            directory: path.ancestors().find_map(|path| directory_id(path).ok()),
            has_identity: path.join(IDENTITY_FILE).exists(),
            is_locked: encryption::is_locked(path),
        }
    }
}

/// Locks the disk at `root` for this process until the file is dropped.
///
/// Errors: `Busy` if it is already locked, even by this process.
pub fn lock(root: &Path) -> Result<File> {
    let path = root.join(LOCK_FILE);
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(|error| io_error("open", &path, error))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(Error::new(
            Code::Busy,
            format!(
                "{} is in use by another dataserver: stop that one first, or specify another directory",
                root.display()
            ),
        )),
        Err(error) => Err(io_error("lock", &path, error.into())),
    }
}

/// The numbers of the last two starts of a disk. They are equal once the last one is registered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opens {
    /// The number of the last registered start; 0 if there was none or its number was lost.
    pub previous: OpenNumber,
    /// The number of this start.
    pub current: OpenNumber,
}

/// Durably records a start of the disk at `root`, with the random open number `fresh`.
///
/// A counter would not do, because two clones of a disk must choose different numbers. If the process died before
/// the registration of the last start was confirmed, that start's number is reused. The metaservers know either
/// that number or the previous one, and would mistake a third for a clone.
pub fn start(root: &Path, fresh: OpenNumber) -> Result<Opens> {
    let path = root.join(OPEN_FILE);
    let opens = match read_opens(&path)? {
        Some(opens) if opens.previous != opens.current => return Ok(opens),
        Some(opens) => Opens {
            previous: opens.current,
            current: fresh,
        },
        None => Opens {
            previous: OpenNumber(0),
            current: fresh,
        },
    };
    write_opens(&path, opens)?;
    Ok(opens)
}

/// Durably records that the metaservers have registered this start.
pub fn confirm(root: &Path, opens: Opens) -> Result<()> {
    let registered = Opens {
        previous: opens.current,
        current: opens.current,
    };
    write_opens(&root.join(OPEN_FILE), registered)
}

fn write_opens(path: &Path, opens: Opens) -> Result<()> {
    durable::replace(path, &frame::encode(&OPENS, &opens))
        .map_err(|error| io_error("write", path, error))
}

/// Returns `None` if the disk was never opened or the file is damaged.
fn read_opens(path: &Path) -> Result<Option<Opens>> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_error("read", path, error)),
    };
    match frame::decode::<Opens>(&OPENS, &bytes) {
        Ok(opens) => Ok(Some(opens)),
        Err(error) if error.code == Code::TooNew => Err(error.context(path.display())),
        Err(error) => {
            // The damage may hide a rollback, so the disk is treated as rolled back.
            tracing::warn!(
                "{}: {error}; treating the disk as restored from a copy",
                path.display()
            );
            Ok(None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDENTITY_1: DiskIdentity = DiskIdentity {
        cluster: ClusterId([1; 16]),
        disk: DiskId(7),
    };

    #[test]
    fn golden_bytes() {
        #[rustfmt::skip]
        assert_eq!(frame::encode(&IDENTITY, &IDENTITY_1)[..29], [
            b'Q', b'D', b's', b'k', 1, 0, 0, 0, 17, 0, 0, 0,
            1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, // cluster
            7,                                              // disk
        ]);
        let opens = Opens {
            previous: OpenNumber(3),
            current: OpenNumber(4),
        };
        assert_eq!(
            frame::encode(&OPENS, &opens)[..14],
            [b'Q', b'O', b'p', b'n', 1, 0, 0, 0, 2, 0, 0, 0, 3, 4]
        );
    }

    #[test]
    fn only_an_empty_directory_can_be_formatted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("d");
        assert_eq!(inspect(&path).unwrap(), State::Missing);
        fs::create_dir_all(path.join(LOST_AND_FOUND)).unwrap();
        fs::create_dir_all(path.join("chunks/0a")).unwrap();
        assert_eq!(
            inspect(&path).unwrap(),
            State::Empty,
            "an interrupted formatting can be repeated"
        );
        format(&path, IDENTITY_1).unwrap();
        assert_eq!(inspect(&path).unwrap(), State::Formatted(IDENTITY_1));
        assert_eq!(format(&path, IDENTITY_1).unwrap_err().code, Code::NotEmpty);
        let other = dir.path().join("other");
        fs::create_dir_all(&other).unwrap();
        fs::write(other.join("letter"), "x").unwrap();
        assert_eq!(format(&other, IDENTITY_1).unwrap_err().code, Code::NotEmpty);
        assert_eq!(
            fs::read_dir(&other).unwrap().count(),
            1,
            "nothing was changed"
        );
    }

    #[test]
    fn a_disk_that_lost_its_identity_is_never_formatted_over() {
        let dir = tempfile::tempdir().unwrap();
        format(dir.path(), IDENTITY_1).unwrap();
        fs::write(dir.path().join("chunks/0a/0001-000000000000000a"), "x").unwrap();
        fs::remove_file(dir.path().join(IDENTITY_FILE)).unwrap();
        assert_eq!(inspect(dir.path()).unwrap(), State::Nameless);
        assert!(format(dir.path(), IDENTITY_1).is_err());
        assert!(
            expect(dir.path(), IDENTITY_1.cluster)
                .unwrap_err()
                .text
                .contains("'identity' file is missing")
        );
    }

    #[test]
    fn open_numbers_follow_each_other_and_a_lost_one_is_zero() {
        let dir = tempfile::tempdir().unwrap();
        let opens = |previous, current| Opens {
            previous: OpenNumber(previous),
            current: OpenNumber(current),
        };
        let start = |fresh| start(dir.path(), OpenNumber(fresh)).unwrap();
        assert_eq!(start(5), opens(0, 5));
        confirm(dir.path(), opens(0, 5)).unwrap();
        assert_eq!(start(9), opens(5, 9));
        fs::write(dir.path().join(OPEN_FILE), "garbage").unwrap();
        assert_eq!(start(11).previous, OpenNumber(0));
    }

    /// Without the reuse, a dataserver that is killed while it waits for the metaservers would be refused forever.
    #[test]
    fn an_unregistered_start_reuses_its_open_number() {
        let dir = tempfile::tempdir().unwrap();
        let first = start(dir.path(), OpenNumber(5)).unwrap();
        confirm(dir.path(), first).unwrap();
        let unregistered = start(dir.path(), OpenNumber(6)).unwrap();
        assert_eq!(start(dir.path(), OpenNumber(7)).unwrap(), unregistered);
        confirm(dir.path(), unregistered).unwrap();
        let next = start(dir.path(), OpenNumber(8)).unwrap();
        assert_eq!(next.previous, OpenNumber(6));
    }
}
