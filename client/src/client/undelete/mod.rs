//! Undelete: listing, restoring and purging deleted files, and setting how long they are kept.

mod below;
mod purge;
mod walk;

pub use below::UndeleteOptions;
pub use purge::PurgeOptions;
pub use walk::{DeletedEntry, UndeleteEvent};

use crate::client::Client;
use crate::client::files::unnamed::PART_PREFIX;
use crate::client::namespace::shown;
use crate::context::attr_of;
use crate::meta::{expect_reply, unexpected};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::{Attr, FileKind, Op, Policy, Read, ReadReply, Removed, Resolved};

/// The result of [`Client::undelete`].
#[derive(Debug)]
pub struct Undeleted {
    /// Attributes of the restored file or directory.
    pub attr: Attr,
    /// Number of entries restored below it, if it is a directory whose contents were deleted one by one.
    pub names: u64,
    /// One error for each entry that could not be restored.
    pub failed: Vec<Error>,
}

impl Client {
    /// Lists the deleted entries of the directory at `path` that can still be restored, sorted by name and then oldest
    /// first.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`.
    pub async fn removed(&self, path: &[u8]) -> Result<Vec<Removed>> {
        let dir = self.stat(path).await?.inode;
        let removed = self.restorable_in(dir).await;
        removed.map_err(|error| error.context(shown(path)))
    }

    async fn parent_of_deleted(&self, path: &[u8]) -> Result<Resolved> {
        self.resolve_parent(path).await.map_err(|mut error| {
            if error.code == Code::NotFound {
                error.text += ": if a parent directory was deleted too, restore it first";
            }
            error
        })
    }

    /// Lists the deleted versions of one name, oldest first, without listing the whole directory.
    pub(crate) async fn removed_as(&self, dir: InodeId, name: &[u8]) -> Result<Vec<Removed>> {
        let mut all: Vec<Removed> = Vec::new();
        loop {
            let after = all.last().map_or(Version(0), |last| last.at);
            let after = Some((name.to_vec(), after));
            let reply = self.read(Read::Removed { dir, after }).await?;
            let page = expect_reply!(reply, ReadReply::Removed(page) => page, "deleted entries")?;
            let is_last = page.last().is_none_or(|last| last.name != name);
            all.extend(page.into_iter().take_while(|removed| removed.name == name));
            if is_last {
                return Ok(all);
            }
        }
    }

    /// Lists the entries that users have deleted from a directory.
    async fn restorable_in(&self, dir: InodeId) -> Result<Vec<Removed>> {
        let mut all = self.removed_from(dir).await?;
        all.retain(|removed| !removed.name.starts_with(PART_PREFIX.as_bytes()));
        Ok(all)
    }

    async fn removed_from(&self, dir: InodeId) -> Result<Vec<Removed>> {
        let mut all: Vec<Removed> = Vec::new();
        loop {
            let after = all.last().map(|last| (last.name.clone(), last.at));
            match self.read(Read::Removed { dir, after }).await? {
                ReadReply::Removed(page) if page.is_empty() => return Ok(all),
                ReadReply::Removed(page) => all.extend(page),
                _ => return Err(unexpected("deleted entries")),
            }
        }
    }

    /// Restores the file that was deleted from `path` to `to`, which must not exist. `at` selects a version; the
    /// default is the most recently deleted one.
    ///
    /// If a directory's contents were deleted one by one, this also restores everything deleted from it since the last
    /// entry was added.
    ///
    /// # Errors
    /// `NotFound` if there is nothing to restore; `Exists` if `to` exists; `AccessDenied` if the caller would not have
    /// been allowed to delete the file.
    pub async fn undelete(&self, path: &[u8], at: Option<Version>, to: &[u8]) -> Result<Undeleted> {
        let place = self.parent_of_deleted(path).await?;
        let dir = place.parent.inode;
        let all = self.removed_as(dir, &place.name).await?;
        let is_it = |removed: &&Removed| at.is_none_or(|at| removed.at == at);
        let removed = all.iter().rfind(is_it).ok_or_else(|| {
            let why = if all.is_empty() {
"nothing to restore: no file of that name was deleted, or it was deleted too long ago"
} else {
"no deleted version has that number: 'quarry undelete list' shows the versions"
};
            Error::new(Code::NotFound, format!("{}: {why}", shown(path)))
        })?;
        let target = if to == path { place.clone() } else { self.resolve_parent(to).await? };
        let back = Op::Undelete {
            dir,
            name: removed.name.clone(),
            at: removed.at,
            to: target.parent.inode,
            to_name: target.name,
        };
        let attr = self.mutate(back).await.and_then(attr_of);
        let mut undeleted = Undeleted {
            attr: attr.map_err(|error| error.context(shown(to)))?,
            names: 0,
            failed: Vec::new(),
        };
        let was_emptied = |attr: &Attr| attr.kind == FileKind::Directory && attr.links == 0;
        let mut emptied = Vec::new();
        if was_emptied(&removed.attr) {
            emptied.push(removed.attr.inode);
        }
        while let Some(dir) = emptied.pop() {
            let all = self.restorable_in(dir).await?;
            let last_named = all.iter().map(|removed| removed.named_at).max();
            // Entries deleted before the last one was added were not part of the directory's final contents.
            let last: Vec<&Removed> = all
                .iter()
                .filter(|removed| Some(removed.at) > last_named)
                .collect();
            let restore = |removed: &&Removed| Op::Undelete {
                dir,
                name: removed.name.clone(),
                at: removed.at,
                to: dir,
                to_name: removed.name.clone(),
            };
            let ops: Vec<Op> = last.iter().map(restore).collect();
            for (removed, restored) in last.iter().zip(self.apply_each(&ops).await?) {
                match restored {
                    Ok(()) => {
                        undeleted.names += 1;
                        if was_emptied(&removed.attr) {
                            emptied.push(removed.attr.inode);
                        }
                    }
                    Err(error) => undeleted.failed.push(error.context(shown(&removed.name))),
                }
            }
        }
        Ok(undeleted)
    }

    /// Returns the policy in effect for the directory at `path`.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`.
    pub async fn policy(&self, path: &[u8]) -> Result<Policy> {
        let dir = self.stat(path).await?.inode;
        let reply = self.read(Read::Policy { dir }).await;
        let reply = reply.map_err(|error| error.context(shown(path)))?;
        expect_reply!(reply, ReadReply::Policy(policy) => policy, "a policy")
    }

    /// Sets how many seconds files deleted from the directory at `path` and its subdirectories stay restorable. 0
    /// disables undelete, and `None` inherits the parent directory's setting.
    ///
    /// # Errors
    /// `NotPermitted` unless the caller owns the directory; otherwise the same as [`Client::policy`].
    pub async fn set_undelete(&self, path: &[u8], seconds: Option<u32>) -> Result<()> {
        let dir = self.stat(path).await?.inode;
        let set = self.mutate(Op::SetUndelete { dir, seconds }).await;
        set.map(drop).map_err(|error| error.context(shown(path)))
    }
}
