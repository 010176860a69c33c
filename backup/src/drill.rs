//! Restore drills: restore a backup into a scratch directory to prove that it is restorable, and compare the result
//! with the source snapshot.

use crate::create::snapshot_of;
use crate::format::manifest::Manifest;
use crate::repository::blobs::Blobs;
use crate::repository::damage::record_failed_reads;
use crate::repository::{Repository, each};
use crate::restore::compare::first_difference;
use crate::restore::local::{Disk, open_own, reopen};
use crate::restore::restore;
use quarry_client::local::Xattrs;
use quarry_client::{Client, Progress, Reader, SequentialReader, escaped, local};
use quarry_common::error::{Code, Error, Result};
use quarry_common::filter::Filter;
use quarry_common::ids::InodeId;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{Attr, FileKind};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[allow(deprecated)]
pub use crate::deprecated::Drilled;

/// Number of files that are compared concurrently.
const AT_ONCE: usize = 16;

/// The bits of a mode other than the file type.
const PERMISSIONS: u32 = 0o7777;

/// The result of a restore drill.
#[derive(Debug, Default)]
pub struct DrillReport {
    /// Number of non-directory entries in the backup.
    pub files: u64,
    /// Whether the restored tree was compared with the source snapshot. If not, only the hashes of the data were
    /// checked.
    pub compared: bool,
    /// Paths that could not be restored or differ from the snapshot, each with the reason.
    pub wrong: BTreeMap<Vec<u8>, String>,
}

/// A directory that is removed on drop.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        let removed = reopen_all(&self.0).and_then(|()| fs::remove_dir_all(&self.0));
        if let Err(error) = removed {
            tracing::warn!(
                "{}: cannot remove the scratch directory: {error}",
                self.0.display()
            );
        }
    }
}

/// Makes all directories of a tree writable, so that the tree can be removed.
fn reopen_all(folder: &Path) -> io::Result<()> {
    reopen(folder)?;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            reopen_all(&entry.path())?;
        }
    }
    Ok(())
}

/// Restores a backup into a new directory below `scratch`, and compares it with its snapshot if `client` has that.
///
/// # Errors
/// Repository, cluster and local I/O errors.
pub async fn drill(
    repository: &Arc<Repository>,
    manifest: &Manifest,
    client: Option<&Client>,
    scratch: &Path,
    progress: &Arc<Progress>,
) -> Result<DrillReport> {
    let blobs = Arc::new(Blobs::load(repository).await?);
    let disk = Arc::new(Disk::of_caller());
    let name = format!("quarry-drill-{:08x}", rand::random::<u32>());
    let scratch = Scratch(scratch.join(name));
    // Inside a private directory, because `top` gets the mode of the original.
    let top = disk.top(&scratch.0)?.join("restored");
    let top = disk.top(&top)?;
    let failures = restore(&blobs, &manifest.root, &disk, top.clone(), progress).await?;
    record_failed_reads(&blobs).await?;
    let snapshot = match client {
        Some(client) => snapshot_of(client, manifest).await?,
        None => None,
    };
    let mut report = DrillReport {
        files: manifest.below().files,
        compared: snapshot.is_some(),
        wrong: BTreeMap::new(),
    };
    if let Some(snapshot) = snapshot {
        let preserved = Preserved {
            owners: disk.keeps_owners(),
            xattrs: disk.takes_xattrs(),
        };
        let filter = Filter::of(manifest.patterns());
        report.wrong = compare(&snapshot, manifest.root.inode, top, filter, preserved).await?;
    }
    // The error of a failed restore says more than that the entry is missing.
    for (path, error) in failures {
        report.wrong.insert(path, error.text);
    }
    Ok(report)
}

/// The optional attributes that a restore on this machine preserves.
#[derive(Clone, Copy)]
struct Preserved {
    /// Owners and access control lists.
    owners: bool,
    /// Extended attributes.
    xattrs: bool,
}

/// An entry in the cluster, and its copy.
struct Pair {
    attr: Attr,
    copy: Metadata,
    place: PathBuf,
    path: Vec<u8>,
}

/// Maps hard-linked files to their copies.
#[derive(Default)]
struct Links {
    /// By the file in the cluster: the inode of its copy, and its first path.
    copies: HashMap<InodeId, (u64, Vec<u8>)>,
    /// By the inode of the copy.
    files: HashMap<u64, InodeId>,
}

/// The result of checking one hard link.
#[derive(Debug, PartialEq, Eq)]
enum Link {
    /// The first name of a file.
    New,
    /// Another name of a file already seen, as in the cluster.
    Known,
    /// The links differ from those in the cluster.
    Wrong(String),
}

impl Links {
    /// Checks one name of a file, which is `inode` in the cluster and `copy` here.
    fn handle(&mut self, inode: InodeId, copy: u64, path: &[u8]) -> Link {
        if let Some((first, name)) = self.copies.get(&inode) {
            return if *first == copy {
                Link::Known
            } else {
                Link::Wrong(format!("is no longer a hard link to {}", escaped(name)))
            };
        }
        self.copies.insert(inode, (copy, path.to_vec()));
        match self.files.insert(copy, inode) {
            None => Link::New,
            Some(_) => Link::Wrong("was restored as a hard link to an unrelated file".to_owned()),
        }
    }
}

/// Recursively compares a directory in the cluster, without what `filter` excludes, with a local one.
#[inline(never)]
fn compare(
    client: &Client,
    top: InodeId,
    place: PathBuf,
    filter: Filter,
    preserved: Preserved,
) -> BoxFuture<'_, Result<BTreeMap<Vec<u8>, String>>> {
    Box::pin(async move {
        let mut wrong = BTreeMap::new();
        let mut links = Links::default();
        let pair = Pair {
            attr: client.stat_inode(top).await?,
            copy: lstat(&place)?,
            place: place.clone(),
            path: b"/".to_vec(),
        };
        wrong.extend(compare_pair(client, pair, preserved).await?);
        let mut stack = vec![(top, place, Vec::new())];
        while let Some((inode, folder, path)) = stack.pop() {
            // Its mode was compared with those of its siblings.
            reopen(&folder).map_err(|error| failed(&folder, error))?;
            let mut left: HashSet<Vec<u8>> = HashSet::new();
            for entry in fs::read_dir(&folder).map_err(|error| failed(&folder, error))? {
                let entry = entry.map_err(|error| failed(&folder, error))?;
                left.insert(entry.file_name().as_bytes().to_vec());
            }
            let mut entries = client.list(inode, true);
            let mut all = Vec::new();
            loop {
                let entry = match entries.next().await {
                    Ok(Some(entry)) => entry,
                    Ok(None) => break,
                    // Skip it, and compare the other entries.
                    Err(error) if error.code == Code::AccessDenied => {
                        wrong.insert(path.clone(), not_compared(&error));
                        left.clear();
                        break;
                    }
                    Err(error) => return Err(error),
                };
                let path = [&path[..], b"/", &entry.name].concat();
                let place = folder.join(local::local_name(&entry.name)?);
                if !left.remove(&entry.name) {
                    if !filter.excludes(&path[1..], entry.kind == FileKind::Directory) {
                        wrong.insert(path, "is in the snapshot but was not restored".to_owned());
                    }
                    continue;
                }
                let attr = match entry.attr {
                    Some(attr) => attr,
                    None => client.stat_inode(entry.inode).await?,
                };
                let copy = lstat(&place)?;
                if attr.kind == FileKind::Directory && copy.is_dir() {
                    stack.push((attr.inode, place.clone(), path.clone()));
                } else if attr.links > 1 || copy.nlink() > 1 {
                    match links.handle(attr.inode, copy.ino(), &path) {
                        Link::New => {}
                        // The file was compared under its first name.
                        Link::Known => continue,
                        Link::Wrong(why) => {
                            wrong.insert(path, why);
                            continue;
                        }
                    }
                }
                all.push(Pair {
                    attr,
                    copy,
                    place,
                    path,
                });
            }
            for name in left {
                let path = [&path[..], b"/", &name].concat();
                wrong.insert(path, "was restored but is not in the snapshot".to_owned());
            }
            let compared = each(all, AT_ONCE, |pair| {
                let client = client.clone();
                async move { compare_pair(&client, pair, preserved).await }
            });
            wrong.extend(compared.await?.into_iter().flatten());
        }
        Ok(wrong)
    })
}

fn lstat(place: &Path) -> Result<Metadata> {
    let found = place.symlink_metadata();
    found.map_err(|error| failed(place, error))
}

fn not_compared(error: &Error) -> String {
    format!("cannot be compared with its snapshot: {}", error.text)
}

fn failed(place: &Path, error: io::Error) -> Error {
    let text = format!("cannot read {}: {error}", place.display());
    Error::new(Code::Io, text).with_source(error)
}

/// Returns the path and the differences of a copy that does not match its original.
async fn compare_pair(
    client: &Client,
    pair: Pair,
    preserved: Preserved,
) -> Result<Option<(Vec<u8>, String)>> {
    let found = match differences(client, &pair, preserved).await {
        Err(error)
            if matches!(
                error.code,
                Code::AccessDenied | Code::Io | Code::ChecksumMismatch
            ) =>
        {
            vec![not_compared(&error)]
        }
        found => found?,
    };
    Ok((!found.is_empty()).then(|| (pair.path, found.join("; "))))
}

/// Lists the differences between an entry in the cluster and its copy.
async fn differences(client: &Client, pair: &Pair, preserved: Preserved) -> Result<Vec<String>> {
    let Pair {
        attr, copy, place, ..
    } = pair;
    let (kind, word) = local::kind_of(copy);
    if kind != attr.kind {
        return Ok(vec![format!("was restored as {word}")]);
    }
    let mut found = other_attributes(attr, copy, preserved.owners);
    if kind == FileKind::Symlink {
        let target = fs::read_link(place).map_err(|error| failed(place, error))?;
        if client.read_link_inode(attr.inode).await? != target.as_os_str().as_bytes() {
            found.push("has a different link target".to_owned());
        }
    }
    if !matches!(kind, FileKind::File | FileKind::Directory) {
        return Ok(found);
    }
    let file = open(place).map_err(|error| failed(place, error))?;
    if preserved.xattrs {
        let is_kept = |name: &[u8]| local::is_kept(name, preserved.owners);
        let expected = client.xattrs_inode(attr, is_kept).await?;
        let restored = local::read_xattrs(&file, preserved.owners);
        let restored = restored.map_err(|error| failed(place, error))?;
        found.extend(other_xattrs(expected, restored));
    }
    if kind == FileKind::File {
        found.extend(other_contents(client, pair).await?);
    }
    Ok(found)
}

/// Opens a restored file or directory, even if its mode denies its owner access.
fn open(place: &Path) -> io::Result<File> {
    match File::open(place) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            reopen(place)?;
            File::open(place)
        }
        opened => opened,
    }
}

/// Lists the `stat` fields in which a copy differs.
fn other_attributes(attr: &Attr, copy: &Metadata, owners: bool) -> Vec<String> {
    let mut found = Vec::new();
    let mut compare = |what: &str, restored: String, expected: String| {
        if restored != expected {
            found.push(format!("has {what} {restored}, expected {expected}"));
        }
    };
    let (seconds, nanos) = attr.mtime.parts();
    compare(
        "time",
        format!("{}.{:09}", copy.mtime(), copy.mtime_nsec()),
        format!("{seconds}.{nanos:09}"),
    );
    if owners {
        compare(
            "owner",
            format!("{}:{}", copy.uid(), copy.gid()),
            format!("{}:{}", attr.uid, attr.gid),
        );
    }
    // A symbolic link has no mode of its own.
    if attr.kind != FileKind::Symlink {
        let mut mode = local::permissions(attr, copy).mode();
        // A restore narrows the mode of a copy that cannot have its group.
        if copy.gid() != attr.gid.0 {
            mode &= copy.mode() | !0o077;
        }
        compare(
            "mode",
            format!("{:04o}", copy.mode() & PERMISSIONS),
            format!("{:04o}", mode & PERMISSIONS),
        );
    }
    if matches!(attr.kind, FileKind::CharDevice | FileKind::BlockDevice) {
        compare("device", copy.rdev().to_string(), attr.device.to_string());
    }
    found
}

/// Lists the extended attributes that are missing, extra or different.
fn other_xattrs(expected: Xattrs, restored: Xattrs) -> Vec<String> {
    let expected: BTreeSet<_> = expected.into_iter().collect();
    let restored: BTreeSet<_> = restored.into_iter().collect();
    let differing = expected.symmetric_difference(&restored);
    let names: BTreeSet<&[u8]> = differing.map(|(name, _)| &name[..]).collect();
    let describe = |name| format!("differs in extended attribute {}", escaped(name));
    names.into_iter().map(describe).collect()
}

/// Describes where the contents of a copy differ, if they do. Holes are not read.
async fn other_contents(client: &Client, pair: &Pair) -> Result<Option<String>> {
    let Pair {
        attr,
        copy,
        place,
        path,
    } = pair;
    if copy.len() != attr.size {
        return Ok(Some(format!(
            "has {} bytes, expected {}",
            copy.len(),
            attr.size
        )));
    }
    let reader = Reader::new(client.clone(), attr.inode, escaped(path))?;
    let original = SequentialReader::new(Arc::new(reader), 0..attr.size);
    let mut restored = open_own(place, copy).await?;
    let found = first_difference(original, &mut restored).await?;
    Ok(found.map(|at| format!("has different contents at or after offset {at}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::entry::{Entry, Node};
    use quarry_common::ids::{Gid, Uid, Version};
    use quarry_common::time::Nanos;

    #[test]
    fn every_attribute_that_did_not_come_back_is_named() {
        let scratch = tempfile::tempdir().unwrap();
        let place = scratch.path().join("file");
        fs::write(&place, "").unwrap();
        fs::set_permissions(&place, fs::Permissions::from_mode(0o1640)).unwrap();
        let copy = lstat(&place).unwrap();
        let mut attr = Entry::plain("file", Version(0), Node::Fifo).attr();
        attr.mode = 0o1640;
        attr.mtime = Nanos::from_parts(copy.mtime(), copy.mtime_nsec() as u32);
        (attr.uid, attr.gid) = (Uid(copy.uid()), Gid(copy.gid()));
        assert!(other_attributes(&attr, &copy, true).is_empty());
        type Change = (&'static str, fn(&mut Attr));
        let changes: [Change; 5] = [
            ("mode", |attr| attr.mode = 0o640),
            ("time", |attr| attr.mtime.0 += 1),
            ("owner", |attr| attr.uid.0 += 1),
            ("owner", |attr| attr.gid.0 += 1),
            ("device", |attr| {
                (attr.kind, attr.device) = (FileKind::CharDevice, 259);
            }),
        ];
        for (what, change) in changes {
            let mut attr = attr.clone();
            change(&mut attr);
            let found = other_attributes(&attr, &copy, true);
            assert!(found.len() == 1 && found[0].contains(what), "{found:?}");
            let is_promised_to_all = what != "owner";
            let found = other_attributes(&attr, &copy, false);
            assert_eq!(!found.is_empty(), is_promised_to_all, "{what}");
        }
    }

    #[test]
    fn extended_attributes_that_are_missing_changed_or_new_are_named() {
        let xattrs = |all: &[(&str, &str)]| -> Xattrs {
            let all = all.iter();
            all.map(|(name, value)| ((*name).into(), (*value).into()))
                .collect()
        };
        let expected = xattrs(&[("user.a", "1"), ("user.b", "2"), ("user.c", "3")]);
        let restored = xattrs(&[("user.d", "4"), ("user.c", "3"), ("user.b", "")]);
        let found = other_xattrs(expected.clone(), restored);
        assert_eq!(found.len(), 3, "{found:?}");
        for (found, name) in found.iter().zip(["user.a", "user.b", "user.d"]) {
            assert!(found.ends_with(name), "{found}");
        }
        assert!(other_xattrs(expected.clone(), expected).is_empty());
    }

    #[test]
    fn names_of_one_file_that_are_two_now_and_the_reverse_are_found() {
        let mut links = Links::default();
        let mut handle =
            |inode, copy, path: &str| links.handle(InodeId(inode), copy, path.as_bytes());
        assert_eq!(handle(1, 11, "/a"), Link::New);
        assert_eq!(handle(1, 11, "/b"), Link::Known);
        assert_eq!(handle(2, 12, "/c"), Link::New);
        let Link::Wrong(why) = handle(1, 13, "/d") else {
            panic!("a copy of its own");
        };
        assert!(why.contains("/a"), "{why}");
        assert!(matches!(handle(3, 12, "/e"), Link::Wrong(_)));
    }
}
