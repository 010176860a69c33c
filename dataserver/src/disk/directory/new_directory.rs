//! Decides, from what this host knows, whether a path may become a new disk.

use super::health::io_error;
use super::identity;
use quarry_common::mounts;
use quarry_common::{Code, Error, Result};
use rustix::fs::Access;
use std::path::Path;

/// Checks that `path` can become a new data directory, without changing anything. It must be absent or empty (apart from
/// `lost+found` and [`SERVER_DIRECTORY`](crate::disk::SERVER_DIRECTORY)), writable, and not on a file system that should be mounted
/// but is not. Blocks.
///
/// # Errors
/// `NotEmpty`, `NotDirectory`, `AccessDenied`, `ReadOnly`, and `Configuration` for a missing mount. Each text names the remedy.
pub fn check_new_directory(path: &Path) -> Result<()> {
    identity::check_empty(path)?;
    check_mounted(path)?;
    let resolved = mounts::resolve(path);
    let existing = resolved.ancestors().find(|path| path.exists());
    let existing = existing.unwrap_or(path);
    rustix::fs::access(existing, Access::WRITE_OK | Access::EXEC_OK)
        .map_err(|error| io_error("write to", existing, error.into()))
}

/// Refuses a path whose file system is evidently not mounted.
///
/// # Errors
/// `Configuration`.
pub fn check_mounted(path: &Path) -> Result<()> {
    let refuse = |text: String| Err(Error::new(Code::Configuration, text));
    // Without a trailing slash, which would make the kernel follow the last link.
    let plain: std::path::PathBuf = path.components().collect();
    for link in plain.ancestors().filter(|link| !link.exists()) {
        if let Ok(target) = link.read_link() {
            return refuse(format!(
                "{} is a symbolic link to {}, which does not exist: mount its file system, or create that directory",
                link.display(),
                target.display()
            ));
        }
    }
    match mounts::missing_mount(path) {
        None => Ok(()),
        Some(mount) => refuse(format!(
            "the file system of {} is not mounted: {file} lists {point} as a mount point, but nothing is mounted \
             there; mount it ('mount {point}'), or remove the entry from {file} if it is obsolete",
            path.display(),
            file = mount.listed_in.display(),
            point = mount.point.display(),
        )),
    }
}
