//! Detects two sources that land on one name of a local directory.
//!
//! File systems such as exFAT and casefolded ext4 treat names as equal that differ in case or Unicode form, each by its
//! own rules. So the file system is asked: a name that exists but is not in the listing is an alias of another entry.
//! Inode numbers alone cannot tell, because many FUSE file systems number each spelling separately.

use crate::tree::local_error;
use quarry_common::error::{Code, Error, Result};
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

/// The names that one operation writes in a local directory.
///
/// For each entry, call [`Names::claim`] once and then [`Names::existing`]. If nothing exists, create the entry without
/// replacing, and call `existing` again if the name turns out to be taken.
pub struct Names {
    directory: PathBuf,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether each claimed name is a directory.
    claimed: HashMap<OsString, bool>,
    /// The last listing, with inode numbers. The directory is listed only if a name already exists.
    listed: HashMap<OsString, u64>,
}

impl Names {
    /// Starts with no claimed names in `directory`.
    pub fn new(directory: PathBuf) -> Names {
        Names {
            directory,
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Reserves `name` for one source. Several directories can claim the same name, and are then merged.
    ///
    /// # Errors
    /// `Exists` if another source has claimed it.
    pub fn claim(&self, name: &OsStr, is_directory: bool) -> Result<()> {
        let mut state = self.state();
        match state.claimed.get(name) {
            Some(true) if is_directory => Ok(()),
            Some(_) => {
                let path = self.directory.join(name);
                Err(crate::tree::same_destination(path.display()))
            }
            None => {
                state.claimed.insert(name.to_owned(), is_directory);
                Ok(())
            }
        }
    }

    /// Returns the entry that has the claimed `name`, if any, without following a symbolic link.
    ///
    /// # Errors
    /// `Exists` if the file system treats `name` as equal to the name of another source; otherwise as lstat(2).
    pub fn existing(&self, name: &OsStr) -> Result<Option<Metadata>> {
        let path = self.directory.join(name);
        let Some(there) = lstat_if_exists(&path)? else {
            return Ok(None);
        };
        let mut state = self.state();
        if !state.listed.contains_key(name) {
            match list(&self.directory) {
                Ok(listed) => state.listed = listed,
                // A drop box can be written but not listed.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    return Ok(Some(there));
                }
                Err(error) => return Err(local_error(&self.directory, "list", error)),
            }
        }
        if state.listed.contains_key(name) || state.adopt_alias(name, there.ino()) {
            return Ok(Some(there));
        }
        if lstat_if_exists(&path)?.is_none() {
            return Ok(None);
        }
        let text = format!(
            "{}: not copied: this file system treats the name as equal to another one that differs in case or Unicode \
             form; rename one of them, or choose another destination",
            path.display()
        );
        Err(Error::new(Code::Exists, text))
    }
}

impl State {
    /// Claims the listed spelling of `name` as well, unless it is unknown or belongs to another source.
    fn adopt_alias(&mut self, name: &OsStr, inode: u64) -> bool {
        let fold = |name: &OsStr| name.to_string_lossy().to_lowercase();
        let folded = fold(name);
        let spellings: Vec<OsString> = (self.listed.iter())
            .filter(|(listed, number)| **number == inode || fold(listed) == folded)
            .map(|(listed, _)| listed.clone())
            .collect();
        if spellings.is_empty() || spellings.iter().any(|one| self.claimed.contains_key(one)) {
            return false;
        }
        self.claimed
            .extend(spellings.into_iter().map(|one| (one, false)));
        self.listed.insert(name.to_owned(), inode);
        true
    }
}

fn list(directory: &Path) -> io::Result<HashMap<OsString, u64>> {
    let entries = std::fs::read_dir(directory)?;
    entries
        .map(|entry| entry.map(|entry| (entry.file_name(), entry.ino())))
        .collect()
}

/// Returns the metadata of `path` without following a symbolic link, or `None` if it does not exist.
pub fn lstat_if_exists(path: &Path) -> Result<Option<Metadata>> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => Ok(Some(
            found.map_err(|error| local_error(path, "stat", error))?,
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_share_a_name() {
        let names = Names::new("/nowhere".into());
        let claim = |name: &str, is_directory| names.claim(name.as_ref(), is_directory).is_ok();
        assert!(claim("dir", true) && claim("dir", true) && !claim("dir", false));
        assert!(claim("file", false) && !claim("file", false) && !claim("file", true));
    }

    #[test]
    fn an_old_entry_with_another_spelling_is_replaced_by_one_source_only() {
        let mut state = State::default();
        state.listed.insert("readme".into(), 7);
        state.listed.insert("e\u{301}".into(), 8);
        assert!(state.adopt_alias("README".as_ref(), 100));
        assert!(!state.adopt_alias("ReadMe".as_ref(), 101));
        assert!(!state.adopt_alias("unknown".as_ref(), 102));
        assert!(state.adopt_alias("\u{e9}".as_ref(), 8));
    }
}
