//! Keeps scheduled checkpoints and the archive off the bare mount point of a file system that is not mounted.
//!
//! The directory may be shared, or each metaserver may have its own, so a missing directory alone proves nothing.

use quarry_common::mounts;
use quarry_common::{Code, Error, Result};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The directory of a schedule, and where the metaservers have found it so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct Share {
    pub(crate) dir: PathBuf,
    /// The mount point of the directory on this metaserver.
    pub(crate) own_mount: Option<PathBuf>,
    /// The mount points of the directory on the other metaservers.
    pub(crate) other_mounts: Vec<PathBuf>,
    /// Whether this metaserver wrote the last checkpoint. Below feature level 4, nothing else is known.
    pub(crate) wrote_last: bool,
}

impl Share {
    /// Checks that the directory may be written, and returns its mount point if the kernel reports it. Blocks.
    ///
    /// # Errors
    /// `NotFound` if its file system is not mounted.
    pub(crate) fn check(&self) -> Result<Option<PathBuf>> {
        // This comes first, because it triggers an automount.
        let is_empty = match fs::read_dir(&self.dir) {
            Ok(mut entries) => entries.next().is_none(),
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        if let Some(expected) = mounts::missing_mount(&self.dir) {
            let (point, file) = (expected.point.display(), expected.listed_in.display());
            let text = format!("{point} is not mounted although {file} lists it: mount it");
            return Err(Error::new(Code::NotFound, text));
        }
        let current = mounts::mount_point(&self.dir);
        let Some(fault) = self.fault(current.as_deref(), is_empty) else {
            return Ok(current);
        };
        let text =
            format!("{fault}: mount it, or set the schedule again to use the directory as it is");
        Err(Error::new(Code::NotFound, text))
    }

    fn fault(&self, current: Option<&Path>, is_empty: bool) -> Option<String> {
        let is_unmounted =
            |point: &&PathBuf| current.is_some_and(|now| *point != now && point.starts_with(now));
        let missing = match &self.own_mount {
            Some(own) => Some(own).filter(is_unmounted),
            None if !is_empty => None,
            None if self.wrote_last => {
                let dir = self.dir.display();
                return Some(format!(
                    "{dir} has lost its checkpoints, so its file system is probably not mounted"
                ));
            }
            None => self
                .other_mounts
                .iter()
                .filter(is_unmounted)
                .find(|point| self.is_bare(point)),
        };
        missing.map(|point| format!("{} is not mounted", point.display()))
    }

    /// Whether `point` has no directories but the way to ours, unlike a `/var` that only other hosts mount separately.
    fn is_bare(&self, point: &Path) -> bool {
        let dir = mounts::resolve(&self.dir);
        let mut entries = fs::read_dir(point).into_iter().flatten().flatten();
        dir.starts_with(point)
            && entries.all(|entry| dir.starts_with(entry.path()) || !entry.path().is_dir())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_share_is_refused_and_a_directory_of_its_own_is_not() {
        let scratch = tempfile::tempdir().unwrap();
        let (root, nas) = (Path::new("/"), &*mounts::resolve(scratch.path()));
        let refuses = |own: Option<&Path>, other: &Path, wrote_last, current, is_empty| {
            let share = Share {
                dir: nas.join("quarry"),
                own_mount: own.map(Path::to_owned),
                other_mounts: vec![other.to_owned()],
                wrote_last,
            };
            share.fault(Some(current), is_empty).is_some()
        };
        assert!(refuses(Some(nas), nas, true, root, false), "stray files");
        assert!(refuses(None, nas, false, root, true), "a new leader");
        assert!(refuses(None, root, true, root, true), "an upgrade");
        assert!(
            !refuses(Some(nas), nas, true, nas, true),
            "an emptied share"
        );
        assert!(!refuses(Some(root), root, true, nas, true), "a new share");
        assert!(!refuses(None, root, false, root, true), "own directories");
        assert!(!refuses(None, nas, false, nas, true), "own disks");
        fs::create_dir(nas.join("log")).unwrap();
        assert!(!refuses(None, nas, false, root, true), "other partitions");
    }
}
