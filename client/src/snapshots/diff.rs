//! Compares two snapshots of a directory, or a snapshot and the live directory, in time proportional to the number of
//! changes.
//!
//! The metaserver lists the inodes and names that may have changed ([`Touched`]). Changed names are paired by inode: an
//! inode that lost one name and gained another was renamed. Created and deleted directories are walked to find their
//! contents.

use super::side::{Name, Side, each, has_other_xattrs, is_gone, is_modified};
use crate::client::Client;
use crate::client::namespace::shown;
use crate::meta::expect_reply;
use quarry_common::byte_path;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ChunkId, ChunkOffset, FileOffset, InodeId, PoolId};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{Attr, ExtentSource, FileKind, Read, ReadReply, Snapshot, Touched};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};

/// The kind of a [`Difference`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// The entry exists only in the newer state.
    Created,
    /// The entry exists only in the older state.
    Deleted,
    /// The contents or attributes changed, or another file replaced the entry. For a directory, only attributes count.
    Modified,
    /// The entry was renamed or moved to another directory.
    Renamed,
}

/// One change found by [`Client::diff`]. Paths are relative to the snapshotted directory.
#[derive(Clone, Debug, PartialEq)]
pub struct Difference {
    /// The entry's path in the newer state, or its old path if it was deleted.
    pub path: Vec<u8>,
    /// The kind of change.
    pub change: Change,
    /// The old path of a renamed entry.
    pub from: Option<Vec<u8>>,
    /// The attributes in the older state, unless the entry was created.
    pub old: Option<Attr>,
    /// The attributes in the newer state, unless the entry was deleted.
    pub new: Option<Attr>,
}

/// Whether two inodes have the same attributes, contents and extended attributes.
pub(super) async fn is_copy(
    (was, old): (&Client, &Attr),
    (is, new): (&Client, &Attr),
) -> Result<bool> {
    let looks = |attr: &Attr| {
        let owner = (attr.uid, attr.gid, attr.mode);
        (attr.kind, owner, attr.size, attr.mtime, attr.device)
    };
    if looks(old) != looks(new) {
        return Ok(false);
    }
    let same = async {
        let contents = match new.kind {
            FileKind::File => share_contents((was, old), (is, new)).await?,
            FileKind::Symlink => {
                was.read_link_inode(old.inode).await? == is.read_link_inode(new.inode).await?
            }
            _ => true,
        };
        Ok(contents
            && was.xattrs_inode(old, |_| true).await? == is.xattrs_inode(new, |_| true).await?)
    };
    match same.await {
        // An inode that cannot be read counts as different.
        Err(error) if is_gone(&error) => Ok(false),
        same => same,
    }
}

/// Whether two files have their bytes in the same places. A conversion between the two reads moves the shared bytes of
/// both, so a difference counts only if the old file's places have not changed meanwhile.
async fn share_contents((was, old): (&Client, &Attr), (is, new): (&Client, &Attr)) -> Result<bool> {
    const ATTEMPTS: usize = 4;
    let mut before = places(was, old).await?;
    for _ in 0..ATTEMPTS {
        if places(is, new).await? == before {
            return Ok(true);
        }
        let after = places(was, old).await?;
        if after == before {
            break;
        }
        before = after;
    }
    Ok(false)
}

/// Returns the locations of a file's data. They are equal for copies that share chunks.
async fn places(client: &Client, file: &Attr) -> Result<Vec<(FileOffset, u64, Place)>> {
    let mut places = Vec::new();
    let mut at = FileOffset(0);
    loop {
        let rest = file.size.saturating_sub(at.0);
        let some = client.extents(file.inode, at, rest).await?;
        let Some(last) = some.last().filter(|_| rest > 0) else {
            return Ok(places);
        };
        at = FileOffset(last.offset.0.saturating_add(last.len));
        places.extend(some.into_iter().map(|extent| {
            let place = match extent.source {
                ExtentSource::Inline(bytes) => Place::Inline(bytes),
                ExtentSource::Chunk {
                    pool,
                    chunk,
                    offset,
                    ..
                } => Place::Chunk(pool, chunk, offset),
            };
            (extent.offset, extent.len, place)
        }));
    }
}

#[derive(PartialEq)]
enum Place {
    Inline(Vec<u8>),
    Chunk(PoolId, ChunkId, ChunkOffset),
}

impl Client {
    /// Returns the paths of inodes relative to `base`, without a leading slash.
    ///
    /// # Errors
    /// Only if the whole request fails. Each inode has its own result.
    #[doc(hidden)]
    pub async fn paths(&self, base: InodeId, inodes: &[InodeId]) -> Result<Vec<Result<Vec<u8>>>> {
        let read = Read::Paths {
            view: self.view(),
            base,
            inodes: inodes.to_vec(),
        };
        let reply = self.read(read).await?;
        expect_reply!(reply, ReadReply::Paths(paths) if paths.len() == inodes.len() => paths, "paths")
    }

    /// Returns one page of the inodes and names that may differ between `older` and `newer` (the live directory if
    /// `None`), and the cursor to pass as `after` for the next page.
    ///
    /// # Errors
    /// `Stale` if either snapshot was deleted.
    pub async fn touched(
        &self,
        older: &Snapshot,
        newer: Option<&Snapshot>,
        after: Option<Vec<u8>>,
    ) -> Result<(Vec<Touched>, Option<Vec<u8>>)> {
        let read = Read::Touched {
            dir: older.dir,
            older: older.at,
            newer: newer.map(|newer| newer.at),
            after,
        };
        let reply = self.read(read).await?;
        expect_reply!(reply, ReadReply::Touched { touched, next } => (touched, next), "a list of changes")
    }

    /// Returns all pages of [`Client::touched`].
    pub(crate) async fn all_touched(
        &self,
        older: &Snapshot,
        newer: Option<&Snapshot>,
    ) -> Result<(BTreeSet<InodeId>, BTreeSet<Name>)> {
        let mut inodes = BTreeSet::new();
        let mut names = BTreeSet::new();
        let mut after = None;
        loop {
            let (touched, next) = self.touched(older, newer, after).await?;
            for one in touched {
                match one {
                    Touched::Inode(inode) => inodes.insert(inode),
                    Touched::Name(dir, name) => names.insert((dir, name)),
                };
            }
            if next.is_none() {
                return Ok((inodes, names));
            }
            after = next;
        }
    }

    /// Returns the changes between `older` and `newer` (the live directory if `None`), sorted by path. A modified file
    /// with several hard links is reported under its first name.
    ///
    /// # Errors
    /// `Stale` if either snapshot was deleted; `Invalid` if `newer` is older than `older`.
    pub async fn diff(
        &self,
        older: &Snapshot,
        newer: Option<&Snapshot>,
    ) -> Result<Vec<Difference>> {
        self.diff_boxed(older, newer, Identity::Path).await
    }

    /// Like [`Client::diff`], for a program that replays the changes. A replaced entry is deleted and created, and a
    /// modified file is reported under all its names.
    ///
    /// # Errors
    /// Same as [`Client::diff`].
    #[doc(hidden)]
    pub async fn diff_by_inode(
        &self,
        older: &Snapshot,
        newer: Option<&Snapshot>,
    ) -> Result<Vec<Difference>> {
        self.diff_boxed(older, newer, Identity::Inode).await
    }

    #[inline(never)]
    fn diff_boxed<'a>(
        &'a self,
        older: &'a Snapshot,
        newer: Option<&'a Snapshot>,
        identity: Identity,
    ) -> BoxFuture<'a, Result<Vec<Difference>>> {
        Box::pin(async move {
            if let Some(newer) = newer.filter(|newer| newer.at < older.at) {
                let text = format!(
                    "snapshot '{}' is older than '{}': name the older one first",
                    shown(&newer.name),
                    shown(&older.name)
                );
                return Err(Error::new(Code::Invalid, text));
            }
            let (inodes, names) = self.all_touched(older, newer).await?;
            let then = match newer {
                Some(newer) => self.in_snapshot(newer, b"/"),
                None => self.live(),
            };
            let side = |client| Side {
                client,
                dir: older.dir,
            };
            let comparison = Comparison {
                identity,
                old: side(self.in_snapshot(older, b"/")),
                new: side(then),
                found: BTreeMap::new(),
                left: HashSet::new(),
                arrived: HashSet::new(),
            };
            comparison.run(inodes, &names).await
        })
    }
}

/// For each inode, the paths that no longer refer to it, in order and with the old attributes. No list is empty.
type Lost = HashMap<InodeId, VecDeque<(Vec<u8>, Attr)>>;

/// Takes the old name that a new name of the inode replaces.
fn take_lost(lost: &mut Lost, inode: InodeId) -> Option<(Vec<u8>, Attr)> {
    let names = lost.get_mut(&inode)?;
    let first = names.pop_front();
    if names.is_empty() {
        lost.remove(&inode);
    }
    first
}

/// The property by which entries of the two states are matched.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Identity {
    Path,
    Inode,
}

/// Whether one of `dirs` is an ancestor of `path`.
fn is_below(path: &[u8], dirs: &HashSet<Vec<u8>>) -> bool {
    (0..path.len()).any(|end| path[end] == b'/' && dirs.contains(&path[..end]))
}

struct Comparison {
    identity: Identity,
    old: Side,
    new: Side,
    found: BTreeMap<(Vec<u8>, Change), Difference>,
    /// The old paths of renamed entries. Any other name that an inode has lost was deleted.
    left: HashSet<Vec<u8>>,
    /// The new paths of renamed entries.
    arrived: HashSet<Vec<u8>>,
}

impl Comparison {
    fn add(&mut self, path: Vec<u8>, change: Change, old: Option<Attr>, new: Option<Attr>) {
        let difference = Difference {
            path: path.clone(),
            change,
            from: None,
            old,
            new,
        };
        self.found.insert((path, change), difference);
    }

    fn add_renamed(&mut self, from: Vec<u8>, path: Vec<u8>, old: Attr, new: Attr) {
        self.left.insert(from.clone());
        self.arrived.insert(path.clone());
        let key = (path.clone(), Change::Renamed);
        let difference = Difference {
            path,
            change: Change::Renamed,
            from: Some(from),
            old: Some(old),
            new: Some(new),
        };
        self.found.insert(key, difference);
    }

    async fn run(
        mut self,
        inodes: BTreeSet<InodeId>,
        names: &BTreeSet<Name>,
    ) -> Result<Vec<Difference>> {
        let dirs: BTreeSet<InodeId> = names.iter().map(|(dir, _)| *dir).collect();
        let old_dirs = self.old.paths(dirs.iter().copied().collect()).await?;
        let new_dirs = self.new.paths(dirs.into_iter().collect()).await?;
        let mut was = self.old.look_up(names, &old_dirs).await?;
        let mut is = self.new.look_up(names, &new_dirs).await?;
        // Most touched names still refer to the same inode.
        for name in names {
            if let (Some(old), Some(new)) = (was.get(name), is.get(name))
                && old.inode == new.inode
            {
                was.remove(name);
                is.remove(name);
            }
        }
        let mut lost = Lost::new();
        let mut tops = Vec::new();
        for ((dir, name), attr) in was {
            let Some(above) = old_dirs.get(&dir) else {
                continue;
            };
            let path = byte_path::join(above, &name);
            if new_dirs.contains_key(&dir) {
                tops.push((path.clone(), attr.clone()));
            }
            lost.entry(attr.inode).or_default().push_back((path, attr));
        }
        let mut created = Vec::new();
        for ((dir, name), attr) in is {
            let Some(above) = new_dirs.get(&dir) else {
                continue;
            };
            self.handle_new(byte_path::join(above, &name), attr, &mut lost, &mut created);
        }
        while let Some((path, dir)) = created.pop() {
            let mut inside = Vec::new();
            let listed = self.new.clone();
            listed
                .walk(dir, &path, |path, attr| {
                    let is_moved = lost.contains_key(&attr.inode) || self.arrived.contains(path);
                    inside.push((path.to_vec(), attr.clone()));
                    !is_moved
                })
                .await?;
            let mut walked = Vec::new();
            for (path, attr) in inside {
                // Directories in it were walked already.
                self.handle_new(path, attr, &mut lost, &mut walked);
            }
        }
        for (path, attr) in tops {
            self.handle_gone(path, attr).await?;
        }
        self.compare(inodes.into_iter().collect()).await?;
        if self.identity == Identity::Path {
            self.join_replaced();
            self.leave_out_copies().await?;
        }
        Ok(self.found.into_values().collect())
    }

    /// Reports an entry that was replaced by another of its kind as modified.
    fn join_replaced(&mut self) {
        let created = self
            .found
            .keys()
            .filter(|(_, change)| *change == Change::Created);
        let paths: Vec<Vec<u8>> = created.map(|(path, _)| path.clone()).collect();
        for path in paths {
            // Below a renamed directory, an old and a new path that are equal name different places.
            if is_below(&path, &self.left) || is_below(&path, &self.arrived) {
                continue;
            }
            let [is, was] = [Change::Created, Change::Deleted].map(|change| (path.clone(), change));
            let new = self.found.get(&is).and_then(|found| found.new.clone());
            let old = self.found.get(&was).and_then(|found| found.old.clone());
            if let (Some(new), Some(old)) = (new, old)
                && new.kind == old.kind
            {
                self.found.remove(&is);
                self.found.remove(&was);
                // A directory's entries are reported separately.
                if new.kind != FileKind::Directory || is_modified(&old, &new) {
                    self.add(path, Change::Modified, Some(old), Some(new));
                }
            }
        }
    }

    /// Drops the entries that were replaced by an identical copy, as a restore from a snapshot does.
    async fn leave_out_copies(&mut self) -> Result<()> {
        let replaced = self.found.iter().filter_map(|(key, found)| {
            let (old, new) = (found.old.as_ref()?, found.new.as_ref()?);
            let is_replaced = key.1 == Change::Modified && old.inode != new.inode;
            is_replaced.then(|| (key.clone(), old.clone(), new.clone()))
        });
        let replaced: Vec<_> = replaced.collect();
        let same = each(replaced, |(key, old, new)| {
            let was = self.old.client.clone();
            let is = self.new.client.clone();
            async move {
                let is_copy = is_copy((&was, &old), (&is, &new)).await?;
                Ok(is_copy.then_some(key))
            }
        });
        for key in same.await?.into_iter().flatten() {
            self.found.remove(&key);
        }
        Ok(())
    }

    /// Handles a name with a new inode: a rename if that inode has lost another name, and otherwise a creation.
    fn handle_new(
        &mut self,
        path: Vec<u8>,
        attr: Attr,
        lost: &mut Lost,
        created: &mut Vec<(Vec<u8>, InodeId)>,
    ) {
        // The walk of a created directory visits its touched names again.
        if self.arrived.contains(&path) {
            return;
        }
        if let Some((from, old)) = take_lost(lost, attr.inode) {
            self.add_renamed(from, path, old, attr);
            return;
        }
        if attr.kind == FileKind::Directory {
            created.push((path.clone(), attr.inode));
        }
        self.add(path, Change::Created, None, Some(attr));
    }

    /// Reports a lost name and the entries below it as deleted, except for those that were renamed.
    async fn handle_gone(&mut self, path: Vec<u8>, attr: Attr) -> Result<()> {
        if self.left.contains(&path) {
            return Ok(());
        }
        let mut gone = Vec::new();
        if attr.kind == FileKind::Directory {
            let left = &self.left;
            let enter = |path: &[u8], attr: &Attr| {
                let is_gone = !left.contains(path);
                if is_gone {
                    gone.push((path.to_vec(), attr.clone()));
                }
                is_gone
            };
            self.old.walk(attr.inode, &path, enter).await?;
        }
        gone.push((path, attr));
        for (path, attr) in gone {
            self.add(path, Change::Deleted, Some(attr), None);
        }
        Ok(())
    }

    /// Reports the modified inodes among those that both states have.
    async fn compare(&mut self, inodes: Vec<InodeId>) -> Result<()> {
        let was = self.old.stat(&inodes).await?;
        let there: Vec<InodeId> = was.keys().copied().collect();
        let is = self.new.stat(&there).await?;
        let both = was.into_values().filter_map(|old| {
            let new = is.get(&old.inode)?.clone();
            Some((old, new))
        });
        let (mut modified, others): (Vec<_>, Vec<_>) =
            both.partition(|(old, new)| is_modified(old, new));
        let unsure: Vec<_> = others
            .into_iter()
            .filter(|(old, new)| new.has_xattrs && old.ctime != new.ctime)
            .collect();
        let with_others = each(unsure, |(old, new)| {
            let was = self.old.client.clone();
            let is = self.new.client.clone();
            async move {
                let differ = has_other_xattrs((&was, &old), (&is, &new)).await?;
                Ok(differ.then_some((old, new)))
            }
        });
        modified.extend(with_others.await?.into_iter().flatten());
        let paths = self
            .new
            .paths(modified.iter().map(|(old, _)| old.inode).collect());
        let first_names = paths.await?.into_iter();
        let mut paths: HashMap<_, _> = first_names
            .map(|(inode, path)| (inode, vec![path]))
            .collect();
        let wants_all = self.identity == Identity::Inode;
        // The metaserver returns the path of a file's first name, which may be outside the directory.
        let unfound = modified.iter().filter(|(_, new)| {
            new.kind != FileKind::Directory
                && new.links > 1
                && (wants_all || !paths.contains_key(&new.inode))
        });
        let unfound: HashSet<InodeId> = unfound.map(|(_, new)| new.inode).collect();
        if !unfound.is_empty() {
            let enter = |path: &[u8], attr: &Attr| {
                if unfound.contains(&attr.inode) && (wants_all || !paths.contains_key(&attr.inode))
                {
                    paths.entry(attr.inode).or_default().push(path.to_vec());
                }
                true
            };
            self.new.walk(self.new.dir, b"", enter).await?;
        }
        for (old, new) in modified {
            // An inode that has left the directory is reported as deleted instead.
            for path in paths.remove(&old.inode).unwrap_or_default() {
                self.add(path, Change::Modified, Some(old.clone()), Some(new.clone()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
