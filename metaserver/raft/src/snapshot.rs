//! Raft snapshots: complete copies of the state in directories, with their metadata.
//!
//! Layout: `<dir>/<next index>-<number>/` contains `copy/` (written by [`Kv::export`]) and `meta` (version byte 1,
//! little-endian CRC-32 of the rest, encoded `SnapshotMeta`). Names sort by age. A snapshot is built under a name that
//! starts with `building`, and renamed once it is durable. The newest is current, and older ones are removed after
//! their last reader finishes.

use crate::types::{SnapshotMeta, Types};
use quarry_common::checksum::Crc;
use quarry_common::durable::sync_directory;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver_store::{Kv, io_error};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

const VERSION: u8 = 1;
const BUILDING: &str = "building";
const RECEIVING: &str = "receiving";
const COPY: &str = "copy";
const META: &str = "meta";

/// A handle to the directory of a snapshot's state. The sender reads it and the receiver fills it.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotCopy(Arc<CopyDir>);

#[derive(Debug)]
struct CopyDir {
    path: PathBuf,
    /// Removed when the last handle is dropped.
    unneeded: AtomicBool,
}

impl SnapshotCopy {
    fn new(path: PathBuf, unneeded: bool) -> SnapshotCopy {
        SnapshotCopy(Arc::new(CopyDir {
            path,
            unneeded: AtomicBool::new(unneeded),
        }))
    }

    /// Where the files of the copy are.
    pub(crate) fn copy_dir(&self) -> PathBuf {
        self.0.path.join(COPY)
    }
}

impl Drop for CopyDir {
    fn drop(&mut self) {
        if self.unneeded.load(Ordering::Acquire)
            && let Err(error) = remove(&self.path)
        {
            tracing::warn!(%error, "cannot remove an old snapshot; will retry at the next start");
        }
    }
}

/// The snapshots of one Raft group on this metaserver.
pub(crate) struct Snapshots {
    dir: PathBuf,
    current: Mutex<Option<(SnapshotMeta, SnapshotCopy)>>,
    /// Held while one is built or received, so that they have different names.
    making: Mutex<u64>,
}

impl Snapshots {
    /// Finds the newest snapshot in `dir` and removes what a crash left over.
    pub(crate) fn open(dir: &Path) -> Result<Snapshots> {
        fs::create_dir_all(dir).map_err(|error| io_error(dir, "cannot be created", error))?;
        let mut names = Vec::new();
        for entry in fs::read_dir(dir).map_err(|error| io_error(dir, "cannot be listed", error))? {
            let entry = entry.map_err(|error| io_error(dir, "cannot be listed", error))?;
            match entry.file_name().into_string() {
                Ok(name) if name.starts_with(BUILDING) || name.starts_with(RECEIVING) => {
                    remove(&entry.path())?;
                }
                Ok(name) => names.push(name),
                Err(name) => {
                    return Err(Error::new(
                        Code::Configuration,
                        format!(
                            "{} contains '{}', which is not a snapshot: move it elsewhere",
                            dir.display(),
                            name.display()
                        ),
                    ));
                }
            }
        }
        names.sort();
        let newest = names.pop();
        let current = match &newest {
            Some(name) => {
                let path = dir.join(name);
                let meta = read_meta(&path)?;
                Some((meta, SnapshotCopy::new(path, false)))
            }
            None => None,
        };
        for name in names {
            remove(&dir.join(name))?;
        }
        let number = newest.and_then(|name| name.rsplit('-').next()?.parse().ok());
        Ok(Snapshots {
            dir: dir.to_owned(),
            current: Mutex::new(current),
            making: Mutex::new(number.unwrap_or(0)),
        })
    }

    /// The newest snapshot.
    pub(crate) fn current(&self) -> Option<(SnapshotMeta, SnapshotCopy)> {
        lock(&self.current).clone()
    }

    /// Creates a snapshot and makes it current. `copy` must create the given directory with a complete copy of the
    /// state, and return its metadata. An empty `snapshot_id` is filled in here.
    pub(crate) fn make(
        &self,
        copy: impl FnOnce(&Path) -> Result<SnapshotMeta>,
    ) -> Result<(SnapshotMeta, SnapshotCopy)> {
        self.make_next(&mut lock(&self.making), copy)
    }

    fn make_next(
        &self,
        number: &mut u64,
        copy: impl FnOnce(&Path) -> Result<SnapshotMeta>,
    ) -> Result<(SnapshotMeta, SnapshotCopy)> {
        *number += 1;
        let building = self.dir.join(format!("{BUILDING}-{number}"));
        fs::create_dir(&building)
            .map_err(|error| io_error(&building, "cannot be created", error))?;
        let unfinished = SnapshotCopy::new(building.clone(), true);

        let mut meta = copy(&unfinished.copy_dir())?;
        let next = meta.last_log_id.map_or(0, |last| last.index + 1);
        let name = format!("{next:020}-{number}");
        if meta.snapshot_id.is_empty() {
            meta.snapshot_id.clone_from(&name);
        }
        write_meta(&building, &meta)?;
        let path = self.dir.join(name);
        fs::rename(&building, &path)
            .map_err(|error| io_error(&path, "cannot be created", error))?;
        sync_directory(&self.dir)
            .map_err(|error| io_error(&self.dir, "cannot be synced", error))?;
        // The temporary directory was renamed, so there is nothing to clean up.
        unfinished.0.unneeded.store(false, Ordering::Release);

        let made = (meta, SnapshotCopy::new(path, false));
        let replaced = lock(&self.current).replace(made.clone());
        if let Some((_, replaced)) = replaced {
            replaced.0.unneeded.store(true, Ordering::Release);
        }
        Ok(made)
    }

    /// Makes a copy of a received snapshot current, and calls `install` to replace the state with it. The lock is held
    /// throughout, because a snapshot built in between would capture the old state and replace this one.
    pub(crate) fn adopt(
        &self,
        meta: &SnapshotMeta,
        received: &SnapshotCopy,
        install: impl FnOnce(&SnapshotCopy) -> Result<()>,
    ) -> Result<()> {
        let mut number = lock(&self.making);
        let (_, adopted) = self.make_next(&mut number, |copy| {
            quarry_metaserver_store::copy_dir(&received.copy_dir(), copy)?;
            Ok(meta.clone())
        })?;
        install(&adopted)
    }

    /// Removes the current snapshot after its installation has failed.
    pub(crate) fn discard_current(&self) {
        if let Some((_, discarded)) = lock(&self.current).take() {
            discarded.0.unneeded.store(true, Ordering::Release);
        }
    }

    /// An empty directory to receive a snapshot in; removed when it is not used any more.
    pub(crate) fn receive(&self) -> Result<SnapshotCopy> {
        let mut number = lock(&self.making);
        *number += 1;
        let path = self.dir.join(format!("{RECEIVING}-{number}"));
        let receiving = SnapshotCopy::new(path.clone(), true);
        fs::create_dir_all(receiving.copy_dir())
            .map_err(|error| io_error(&path, "cannot be created", error))?;
        Ok(receiving)
    }
}

/// The metadata of the newest snapshot in `dir` and the directory of its state. Changes nothing.
pub(crate) fn newest(dir: &Path) -> Result<Option<(SnapshotMeta, PathBuf)>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        entries => entries.map_err(|error| io_error(dir, "cannot be listed", error))?,
    };
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let complete = names.filter(|name| !name.starts_with(BUILDING) && !name.starts_with(RECEIVING));
    let Some(path) = complete.max().map(|name| dir.join(name)) else {
        return Ok(None);
    };
    Ok(Some((read_meta(&path)?, path.join(COPY))))
}

/// Converts a snapshot to openraft's type.
pub(crate) fn as_raft(found: (SnapshotMeta, SnapshotCopy)) -> openraft::Snapshot<Types> {
    openraft::Snapshot {
        meta: found.0,
        snapshot: Box::new(found.1),
    }
}

/// Flushes the state and exports a copy. Returns when both are durable.
pub(crate) fn copy_state(kv: &dyn Kv, to: &Path) -> Result<()> {
    // A snapshot allows the log to be purged, so the state on disk must cover the same entries.
    kv.flush()?;
    kv.export(to)
}

fn write_meta(dir: &Path, meta: &SnapshotMeta) -> Result<()> {
    let body = codec::encode(meta);
    let mut bytes = vec![VERSION];
    bytes.extend_from_slice(&Crc::of(&body).0.to_le_bytes());
    bytes.extend_from_slice(&body);
    let path = dir.join(META);
    quarry_common::durable::replace(&path, &bytes)
        .map_err(|error| io_error(&path, "cannot be written", error))
}

fn read_meta(dir: &Path) -> Result<SnapshotMeta> {
    let path = dir.join(META);
    let bytes = fs::read(&path).map_err(|error| io_error(&path, "cannot be read", error))?;
    let damaged = || {
        Error::new(
            Code::ChecksumMismatch,
            format!("{} does not match its checksum", path.display()),
        )
    };
    let Some((&[version, a, b, c, d], body)) = bytes.split_first_chunk::<5>() else {
        return Err(damaged());
    };
    if version > VERSION {
        return Err(Error::new(
            Code::TooNew,
            format!(
                "{} has format {version}, but this program supports {VERSION}: use a newer quarry",
                path.display()
            ),
        ));
    }
    if version != VERSION || Crc(u32::from_le_bytes([a, b, c, d])) != Crc::of(body) {
        return Err(damaged());
    }
    codec::decode(&path.display().to_string(), body)
}

fn remove(path: &Path) -> Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(io_error(path, "cannot be removed", error))
        }
        _ => Ok(()),
    }
}
