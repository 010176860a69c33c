//! Reads whole trees, for the models that compare snapshots with copies.

use super::{World, root};
use quarry_common::ids::{FileOffset, InodeId};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, ExtentSource, FileKind, Read, ReadReply, Touched, View};
use std::collections::{BTreeMap, BTreeSet};

/// Everything that a reader can see of an inode.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Seen {
    pub attr: Attr,
    bytes: BTreeMap<u64, u8>,
    target: Vec<u8>,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// A tree by paths.
pub(crate) type Tree = BTreeMap<Vec<u8>, Seen>;

/// One shard or several.
pub(crate) trait Source {
    fn answer(&self, read: Read) -> ReadReply;
}

impl Source for World {
    fn answer(&self, read: Read) -> ReadReply {
        self.read(&root(), read).unwrap()
    }
}

pub(crate) fn read(world: &impl Source, read: Read) -> ReadReply {
    world.answer(read)
}

/// The number of random histories.
pub(crate) fn seeds(default: u64) -> u64 {
    let seeds = std::env::var("QUARRY_SEEDS").map_or(default, |seeds| seeds.parse().unwrap());
    assert!(seeds > 0, "QUARRY_SEEDS must be at least 1");
    seeds
}

fn observe(world: &impl Source, view: View, inode: InodeId) -> Seen {
    let inodes = vec![inode];
    let ReadReply::Attrs(mut attrs) = read(world, Read::Stat { view, inodes }) else {
        panic!("no attributes")
    };
    let mut attr = attrs.remove(0).unwrap();
    // Snapshots have no access times, and `stored` shrinks in the background after a truncation.
    (attr.atime, attr.stored) = (Nanos(0), 0);
    let mut bytes = BTreeMap::new();
    if attr.kind == FileKind::File {
        let (offset, len) = (FileOffset(0), u64::MAX);
        let of = Read::Extents {
            view,
            inode,
            offset,
            len,
        };
        let ReadReply::Extents(page) = read(world, of) else {
            panic!("no extents")
        };
        assert_eq!(page.size, attr.size);
        for extent in page.extents {
            let ExtentSource::Inline(inline) = extent.source else {
                panic!("no chunks here")
            };
            for (at, byte) in (extent.offset.0..).zip(inline) {
                // The reader ignores bytes beyond the end of the file.
                if at < page.size {
                    assert_eq!(bytes.insert(at, byte), None, "two extents at {at}");
                }
            }
        }
    }
    let target = match attr.kind {
        FileKind::Symlink => match read(world, Read::ReadLink { view, inode }) {
            ReadReply::Bytes(target) => target,
            other => panic!("{other:?}"),
        },
        _ => Vec::new(),
    };
    let ReadReply::Names(names) = read(world, Read::ListXattr { view, inode }) else {
        panic!("no names")
    };
    let mut xattrs = BTreeMap::new();
    for name in names {
        let of = Read::GetXattr {
            view,
            inode,
            name: name.clone(),
        };
        match read(world, of) {
            ReadReply::Bytes(value) => drop(xattrs.insert(name, value)),
            other => panic!("{other:?}"),
        }
    }
    Seen {
        attr,
        bytes,
        target,
        xattrs,
    }
}

/// Reads a directory and its whole tree, in small pages.
pub(crate) fn walk(world: &impl Source, view: View, dir: InodeId) -> Tree {
    let mut tree = Tree::new();
    let mut waiting = vec![(Vec::new(), dir)];
    while let Some((path, inode)) = waiting.pop() {
        let seen = observe(world, view, inode);
        let is_directory = seen.attr.kind == FileKind::Directory;
        tree.insert(path.clone(), seen);
        if !is_directory {
            continue;
        }
        let mut after = None;
        loop {
            let (limit, with_attrs) = (2, false);
            let of = Read::List {
                view,
                dir: inode,
                after: after.clone(),
                limit,
                with_attrs,
            };
            let ReadReply::Page(page) = read(world, of) else {
                panic!("no page")
            };
            for entry in &page.entries {
                let path = [&path[..], b"/", &entry.name].concat();
                waiting.push((path, entry.inode));
            }
            after = page.entries.last().map(|entry| entry.name.clone());
            if !page.more {
                break;
            }
        }
    }
    tree
}

/// Requires that `touched` names every inode and every name that differs between two trees.
pub(crate) fn assert_differences_are_named(
    before: &Tree,
    after: &Tree,
    touched: &BTreeSet<Touched>,
) {
    let by_inode = |tree: &Tree| -> BTreeMap<InodeId, Seen> {
        let all = tree.values().map(|seen| (seen.attr.inode, seen.clone()));
        all.collect()
    };
    let (was, is) = (by_inode(before), by_inode(after));
    for (inode, seen) in &was {
        let same = is.get(inode).is_none_or(|now| now == seen);
        assert!(
            same || touched.contains(&Touched::Inode(*inode)),
            "{inode} differs"
        );
    }
    let names = |tree: &Tree, other: &BTreeMap<InodeId, Seen>| {
        let mut names = BTreeMap::new();
        for (path, seen) in tree {
            let Some(slash) = path.iter().rposition(|byte| *byte == b'/') else {
                continue;
            };
            let parent = tree[&path[..slash]].attr.inode;
            if other.contains_key(&parent) {
                let name = path[slash + 1..].to_vec();
                names.insert((parent, name), seen.attr.inode);
            }
        }
        names
    };
    let (was, is) = (names(before, &is), names(after, &was));
    for (parent, name) in was.keys().chain(is.keys()) {
        let place = (*parent, name.clone());
        let same = was.get(&place) == is.get(&place);
        assert!(
            same || touched.contains(&Touched::Name(*parent, name.clone())),
            "{parent}/{name:?} differs"
        );
    }
}
