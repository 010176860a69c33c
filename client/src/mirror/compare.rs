//! Compares a snapshot of the source with one of the target, without relying on any record of changes.

use crate::client::Client;
use crate::client::fsck::{FileState, Unreadable};
use crate::client::namespace::shown;
use crate::snapshots::side::{Side, each};
use crate::sync::{
    CheckMismatch, Location, LongFiles, Node, Pair, Place, Trees, are_equal, by_attributes,
};
use crate::tree::Transfer;
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::object::{OBJECT_XATTR, stamped_digest};
use quarry_common::wire::meta::{Attr, FileKind};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The number of directories that are listed at a time.
const LISTINGS: usize = 32;

/// How thorough a comparison is. Each depth includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Depth {
    /// Nothing is compared unless the target knows that it has lost data.
    Losses,
    /// Names, metadata, hard links, and the losses that the disks know of.
    Metadata,
    /// The disks of both clusters read their replicas.
    Replicas,
    /// The contents of all files.
    Bytes,
}

/// How an entry of the target differs from its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mismatch {
    /// The entry is missing or surplus, or has another type or other contents.
    Entry(CheckMismatch),
    /// The owner or the group.
    Owner,
    /// The permission bits.
    Mode,
    /// The modification time.
    Time,
    /// An extended attribute or an ACL.
    Xattrs,
    /// Names that are one file at one end are separate files at the other.
    HardLinks,
}

/// An entry that differs, or that one of the ends cannot read.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Finding {
    /// The path below the mirror's directory.
    pub path: Vec<u8>,
    /// The first difference that was found.
    pub mismatch: Option<Mismatch>,
    /// Set if the source's data is lost or unavailable.
    pub source_data: Option<FileState>,
    /// Set if the target's data is lost or unavailable.
    pub target_data: Option<FileState>,
}

impl Finding {
    /// Whether the target's entry is wrong or cannot be read.
    pub fn needs_repair(&self) -> bool {
        self.mismatch.is_some() || self.target_data.is_some()
    }

    /// Whether it needs a repair, and the source has not lost the data for it.
    pub fn is_repairable(&self) -> bool {
        self.needs_repair() && self.source_data != Some(FileState::Lost)
    }

    pub(super) fn is_clean(&self) -> bool {
        !self.needs_repair() && self.source_data.is_none()
    }
}

/// One name at both ends.
pub(super) struct Compared {
    pub pair: Pair,
    /// The entry's parent directory, unless the entry is the top.
    pub above: Option<Arc<Pair>>,
    pub finding: Finding,
}

/// The result of [`compare`].
#[derive(Default)]
pub(super) struct Comparison {
    /// The number of names, including the top.
    pub entries: u64,
    /// The names that are not clean, and all names of files that have several. Sorted by path.
    pub notable: Vec<Compared>,
}

struct Comparer {
    trees: Trees,
    clients: [Client; 2],
    unreadable: [Unreadable; 2],
    depth: Depth,
    long_files: LongFiles,
    transfer: Option<Arc<Transfer>>,
}

/// Compares two trees. Reads count toward the rate limit of `transfer`.
#[inline(never)]
pub(super) fn compare<'a>(
    source: &'a Side,
    target: &'a Side,
    depth: Depth,
    transfer: Option<Arc<Transfer>>,
) -> BoxFuture<'a, Result<Comparison>> {
    Box::pin(async move {
        let deep = depth >= Depth::Replicas;
        let ours = Unreadable::find(&target.client, target.dir, deep).await?;
        if depth == Depth::Losses && ours.is_empty() {
            return Ok(Comparison::default());
        }
        let theirs = Unreadable::find(&source.client, source.dir, deep).await?;
        let location = |side: &Side| Location::Cluster(side.client.clone(), Vec::new());
        let comparer = Arc::new(Comparer {
            trees: Trees::new(&location(source), &location(target), None)?,
            clients: [source.client.clone(), target.client.clone()],
            unreadable: [theirs, ours],
            depth,
            long_files: LongFiles::new(None),
            transfer,
        });
        let mut comparison = comparer.walk(top(source, target).await?).await?;
        // The entries of a snapshot that was deleted meanwhile would look removed.
        top(source, target).await?;
        comparison
            .notable
            .sort_by(|one, other| one.pair.path.cmp(&other.pair.path));
        compare_links(&mut comparison.notable);
        Ok(comparison)
    })
}

async fn top(source: &Side, target: &Side) -> Result<Pair> {
    let node = |attr| Some(Node::in_cluster(Place::default(), attr));
    Ok(Pair {
        path: Vec::new(),
        place: Place::default(),
        source: node(source.client.stat_inode(source.dir).await?),
        target: node(target.client.stat_inode(target.dir).await?),
        is_protected: false,
        is_new: false,
    })
}

impl Comparer {
    async fn walk(self: &Arc<Self>, top: Pair) -> Result<Comparison> {
        let mut comparison = Comparison::default();
        let mut names = vec![(top, None)];
        let mut unlisted = Vec::new();
        loop {
            for one in each(names, |(pair, above)| self.clone().name(pair, above)).await? {
                comparison.entries += 1;
                if one.pair.source_is_directory() {
                    unlisted.push(Arc::new(one.pair.clone()));
                }
                let mut nodes = one.pair.source.iter().chain(&one.pair.target);
                let is_linked = nodes.any(|node| !node.is_directory() && node.attr.links > 1);
                if is_linked || !one.finding.is_clean() {
                    comparison.notable.push(one);
                }
            }
            if unlisted.is_empty() {
                return Ok(comparison);
            }
            let some = unlisted.split_off(unlisted.len().saturating_sub(LISTINGS));
            let listed = each(some, |directory| {
                let comparer = self.clone();
                async move { Ok((comparer.trees.list(&directory).await?.pairs, directory)) }
            });
            names = Vec::new();
            for (pairs, directory) in listed.await? {
                names.extend(
                    pairs
                        .into_iter()
                        .map(|pair| (pair, Some(directory.clone()))),
                );
            }
        }
    }

    async fn name(self: Arc<Self>, pair: Pair, above: Option<Arc<Pair>>) -> Result<Compared> {
        let finding = Box::pin(self.judge(&pair)).await;
        let finding = finding.map_err(|error| error.context(shown(&pair.path)))?;
        Ok(Compared {
            pair,
            above,
            finding,
        })
    }

    async fn judge(&self, pair: &Pair) -> Result<Finding> {
        let mut finding = Finding {
            path: pair.path.clone(),
            mismatch: by_attributes(pair).map(Mismatch::Entry),
            ..Finding::default()
        };
        let [theirs, ours] = &self.unreadable;
        let Some(source) = &pair.source else {
            return Ok(finding);
        };
        finding.source_data = theirs.state_of(&source.attr).await?;
        let Some(target) = &pair.target else {
            return Ok(finding);
        };
        finding.target_data = ours.state_of(&target.attr).await?;
        if finding.mismatch.is_none() {
            finding.mismatch = self.by_metadata(&source.attr, &target.attr).await?;
        }
        if finding.is_clean() && (source.attr.kind != FileKind::File || self.depth == Depth::Bytes)
        {
            let _slot = self.long_files.admit(source.attr.size).await;
            if !Box::pin(are_equal(
                &self.trees,
                source,
                target,
                self.transfer.as_deref(),
            ))
            .await?
            {
                finding.mismatch = Some(Mismatch::Entry(match source.attr.kind {
                    FileKind::Symlink => CheckMismatch::LinkTarget,
                    _ => CheckMismatch::Contents,
                }));
            }
        }
        Ok(finding)
    }

    async fn by_metadata(&self, source: &Attr, target: &Attr) -> Result<Option<Mismatch>> {
        let [theirs, ours] = &self.clients;
        Ok(if (source.uid, source.gid) != (target.uid, target.gid) {
            Some(Mismatch::Owner)
        } else if source.mode != target.mode && source.kind != FileKind::Symlink {
            Some(Mismatch::Mode)
        } else if source.mtime != target.mtime {
            Some(Mismatch::Time)
        } else {
            let (one, other) = tokio::try_join!(xattrs(theirs, source), xattrs(ours, target))?;
            (one != other).then_some(Mismatch::Xattrs)
        })
    }
}

/// The extended attributes, without the file version to which each cluster binds an ETag.
async fn xattrs(client: &Client, attr: &Attr) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut all = BTreeMap::from_iter(client.xattrs_inode(attr, |_| true).await?);
    if let Some((name, value)) = all.remove_entry(OBJECT_XATTR)
        && let Some(digest) = stamped_digest(attr, &value)
    {
        all.insert(name, digest.to_vec());
    }
    Ok(all)
}

/// Checks that the inodes of both ends correspond one to one. A hard link cannot join two shards of the target, so each
/// of them may have its own copy.
fn compare_links(all: &mut [Compared]) {
    let mut copies = HashMap::new();
    let mut originals = HashMap::<InodeId, InodeId>::new();
    for Compared { pair, finding, .. } in all {
        let (Some(source), Some(target)) = (&pair.source, &pair.target) else {
            continue;
        };
        let (source, target) = (source.attr.inode, target.attr.inode);
        let copy = *copies
            .entry((source, pair.place.parent.shard()))
            .or_insert(target);
        let original = *originals.entry(target).or_insert(source);
        if (original, copy) != (source, target) {
            finding.mismatch.get_or_insert(Mismatch::HardLinks);
        }
    }
}
