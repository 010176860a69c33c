//! Restores to the local file system.

use super::Destination;
use crate::format::contents::Contents;
use crate::format::entry::{Entry, Node};
use crate::repository::blobs::Blobs;
use quarry_client::Source;
use quarry_client::local::{self, Copied, NewFile, Xattrs};
use quarry_common::error::{Code, Error, Result};
use std::collections::HashSet;
use std::fs::Permissions;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The local disk. Owners and access control lists come back if root does it.
pub struct Disk {
    owners: bool,
    without_xattrs: AtomicBool,
}

impl Disk {
    /// Restores as the current user.
    pub fn of_caller() -> Disk {
        Disk {
            owners: rustix::process::geteuid().is_root(),
            without_xattrs: AtomicBool::new(false),
        }
    }

    /// Whether owners and access control lists come back.
    pub fn keeps_owners(&self) -> bool {
        self.owners
    }

    /// Whether the file system has taken all extended attributes so far.
    pub fn takes_xattrs(&self) -> bool {
        !self.without_xattrs.load(Ordering::Relaxed)
    }

    /// Creates or opens the root directory of the restore.
    ///
    /// # Errors
    /// As mkdir(2), naming it.
    pub fn top(&self, path: &Path) -> Result<PathBuf> {
        local::make_top(path)?;
        tidy(path)?;
        Ok(path.to_owned())
    }

    fn xattrs(&self, entry: &Entry) -> Xattrs {
        let all = entry.xattrs.iter();
        all.filter(|(name, _)| local::is_kept(name, self.owners))
            .cloned()
            .collect()
    }

    /// Restores the attributes of an existing file.
    fn set_again(&self, path: &Path, entry: &Entry) -> Result<()> {
        let (attr, there) = (entry.attr(), path.symlink_metadata());
        let there = there.map_err(|error| failed(path, "stat", error))?;
        if !self.owners && there.uid() != rustix::process::geteuid().as_raw() {
            // It is for somebody else to change.
            return Ok(());
        }
        let is_owned = !self.owners || (there.uid(), there.gid()) == (attr.uid.0, attr.gid.0);
        let is_same = is_owned && there.permissions().mode() & 0o7777 == u32::from(attr.mode);
        // Who is not root may not be able to open it.
        let xattrs = match self.owners {
            true => self.xattrs(entry),
            false => Xattrs::new(),
        };
        if (!is_same || !xattrs.is_empty()) && !local::finish(path, &attr, &xattrs, self.owners)? {
            self.handle_without_xattrs(path);
        }
        Ok(())
    }

    fn handle_without_xattrs(&self, path: &Path) {
        if !self.without_xattrs.swap(true, Ordering::Relaxed) {
            let path = path.display();
            tracing::warn!(
                "{path}: the file system does not support extended attributes; skipping them"
            );
        }
    }
}

fn place(parent: &Path, entry: &Entry) -> Result<PathBuf> {
    Ok(parent.join(local::local_name(&entry.name)?))
}

/// The permissions that the owner needs to fill a directory.
const WORK: u32 = 0o700;

/// Lets us work in a directory of ours that was finished before, whatever mode it was given.
///
/// # Errors
/// As chmod(2).
pub fn reopen(folder: &Path) -> io::Result<()> {
    let mode = folder.symlink_metadata()?.mode();
    match mode & WORK == WORK {
        true => Ok(()),
        false => std::fs::set_permissions(folder, Permissions::from_mode(mode | WORK)),
    }
}

/// Removes the temporary files that an interrupted restore left in a directory.
fn tidy(folder: &Path) -> Result<()> {
    local::tidy(folder).map_err(|error| failed(folder, "clean up", error))
}

fn failed(path: &Path, what: &str, error: io::Error) -> Error {
    let code = match error.kind() {
        io::ErrorKind::PermissionDenied => Code::AccessDenied,
        _ => Code::Io,
    };
    let text = format!("cannot {what} {}: {error}", path.display());
    Error::new(code, text).with_source(error)
}

fn exists(path: &Path) -> Error {
    let text = format!(
        "{}: already exists and differs from the backup; a restore never overwrites",
        path.display()
    );
    Error::new(Code::Exists, text)
}

/// Whether an earlier restore already created this entry. Returns `Exists` if a different entry has the name.
fn is_there(path: &Path, entry: &Entry) -> Result<bool> {
    let there = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(failed(path, "stat", error)),
        Ok(there) => there,
    };
    let (seconds, _) = entry.mtime.parts();
    let is_same = match &entry.node {
        Node::File { len, .. } => (there.len(), there.mtime()) == (*len, seconds),
        Node::Symlink(target) => {
            std::fs::read_link(path).is_ok_and(|found| found.as_os_str().as_bytes() == target)
        }
        _ => true,
    };
    match is_same && local::kind_of(&there).0 == entry.attr().kind {
        true => Ok(true),
        false => Err(exists(path)),
    }
}

impl Destination for Disk {
    type Folder = PathBuf;

    async fn folder(&self, parent: &PathBuf, entry: &Entry) -> Result<PathBuf> {
        let path = place(parent, entry)?;
        local::make_directory(&path)?;
        // Its mode comes back in the end. In one that is not ours we do what we may.
        let _ = reopen(&path);
        tidy(&path)?;
        Ok(path)
    }

    async fn has_others(&self, folder: &PathBuf, names: &HashSet<&[u8]>) -> Result<bool> {
        let look = || -> io::Result<bool> {
            for entry in std::fs::read_dir(folder)? {
                if !names.contains(entry?.file_name().as_bytes()) {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        look().map_err(|error| failed(folder, "list", error))
    }

    async fn file(
        &self,
        parent: &PathBuf,
        entry: &Entry,
        blobs: &Arc<Blobs>,
        contents: &Contents,
    ) -> Result<()> {
        let path = place(parent, entry)?;
        if is_there(&path, entry)? {
            // An earlier restore may have been somebody else's, or of an older backup.
            return self.set_again(&path, entry);
        }
        let mut reader = blobs.file(contents).await?;
        let mut file = NewFile::new(&path).by_caller();
        while let Some(piece) = reader.next().await? {
            file = file.write(piece).await?;
        }
        // It took a while: what came there meanwhile stays.
        if is_there(&path, entry)? {
            return Ok(());
        }
        let xattrs = self.xattrs(entry);
        let named = file.finish(entry.attr(), xattrs, self.owners, true).await?;
        if named.without_xattrs {
            self.handle_without_xattrs(&path);
        }
        Ok(())
    }

    async fn other(&self, parent: &PathBuf, entry: &Entry) -> Result<()> {
        let path = place(parent, entry)?;
        let (attr, again) = (entry.attr(), is_there(&path, entry)?);
        if let Node::Symlink(target) = &entry.node {
            return local::symlink(target, &path, &attr, self.owners, again);
        }
        match local::make_node(&path, &attr, self.owners, again)? {
            Copied::Skipped(why) => Err(Error::new(Code::NotPermitted, why)),
            Copied::File(_) | Copied::Link => Ok(()),
        }
    }

    async fn link(
        &self,
        (folder, name): &(PathBuf, Vec<u8>),
        parent: &PathBuf,
        entry: &Entry,
    ) -> Result<()> {
        let (first, path) = (folder.join(local::local_name(name)?), place(parent, entry)?);
        let inode = |path: &Path| {
            path.symlink_metadata()
                .map(|there| (there.dev(), there.ino()))
        };
        match local::link(&first, &path, false) {
            Err(error) if error.code == Code::Exists => match (inode(&first), inode(&path)) {
                (Ok(first), Ok(there)) if first == there => Ok(()),
                _ => Err(exists(&path)),
            },
            linked => linked,
        }
    }

    async fn finish(&self, folder: &PathBuf, entry: &Entry) -> Result<()> {
        let (attr, xattrs) = (entry.attr(), self.xattrs(entry));
        if !local::finish(folder, &attr, &xattrs, self.owners)? {
            self.handle_without_xattrs(folder);
        }
        Ok(())
    }
}

/// Returns the parent directory for restoring a single entry to `to`. Renames `entry` unless `to` is an existing
/// directory.
pub fn new_name(to: &Path, entry: &mut Entry) -> PathBuf {
    if to.is_dir() {
        return to.to_owned();
    }
    entry.name = to.file_name().unwrap_or_default().as_bytes().to_vec();
    match to.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder.to_owned(),
        _ => PathBuf::from("."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::entry::{Below, ENTRY_VERSION};
    use crate::format::record;
    use crate::repository::Repository;
    use crate::restore::restore;
    use crate::store::memory::Memory;
    use quarry_client::Piece;
    use quarry_common::ids::{Gid, InodeId, Uid, Version};
    use quarry_common::time::Nanos;
    use rustix::io::Errno;
    use std::fs;

    fn entry(name: &str, mode: u16, node: Node) -> Entry {
        Entry {
            name: name.into(),
            inode: InodeId(1),
            several_names: false,
            modified_at: Version(0),
            mode,
            uid: Uid(rustix::process::geteuid().as_raw()),
            gid: Gid(rustix::process::getegid().as_raw()),
            mtime: Nanos(0),
            xattrs: Vec::new(),
            node,
        }
    }

    fn folder(name: &str, mode: u16, entries: &[Entry]) -> Entry {
        let contents = Contents::Inline(record::encode_all(ENTRY_VERSION, entries));
        let below = Below::default();
        entry(name, mode, Node::Directory { contents, below })
    }

    #[tokio::test]
    async fn read_only_directories_come_back_twice_and_one_with_other_things_keeps_its_mode() {
        let scratch = tempfile::tempdir().unwrap();
        let repository = Repository::init(Arc::new(Memory::empty()), None).await;
        let repository = Arc::new(repository.unwrap());
        let blobs = Arc::new(Blobs::new(repository, Arc::default()));
        let link = entry("link", 0o777, Node::Symlink(b"nowhere".to_vec()));
        let root = folder("", 0o750, &[folder("read-only", 0o555, &[link])]);
        let disk = Arc::new(Disk::of_caller());
        let (own, shared) = (scratch.path().join("own"), scratch.path().join("shared"));
        fs::create_dir(&shared).unwrap();
        fs::set_permissions(&shared, Permissions::from_mode(0o1777)).unwrap();
        fs::write(shared.join("mine"), "").unwrap();
        let mode = |path: &Path| path.metadata().unwrap().mode() & 0o7777;
        for _ in 0..2 {
            for top in [&own, &shared] {
                let top = disk.top(top).unwrap();
                let restored = restore(&blobs, &root, &disk, top.clone(), &Arc::default()).await;
                let failures = restored.unwrap();
                assert!(failures.is_empty(), "{failures:?}");
                assert_eq!(mode(&top.join("read-only")), 0o555);
            }
            assert_eq!((mode(&own), mode(&shared)), (0o750, 0o1777));
        }
        // Else it could not be removed.
        for top in [own, shared] {
            reopen(&top.join("read-only")).unwrap();
        }
    }

    #[tokio::test]
    async fn what_others_write_just_now_is_not_tidied_away() {
        let scratch = tempfile::tempdir().unwrap();
        let top = scratch.path();
        let left = top.join(".quarry-0123abcd.part");
        fs::write(&left, "of a killed process").unwrap();
        // So much that it is on its way to the disk.
        let piece = Piece::Data(vec![7; 2 << 20].into());
        let writing = NewFile::new(&top.join("file")).write(piece).await.unwrap();
        Disk::of_caller().top(top).unwrap();
        assert!(!left.exists());
        let attr = entry("file", 0o640, Node::Fifo).attr();
        let written = writing.finish(attr, Vec::new(), false, true).await;
        assert_eq!(written.unwrap().len, 2 << 20);
        assert_eq!(top.join("file").metadata().unwrap().len(), 2 << 20);
    }

    #[tokio::test]
    async fn what_the_disk_does_not_take_costs_nothing_else() {
        let scratch = tempfile::tempdir().unwrap();
        let repository = Repository::init(Arc::new(Memory::empty()), None).await;
        let blobs = Arc::new(Blobs::new(Arc::new(repository.unwrap()), Arc::default()));
        let file = |name: &str| {
            let node = Node::File {
                len: 4,
                data_version: Version(0),
                contents: Contents::Inline(b"text".to_vec()),
            };
            entry(name, 0o640, node)
        };
        // Longer than any file system takes it.
        let large = (b"user.large".to_vec(), vec![7; 100_000]);
        let small = (b"user.small".to_vec(), b"value".to_vec());
        let with_large = |name| Entry {
            xattrs: vec![large.clone(), small.clone()],
            several_names: true,
            ..file(name)
        };
        let long = "n".repeat(300);
        let [first, second] = ["with-large", "second-name"].map(with_large);
        let root = folder("", 0o750, &[file(&long), first, second, file("other")]);
        let disk = Arc::new(Disk::of_caller());
        let top = disk.top(&scratch.path().join("top")).unwrap();
        let restored = restore(&blobs, &root, &disk, top.clone(), &Arc::default()).await;
        let mut failures = restored.unwrap();
        failures.sort_by(|a, b| a.0.cmp(&b.0));
        let [(nameless, _), (partly, why)] = &failures[..] else {
            panic!("{failures:?}");
        };
        assert_eq!(*nameless, format!("/{long}").into_bytes());
        assert_eq!(partly, b"/with-large");
        assert!(why.text.contains("user.large"), "{why}");
        for name in ["with-large", "other"] {
            let there = top.join(name);
            assert_eq!(fs::read(&there).unwrap(), b"text");
            assert_eq!(there.metadata().unwrap().mode() & 0o7777, 0o640);
        }
        let mut value = [0; 5];
        let place = top.join("with-large");
        rustix::fs::getxattr(&place, "user.small", &mut value).unwrap();
        assert_eq!(&value, b"value");
        assert_eq!(place.metadata().unwrap().nlink(), 2);
        assert_eq!(top.metadata().unwrap().mode() & 0o7777, 0o750);
    }

    #[test]
    fn a_disk_that_is_full_or_gone_ends_a_restore() {
        for (errno, affects_one_entry) in [
            (Errno::NOSPC, false),
            (Errno::DQUOT, false),
            (Errno::ROFS, false),
            (Errno::IO, false),
            (Errno::INVAL, true),
            (Errno::FBIG, true),
            (Errno::ILSEQ, true),
        ] {
            let error = failed(Path::new("/a"), "write", errno.into());
            assert_eq!(
                crate::restore::affects_one_entry(&error),
                affects_one_entry,
                "{errno}"
            );
        }
    }
}
