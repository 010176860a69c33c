//! Plans a replay from the inodes and names that were touched between two snapshots.
//!
//! No map of inodes is stored. The path of a source inode in the base leads to its counterpart in the target's base.

use super::arrivals::Arrivals;
use super::{Base, Entry, check_exists, side, temporary_name};
use crate::client::Client;
use crate::client::namespace::{not_found, shown};
use crate::meta::expect_reply;
use crate::snapshots::side::{Name, Paths, Side, each, has_other_xattrs, is_modified};
use quarry_common::byte_path;
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::limits::PATH_LEN_MAX;
use quarry_common::wire::meta::{Attr, FileKind, Read, ReadReply, Snapshot};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// A touched inode that both snapshots of the source have, and the target's inode for it.
pub(super) struct Counterpart {
    pub old: Attr,
    pub new: Attr,
    /// The inode's path in the new snapshot.
    pub path: Vec<u8>,
    /// The target's inode as of the base.
    pub target: Attr,
    /// The name from which it can be moved.
    pub place: Name,
    pub is_modified: bool,
}

impl Counterpart {
    /// Whether the target's inode can stand for all new names. It cannot be modified if the two have different names,
    /// because a hard link leads out of the tree or was split between shards. A remote entry cannot get a second name.
    fn is_usable(&self) -> bool {
        let is_remote = self.target.inode.shard() != self.place.0.shard();
        self.new.kind == FileKind::Directory
            || (self.target.links == self.old.links || !self.is_modified)
                && (self.has_one_name() || !is_remote)
    }

    pub fn has_moved(&self) -> bool {
        self.old.parent != self.new.parent
    }

    /// Whether some user may have access to the old state or the new one, but not to both.
    pub fn may_lose_access(&self) -> bool {
        let access = |attr: &Attr| (attr.mode, attr.uid, attr.gid, attr.has_acl);
        self.is_modified
            && (self.has_moved() || self.old.has_xattrs || access(&self.old) != access(&self.new))
    }

    pub fn has_one_name(&self) -> bool {
        [self.old.links, self.new.links, self.target.links] == [1; 3]
    }
}

/// A name of the target that is removed, unless its inode has moved by then.
#[derive(Clone)]
pub(super) struct Surplus {
    pub parent: InodeId,
    pub name: Vec<u8>,
    pub inode: InodeId,
    pub kind: FileKind,
    /// The name that it gets first, if another inode needs this one.
    pub aside: Option<Vec<u8>>,
}

/// The changes in the directories that both snapshots have. New directories are listed during the replay.
#[derive(Default)]
pub(super) struct Plan {
    /// By the source's inode.
    pub counterparts: HashMap<InodeId, Counterpart>,
    /// By depth.
    pub directories: BTreeMap<usize, Vec<Entry>>,
    pub files: Vec<Entry>,
    pub surplus: Vec<Surplus>,
    pub arrivals: Option<Arrivals>,
}

/// The base and the next snapshot of the source, and the base of the target.
#[derive(Clone)]
pub(super) struct Sides {
    pub old: Side,
    pub new: Side,
    pub target: Side,
}

impl Plan {
    pub async fn new(
        source: &Client,
        base: &Base,
        next: &Snapshot,
        target: &Client,
    ) -> Result<Plan> {
        let sides = Sides {
            old: side(source, &base.source),
            new: side(source, next),
            target: side(target, &base.target),
        };
        let mut both = [&base.source, next];
        both.sort_by_key(|snapshot| snapshot.at);
        let (mut inodes, mut names) = source.all_touched(both[0], Some(both[1])).await?;
        inodes.extend(names.iter().map(|(dir, _)| *dir));
        let mut plan = Plan {
            counterparts: Box::pin(sides.counterparts(inodes.iter().copied().collect())).await?,
            arrivals: Some(Arrivals::new(sides.clone(), inodes)),
            ..Plan::default()
        };

        // An unusable file is copied anew under all of its names.
        let unusable: HashMap<_, _> = plan
            .counterparts
            .extract_if(|_, file| !file.is_usable())
            .collect();
        let linked = unusable
            .values()
            .filter(|file| file.new.links > 1)
            .map(|file| file.new.inode)
            .collect();
        let mut paths: Vec<_> = all_paths(&sides.new, linked)
            .await?
            .into_iter()
            .map(|(_, path)| path)
            .collect();
        paths.extend(unusable.into_values().map(|file| file.path));
        let renewed = each(paths, |path| resolve(sides.new.clone(), path)).await?;
        let renewed: BTreeSet<Name> = renewed.into_iter().map(|(name, _)| name).collect();
        let dirs = renewed.iter().map(|(dir, _)| *dir).collect();
        plan.counterparts
            .extend(Box::pin(sides.counterparts(dirs)).await?);
        names.extend(renewed.iter().cloned());

        let dirs: Paths = plan
            .counterparts
            .keys()
            .map(|inode| (*inode, Vec::new()))
            .collect();
        let (mut was, mut is) = tokio::try_join!(
            sides.old.look_up(&names, &dirs),
            sides.new.look_up(&names, &dirs)
        )?;
        for name in names.difference(&renewed) {
            if was.get(name).map(|old| old.inode) == is.get(name).map(|new| new.inode) {
                was.remove(name);
                is.remove(name);
            }
        }
        let lost = each(Vec::from_iter(was), |(name, old)| {
            let client = sides.target.client.clone();
            let parent = plan.counterparts[&name.0].target.inode;
            async move {
                Ok((
                    client.lookup(parent, &name.1).await?,
                    parent,
                    name,
                    old.inode,
                ))
            }
        });
        let mut replaced = HashMap::new();
        for (there, parent, name, old) in lost.await? {
            let successor = is.get(&name);
            let kept = plan.counterparts.get_mut(&old);
            let is_file = |attr: &Attr| attr.kind != FileKind::Directory;
            if successor.is_some_and(is_file) && is_file(&there) && kept.is_none() {
                replaced.insert(name, there.inode);
                continue;
            }
            let aside = successor.map(|_| temporary_name("old", base.source.at, old, &name.1));
            if let (Some(kept), Some(aside)) = (kept, &aside) {
                kept.place = (parent, aside.clone());
            }
            plan.surplus.push(Surplus {
                parent,
                name: name.1,
                inode: there.inode,
                kind: there.kind,
                aside,
            });
        }
        for (name, attr) in is {
            let replaces = replaced.remove(&name);
            plan.add(name, attr, replaces);
        }
        tokio::try_join!(check_exists(&sides.old), check_exists(&sides.new))?;
        Ok(plan)
    }

    /// Adds a name to a directory that has a counterpart.
    pub fn add(&mut self, (dir, name): Name, attr: Attr, replaces: Option<InodeId>) {
        let dir = &self.counterparts[&dir];
        let path = byte_path::join(&dir.path, &name);
        let list = match attr.kind {
            FileKind::Directory => self
                .directories
                .entry(path.split(|byte| *byte == b'/').count())
                .or_default(),
            _ => &mut self.files,
        };
        list.push(Entry {
            parent: dir.target.inode,
            name,
            path,
            attr,
            content: None,
            may_exist: true,
            replaces,
        });
    }
}

impl Sides {
    async fn counterparts(&self, inodes: Vec<InodeId>) -> Result<HashMap<InodeId, Counterpart>> {
        let (mut was, mut is) = tokio::try_join!(self.old.stat(&inodes), self.new.stat(&inodes))?;
        was.retain(|inode, _| is.contains_key(inode));
        is.retain(|inode, _| was.contains_key(inode));
        let (mut from, mut to) =
            tokio::try_join!(any_paths(&self.old, &was), any_paths(&self.new, &is))?;
        let both = was.into_iter().filter_map(|(inode, old)| {
            Some((
                old,
                is.remove(&inode)?,
                from.remove(&inode)?,
                to.remove(&inode)?,
            ))
        });
        let found = each(both.collect(), |(old, new, from, to)| {
            self.clone().counterpart(old, new, from, to)
        });
        Ok(found
            .await?
            .into_iter()
            .map(|one| (one.new.inode, one))
            .collect())
    }

    async fn counterpart(
        self,
        old: Attr,
        new: Attr,
        from: Vec<u8>,
        path: Vec<u8>,
    ) -> Result<Counterpart> {
        let (place, target) = resolve(self.target, from).await?;
        // The replay itself changes the times of directories.
        let is_modified = new.kind == FileKind::Directory
            || is_modified(&old, &new)
            || has_other_xattrs((&self.old.client, &old), (&self.new.client, &new)).await?;
        Ok(Counterpart {
            old,
            new,
            path,
            target,
            place,
            is_modified,
        })
    }
}

/// One path for each inode that has a name in the tree.
async fn any_paths(side: &Side, inodes: &HashMap<InodeId, Attr>) -> Result<Paths> {
    let mut paths = side.paths(inodes.keys().copied().collect()).await?;
    // The metaserver follows the primary name, which may be outside.
    let is_missing = |attr: &&Attr| {
        attr.kind != FileKind::Directory && attr.links > 1 && !paths.contains_key(&attr.inode)
    };
    let missing = inodes
        .values()
        .filter(is_missing)
        .map(|attr| attr.inode)
        .collect();
    paths.extend(all_paths(side, missing).await?);
    Ok(paths)
}

/// All paths of some files. This lists the whole tree.
async fn all_paths(side: &Side, files: HashSet<InodeId>) -> Result<Vec<(InodeId, Vec<u8>)>> {
    let mut found = Vec::new();
    if !files.is_empty() {
        let visit = |path: &[u8], attr: &Attr| {
            found.extend(files.get(&attr.inode).map(|inode| (*inode, path.to_vec())));
            true
        };
        side.walk(side.dir, b"", visit).await?;
    }
    Ok(found)
}

/// Resolves a path of any length below the top of a tree.
pub(super) async fn resolve(side: Side, path: Vec<u8>) -> Result<(Name, Attr)> {
    let mut base = side.dir;
    let mut rest = &path[..];
    loop {
        let cut = rest
            .get(..PATH_LEN_MAX)
            .and_then(|start| start.iter().rposition(|byte| *byte == b'/'));
        let read = Read::Resolve {
            view: side.client.view(),
            base,
            path: rest[..cut.unwrap_or(rest.len())].to_vec(),
            follow: false,
        };
        let reply = side
            .client
            .read(read)
            .await
            .map_err(|error| error.context(shown(&path)))?;
        let found = expect_reply!(reply, ReadReply::Resolved(found) => found, "a resolved path")?;
        let attr = found.attr.ok_or_else(|| not_found(&path))?;
        match cut {
            Some(cut) => (base, rest) = (attr.inode, &rest[cut + 1..]),
            None => return Ok(((found.parent.inode, found.name), attr)),
        }
    }
}
