//! Restores to the local file system.

use super::compare::{has_contents, read_start};
use super::guard::check_is_not_repository;
use super::private::{UNFINISHED, check_file};
use super::warnings::SHARED_INODE;
use super::{Destination, Warnings, in_the_way};
use crate::format::contents::Contents;
use crate::format::entry::{Entry, Node};
use crate::repository::blobs::Blobs;
use quarry_client::local::{self, Aspect, Copied, LocalFile, Mismatch, Names, NewFile, Saved};
use quarry_client::{Source, preserve};
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::error::{Code, Error, Result};
use quarry_common::sync::lock;
use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{DirBuilder, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

const OWNER_READS: u32 = 0o400;

/// The local file system. Only root restores owners.
pub struct Disk {
    uid: u32,
    /// The directories in which two names might be one name to the file system.
    ambiguous: Mutex<HashMap<PathBuf, Arc<Names>>>,
    /// The directories that were just created. Not every file system stores their mode.
    created: Mutex<HashSet<PathBuf>>,
    reopens: bool,
    warnings: Warnings,
}

impl Disk {
    /// Restores as the current user.
    pub fn of_caller() -> Disk {
        Disk {
            uid: rustix::process::geteuid().as_raw(),
            ambiguous: Mutex::default(),
            created: Mutex::default(),
            reopens: false,
            warnings: Warnings::default(),
        }
    }

    /// Whether owners are restored.
    pub fn keeps_owners(&self) -> bool {
        self.uid == 0
    }

    /// Whether the file system has taken all extended attributes so far.
    pub fn takes_xattrs(&self) -> bool {
        !self.warnings.has(Aspect::XattrSupport)
    }

    /// With `reopens`, directories that have become more private get their saved permissions too.
    #[must_use]
    pub fn reopening(self, reopens: bool) -> Disk {
        Disk { reopens, ..self }
    }

    /// Refuses a destination that is the repository of `blobs` or lies inside it. `path` need not exist.
    ///
    /// # Errors
    /// `Invalid`, naming the repository.
    pub async fn check_is_outside(&self, blobs: &Blobs, path: &Path) -> Result<()> {
        let path = Path::new(".").join(path);
        let Some(existing) = path.ancestors().find_map(|one| one.canonicalize().ok()) else {
            return Ok(());
        };
        for folder in existing.ancestors() {
            let checked = check_is_not_repository(blobs, self, &folder.to_owned()).await;
            checked.map_err(|error| error.context(folder.display()))?;
        }
        Ok(())
    }

    /// Creates or opens the root directory of the restore.
    ///
    /// # Errors
    /// As mkdir(2), naming it.
    pub fn top(&self, path: &Path) -> Result<PathBuf> {
        self.create(path, local::make_top)?;
        // An earlier restore may have left it unreadable.
        if tidy(path).is_err() {
            let _ = reopen(path);
            tidy(path)?;
        }
        Ok(path.to_owned())
    }

    /// Creates an unfinished directory. If that fails, `otherwise` accepts an existing one or explains the failure.
    fn create(&self, path: &Path, otherwise: fn(&Path) -> Result<()>) -> Result<()> {
        if DirBuilder::new()
            .mode(UNFINISHED.into())
            .create(path)
            .is_err()
        {
            return otherwise(path);
        }
        lock(&self.created).insert(path.to_owned());
        Ok(())
    }

    /// Returns the file named like `entry`. Fails with `Exists` if that is another entry of the backup, whose name the
    /// file system treats as equal.
    fn existing(&self, parent: &Path, entry: &Entry) -> Result<Option<Metadata>> {
        let names = lock(&self.ambiguous).get(parent).cloned();
        if let Some(names) = names {
            return names.existing(local::local_name(&entry.name)?);
        }
        let path = place(parent, entry)?;
        match path.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            there => there
                .map(Some)
                .map_err(|error| failed(&path, "stat", error)),
        }
    }

    /// Like [`Disk::existing`], but also fails with `Exists` unless it equals `entry` in everything except its metadata
    /// and the bytes of a file.
    fn matching(&self, parent: &Path, entry: &Entry) -> Result<Option<Metadata>> {
        let Some(there) = self.existing(parent, entry)? else {
            return Ok(None);
        };
        let path = place(parent, entry)?;
        let (kind, what) = local::kind_of(&there);
        let is_same = match &entry.node {
            Node::File { len, .. } => there.len() == *len,
            Node::Symlink(target) => {
                std::fs::read_link(&path).is_ok_and(|found| found.as_os_str().as_bytes() == target)
            }
            Node::CharDevice(device) | Node::BlockDevice(device) => there.rdev() == *device,
            _ => true,
        };
        if is_same && kind == entry.attr().kind {
            Ok(Some(there))
        } else {
            Err(in_the_way(path.display(), what))
        }
    }

    fn saved(&self, entry: &Entry) -> Saved {
        Saved {
            attr: entry.attr(),
            xattrs: entry.xattrs.clone(),
            // An ordinary user can restore the group of their own files.
            owners: self.keeps_owners() || entry.uid.0 == self.uid,
            acls: true,
        }
    }

    /// Reports how a restored entry differs from the backup. Metadata that needs root is only a warning.
    fn report(&self, path: &Path, entry: &Entry, mut mismatches: Vec<Mismatch>) -> Result<()> {
        if !self.keeps_owners() {
            if entry.uid.0 != self.uid {
                let text = format!(
                    "is not owned by user {}: only root can restore ownership",
                    entry.uid
                );
                self.warnings.add(path.display(), Aspect::Owner, text);
            }
            let is_own = || {
                path.symlink_metadata()
                    .is_ok_and(|meta| meta.uid() == self.uid)
            };
            let needs_root = |(name, _): &(Vec<u8>, Vec<u8>)| {
                !name.starts_with(b"user.") && name != ACCESS && name != DEFAULT
            };
            let has_privileged = entry.xattrs.iter().any(needs_root);
            for mismatch in &mut mismatches {
                mismatch.refused = mismatch.refused
                    && mismatch.aspect != Aspect::Owner
                    && !(mismatch.aspect == Aspect::Xattr && has_privileged)
                    && is_own();
            }
        }
        self.warnings.report(path.display(), mismatches)
    }

    /// Restores the metadata of an entry that exists.
    fn apply(&self, path: &Path, entry: &Entry) -> Result<()> {
        self.report(path, entry, local::apply(path, &self.saved(entry))?)
    }

    /// Accepts the existing file `there` if it has the contents of the backup.
    async fn adopt(
        &self,
        (path, there): (&Path, Metadata),
        entry: &Entry,
        blobs: &Blobs,
        contents: &Contents,
    ) -> Result<()> {
        let mut file = open_own(path, &there).await?;
        if !has_contents(blobs, contents, &mut file).await? {
            return Err(in_the_way(path.display(), "a file with other contents"));
        }
        if there.nlink() > 1 && !entry.several_names {
            self.warnings
                .add(path.display(), Aspect::HardLink, SHARED_INODE);
            return Ok(());
        }
        let present =
            preserve::Metadata::read_local(path).map_err(|error| failed(path, "stat", error))?;
        check_file(&self.warnings, &path.to_string_lossy(), entry, &present);
        self.apply(path, entry)
    }
}

fn place(parent: &Path, entry: &Entry) -> Result<PathBuf> {
    Ok(parent.join(local::local_name(&entry.name)?))
}

/// Whether a file system that ignores case, Unicode form or trailing dots might treat two of the names as equal.
fn may_collide(entries: &[Entry]) -> bool {
    let mut folded = HashSet::new();
    entries.iter().any(|Entry { name, .. }| {
        // FAT and SMB also give a long name an alias such as `LONGNA~1`.
        let is_plain = name.is_ascii() && !name.contains(&b'~');
        let is_trimmed = !matches!(name.last(), Some(b'.' | b' '));
        !is_plain || !is_trimmed || !folded.insert(name.to_ascii_lowercase())
    })
}

/// Opens the regular file `there` for reading, even if its mode denies that to its owner.
pub(crate) async fn open_own(path: &Path, there: &Metadata) -> Result<LocalFile> {
    let chmod = |mode: u32| std::fs::set_permissions(path, Permissions::from_mode(mode & 0o7777));
    let opened = match LocalFile::open(path, false, None).await {
        Err(error)
            if error.code == Code::AccessDenied && chmod(there.mode() | OWNER_READS).is_ok() =>
        {
            let opened = LocalFile::open(path, false, None).await;
            chmod(there.mode()).map_err(|error| failed(path, "set the mode of", error))?;
            opened
        }
        opened => opened,
    };
    Ok(opened?.file)
}

/// Gives the owner of a directory the permissions to fill it, whatever mode an earlier restore gave it.
///
/// # Errors
/// As chmod(2).
pub fn reopen(folder: &Path) -> io::Result<()> {
    local::reopen(folder)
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

impl Destination for Disk {
    type Folder = PathBuf;

    async fn folder(&self, parent: &PathBuf, entry: &Entry) -> Result<PathBuf> {
        let path = place(parent, entry)?;
        let existed = self.matching(parent, entry)?.is_some();
        self.create(&path, local::make_directory)?;
        // `finish` restores the mode. If the directory belongs to another user, each entry reports its own error.
        let _ = reopen(&path);
        if existed {
            tidy(&path)?;
        }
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

    async fn prepare(&self, folder: &PathBuf, entries: &[Entry], is_finished: bool) -> Result<()> {
        if is_finished {
            let _ = reopen(folder);
        }
        if may_collide(entries) {
            let names = Names::new(folder.clone());
            for entry in entries {
                names.claim(OsStr::from_bytes(&entry.name), true)?;
            }
            lock(&self.ambiguous).insert(folder.clone(), Arc::new(names));
        }
        Ok(())
    }

    async fn restrict(&self, folder: &PathBuf, entry: &Entry) -> Result<()> {
        local::restrict(folder, &self.saved(entry))
    }

    async fn guarded(&self, folder: &PathBuf) -> Result<Option<(u64, preserve::Metadata)>> {
        if lock(&self.created).remove(folder) || self.reopens {
            return Ok(None);
        }
        let read = || {
            Ok(Some((
                folder.metadata()?.ino(),
                // The empty name adds a slash, which follows a symbolic link.
                preserve::Metadata::read_local(&folder.join(""))?,
            )))
        };
        read().map_err(|error| failed(folder, "stat", error))
    }

    async fn peek(&self, folder: &PathBuf, name: &str, len: usize) -> Option<Vec<u8>> {
        let path = Some(folder.join(name)).filter(|path| path.is_file())?;
        let mut opened = LocalFile::open(&path, false, None).await.ok()?;
        read_start(&mut opened.file, len).await.ok()
    }

    async fn file(
        &self,
        parent: &PathBuf,
        entry: &Entry,
        blobs: &Arc<Blobs>,
        contents: &Contents,
    ) -> Result<()> {
        let path = place(parent, entry)?;
        if let Some(there) = self.matching(parent, entry)? {
            return self.adopt((&path, there), entry, blobs, contents).await;
        }
        let mut reader = blobs.file(contents).await?;
        let mut file = NewFile::new(&path).by_caller();
        while let Some(piece) = reader.next().await? {
            file = file.write(piece).await?;
        }
        match file.commit(self.saved(entry), false).await {
            // The name was taken while the file was being written.
            Err(error) if error.code == Code::Exists => {
                let there = self.matching(parent, entry)?.ok_or(error)?;
                self.adopt((&path, there), entry, blobs, contents).await
            }
            committed => self.report(&path, entry, committed?.mismatches),
        }
    }

    async fn other(&self, parent: &PathBuf, entry: &Entry) -> Result<()> {
        let path = place(parent, entry)?;
        if self.matching(parent, entry)?.is_none() {
            if let Node::Symlink(target) = &entry.node {
                local::create_symlink(target, &path, false)?;
            } else if let Copied::Skipped(why) = local::create_node(&path, &entry.attr(), false)? {
                return Err(Error::new(Code::NotPermitted, why));
            }
        }
        self.apply(&path, entry)
    }

    async fn link(
        &self,
        (folder, name): &(PathBuf, Vec<u8>),
        parent: &PathBuf,
        entry: &Entry,
    ) -> Result<()> {
        let first = folder.join(local::local_name(name)?);
        let path = place(parent, entry)?;
        if let Some(there) = self.existing(parent, entry)? {
            let inode = |meta: &Metadata| (meta.dev(), meta.ino());
            return match first.symlink_metadata() {
                Ok(first) if inode(&first) == inode(&there) => Ok(()),
                _ => Err(in_the_way(path.display(), local::kind_of(&there).1)),
            };
        }
        match local::link(&first, &path, false) {
            Err(error) if local::is_link_unsupported(&error) => {
                Err(Error::new(Code::NotSupported, error.text))
            }
            linked => linked,
        }
    }

    async fn finish(&self, folder: &PathBuf, entry: &Entry) -> Result<()> {
        self.apply(folder, entry)
    }

    fn warnings(&self) -> Option<&Warnings> {
        Some(&self.warnings)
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
        // Otherwise the directories could not be removed.
        for top in [own, shared] {
            reopen(&top.join("read-only")).unwrap();
        }
    }

    #[tokio::test]
    async fn the_temporary_files_of_active_writers_are_kept() {
        let scratch = tempfile::tempdir().unwrap();
        let top = scratch.path();
        let left = top.join(".quarry-0123abcd.part");
        fs::write(&left, "of a killed process").unwrap();
        // Large enough that the write has started.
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
    async fn metadata_that_the_disk_refuses_affects_nothing_else() {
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
        // Too long for any file system.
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
