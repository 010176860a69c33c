//! Opens RocksDB directories without changing a file, and tells damage from other failures.
//!
//! An ordinary open repairs what it finds: it starts a new database if `CURRENT` is missing, and deletes the tables
//! that a shortened manifest does not list. So a metaserver checks its files this way first.

use super::{Generation, Resources, Use, View, open_db};
use crate::disk_space::as_damage;
use crate::{KvRead, io_error};
use quarry_common::{Code, Error, Result};
use std::fs::{self, DirEntry};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The database that [`super::Rocks::open`] would open in `dir`, if there is one.
pub fn current_generation(dir: &Path) -> Result<Option<PathBuf>> {
    let numbered = list(dir)?.into_iter().filter_map(|entry| {
        let number: u64 = entry.file_name().to_str()?.parse().ok()?;
        Some((number, entry.path()))
    });
    Ok(numbered.max().map(|(_, path)| path))
}

/// Opens one database of the state for reading. `None` if nothing was ever stored in it.
///
/// # Errors
/// `ChecksumMismatch` if a file is missing or damaged.
pub fn open_read_only(path: &Path) -> Result<Option<Box<dyn KvRead>>> {
    open_existing(path, || {
        let db = open_db(path, &Resources::for_check(), Use::Read)?;
        let view = View::new(Arc::new(Generation::elsewhere(db, path)));
        Ok(Box::new(view) as Box<dyn KvRead>)
    })
}

/// Calls `open` unless the database in `path` is missing, or its creation was interrupted.
///
/// # Errors
/// `ChecksumMismatch` if a file is missing or damaged.
pub fn open_existing<T>(path: &Path, open: impl FnOnce() -> Result<T>) -> Result<Option<T>> {
    let has_data = list(path)?.iter().any(holds_data);
    if !path.join("CURRENT").exists() {
        let text = format!("the database {} has lost its file CURRENT", path.display());
        return if has_data { Err(Error::new(Code::ChecksumMismatch, text)) } else { Ok(None) };
    }
    match open() {
        Ok(db) => Ok(Some(db)),
        // RocksDB has no error kind for this.
        Err(error) if !has_data && error.text.contains("Column family not found") => Ok(None),
        Err(error) => Err(as_damage(error)),
    }
}

/// Whether a file is a table or a write-ahead log with contents.
fn holds_data(file: &DirEntry) -> bool {
    let path = file.path();
    path.extension()
        .is_some_and(|extension| extension == "sst" || extension == "log")
        && file.metadata().is_ok_and(|metadata| metadata.len() > 0)
}

/// The entries of a directory. A missing one is empty.
fn list(dir: &Path) -> Result<Vec<DirEntry>> {
    match fs::read_dir(dir).and_then(|entries| entries.collect()) {
        Ok(entries) => Ok(entries),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(io_error(dir, "cannot be listed", error)),
    }
}
