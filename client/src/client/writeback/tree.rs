//! The names and inodes of one delegated tree, as they will be once its queued changes are committed. This module
//! performs no IO and reads no clock.
//!
//! A tree has one *top* if its delegation began with a new directory, and otherwise one for each adopted directory.
//! The subdirectories that an adopted directory already had are only names, unless they are adopted too.

use super::queue::{Position, payload_len};
use crate::client::namespace::escape::escaped;
use quarry_common::acl::DEFAULT;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, Version};
use quarry_common::limits::DIRECTORY_DEPTH_MAX;
use quarry_common::predict::{Inode, New, check_name};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::delegation::DELEGATED_DEPTH_MAX;
use quarry_common::wire::meta::{Attr, Caller, DirEntry, FileKind, NewMode, Op, RenameMode};
use std::collections::{BTreeMap, HashMap};

/// The metaserver decides about names that lie deeper in a tree than this.
const DEPTH_MAX: usize = 256;

const _: () = assert!(DELEGATED_DEPTH_MAX + DEPTH_MAX < DIRECTORY_DEPTH_MAX);

/// The estimated memory of a node and its name, without the name's bytes.
const NODE_LEN: u64 = 512;

const SEARCH: u16 = 1;
const WRITE: u16 = 2;
const STICKY: u16 = 0o1000;

/// A directory and a name in it.
type Place<'a> = (InodeId, &'a [u8]);

/// An inode of the tree.
#[derive(Debug)]
pub struct Node {
    /// The predicted inode. Unless `is_local` is set, only its type and link count are current.
    pub inode: Inode,
    /// All changes to the inode go through the queue. Otherwise it was handed over to the ordinary paths, and the tree
    /// has only its names.
    pub is_local: bool,
    /// The inode is older than the delegation: an adopted directory, or a file that was in one.
    pub is_adopted: bool,
    /// The directory is not below another one of the tree, as far as the tree is concerned.
    pub is_top: bool,
    /// The file is still open from its creation.
    pub is_open: bool,
    /// The last entry of the queue that changes the inode.
    pub last: Position,
    /// The last entry that creates the inode or writes to it.
    pub last_write: Position,
    /// The entries of a directory.
    pub entries: BTreeMap<Vec<u8>, InodeId>,
    /// The target of a symbolic link.
    pub target: Vec<u8>,
}

impl Node {
    fn new(inode: Inode) -> Node {
        Node {
            inode,
            is_local: true,
            is_adopted: false,
            is_top: false,
            is_open: false,
            last: Position::default(),
            last_write: Position::default(),
            entries: BTreeMap::new(),
            target: Vec::new(),
        }
    }

    /// Whether this is a directory.
    pub fn is_directory(&self) -> bool {
        self.inode.attr.kind == FileKind::Directory
    }
}

/// The inodes that an operation has changed.
#[derive(Debug)]
pub struct Effect {
    /// The inode that it is about.
    pub subject: InodeId,
    /// The directories whose entries changed, and a replaced inode.
    pub others: Vec<InodeId>,
}

/// The caller and the time of a change, and the id for an inode that it creates.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// The user whose permissions apply.
    pub caller: &'a Caller,
    /// The time that stands for "now".
    pub time: Nanos,
    /// The next unused id.
    pub new_inode: InodeId,
}

/// A delegated tree. A node stays after its last name is removed, so the tree only grows.
#[derive(Debug, Default)]
pub struct Tree {
    nodes: HashMap<InodeId, Node>,
    /// The longest default ACL so far. A new inode may inherit it twice.
    acl_len: u64,
    memory: u64,
}

impl Tree {
    /// Adds a top. With `entries`, it is an adopted directory.
    pub fn add_top(&mut self, mut top: Inode, entries: Option<Vec<DirEntry>>) {
        // Like those of the other nodes, the versions match no state of the metaserver.
        (top.attr.data_version, top.attr.modified_at) = (Version::default(), Version::default());
        let acl = top.get_xattr(&Caller::ordinary(Default::default()), DEFAULT);
        self.acl_len = self.acl_len.max(acl.map_or(0, |acl| acl.len() as u64));
        let mut node = Node::new(top);
        (node.is_top, node.is_adopted) = (true, entries.is_some());
        self.memory += NODE_LEN + 2 * self.acl_len;
        for DirEntry {
            name, inode, kind, ..
        } in entries.unwrap_or_default()
        {
            self.memory += NODE_LEN + name.len() as u64;
            node.entries.insert(name, inode);
            if kind != FileKind::Directory {
                let attr = Attr {
                    inode,
                    kind,
                    links: 1,
                    ..Attr::default()
                };
                let mut file = Node::new(Inode::existing(attr, Vec::new()));
                (file.is_local, file.is_adopted) = (false, true);
                self.nodes.insert(inode, file);
            }
        }
        self.nodes.insert(node.inode.attr.inode, node);
    }

    /// An upper estimate of the tree's memory, in bytes.
    pub fn memory(&self) -> u64 {
        self.memory
    }

    /// The node of an inode, if it is in the tree.
    pub fn get(&self, inode: InodeId) -> Option<&Node> {
        self.nodes.get(&inode)
    }

    /// The node of an inode that is in the tree.
    pub fn node(&self, inode: InodeId) -> &Node {
        self.get(inode).expect("the inode is in the tree")
    }

    /// The node of an inode that is in the tree, mutably.
    pub fn node_mut(&mut self, inode: InodeId) -> &mut Node {
        let node = self.nodes.get_mut(&inode);
        node.expect("the inode is in the tree")
    }

    /// The inodes whose nodes satisfy `is_wanted`.
    pub fn inodes(&self, is_wanted: impl Fn(&Node) -> bool) -> Vec<InodeId> {
        let wanted = self.nodes.iter().filter(|(_, node)| is_wanted(node));
        wanted.map(|(inode, _)| *inode).collect()
    }

    /// The paths below each top of the inodes that entries from `first` on change. Each is empty or begins with a slash.
    pub fn paths_changed_from(&self, first: Position) -> BTreeMap<InodeId, Vec<Vec<u8>>> {
        let tops = self.inodes(|node| node.is_top).into_iter();
        let mut rest: Vec<_> = tops.map(|top| (top, top, Vec::new())).collect();
        let mut paths = BTreeMap::<_, Vec<_>>::new();
        while let Some((top, inode, path)) = rest.pop() {
            let node = self.node(inode);
            for (name, child) in node.entries.iter().rev() {
                let is_wanted =
                    |node: &Node| !node.is_top && (node.is_directory() || node.last >= first);
                if self.get(*child).is_some_and(is_wanted) {
                    rest.push((top, *child, [&path[..], b"/", name].concat()));
                }
            }
            if node.last >= first {
                paths.entry(top).or_default().push(path);
            }
        }
        paths
    }

    /// The type of an inode that has a name in the tree.
    pub fn kind(&self, inode: InodeId) -> FileKind {
        self.get(inode)
            .map_or(FileKind::Directory, |node| node.inode.attr.kind)
    }

    /// Whether an inode is a directory that was not created in the tree. Only the metaserver can move it.
    fn is_fixed(&self, inode: InodeId) -> bool {
        self.get(inode).is_none_or(|node| node.is_top)
    }

    fn find(&self, caller: &Caller, (parent, name): Place<'_>) -> Result<Option<InodeId>> {
        check_name(name)?;
        let dir = self.node(parent);
        if !dir.is_directory() {
            let text = format!("inode {parent}: not a directory");
            return Err(Error::new(Code::NotDirectory, text));
        }
        dir.inode.check(caller, SEARCH)?;
        Ok(dir.entries.get(name).copied())
    }

    /// Looks up a name in a directory of the tree.
    ///
    /// # Errors
    /// `NotFound`, `NameTooLong`, `AccessDenied`.
    pub fn lookup(&self, caller: &Caller, place: Place<'_>) -> Result<InodeId> {
        let missing = || refusal(Code::NotFound, place, "no such file or directory");
        self.find(caller, place)?.ok_or_else(missing)
    }

    /// A directory and those above it, up to a top or to [`DEPTH_MAX`].
    fn ancestors(&self, dir: InodeId) -> impl Iterator<Item = InodeId> {
        let parent =
            |dir: &InodeId| (!self.is_fixed(*dir)).then(|| self.node(*dir).inode.attr.parent);
        std::iter::successors(Some(dir), parent).take(DEPTH_MAX)
    }

    /// Whether a directory is in the tree, and near enough to a top to take a new name.
    fn is_shallow(&self, dir: InodeId) -> bool {
        self.ancestors(dir).any(|dir| self.is_fixed(dir))
    }

    /// Whether a name can be added: it is unused, and not too deep.
    fn is_free(&self, caller: &Caller, place: Place<'_>) -> Result<bool> {
        Ok(self.find(caller, place)?.is_none() && self.is_shallow(place.0))
    }

    /// Checks that the caller may take a name from `victim`. Returns false if that depends on something that the tree does
    /// not know.
    fn check_remove(&self, caller: &Caller, parent: InodeId, victim: InodeId) -> Result<bool> {
        let (dir, Some(victim)) = (&self.node(parent).inode, self.get(victim)) else {
            return Ok(false);
        };
        if dir.attr.mode & STICKY != 0 && !victim.is_local && !caller.superuser {
            return Ok(false);
        }
        dir.check_remove(caller, &victim.inode).map(|()| true)
    }

    fn insert(&mut self, (parent, name): Place<'_>, inode: InodeId, time: Nanos) {
        let kind = self.node(inode).inode.attr.kind;
        let dir = self.node_mut(parent);
        dir.entries.insert(name.to_vec(), inode);
        dir.inode.entry_added(kind, time);
    }

    fn detach(&mut self, (parent, name): Place<'_>, inode: InodeId, time: Nanos) {
        let kind = self.node(inode).inode.attr.kind;
        let dir = self.node_mut(parent);
        dir.entries.remove(name);
        dir.inode.entry_removed(kind, time);
    }

    fn unlink(&mut self, place: Place<'_>, inode: InodeId, time: Nanos) {
        self.detach(place, inode, time);
        let node = self.node_mut(inode);
        node.inode.unlinked(time);
        // The metaserver decides how long an inode without a name lives.
        node.is_local &= node.inode.attr.links > 0;
    }

    /// Applies an operation whose inodes are all in the tree. Returns `None`, and changes nothing, if only the
    /// metaserver can decide.
    ///
    /// # Errors
    /// The error that the metaserver would return. Nothing is changed.
    pub fn apply(&mut self, op: &Op, change: Change<'_>) -> Result<Option<Effect>> {
        let Change { caller, time, .. } = change;
        let only = |subject: &InodeId| {
            let subject = *subject;
            let others = Vec::new();
            Some(Effect { subject, others })
        };
        let effect = match op {
            Op::Create {
                parent, name, mode, ..
            } => self.make((*parent, name), New::File, *mode, change)?,
            Op::Mkdir { parent, name, mode } => {
                self.make((*parent, name), New::Directory, *mode, change)?
            }
            Op::MakeNode {
                parent,
                name,
                mode,
                kind,
            } => self.make((*parent, name), New::Node(*kind), *mode, change)?,
            Op::Symlink {
                parent,
                name,
                target,
                mtime: None,
            } => self.make((*parent, name), New::Symlink(target), 0o777.into(), change)?,
            Op::Link {
                inode,
                parent,
                name,
            } => self.link(*inode, (*parent, name), change)?,
            Op::Unlink { parent, name } => self.remove((*parent, name), false, change)?,
            Op::Rmdir { parent, name } => self.remove((*parent, name), true, change)?,
            Op::Rename {
                from,
                from_name,
                to,
                to_name,
                mode,
            } => self.rename((*from, from_name), (*to, to_name), *mode, change)?,
            // The kernel may have cached names that depend on the permissions of an adopted directory.
            Op::SetAttr { inode, set }
                if self.node(*inode).is_adopted && !set.changes_only_times() =>
            {
                None
            }
            Op::SetXattr { inode, .. } | Op::RemoveXattr { inode, .. }
                if self.node(*inode).is_adopted =>
            {
                None
            }
            Op::SetAttr { inode, set } if set.size.is_none() => {
                (self.node_mut(*inode).inode).set_attr(caller, set, false, time)?;
                only(inode)
            }
            Op::SetXattr {
                inode,
                name,
                value,
                mode,
            } => {
                (self.node_mut(*inode).inode).set_xattr(caller, name, value, *mode, time)?;
                if name == DEFAULT {
                    self.acl_len = self.acl_len.max(value.len() as u64);
                }
                only(inode)
            }
            Op::RemoveXattr { inode, name } => {
                (self.node_mut(*inode).inode).remove_xattr(caller, name, time)?;
                only(inode)
            }
            _ => None,
        };
        if effect.is_some() {
            self.memory += payload_len(op);
        }
        Ok(effect)
    }

    fn make(
        &mut self,
        place: Place<'_>,
        new: New<'_>,
        mode: NewMode,
        change: Change<'_>,
    ) -> Result<Option<Effect>> {
        let Change { caller, time, .. } = change;
        let subject = change.new_inode;
        if !self.is_free(caller, place)? {
            return Ok(None);
        }
        let dir = &self.node(place.0).inode;
        let mut node = Node::new(dir.child(caller, subject, new, mode, time)?);
        if let New::Symlink(target) = new {
            node.target = target.to_vec();
        }
        self.nodes.insert(subject, node);
        self.memory += NODE_LEN + 2 * self.acl_len;
        self.insert(place, subject, time);
        let others = vec![place.0];
        Ok(Some(Effect { subject, others }))
    }

    fn link(
        &mut self,
        subject: InodeId,
        place: Place<'_>,
        Change { caller, time, .. }: Change<'_>,
    ) -> Result<Option<Effect>> {
        if !self.is_free(caller, place)? || self.node(subject).is_adopted {
            return Ok(None);
        }
        self.node(place.0).inode.check_add(caller)?;
        // Only the metaserver knows whether hard links are protected.
        if !caller.superuser && caller.uid != self.node(subject).inode.attr.uid {
            return Ok(None);
        }
        self.node_mut(subject).inode.linked(time)?;
        self.memory += NODE_LEN;
        self.insert(place, subject, time);
        let others = vec![place.0];
        Ok(Some(Effect { subject, others }))
    }

    /// Checks that `victim` is of the expected type, and empty.
    fn check_victim(&self, place: Place<'_>, victim: InodeId, is_directory: bool) -> Result<()> {
        let node = self.node(victim);
        let (code, reason) = match (node.is_directory(), is_directory) {
            (true, false) => (Code::IsDirectory, "is a directory"),
            (false, true) => (Code::NotDirectory, "not a directory"),
            _ if !node.entries.is_empty() => (Code::NotEmpty, "the directory is not empty"),
            _ => return Ok(()),
        };
        Err(refusal(code, place, reason))
    }

    fn remove(
        &mut self,
        place: Place<'_>,
        is_directory: bool,
        Change { caller, time, .. }: Change<'_>,
    ) -> Result<Option<Effect>> {
        let subject = self.lookup(caller, place)?;
        if !self.check_remove(caller, place.0, subject)? {
            return Ok(None);
        }
        self.check_victim(place, subject, is_directory)?;
        self.unlink(place, subject, time);
        let others = vec![place.0];
        Ok(Some(Effect { subject, others }))
    }

    fn rename(
        &mut self,
        from: Place<'_>,
        to: Place<'_>,
        mode: RenameMode,
        Change { caller, time, .. }: Change<'_>,
    ) -> Result<Option<Effect>> {
        let subject = self.lookup(caller, from)?;
        let replaced = self.find(caller, to)?;
        let is_usual = match mode {
            RenameMode::Replace => replaced != Some(subject),
            RenameMode::NoReplace => replaced.is_none(),
            RenameMode::Exchange => false,
        };
        if !is_usual
            || replaced
                .into_iter()
                .chain([subject])
                .any(|inode| self.is_fixed(inode))
            || !self.is_shallow(to.0)
            || self.ancestors(to.0).any(|dir| dir == subject)
            || !self.check_remove(caller, from.0, subject)?
        {
            return Ok(None);
        }
        let moved = self.node(subject);
        match replaced {
            Some(victim) if !self.check_remove(caller, to.0, victim)? => return Ok(None),
            Some(victim) => self.check_victim(to, victim, moved.is_directory())?,
            None => self.node(to.0).inode.check_add(caller)?,
        }
        if moved.is_directory() && from.0 != to.0 {
            // Its `..` changes.
            moved.inode.check(caller, WRITE)?;
        }
        if let Some(victim) = replaced {
            self.unlink(to, victim, time);
        }
        self.detach(from, subject, time);
        self.insert(to, subject, time);
        self.node_mut(subject).inode.moved(to.0, time);
        let others = [from.0, to.0].into_iter().chain(replaced).collect();
        Ok(Some(Effect { subject, others }))
    }
}

fn refusal(code: Code, (parent, name): Place<'_>, reason: &str) -> Error {
    let text = format!("'{}' in directory {parent}: {reason}", escaped(name));
    Error::new(code, text)
}
