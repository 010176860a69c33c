//! Keeps recursive commands from acting through symbolic links.
//!
//! Hadoop's clients walk trees themselves, by path, and expect no links. The gateway cannot tell a step of a walk from
//! a path that a user typed. So no listing shows a link as a directory, and no change passes through a link into
//! another user's tree.

use super::attributes::require;
use super::names::to_hadoop;
use super::paths::{self, Found};
use crate::call::Call;
use crate::error::{Class, Result};
use crate::proto::FsAction;
use quarry_client::Client;
use quarry_common::byte_path::join;
use quarry_common::ids::{InodeId, Uid};
use quarry_common::limits::SYMLINKS_MAX;
use quarry_common::wire::meta::border::{Goal, PathCursor};
use quarry_common::wire::meta::{
    Attr, Condition, Expected, FileKind, Read, ReadReply, Resolved, View,
};
use quarry_common::{Code, Error};

const ROOT_USER: Uid = Uid(0);

/// Resolves the entry that a call changes. It may be missing, or be a symbolic link.
///
/// Fails with `NotPermitted` if the path passes through a link to another user's tree.
pub(super) async fn resolve_entry(client: &Client, path: &[u8]) -> Result<Resolved, Error> {
    match walk(client, path, InodeId::ROOT, path).await {
        Err(error) if error.code == Code::TooManySymlinks => {
            Box::pin(walk_by_name(client, path)).await
        }
        found => found,
    }
}

/// Like [`resolve_entry`], for a change of contents or attributes, which refuses a final link too.
pub(crate) async fn resolve_file(client: &Client, path: &[u8]) -> Result<Resolved, Error> {
    let found = resolve_entry(client, path).await?;
    match found.attr.as_ref().map(|attr| attr.kind) {
        Some(FileKind::Symlink) => Err(refusal(&found.name)),
        _ => Ok(found),
    }
}

/// Checks a path for a transaction. The returned condition fails if a link has redirected the path since.
pub(super) async fn pin(client: &Client, path: &[u8]) -> Result<Condition, Error> {
    let found = resolve_entry(client, path).await?;
    let directory = paths::split(path).map_or(path, |(directory, _)| directory);
    Ok(Condition {
        path: directory.to_vec(),
        expected: Expected::Inode(found.parent.inode),
    })
}

fn refusal(name: &[u8]) -> Error {
    let text = format!(
        "'{}' is a symbolic link, and Hadoop clients cannot make changes through links: use the path of its target",
        to_hadoop(name)
    );
    Error::new(Code::NotPermitted, text)
}

/// Walks the `rest` of `path` from `at`. Fails with `TooManySymlinks` at a link before the last name.
async fn walk(client: &Client, path: &[u8], at: InodeId, rest: &[u8]) -> Result<Resolved, Error> {
    let cursor = Box::new(PathCursor {
        path: path.to_vec(),
        at,
        entry: None,
        rest: rest.to_vec(),
        links_left: 0,
        goal: match rest {
            b"." | b".." => Goal::Resolve { follow: false },
            _ => Goal::ResolveParent,
        },
    });
    match client.read(cursor.into_read(View::Live)).await? {
        ReadReply::Resolved(found) => Ok(found),
        _ => Err(Error::bug("the metaserver did not resolve a path")),
    }
}

/// Walks one name at a time, to check each link, including those in the targets of others.
async fn walk_by_name(client: &Client, path: &[u8]) -> Result<Resolved, Error> {
    let reversed = |path: &[u8]| -> Vec<Vec<u8>> {
        let names = path.rsplit(|byte| *byte == b'/');
        let names = names.filter(|name| !name.is_empty());
        names.map(<[u8]>::to_vec).collect()
    };
    let mut at = InodeId::ROOT;
    let mut names = reversed(path);
    let mut links_left = SYMLINKS_MAX;
    while let Some(name) = names.pop() {
        let found = walk(client, path, at, &name).await?;
        if names.is_empty() {
            return Ok(found);
        }
        let Some(attr) = found.attr else { break };
        if attr.kind != FileKind::Symlink {
            at = attr.inode;
            continue;
        }
        let is_safe = is_site_layout(&found.parent, &attr)
            || stays_with_owner(client, &found.parent, &name, &attr).await?;
        if links_left == 0 || !is_safe {
            return Err(refusal(&name));
        }
        links_left -= 1;
        let target = client.read_link_inode(attr.inode).await?;
        if target.starts_with(b"/") {
            at = InodeId::ROOT;
        }
        names.extend(reversed(&target));
    }
    let text = format!("'{}': no such file or directory", to_hadoop(path));
    Err(Error::new(Code::NotFound, text))
}

/// Whether an admin has put a link where users cannot, such as `/user` for `/home`.
fn is_site_layout(directory: &Attr, link: &Attr) -> bool {
    // With an ACL, the group's bits are the mask, which limits all named entries.
    let is_shared = directory.mode & 0o022 != 0;
    link.uid == ROOT_USER
        && (directory.inode == InodeId::ROOT || (directory.uid == ROOT_USER && !is_shared))
}

/// Whether a user, or root, has linked one of that user's directories to another, such as `current` to `v2`.
async fn stays_with_owner(
    client: &Client,
    directory: &Attr,
    name: &[u8],
    link: &Attr,
) -> Result<bool, Error> {
    if ![ROOT_USER, directory.uid].contains(&link.uid) || directory.uid == ROOT_USER {
        return Ok(false);
    }
    let read = Read::Resolve {
        view: View::Live,
        base: directory.inode,
        path: name.to_vec(),
        follow: true,
    };
    Ok(matches!(
        client.read(read).await?,
        ReadReply::Resolved(Resolved { attr: Some(target), .. }) if target.uid == directory.uid
    ))
}

/// Returns the attributes that a listing shows for a link: the target's for a file, and its own for a directory.
///
/// A link is omitted if it dangles or loops, or if its owner cannot read the target: someone else's copy of the tree
/// would disclose it.
pub(super) async fn listed(
    call: &Call,
    directory: &Found,
    name: &[u8],
    link: Attr,
) -> Result<Option<Attr>> {
    let path = join(&directory.path, name);
    let target = match directory.client.stat(&path).await {
        Err(error) if matches!(error.code, Code::AccessDenied | Code::NameTooLong) => None,
        result => paths::if_present(result)?,
    };
    let Some(target) = target.filter(|target| paths::is_visible(target.kind)) else {
        return Ok(None);
    };
    if ![ROOT_USER, call.caller.uid, target.uid].contains(&link.uid) {
        match check_readable(call, link.uid, &path).await {
            Err(error) if matches!(error.class, Class::AccessControl | Class::FileNotFound) => {
                return Ok(None);
            }
            checked => checked?,
        }
    }
    Ok(match target.kind {
        // `FileSystem.listFiles` enters everything that is not a file, and would never end.
        FileKind::Directory => (!is_below(directory, target.inode).await?).then_some(link),
        _ => Some(target),
    })
}

async fn check_readable(call: &Call, user: Uid, path: &[u8]) -> Result<()> {
    let client = call.gateway.client_of(user, None).await?;
    let client = client.for_path(path).await?;
    let attr = client.stat(path).await?;
    require(&client, &to_hadoop(path), &attr, FsAction::Read).await
}

/// Whether the path of a directory passes through `inode`, or ends there.
async fn is_below(directory: &Found, inode: InodeId) -> Result<bool> {
    let mut above = Some(directory.path.as_slice());
    while let Some(path) = above {
        let attr = paths::if_present(directory.client.stat(path).await)?;
        if attr.is_some_and(|attr| attr.inode == inode) {
            return Ok(true);
        }
        above = paths::split(path).map(|(parent, _)| parent);
    }
    Ok(false)
}
