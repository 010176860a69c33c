//! Validates and resolves the paths of requests, including those through `.snapshot` and `/.reserved`.
//!
//! Reads follow symbolic links, and changes obey the rules in [`links`]. Links that lead nowhere, pipes, sockets and
//! devices do not exist for Hadoop.

use super::links;
use super::names::from_hadoop;
use crate::blocks::reported_layout;
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use quarry_client::{Client, HostShare, SNAPSHOT_FOLDER};
use quarry_common::byte_path::{self, join};
use quarry_common::ids::InodeId;
use quarry_common::limits::PATH_LEN_MAX;
use quarry_common::wire::meta::gateway::{Description, Detail, Listing};
use quarry_common::wire::meta::{Attr, FileKind, FileRange, Layout, Read, ReadReply, View};
use quarry_common::{Code, Error};

/// A regular file or a directory.
pub(crate) struct Found {
    /// The caller's client, or its view of the snapshot that the path leads into.
    pub client: Client,
    /// The absolute path of the file or directory in Quarry.
    pub path: Vec<u8>,
    pub attr: Attr,
    pub layout: Layout,
    /// The hosts of those blocks that came with the attributes.
    pub blocks: Vec<(FileRange, Vec<HostShare>)>,
    /// The page that came with the attributes of a directory.
    pub listing: Option<Listing>,
}

/// The result of resolving a path.
pub(super) enum Node {
    Entry(Found),
    /// The `.snapshot` folder of this directory.
    SnapshotFolder(Found),
}

/// A valid path.
#[derive(Debug, PartialEq)]
struct Parsed {
    /// Where the names start, if not at `/`.
    base: Option<InodeId>,
    names: Vec<Vec<u8>>,
}

fn parse(path: &str) -> Result<Parsed> {
    // An escape takes three bytes for one.
    if path.len() > 3 * PATH_LEN_MAX {
        let text = format!("the path is too long: the limit is {PATH_LEN_MAX} bytes");
        return Err(Class::PathComponentTooLong.error(text));
    }
    let invalid = |why: &str| Class::InvalidPath.error(format!("Invalid path name {path}: {why}"));
    if !path.starts_with('/') {
        return Err(invalid("it must start with '/'"));
    }
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
    let (base, names) = match names.as_slice() {
        [".reserved", ".inodes", id, rest @ ..] => {
            // Java prints a file id as a signed number.
            let id = id.parse().or_else(|_| id.parse().map(i64::cast_unsigned));
            (Some(InodeId(id.map_err(|_| not_found(path))?)), rest)
        }
        // Nothing is encrypted, so raw files are the same files.
        [".reserved", "raw", rest @ ..] => (None, rest),
        names => (None, names),
    };
    let stored = |name: &&str| match *name {
        "." | ".." => Err(invalid("it cannot contain '.' or '..'")),
        name if name.contains('\0') => Err(invalid("it cannot contain a NUL character")),
        name => from_hadoop(name)
            .ok_or_else(|| invalid("characters from U+EF00 to U+EFFF are reserved for escapes")),
    };
    let names = names.iter().map(stored).collect::<Result<_>>()?;
    Ok(Parsed { base, names })
}

impl Parsed {
    /// Returns the absolute path, or `None` if the base inode is gone.
    async fn absolute(&self, client: &Client) -> Result<Option<Vec<u8>>> {
        let base = match self.base {
            None => Some(b"/".to_vec()),
            Some(inode) => path_of(client, inode).await?,
        };
        Ok(base.map(|base| self.names.iter().fold(base, |path, name| join(&path, name))))
    }
}

/// Returns the path of an inode. Going by the path means that a file id does not bypass the permissions of the
/// directories above the file.
pub(super) async fn path_of(client: &Client, inode: InodeId) -> Result<Option<Vec<u8>>> {
    let read = Read::Paths {
        view: View::Live,
        base: InodeId::ROOT,
        inodes: vec![inode],
    };
    let relative = match client.read(read).await? {
        ReadReply::Paths(mut paths) if paths.len() == 1 => paths.remove(0),
        _ => return Err(Error::bug("the metaserver did not answer with a path").into()),
    };
    let Some(relative) = if_present(relative)? else {
        return Ok(None);
    };
    let path = join(b"/", &relative);
    match client.lstat(&path).await {
        Ok(attr) => Ok((attr.inode == inode).then_some(path)),
        // The name under which a deleted file is kept is not a valid one.
        Err(error) if is_missing(&error) || error.code == Code::Invalid => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Splits an absolute path into its directory and its last name. `/` has neither.
pub(super) fn split(path: &[u8]) -> Option<(&[u8], &[u8])> {
    byte_path::split(path).filter(|(_, name)| !name.is_empty())
}

fn is_missing(error: &Error) -> bool {
    matches!(
        error.code,
        Code::NotFound | Code::Stale | Code::NotDirectory | Code::TooManySymlinks
    )
}

/// Turns the errors of a path that leads nowhere into `None`.
pub(super) fn if_present<T>(result: quarry_common::Result<T>) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if is_missing(&error) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Whether Hadoop sees inodes of this kind.
pub(super) fn is_visible(kind: FileKind) -> bool {
    matches!(kind, FileKind::File | FileKind::Directory)
}

pub(crate) fn not_found(path: &str) -> RemoteError {
    Class::FileNotFound.error(format!("File does not exist: {path}"))
}

/// Resolves a path for reading. With `Detail::Entry`, the entry can also be a symbolic link.
pub(super) async fn lookup(call: &Call, path: &str, detail: Detail) -> Result<Option<Node>> {
    lookup_with_page(call, path, detail, None).await
}

/// Like [`lookup`]. `page` asks for up to a number of entries after a name too, if that takes no further request.
pub(super) async fn lookup_with_page(
    call: &Call,
    path: &str,
    detail: Detail,
    page: Option<(Option<&[u8]>, u32)>,
) -> Result<Option<Node>> {
    let mut parsed = parse(path)?;
    let is_folder = (parsed.names.pop_if(|name| *name == SNAPSHOT_FOLDER)).is_some();
    let Some(path) = parsed.absolute(&call.client).await? else {
        return Ok(None);
    };
    let Some(client) = if_present(call.client.for_path(&path).await)? else {
        return Ok(None);
    };
    let detail = if is_folder { Detail::Target } else { detail };
    let described = match page.filter(|_| !is_folder) {
        Some((after, limit)) => Box::pin(client.describe_and_list(&path, after, limit)).await,
        None => (client.describe_path(&path, detail).await).map(|described| (described, None)),
    };
    let Some((described, listing)) = if_present(described)? else {
        return Ok(None);
    };
    let Description {
        mut attr,
        layout,
        blocks,
    } = described;
    let was_replaced =
        parsed.names.is_empty() && parsed.base.is_some_and(|inode| inode != attr.inode);
    if was_replaced || !(is_visible(attr.kind) || attr.kind == FileKind::Symlink) {
        return Ok(None);
    }
    if let View::Snapshot { dir, at } = client.view()
        && dir == attr.inode
    {
        // distcp orders snapshots by this time.
        attr.mtime = at.time();
    }
    let has_folder = attr.kind == FileKind::Directory && client.view() == View::Live;
    let found = Found {
        client,
        path,
        attr,
        layout: reported_layout(layout),
        blocks,
        listing,
    };
    Ok(if is_folder {
        has_folder.then_some(Node::SnapshotFolder(found))
    } else {
        Some(Node::Entry(found))
    })
}

/// Resolves the path of a file or directory for reading.
pub(crate) async fn find(call: &Call, path: &str) -> Result<Found> {
    match lookup(call, path, Detail::Target).await? {
        Some(Node::Entry(found)) => Ok(found),
        _ => Err(not_found(path)),
    }
}

/// Resolves the path of a regular file for reading.
pub(crate) async fn find_file(call: &Call, path: &str) -> Result<Found> {
    let found = find(call, path).await?;
    ensure_file(path, &found.attr)?;
    Ok(found)
}

pub(super) fn ensure_file(path: &str, attr: &Attr) -> Result<()> {
    match attr.kind {
        FileKind::File => Ok(()),
        _ => Err(Class::FileNotFound.error(format!("Path is not a file: {path}"))),
    }
}

/// Resolves the path of a file or directory that is to be modified.
pub(crate) async fn find_live(call: &Call, path: &str) -> Result<Attr> {
    let found = links::resolve_file(&call.client, &live_path(call, path).await?).await;
    let attr = if_present(found)?.and_then(|found| found.attr);
    attr.filter(|attr| is_visible(attr.kind))
        .ok_or_else(|| not_found(path))
}

/// Returns the absolute Quarry path of an entry that is to be created, moved or removed. Resolve it with [`links`].
pub(crate) async fn live_path(call: &Call, path: &str) -> Result<Vec<u8>> {
    let parsed = parse(path)?;
    if parsed.names.iter().any(|name| name == SNAPSHOT_FOLDER) {
        let text = format!("cannot modify {path}: snapshots are read-only");
        return Err(Class::SnapshotAccessControl.error(text));
    }
    let absolute = parsed.absolute(&call.client).await?;
    absolute.ok_or_else(|| not_found(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(base: Option<u64>, names: &[&str]) -> Parsed {
        Parsed {
            base: base.map(InodeId),
            names: names.iter().map(|name| name.as_bytes().to_vec()).collect(),
        }
    }

    #[test]
    fn reserved_paths_lead_to_ordinary_files() {
        for (path, expected) in [
            ("/", parsed(None, &[])),
            ("/a//b/", parsed(None, &["a", "b"])),
            ("/a\u{ef3a}", parsed(None, &["a:"])),
            ("/.reserved/raw/a", parsed(None, &["a"])),
            ("/.reserved/.inodes/7/a", parsed(Some(7), &["a"])),
            ("/.reserved/.inodes/-1", parsed(Some(u64::MAX), &[])),
        ] {
            assert_eq!(parse(path).unwrap(), expected, "{path}");
        }
    }

    #[test]
    fn bad_paths_are_refused_with_the_classes_of_hdfs() {
        let long = "/a".repeat(7_000);
        for (path, class) in [
            ("", Class::InvalidPath),
            ("a/b", Class::InvalidPath),
            ("/a/../b", Class::InvalidPath),
            ("/a\0", Class::InvalidPath),
            ("/.reserved/.inodes/x", Class::FileNotFound),
            (long.as_str(), Class::PathComponentTooLong),
        ] {
            assert_eq!(parse(path).unwrap_err().class, class, "{path}");
        }
    }

    #[test]
    fn joining_undoes_splitting() {
        assert_eq!(split(b"/"), None);
        for (path, directory) in [(&b"/a"[..], &b"/"[..]), (b"/a/b", b"/a")] {
            let (parent, name) = split(path).unwrap();
            assert_eq!((parent, join(parent, name)), (directory, path.to_vec()));
        }
    }
}
