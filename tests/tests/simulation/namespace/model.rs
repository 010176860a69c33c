//! The namespace as one sequential state, against which histories are checked.

use quarry_common::ids::InodeId;
use quarry_common::wire::meta::RenameMode;
use std::collections::{BTreeMap, BTreeSet};

/// Identifies a file or directory before its inode is known. It is stored as the permission bits, and is odd for a
/// directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tag(pub u16);

impl Tag {
    pub const ROOT: Tag = Tag(0o755);

    /// The tag of the `number`th new file or directory. `None` once the tags are used up.
    pub fn new(number: u16, is_directory: bool) -> Option<Tag> {
        Some(Tag(2 * number + u16::from(is_directory))).filter(|tag| *tag < Tag::ROOT)
    }

    pub fn is_directory(self) -> bool {
        self.0 % 2 == 1
    }

    /// The length of the file. Every other file needs a chunk.
    pub fn file_len(self) -> usize {
        match self.0 % 4 {
            0 => 1_000 + usize::from(self.0),
            _ => 1 + usize::from(self.0) / 2,
        }
    }
}

/// The tag of every inode whose attributes a client has seen.
pub type Tags = BTreeMap<InodeId, Tag>;

/// A name of one letter.
pub type Name = char;

/// The tag and the owner of everything below a directory, by relative path.
pub type Tree = BTreeMap<String, (Tag, u32)>;

/// A directory entry, which need not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    In(InodeId, Name),
    /// The names from `/` on. There is at least one.
    Path(Vec<Name>),
}

/// A part of an atomic change.
#[derive(Clone, Debug)]
pub enum Step {
    /// A new file replaces a file. A new directory needs a free name.
    Create(Place, Tag),
    Unlink(Place),
    Rmdir(Place),
    Rename(Place, Place, RenameMode),
    Undelete(InodeId, Place),
    SetOwner(InodeId, u32),
    DeleteSnapshot(InodeId, u16),
}

/// A client's request, with its result if it succeeded.
#[derive(Clone, Debug)]
pub enum Call {
    Change(Vec<Step>),
    /// Takes the snapshot with this number. The tree is what the snapshot showed later.
    Snapshot(InodeId, u16, Tree),
    Lookup(Place, Option<InodeId>),
    List(InodeId, Vec<(Name, InodeId)>),
    Owner(InodeId, u32),
    /// The whole tree and the numbers of all snapshots, read when no earlier call can take effect any more.
    Everything(Tree, BTreeSet<u16>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Model {
    entries: BTreeMap<(Tag, Name), Tag>,
    owners: BTreeMap<Tag, u32>,
    snapshots: BTreeSet<(Tag, u16)>,
}

impl Model {
    /// The state after a successful call, or `None` if the call cannot have had that result here.
    pub fn after(&self, call: &Call, tags: &Tags) -> Option<Model> {
        let mut next = self.clone();
        let is_possible = match call {
            Call::Change(steps) => steps.iter().all(|step| next.step(step, tags).is_some()),
            Call::Snapshot(dir, number, tree) => {
                next.snapshots.insert((tags[dir], *number));
                self.is_linked(tags[dir]) && self.tree(tags[dir]) == *tree
            }
            Call::Lookup(place, found) => {
                self.at(place, tags) == found.and_then(|inode| tags.get(&inode).copied())
            }
            Call::List(dir, listed) => {
                // An inode can be gone before any client sees its tag.
                let fits = |inode, tag| match tags.get(inode) {
                    Some(known) => *known == tag,
                    None => tags.values().all(|known| *known != tag),
                };
                let children: Vec<_> = self.children(tags[dir]).collect();
                let mut pairs = children.iter().zip(listed);
                children.len() == listed.len()
                    && pairs.all(|(child, (name, inode))| child.0 == *name && fits(inode, child.1))
            }
            Call::Owner(inode, owner) => self.owner(tags[inode]) == *owner,
            Call::Everything(tree, snapshots) => {
                let numbers = self.snapshots.iter().map(|(_, number)| *number);
                self.tree(Tag::ROOT) == *tree && numbers.collect::<BTreeSet<_>>() == *snapshots
            }
        };
        is_possible.then_some(next)
    }

    /// Whether a call can have been refused here because of the state of the namespace.
    pub fn may_refuse(&self, call: &Call, tags: &Tags) -> bool {
        match call {
            Call::Change(steps) => match steps.as_slice() {
                // The model does not know when an undelete period ends, or when an orphan is purged.
                [Step::Undelete(..)] => true,
                [Step::SetOwner(inode, _)] => !self.is_linked(tags[inode]),
                _ => self.after(call, tags).is_none(),
            },
            Call::Snapshot(inode, ..) | Call::List(inode, _) | Call::Owner(inode, _) => {
                !self.is_linked(tags[inode])
            }
            Call::Lookup(place, _) => self.at(place, tags).is_none(),
            Call::Everything(..) => false,
        }
    }

    fn step(&mut self, step: &Step, tags: &Tags) -> Option<()> {
        match step {
            Step::Create(place, tag) => {
                let key = self.key(place, tags)?;
                let old = self.entries.insert(key, *tag);
                require(old.is_none_or(|old| !old.is_directory() && !tag.is_directory()))
            }
            Step::Unlink(place) => {
                let key = self.key(place, tags)?;
                require(!self.entries.remove(&key)?.is_directory())
            }
            Step::Rmdir(place) => {
                let key = self.key(place, tags)?;
                let old = self.entries.remove(&key)?;
                require(old.is_directory() && self.may_remove(old))
            }
            Step::Rename(from, to, mode) => {
                let (from, to) = (self.key(from, tags)?, self.key(to, tags)?);
                self.rename(from, to, *mode)
            }
            Step::Undelete(inode, place) => {
                let key = self.key(place, tags)?;
                require(!self.is_linked(tags[inode]))?;
                require(self.entries.insert(key, tags[inode]).is_none())
            }
            Step::SetOwner(inode, owner) => {
                self.owners.insert(tags[inode], *owner);
                Some(())
            }
            Step::DeleteSnapshot(dir, number) => {
                require(self.snapshots.remove(&(tags[dir], *number)))
            }
        }
    }

    fn rename(&mut self, from: (Tag, Name), to: (Tag, Name), mode: RenameMode) -> Option<()> {
        let (moved, other) = (*self.entries.get(&from)?, self.entries.get(&to).copied());
        require(!self.is_within(to.0, moved))?;
        match (mode, other) {
            (RenameMode::NoReplace, Some(_)) | (RenameMode::Exchange, None) => return None,
            _ if from == to => return Some(()),
            (RenameMode::Exchange, Some(other)) => {
                require(!self.is_within(from.0, other))?;
                self.entries.insert(from, other);
            }
            (_, other) => {
                let fits = |other: Tag| other.is_directory() == moved.is_directory();
                require(other.is_none_or(|other| fits(other) && self.may_remove(other)))?;
                self.entries.remove(&from);
            }
        }
        self.entries.insert(to, moved);
        Some(())
    }

    /// The directory and the name of a place, if the directory exists.
    fn key(&self, place: &Place, tags: &Tags) -> Option<(Tag, Name)> {
        match place {
            Place::In(dir, name) => self.is_linked(tags[dir]).then_some((tags[dir], *name)),
            Place::Path(names) => {
                let (last, above) = names.split_last()?;
                let mut dir = Tag::ROOT;
                for name in above {
                    dir = *self.entries.get(&(dir, *name))?;
                }
                dir.is_directory().then_some((dir, *last))
            }
        }
    }

    fn at(&self, place: &Place, tags: &Tags) -> Option<Tag> {
        self.entries.get(&self.key(place, tags)?).copied()
    }

    fn children(&self, dir: Tag) -> impl Iterator<Item = (Name, Tag)> {
        let entries = self.entries.range((dir, char::MIN)..=(dir, char::MAX));
        entries.map(|((_, name), tag)| (*name, *tag))
    }

    fn parent(&self, tag: Tag) -> Option<Tag> {
        let entry = self.entries.iter().find(|(_, found)| **found == tag);
        entry.map(|((dir, _), _)| *dir)
    }

    fn is_linked(&self, tag: Tag) -> bool {
        tag == Tag::ROOT || self.parent(tag).is_some()
    }

    fn is_within(&self, dir: Tag, ancestor: Tag) -> bool {
        std::iter::successors(Some(dir), |tag| self.parent(*tag)).any(|tag| tag == ancestor)
    }

    fn may_remove(&self, tag: Tag) -> bool {
        self.children(tag).next().is_none() && self.snapshots.iter().all(|(dir, _)| *dir != tag)
    }

    fn owner(&self, tag: Tag) -> u32 {
        self.owners.get(&tag).copied().unwrap_or(0)
    }

    fn tree(&self, top: Tag) -> Tree {
        let (mut tree, mut left) = (Tree::new(), vec![(String::new(), top)]);
        while let Some((path, dir)) = left.pop() {
            for (name, tag) in self.children(dir) {
                let path = format!("{path}/{name}");
                tree.insert(path.clone(), (tag, self.owner(tag)));
                left.push((path, tag));
            }
        }
        tree
    }
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}
