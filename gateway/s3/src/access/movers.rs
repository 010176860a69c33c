//! Prevents a user from gaining the rights of a bucket's owner by moving or linking a file.
//!
//! Guests and lifecycle rules act as the owner on files with certain keys, and other users can give a key to a file
//! that they may not read. So their access is limited to that of the *movers*, who moved or linked the file there.

use super::not_public;
use crate::context::Context;
use crate::error::from_cluster;
use quarry_common::acl::{ACCESS, Acl};
use quarry_common::ids::{InodeId, Uid, Version};
use quarry_common::permissions::Ownership;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::object::ObjectPath;
use quarry_common::wire::meta::{Attr, Caller, Mover, PathEntry};
use quarry_common::{Code, Result};
use s3s::S3Result;

const READ: u16 = 4;
const WRITE: u16 = 2;
const SEARCH: u16 = 1;

/// Stands for an unknown mover. It is not a valid user id, so it has the permissions of others.
const ANYBODY: Uid = Uid(u32::MAX);

/// The directory entries from a bucket's own to a key's, as far as they exist.
pub(crate) struct KeyPath {
    entries: Vec<PathEntry>,
    is_complete: bool,
}

impl KeyPath {
    /// Follows a key from `root`, the directory of the buckets.
    pub async fn load(context: &Context, root: InodeId, path: &ObjectPath) -> Result<KeyPath> {
        let bucket = path.bucket.rsplit(|byte| *byte == b'/').take(1);
        let names: Vec<&[u8]> = bucket.chain(path.names()).collect();
        let entries = Box::pin(context.client.path_entries(root, &names)).await?;
        Ok(KeyPath {
            is_complete: entries.len() == names.len(),
            entries,
        })
    }

    /// The path of a guest's key. `None` for other requests, and until the metaservers are upgraded.
    async fn of_guest(context: &Context, path: &ObjectPath) -> S3Result<Option<KeyPath>> {
        let Some(guest) = &context.scope.guest else {
            return Ok(None);
        };
        match KeyPath::load(context, guest.settings.root, path).await {
            Err(error) if error.code == Code::NotSupported => Ok(None),
            loaded => loaded.map(Some).map_err(from_cluster),
        }
    }

    pub fn leads_to(&self, inode: InodeId) -> bool {
        self.is_complete && self.entries.last().is_some_and(|last| last.inode == inode)
    }

    /// The time since which the key has referred to its file.
    pub fn since(&self) -> Nanos {
        // Versions stay ahead after a clock was wrong, and change times do not.
        let time = |entry: &PathEntry| entry.named_at.time().min(entry.dir.ctime);
        self.entries.iter().map(time).max().unwrap_or_default()
    }

    /// The entries whose moves put the last one at its key, each with its position. A directory does not count if an
    /// entry below it was moved later.
    fn arrivals(&self) -> Vec<(usize, &PathEntry)> {
        let mut newest = Version(0);
        let upwards = self.entries.iter().enumerate().skip(1).rev();
        let arrivals = upwards.filter(|(_, entry)| {
            let is_later = entry.named_at > newest;
            newest = newest.max(entry.named_at);
            is_later
        });
        arrivals.collect()
    }

    /// Whether every mover can get from its entry to `target`, and has the permissions `want` on that.
    async fn movers_may(&self, context: &Context, target: &Attr, want: u16) -> Result<bool> {
        for (at, entry) in self.arrivals() {
            let uid = match entry.mover {
                // Moving an entry needs the same permission as deleting it.
                _ if entry.dir.inode == target.inode => None,
                Mover::User(uid) => Some(uid),
                Mover::Unknown if want == READ => possible_mover(entry, target),
                Mover::Unknown | Mover::Unrestricted => None,
            };
            let Some(uid) = uid.filter(|uid| *uid != context.user.uid) else {
                continue;
            };
            let user = context.gateway.keys.user(uid);
            let mover = Caller {
                uid,
                superuser: uid.0 == 0 || user.as_ref().is_some_and(|user| user.admin),
                gids: user.map(|user| user.gids).unwrap_or_default(),
                opened: Vec::new(),
            };
            for below in &self.entries[at + 1..] {
                if !permits(context, &mover, &below.dir, SEARCH).await? {
                    return Ok(false);
                }
            }
            if !permits(context, &mover, target, want).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the movers could create, replace or delete the key themselves.
    pub async fn movers_may_change(&self, context: &Context) -> Result<bool> {
        let dir = match self.entries.last() {
            None => return Ok(true),
            Some(last) if self.is_complete || !last.is_directory => last.dir.clone(),
            Some(last) => Box::pin(context.client.stat_inode(last.inode)).await?,
        };
        self.movers_may(context, &dir, WRITE | SEARCH).await
    }
}

/// The users who may have moved an entry that is older than feature level 4.
fn possible_mover(entry: &PathEntry, file: &Attr) -> Option<Uid> {
    let is_created_there = [file.btime, file.mtime].contains(&entry.named_at.time());
    match entry.dir.mode & 0o022 {
        _ if is_created_there => None,
        0 => Some(entry.dir.uid),
        _ => Some(ANYBODY),
    }
}

async fn permits(context: &Context, mover: &Caller, attr: &Attr, want: u16) -> Result<bool> {
    let ownership = Ownership::from(attr);
    if ownership.is_owned_by(mover) {
        return Ok(true);
    }
    let mut acl = None;
    if attr.has_acl {
        match Box::pin(context.client.get_xattr_inode(attr.inode, ACCESS)).await {
            Err(error) if error.code == Code::NoAttribute => {}
            stored => acl = Acl::parse(&stored?)?,
        }
    }
    Ok(ownership.permits(mover, acl.as_ref(), want))
}

fn require(is_allowed: Result<bool>) -> S3Result<()> {
    if is_allowed.map_err(from_cluster)? { Ok(()) } else { Err(not_public()) }
}

/// Denies a guest the object that was just found in `dir`, if a mover may not read it. Returns `false` if the key has
/// changed since then, so that the lookup must be repeated.
pub(crate) async fn check_read(
    context: &Context,
    path: &ObjectPath,
    dir: InodeId,
    object: &Attr,
) -> S3Result<bool> {
    let Some(mut found) = KeyPath::of_guest(context, path).await? else {
        return Ok(true);
    };
    if found.leads_to(object.inode) {
        return require(found.movers_may(context, object, READ).await).map(|()| true);
    }
    // An object that is replaced all the time must stay readable, so assume the worst about its former entry.
    let Some(last) = found
        .entries
        .last_mut()
        .filter(|last| last.dir.inode == dir)
    else {
        return Ok(false);
    };
    (last.named_at, last.mover) = (Version(1), Mover::User(ANYBODY));
    found
        .movers_may(context, object, READ)
        .await
        .map_err(from_cluster)
}

/// Refuses a guest's put or delete that a mover could not make.
pub(crate) async fn check_change(context: &Context, path: &ObjectPath) -> S3Result<()> {
    match KeyPath::of_guest(context, path).await? {
        Some(found) => require(found.movers_may_change(context).await),
        None => Ok(()),
    }
}

/// Refuses to list a key to a guest if a mover may not list its directory.
pub(crate) async fn check_listed(context: &Context, path: &ObjectPath) -> S3Result<()> {
    if let Some(found) = KeyPath::of_guest(context, path).await?
        && let Some(last) = found.entries.last()
    {
        require(found.movers_may(context, &last.dir, READ | SEARCH).await)?;
    }
    Ok(())
}
