//! Handles the metadata of the directories that stay in place during a restore.

use super::Staying;
use crate::client::Client;
use crate::snapshots::side::each;
use crate::snapshots::subtree::compare;
use crate::tree::local::Mismatch;
use crate::tree::preserve::{Change, Metadata, Options};
use crate::tree::xattrs::{is_acl, is_s3_setting};
use crate::tree::{Transfer, path_of};
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::attachments::{Attachment, Event, Outcome};
use quarry_common::wire::meta::{Attr, FileKind};
use std::collections::{HashMap, HashSet};

/// Where a client finds the directories with some kind of attachment.
#[derive(PartialEq, Eq, Hash)]
enum Register {
    Settings,
    Xattrs,
    Accounts,
}

fn register_of(kind: Attachment) -> Option<Register> {
    match kind {
        Attachment::Quota | Attachment::Policy | Attachment::Schedule => Some(Register::Settings),
        // These have snapshots.
        Attachment::Mirror | Attachment::Cursor => Some(Register::Settings),
        Attachment::BucketSettings => Some(Register::Xattrs),
        Attachment::MachineGrant | Attachment::Superuser => Some(Register::Accounts),
        Attachment::Mount => None,
    }
}

/// Returns the directories of a live tree whose attachments stay through a rollback, and their ancestors up to `top`. The
/// value says whether there are snapshots in or below the directory.
pub(super) async fn attached(client: &Client, top: &Attr) -> Result<HashMap<InodeId, bool>> {
    let stays = |kind: &Attachment| kind.outcome(Event::Rollback) == Outcome::Stays;
    let kinds = Attachment::ALL.into_iter().filter(stays);
    let registers: HashSet<Register> = kinds.filter_map(register_of).collect();
    let mut found = HashMap::new();
    for register in registers {
        let dirs = match register {
            Register::Settings => {
                found.extend(client.irreplaceable(top.inode).await?);
                continue;
            }
            Register::Xattrs => buckets(client, top).await?,
            Register::Accounts => {
                let granted = client.granted_directories().await?;
                client.with_ancestors(top.inode, granted).await?
            }
        };
        for dir in dirs {
            found.entry(dir).or_default();
        }
    }
    Ok(found)
}

/// Returns the directories of a live tree that have settings of S3, and their ancestors up to `top`.
async fn buckets(client: &Client, top: &Attr) -> Result<HashSet<InodeId>> {
    let mut found = HashSet::new();
    let mut parents = HashMap::new();
    let mut level = vec![top.clone()];
    while !level.is_empty() {
        let examined = each(std::mem::take(&mut level), |dir| {
            examine(client.clone(), dir)
        });
        for (dir, is_bucket, below) in examined.await? {
            parents.extend(below.iter().map(|child| (child.inode, dir)));
            level.extend(below);
            let mut next = is_bucket.then_some(dir);
            while let Some(dir) = next.filter(|dir| found.insert(*dir)) {
                next = parents.get(&dir).copied();
            }
        }
    }
    Ok(found)
}

/// Returns a directory, whether it has settings of S3, and its subdirectories.
async fn examine(client: Client, dir: Attr) -> Result<(InodeId, bool, Vec<Attr>)> {
    let mut is_bucket = false;
    let mut below = Vec::new();
    let read = async {
        if dir.has_xattrs {
            is_bucket = client
                .list_xattr_inode(dir.inode)
                .await?
                .iter()
                .any(|name| is_s3_setting(name));
        }
        let mut entries = client.list(dir.inode, true);
        // Each subdirectory adds a link.
        while dir.links != 2
            && let Some(entry) = entries.next().await?
        {
            below.extend(entry.attr.filter(|attr| attr.kind == FileKind::Directory));
        }
        Result::<()>::Ok(())
    };
    match read.await {
        Err(error)
            if !matches!(
                error.code,
                Code::AccessDenied | Code::NotFound | Code::Stale
            ) =>
        {
            Err(error)
        }
        _ => Ok((dir.inode, is_bucket, below)),
    }
}

/// Returns the live directories that their metadata in the snapshot would open to more users, each with the metadata to
/// give it instead.
pub(super) async fn private(
    snapshot: &Client,
    was: &Attr,
    top: &Attr,
) -> Result<HashMap<InodeId, Metadata>> {
    let live = snapshot.live();
    let mut found = HashMap::new();
    let changed = compare(
        [snapshot.clone(), live.clone()],
        [Some(was.clone()), Some(top.clone())],
        |attrs| {
            attrs.iter().all(|attr| {
                attr.as_ref()
                    .is_some_and(|attr| attr.kind == FileKind::Directory)
            })
        },
    );
    for difference in changed.await? {
        if let (Some(was), Some(is)) = (difference.old, difference.new) {
            let present = Metadata::new(&is, live.xattrs_inode(&is, is_acl).await?);
            let kept = saved(snapshot, &was).await?.without_opening(&present);
            found.extend(kept.map(|kept| (is.inode, kept)));
        }
    }
    Ok(found)
}

async fn saved(snapshot: &Client, was: &Attr) -> Result<Metadata> {
    // The copy has warned about the settings of S3.
    let xattrs = snapshot
        .xattrs_inode(was, |name| !is_s3_setting(name))
        .await?;
    Ok(Metadata::new(was, xattrs))
}

async fn change(live: &Client, dir: InodeId, wanted: Metadata) -> Result<Change> {
    let options = Options {
        prune: true,
        ..Options::new(true)
    };
    Change::read(live, live.stat_inode(dir).await?, wanted, options).await
}

/// Directories that have lost access, with their former metadata.
#[derive(Default)]
pub(super) struct Narrowed(Vec<(InodeId, Metadata)>);

impl Narrowed {
    /// Gives the directories their metadata back, after a restore that has changed none of their entries.
    pub(super) async fn undo(self, live: &Client, transfer: &Transfer) -> Result<()> {
        for (dir, former) in self.0 {
            transfer
                .settler
                .settle(live, change(live, dir, former).await?)
                .await?;
        }
        Ok(())
    }
}

impl Staying {
    async fn change(&self, snapshot: &Client) -> Result<Change> {
        let wanted = match &self.private {
            Some(kept) => kept.clone(),
            None => saved(snapshot, &self.was).await?,
        };
        change(&snapshot.live(), self.dir, wanted).await
    }

    /// Revokes the access that the directory did not grant in the snapshot, before its old entries return.
    pub(super) async fn narrow(
        &self,
        snapshot: &Client,
        narrowed: &mut Narrowed,
        transfer: &Transfer,
    ) -> Result<()> {
        let mut change = self.change(snapshot).await?;
        narrowed.0.push((
            self.dir,
            Metadata {
                mtime: None,
                ..change.present.clone()
            },
        ));
        transfer
            .settler
            .open(&snapshot.live(), &mut change, false)
            .await
    }

    /// Gives the directory the owner, mode, extended attributes and time that it had.
    pub(super) async fn finish(&self, snapshot: &Client, transfer: &Transfer) -> Result<()> {
        let change = self.change(snapshot).await?;
        let mut settled = transfer.settler.settle(&snapshot.live(), change).await?;
        settled
            .mismatches
            .extend(self.private.is_some().then(Mismatch::stays_private));
        transfer.warn(path_of(&self.path), settled.mismatches);
        settled.denied.map_or(Ok(()), Err)
    }
}
