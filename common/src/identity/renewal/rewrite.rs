//! Rewrites a file that belongs to the user and that several processes may update at once.

use crate::{durable, input_file};
use rustix::fs::XattrFlags;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;
use std::time::{Duration, Instant};

/// How long to wait for another writer, which needs two syncs but may be paused.
const LOCK_WAIT: Duration = Duration::from_secs(5);

const ACCESS_ACL: &str = "system.posix_acl_access";

/// Atomically and durably replaces the text of an existing file with what `change` makes of it, unless that is `None`.
/// Symbolic links are followed and kept, and so are the file's owner, mode and ACL.
pub(super) fn rewrite(
    path: &Path,
    change: impl FnOnce(&str) -> io::Result<Option<String>>,
) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    let directory = path.parent().unwrap_or(Path::new("/"));
    let _lock = lock(directory)?;
    let Some(text) = change(&input_file::read(&path)?.text)? else {
        return Ok(());
    };
    // The name is unique because some file systems cannot lock.
    let temporary = directory.join(format!(".quarry-{:016x}.new", rand::random::<u64>()));
    let replaced =
        write_like(&temporary, &path, &text).and_then(|()| fs::rename(&temporary, &path));
    if replaced.is_err() {
        // It may not have been created.
        fs::remove_file(&temporary).ok();
    }
    replaced?;
    durable::sync_directory(directory)
}

/// Locks the directory, because the file itself is about to be replaced.
fn lock(directory: &Path) -> io::Result<File> {
    let handle = File::open(directory)?;
    let deadline = Instant::now() + LOCK_WAIT;
    // Any other error means that the file system cannot lock directories, as with NFS. The last writer then wins.
    while let Err(TryLockError::WouldBlock) = handle.try_lock() {
        if Instant::now() >= deadline {
            let text = format!("another process has locked {}", directory.display());
            return Err(io::Error::new(io::ErrorKind::WouldBlock, text));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(handle)
}

/// Creates and syncs a file with the owner and permissions of `model`.
fn write_like(path: &Path, model: &Path, text: &str) -> io::Result<()> {
    let mut options = File::options();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    let wanted = fs::metadata(model)?;
    let found = file.metadata()?;
    if (wanted.uid(), wanted.gid()) != (found.uid(), found.gid()) {
        fchown(&file, Some(wanted.uid()), Some(wanted.gid()))?;
    }
    // With an ACL the group bits of the mode are its mask, so the mode alone could expose the key.
    let mut acl = vec![0; 64 << 10];
    match rustix::fs::getxattr(model, ACCESS_ACL, &mut acl[..]) {
        Ok(len) => rustix::fs::fsetxattr(&file, ACCESS_ACL, &acl[..len], XattrFlags::empty())?,
        // The new file has an ACL only if it inherited one from the directory.
        Err(_) => rustix::fs::fremovexattr(&file, ACCESS_ACL).unwrap_or(()),
    }
    file.set_permissions(wanted.permissions())?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    #[test]
    fn links_mode_and_owner_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("file"), dir.path().join("link"));
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o440)).unwrap();
        if rustix::process::geteuid().is_root() {
            chown(&path, Some(1234), Some(5678)).unwrap();
        }
        symlink("file", &link).unwrap();
        let access = || {
            path.metadata()
                .map(|m| (m.mode(), m.uid(), m.gid()))
                .unwrap()
        };
        let before = access();
        rewrite(&link, |old| Ok(Some(format!("{old} and new")))).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "old and new");
        assert_eq!(access(), before);
        assert!(link.is_symlink());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn concurrent_writers_lose_no_update() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "").unwrap();
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| rewrite(&path, |old| Ok(Some(format!("{old}x")))).unwrap());
            }
        });
        assert_eq!(fs::read_to_string(&path).unwrap(), "xxxxxxxx");
    }

    #[test]
    fn a_deleted_file_is_not_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let error = rewrite(&dir.path().join("file"), |_| Ok(Some("new".into()))).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
