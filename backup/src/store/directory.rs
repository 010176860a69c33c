//! A store in a local directory, which may be on any mounted file system.

mod access;
mod reserve;

use super::{Object, Pending, Store};
use crate::format::ids::is_hex;
use crate::repository::{DAMAGED, GARBAGE, RUNNING};
use access::Access;
use bytes::Bytes;
use quarry_client::local::{rename_no_replace, write_all};
use quarry_common::durable;
use quarry_common::error::{Code, Error};
use quarry_common::task;
use quarry_common::time::Nanos;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The folder of objects that are still being written.
const UNFINISHED: &str = "unfinished";

/// Temporary files older than this are considered abandoned.
const UNFINISHED_FOR: Duration = Duration::from_secs(24 * 3_600);

/// The folders of the small objects without which no space can be freed. Only they may use the [`reserve`].
const ESSENTIAL: [&str; 3] = [RUNNING, GARBAGE, DAMAGED];

/// A repository in a local directory.
#[derive(Clone)]
pub struct Directory(Arc<PathBuf>);

impl Directory {
    /// Opens the store at `path`, which need not exist yet.
    pub fn new(path: &Path) -> Directory {
        Directory(Arc::new(path.to_owned()))
    }

    fn doing<'a, T: Send + 'static>(
        &self,
        name: &str,
        what: &'static str,
        work: impl FnOnce(&Path, &Path) -> io::Result<T> + Send + 'static,
    ) -> Pending<'a, T> {
        let root = self.0.clone();
        let path = self.0.join(name);
        Box::pin(async move {
            let done = task::spawn_blocking(move || {
                work(&root, &path).map_err(|error| failed(&path, what, error))
            });
            done.await
                .map_err(|error| Error::bug("a disk I/O task failed").with_source(error))?
        })
    }
}

fn failed(path: &Path, what: &str, error: io::Error) -> Error {
    let (code, remedy) = match error.kind() {
        io::ErrorKind::NotFound => (Code::NotFound, ""),
        io::ErrorKind::AlreadyExists => (Code::Exists, ""),
        io::ErrorKind::PermissionDenied if error.raw_os_error().is_some() => (
            Code::AccessDenied,
            ": check the owner and permissions of the repository's files",
        ),
        io::ErrorKind::PermissionDenied => (Code::AccessDenied, ""),
        io::ErrorKind::ReadOnlyFilesystem => (
            Code::ReadOnly,
            ": mount it read-write; only list, show, verify, restore and drill work without writing",
        ),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => (
            Code::DiskFull,
            ": free up space there, or run 'quarry backup prune --now'",
        ),
        _ => (Code::Io, ""),
    };
    let text = format!("cannot {what} {}: {error}{remedy}", path.display());
    Error::new(code, text).with_source(error)
}

fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// Whether `path` is an object in one of `folders`.
fn is_in(root: &Path, path: &Path, folders: &[&str]) -> bool {
    let mut folders = folders.iter();
    folders.any(|folder| path.parent() == Some(&*root.join(folder)))
}

/// Makes the names in a directory durable. File systems that reject the call, such as SMB, do so without it.
fn sync_directory(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, Unsupported};
    match durable::sync_directory(path) {
        Err(error) if matches!(error.kind(), InvalidInput | Unsupported) => Ok(()),
        synced => synced,
    }
}

/// Creates a missing folder. Fails if the root holds no object: its file system has then been unmounted, and nothing
/// must be written to the bare mount point.
fn make_folder(root: &Path, folder: &Path, access: &Access) -> io::Result<()> {
    if folder.is_dir() {
        return Ok(());
    }
    let is_object =
        |entry: io::Result<fs::DirEntry>| entry.is_ok_and(|entry| entry.path().is_file());
    if !fs::read_dir(root)?.any(is_object) {
        let text = "the repository has disappeared: is its file system mounted?";
        return Err(io::Error::new(io::ErrorKind::NotFound, text));
    }
    access.create_folder(root, folder)?;
    sync_directory(root)
}

/// Completes the reserve. Fails only if there is no space for it.
fn fill_reserve(root: &Path) -> io::Result<()> {
    let Some(access) = Access::of(root) else {
        return Ok(());
    };
    let folder = make_folder(root, &root.join(reserve::FOLDER), &access);
    match folder.and_then(|()| reserve::fill(root, &access)) {
        Err(error) if is_full(&error) => Err(error),
        _ => Ok(()),
    }
}

/// A random name for a temporary file.
fn unfinished_name() -> String {
    format!("{:016x}", rand::random::<u64>())
}

/// Removes the temporary files of killed processes. Tolerates concurrent removal.
fn tidy(unfinished: &Path) -> io::Result<()> {
    for entry in fs::read_dir(unfinished)? {
        let entry = entry?;
        let name = entry.file_name();
        if !is_hex(&name.to_string_lossy(), unfinished_name().len()) {
            continue;
        }
        let modified = entry.metadata().and_then(|meta| meta.modified());
        let age = modified.map(|at| SystemTime::now().duration_since(at).unwrap_or_default());
        if age.is_ok_and(|age| age > UNFINISHED_FOR) {
            match fs::remove_file(entry.path()) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    }
    Ok(())
}

/// Stores an object. Essential objects use the reserve if they must; packs, indexes and manifests leave it complete.
fn store(root: &Path, path: &Path, pieces: &[Bytes], replace: bool) -> io::Result<()> {
    let is_essential = is_in(root, path, &ESSENTIAL);
    if path.parent() == Some(root) {
        // The configuration, which is the first object of all.
        durable::create_directory(root)?;
    } else if !is_essential {
        fill_reserve(root)?;
    }
    loop {
        match store_once(root, path, pieces, replace) {
            Err(error) if is_essential && is_full(&error) && reserve::release(root) => {}
            stored => return stored,
        }
    }
}

fn store_once(root: &Path, path: &Path, pieces: &[Bytes], replace: bool) -> io::Result<()> {
    let access = Access::of(root).map_or_else(|| Access::first(root), Ok)?;
    let folder = path.parent().unwrap_or(root);
    let temporary = if folder == root {
        root.join(unfinished_name())
    } else {
        let unfinished = root.join(UNFINISHED);
        make_folder(root, &unfinished, &access)?;
        make_folder(root, folder, &access)?;
        unfinished.join(unfinished_name())
    };
    let write = || {
        let mut file = access.create_file(&temporary)?;
        write_all(&mut file, pieces)?;
        // Before the rename: otherwise the name may survive a power cut without the bytes.
        file.sync_all()?;
        // Some network file systems do not rename open files.
        drop(file);
        if replace {
            fs::rename(&temporary, path)
        } else {
            rename_no_replace(&temporary, path)
        }
    };
    if let Err(error) = write() {
        // If this fails too, a later prune removes the file.
        let _ = fs::remove_file(&temporary);
        return Err(error);
    }
    sync_directory(folder)
}

fn read(file: &File, range: Option<Range<u64>>) -> io::Result<Bytes> {
    let len = file.metadata()?.len();
    let range = range.unwrap_or(0..len);
    let end = range.end.min(len);
    let mut bytes = vec![0; end.saturating_sub(range.start) as usize];
    file.read_exact_at(&mut bytes, range.start)?;
    Ok(bytes.into())
}

fn list(folder: &Path) -> io::Result<Vec<Object>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut objects = Vec::new();
    for entry in entries {
        let entry = entry?;
        let meta = match entry.metadata() {
            // It was removed just now.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            meta => meta?,
        };
        // Anything else is not an object.
        if let (true, Ok(name)) = (meta.is_file(), entry.file_name().into_string()) {
            objects.push(Object {
                name,
                len: meta.len(),
                modified: Nanos::from(meta.modified()?),
            });
        }
    }
    Ok(objects)
}

impl Store for Directory {
    fn put<'a>(&'a self, name: &'a str, pieces: Vec<Bytes>) -> Pending<'a, ()> {
        self.doing(name, "write", move |root, path| {
            store(root, path, &pieces, true)
        })
    }

    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> Pending<'a, ()> {
        self.doing(name, "write", move |root, path| {
            let pieces = if bytes.is_empty() { Vec::new() } else { vec![bytes] };
            store(root, path, &pieces, false)
        })
    }

    fn get<'a>(&'a self, name: &'a str, range: Option<Range<u64>>) -> Pending<'a, Bytes> {
        self.doing(name, "read", move |_, path| read(&File::open(path)?, range))
    }

    fn list<'a>(&'a self, folder: &'a str) -> Pending<'a, Vec<Object>> {
        self.doing(folder, "list", |_, path| list(path))
    }

    fn remove<'a>(&'a self, name: &'a str) -> Pending<'a, ()> {
        self.doing(name, "remove", |root, path| {
            match fs::remove_file(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            }
            if is_in(root, path, &[RUNNING]) {
                // A run has ended. If there is still no space, the next backup reports it.
                let _ = fill_reserve(root);
            }
            match tidy(&root.join(UNFINISHED)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                tidied => tidied,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn objects_are_whole_and_a_new_name_is_given_once() {
        let folder = tempfile::tempdir().unwrap();
        let store = Directory::new(&folder.path().join("new/one"));
        assert_eq!(store.list("a").await.unwrap(), []);
        store.create("first", Bytes::new()).await.unwrap();
        let piece = Bytes::from_static(b"bytes ");
        store.put("a/b", vec![piece.clone(), piece]).await.unwrap();
        assert_eq!(store.get("a/b", None).await.unwrap(), "bytes bytes ");
        assert_eq!(store.get("a/b", Some(6..99)).await.unwrap(), "bytes ");
        assert_eq!(store.get("a/b", Some(50..99)).await.unwrap(), "");
        let error = store.create("a/b", Bytes::new()).await.unwrap_err();
        assert_eq!(error.code, Code::Exists, "{error}");
        store.create("a/c", Bytes::from_static(b"c")).await.unwrap();
        store
            .put("a/c", vec![Bytes::from_static(b"cc")])
            .await
            .unwrap();
        let mut found = store.list("a").await.unwrap();
        found.sort_by(|a, b| a.name.cmp(&b.name));
        let found: Vec<_> = found.iter().map(|it| (&it.name[..], it.len)).collect();
        assert_eq!(found, [("b", 12), ("c", 2)]);
        store.remove("a/b").await.unwrap();
        store.remove("a/b").await.unwrap();
        let error = store.get("a/b", None).await.unwrap_err();
        assert_eq!(error.code, Code::NotFound, "{error}");
        let left = fs::read_dir(folder.path().join("new/one/unfinished")).unwrap();
        assert_eq!(left.count(), 0);
    }

    #[tokio::test]
    async fn only_the_stores_own_leftovers_are_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let store = Directory::new(folder.path());
        let names = [
            "unfinished/0123456789abcdef",
            "unfinished/thesis-draft.tex",
            "reserve/0",
        ];
        let paths = names.map(|name| folder.path().join(name));
        for path in &paths {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "mine").unwrap();
            let file = File::open(path).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        store.create("repository.toml", Bytes::new()).await.unwrap();
        store.create("a/b", Bytes::new()).await.unwrap();
        store.remove("a/b").await.unwrap();
        while reserve::release(folder.path()) {}
        let is_intact = |path| fs::read(path).is_ok_and(|bytes| bytes == b"mine");
        assert_eq!(paths.map(is_intact), [false, true, true]);
    }

    #[tokio::test]
    async fn nothing_is_stored_on_a_bare_mount_point() {
        let folder = tempfile::tempdir().unwrap();
        let store = Directory::new(folder.path());
        let error = store.put("a/b", Vec::new()).await.unwrap_err();
        assert!(error.text.contains("mounted"), "{error}");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}
