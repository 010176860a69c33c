//! Quarantine for bad copies, which are kept for inspection but no longer served.
//!
//! A marker is a file in `aside/` that is named after the chunk and contains the reason. The
//! chunk's data stays in place until a good copy replaces it or the chunk is deleted. Markers are
//! rare: each stands for detected damage that is being repaired from another replica.

use crate::disk::directory::data_file::sync_directory;
use crate::disk::directory::health::{Health, io_error};
use crate::disk::format::name::ChunkName;
use quarry_common::Result;
use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

/// The quarantine markers of a disk.
pub struct Quarantine {
    folder: PathBuf,
    /// Never locked during IO, because every read checks it.
    marks: Mutex<BTreeMap<ChunkName, String>>,
    /// Serializes changes to markers, including their syncs.
    changing: Mutex<()>,
}

impl Quarantine {
    /// Reads the markers in `folder`.
    pub fn open(folder: &Path) -> Result<Quarantine> {
        let mut marks = BTreeMap::new();
        for item in fs::read_dir(folder).map_err(|error| io_error("list", folder, error))? {
            let path = item
                .map_err(|error| io_error("list", folder, error))?
                .path();
            let Some(name) = path
                .file_name()
                .and_then(|name| ChunkName::parse(name.to_str()?))
            else {
                tracing::warn!("ignoring {}: not a quarantine marker", path.display());
                continue;
            };
            // The file name alone quarantines the chunk, so a reason that a crash truncated is harmless.
            let reason = fs::read(&path).map_err(|error| io_error("read", &path, error))?;
            marks.insert(name, String::from_utf8_lossy(&reason).into_owned());
        }
        Ok(Quarantine {
            folder: folder.to_path_buf(),
            marks: Mutex::new(marks),
            changing: Mutex::default(),
        })
    }

    /// Quarantines a chunk. The marker is durable on return.
    pub fn put(&self, name: ChunkName, reason: &str, health: &Health) -> Result<()> {
        let _changing = lock(&self.changing);
        if self.marks().contains_key(&name) {
            return Ok(());
        }
        let path = self.folder.join(name.file_name());
        let mut file =
            File::create(&path).map_err(|error| health.write_error("create", &path, error))?;
        file.write_all(reason.as_bytes())
            .map_err(|error| health.write_error("write", &path, error))?;
        file.sync_all()
            .map_err(|error| health.sync_error(&path, error))?;
        sync_directory(&self.folder, health)?;
        tracing::warn!("{name} was quarantined: {reason}");
        self.marks().insert(name, reason.to_owned());
        Ok(())
    }

    /// Durably removes a chunk's marker. The caller must first make the deletion or replacement of the bad copy
    /// durable. Otherwise a crash could bring the bad copy back without its marker, and it would be served.
    pub fn remove(&self, name: ChunkName, health: &Health) -> Result<()> {
        let _changing = lock(&self.changing);
        if !self.marks().contains_key(&name) {
            return Ok(());
        }
        let path = self.folder.join(name.file_name());
        match fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(health.write_error("remove", &path, error));
            }
            _ => sync_directory(&self.folder, health)?,
        }
        self.marks().remove(&name);
        Ok(())
    }

    /// Why a chunk is quarantined, if it is.
    pub fn reason(&self, name: ChunkName) -> Option<String> {
        self.marks().get(&name).cloned()
    }

    /// All quarantined chunks.
    pub fn names(&self) -> Vec<ChunkName> {
        self.marks().keys().copied().collect()
    }

    fn marks(&self) -> MutexGuard<'_, BTreeMap<ChunkName, String>> {
        lock(&self.marks)
    }
}
