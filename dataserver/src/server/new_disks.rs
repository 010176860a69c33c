//! Decides whether an empty directory is a new disk, or the mount point of a disk that is not mounted. Pure.
//!
//! The metaservers refuse an empty directory only while a disk that is not out is recorded under exactly the same path. The
//! dataserver can do more, because it knows its file systems and can resolve paths.

use quarry_common::ids::{DiskId, OpenNumber};
use quarry_common::map::DiskState;
use quarry_common::{Code, Error, Result};
use std::path::PathBuf;

/// A disk that the cluster map records for this dataserver.
#[derive(Clone, Debug)]
pub struct RecordedDisk {
    pub id: DiskId,
    /// The disk's last path, resolved.
    pub path: PathBuf,
    pub state: DiskState,
    /// 0 if it was never opened, and so never held data.
    pub open_number: OpenNumber,
}

/// A configured directory that is empty or missing.
#[derive(Clone, Debug)]
pub struct EmptyDirectory {
    /// As configured.
    pub path: PathBuf,
    /// The resolved form of `path`.
    pub resolved: PathBuf,
    pub exists: bool,
    /// Whether it is on the root file system.
    pub is_on_root: bool,
    /// Whether the operator named it in `replace_disk`.
    pub is_replacement: bool,
}

/// The recorded and the discovered disks of a starting dataserver.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    pub recorded: Vec<RecordedDisk>,
    /// The disks that were found, working or not.
    pub found: Vec<DiskId>,
    /// The resolved paths of the configured directories in which no disk was found.
    pub vacant: Vec<PathBuf>,
    /// Whether any disk was found on the root file system.
    pub uses_root: bool,
}

impl Inventory {
    /// Checks that `directory` may be formatted.
    ///
    /// # Errors
    /// `Configuration`, with the reason for the doubt and how to resolve it.
    pub fn check(&self, directory: &EmptyDirectory) -> Result<()> {
        if directory.is_replacement {
            return Ok(());
        }
        let path = directory.path.display();
        let refuse = |text: String| Err(Error::new(Code::Configuration, text));
        if let Some(disk) = self.absent().find(|disk| disk.path == directory.resolved) {
            return refuse(format!(
                "{path} is empty, but it held disk {}: mount its file system; if the disk is \
                 permanently lost, pass '--replace-disk {path}', or set 'replace_disk' and reload, to use the directory as a new disk",
                disk.id
            ));
        }
        // A disk that is out may have been removed years ago, so it takes a second sign to suspect it.
        let is_suspect = self.found.is_empty() || self.is_misplaced(directory);
        let mut moved = self
            .absent()
            .filter(|disk| !self.vacant.contains(&disk.path));
        if let Some(disk) = moved.find(|disk| disk.state != DiskState::Out || is_suspect) {
            return refuse(format!(
                "{path} is empty, and disk {}, last seen at {}, is in none of this dataserver's directories: if \
                 it belongs at {path}, mount its file system; if {path} is a new disk, confirm \
                 that with '--replace-disk {path}'",
                disk.id,
                disk.path.display()
            ));
        }
        if self.is_misplaced(directory) && !directory.exists {
            return refuse(format!(
                "{path} does not exist and would be created on the root file system, unlike this dataserver's \
                 other disks: mount its file system and reload, or create the directory if it belongs there"
            ));
        }
        Ok(())
    }

    /// Whether `directory` would be this dataserver's only disk on the root file system, next to others.
    pub fn is_misplaced(&self, directory: &EmptyDirectory) -> bool {
        directory.is_on_root && !self.uses_root && !self.found.is_empty()
    }

    /// The disks that may hold data, were not replaced, and were not found.
    fn absent(&self) -> impl Iterator<Item = &RecordedDisk> {
        self.recorded.iter().filter(|disk| {
            let is_successor = |other: &RecordedDisk| other.id > disk.id && other.path == disk.path;
            let is_replaced =
                disk.state == DiskState::Out && self.recorded.iter().any(is_successor);
            disk.open_number != OpenNumber(0) && !is_replaced && !self.found.contains(&disk.id)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use DiskState::{In, Out};

    fn inventory(recorded: &[(&str, DiskState)], found: &[u32], vacant: &[&str]) -> Inventory {
        let disk = |(id, (path, state)): (u32, &(&str, DiskState))| RecordedDisk {
            id: DiskId(id),
            path: path.into(),
            state: *state,
            open_number: OpenNumber(9),
        };
        Inventory {
            recorded: (1..).zip(recorded).map(disk).collect(),
            found: found.iter().copied().map(DiskId).collect(),
            vacant: vacant.iter().map(PathBuf::from).collect(),
            uses_root: false,
        }
    }

    fn empty(path: &str) -> EmptyDirectory {
        EmptyDirectory {
            path: path.into(),
            resolved: path.into(),
            exists: true,
            is_on_root: false,
            is_replacement: false,
        }
    }

    /// Checks that the directory is refused unless the operator confirms it.
    #[track_caller]
    fn assert_refused(inventory: &Inventory, mut directory: EmptyDirectory, cause: &str) {
        let error = inventory.check(&directory).unwrap_err();
        assert_eq!(error.code, Code::Configuration);
        assert!(
            error.text.contains(cause) && error.text.contains("mount"),
            "{error}"
        );
        directory.is_replacement = true;
        assert_eq!(inventory.check(&directory), Ok(()));
    }

    #[test]
    fn the_place_of_a_disk_is_refused_even_after_the_disk_went_out() {
        for state in [In, Out] {
            let inventory = inventory(&[("/a", In), ("/b", state)], &[1], &["/b"]);
            assert_refused(&inventory, empty("/b"), "held disk 2");
        }
    }

    #[test]
    fn a_renamed_directory_is_refused_while_a_disk_is_unaccounted_for() {
        let renamed = inventory(&[("/a", In), ("/b", In)], &[1], &["/c"]);
        assert_refused(&renamed, empty("/c"), "disk 2, last seen at /b");
        let all_unmounted = inventory(&[("/a", Out)], &[], &["/c"]);
        assert_refused(&all_unmounted, empty("/c"), "disk 1, last seen at /a");
    }

    #[test]
    fn swapped_mount_points_do_not_hide_a_missing_disk() {
        // Disk 1 is now mounted at /b, and disk 2 is not mounted.
        let swapped = inventory(&[("/a", In), ("/b", In)], &[1], &["/a"]);
        assert_refused(&swapped, empty("/a"), "disk 2, last seen at /b");
    }

    #[test]
    fn a_disk_that_was_removed_long_ago_blocks_only_the_root_file_system() {
        let inventory = inventory(&[("/a", In), ("/b", Out)], &[1], &["/c"]);
        let mut directory = empty("/c");
        assert_eq!(inventory.check(&directory), Ok(()));
        directory.is_on_root = true;
        assert_refused(&inventory, directory, "disk 2");
    }

    #[test]
    fn a_new_disk_is_accepted_next_to_an_unmounted_one() {
        let inventory = inventory(&[("/a", In)], &[], &["/a", "/c"]);
        assert_eq!(inventory.check(&empty("/c")), Ok(()));
    }

    #[test]
    fn an_interrupted_replacement_continues_without_confirmation() {
        let mut inventory = inventory(&[("/a", Out), ("/a", In)], &[], &["/a"]);
        assert_refused(&inventory, empty("/a"), "held disk 2");
        inventory.recorded[1].open_number = OpenNumber(0);
        assert_eq!(inventory.check(&empty("/a")), Ok(()));
    }

    #[test]
    fn a_directory_is_created_on_the_root_file_system_only_where_that_is_usual() {
        let mut directory = empty("/c");
        (directory.is_on_root, directory.exists) = (true, false);
        assert_eq!(inventory(&[], &[], &["/c"]).check(&directory), Ok(()));
        let mut inventory = inventory(&[("/a", In)], &[1], &["/c"]);
        assert_refused(&inventory, directory.clone(), "root file system");
        inventory.uses_root = true;
        assert_eq!(inventory.check(&directory), Ok(()));
        (inventory.uses_root, directory.exists) = (false, true);
        assert_eq!(inventory.check(&directory), Ok(()));
    }
}
