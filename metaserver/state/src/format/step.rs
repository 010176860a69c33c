//! The steps of a transaction across shards.
//!
//! A step describes one change completely. The same step goes to every shard that it [concerns](Step::shards), and each
//! runs its own halves of it.

use super::place::Place;
use super::records::InodeRecord;
use super::shard_set::ShardSet;
use quarry_common::ids::{Gid, InodeId, SessionId, ShardId, Uid, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::quota::{Quota, QuotaChange};
use quarry_common::wire::meta::{CallKey, FileKind, Op};
use serde::{Deserialize, Serialize};

/// One change of a transaction across shards.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Step {
    /// An operation that stays within one shard. It runs with all its checks.
    Local {
        /// The shard.
        shard: ShardId,
        /// The session that holds its unnamed file, or else that of the request.
        session: SessionId,
        /// The operation.
        op: Box<Op>,
        /// The reserved id of the inode that it creates.
        new_inode: Option<InodeId>,
    },
    /// Gives a shard the shadows that it needs for an inode below the last of these directories.
    Shadow {
        /// The shard.
        shard: ShardId,
        /// The directories, each the parent of the next. The first is `/`, or the shard has its parent already.
        ancestors: Vec<Ancestor>,
    },
    /// Creates a directory with a remote entry.
    Mkdir {
        /// The new directory's parent and name.
        at: Entry,
        /// The id that was reserved for the directory.
        inode: InodeId,
        /// The attributes that follow from its parent and its creator.
        attributes: Attributes,
    },
    /// Gives an unnamed file a remote entry.
    Name {
        /// The file's new parent and name.
        at: Entry,
        /// The file.
        inode: InodeId,
        /// The session that holds it.
        holder: SessionId,
        /// The attributes that publishing sets. A link sets none.
        attributes: Option<Attributes>,
        /// The inode that an earlier step has removed from this name.
        replaced: Option<InodeId>,
    },
    /// Removes a name of a file or of an empty directory.
    Remove {
        /// The name.
        at: Entry,
        /// The inode that it refers to.
        target: Target,
        /// The version at which the inode got the name.
        named_at: Version,
        /// For a directory from which entries can still be undeleted in any shard: how long it is kept at least.
        kept_until: Option<Nanos>,
        /// Whether the next step reuses the name, and records both changes in the audit log.
        is_replaced: bool,
    },
    /// Removes the remote entry of a tree that lies in one shard.
    RemoveTree {
        /// The name.
        at: Entry,
        /// The top of the tree.
        inode: InodeId,
        /// The version at which the directory got the name.
        named_at: Version,
        /// Whether the snapshots of directories in the tree are deleted too.
        snapshots: bool,
    },
    /// Moves a name to a free place.
    Rename {
        /// The old name.
        from: Entry,
        /// The new name.
        to: Entry,
        /// The inode that moves.
        target: Target,
        /// The inode that an earlier step has removed from the new name.
        replaced: Option<InodeId>,
    },
    /// Swaps the inodes of two names.
    Exchange {
        /// The first name, and its inode before the exchange.
        first: (Entry, Target),
        /// The second name, and its inode before the exchange.
        second: (Entry, Target),
    },
    /// Restores a removed name at a free place.
    Undelete {
        /// The removed name.
        from: Entry,
        /// The version of its removal.
        at: Version,
        /// The new name.
        to: Entry,
        /// The inode that is restored.
        target: Target,
    },
    /// Ends the undelete period of a removed name.
    Purge {
        /// The removed name.
        from: Entry,
        /// The version of its removal.
        at: Version,
        /// The inode that it referred to.
        inode: InodeId,
    },
    /// Changes a directory and all its shadows.
    Shadowed {
        /// The directory.
        dir: InodeId,
        /// The shards that shadow it.
        shadows: ShardSet,
        /// The change.
        change: DirectoryChange,
    },
    /// A change in one shard that a user transaction or a gateway call makes besides its operations.
    Update(Update),
    /// From feature level 4 on: removes a tree that spans shards, or takes it apart.
    Tree {
        /// The top of the tree, or the inode that leaves it.
        target: Target,
        /// The change.
        change: TreeChange,
    },
}

/// A step in the removal of a tree that spans shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TreeChange {
    /// Moves the top and its shadows to hidden directories.
    Hide {
        /// The name.
        at: Entry,
        /// The version at which the directory got the name.
        named_at: Version,
        /// Whether the snapshots of directories in the tree are deleted too.
        snapshots: bool,
        /// The tree's bytes in the shards that shadow it.
        bytes_elsewhere: u64,
    },
    /// Condemns a retired tree. `NotEmpty` while any shard has removed names in its top.
    Expire,
    /// Ends the undelete period of a removed name, and condemns a shadowed directory.
    Purge {
        /// The removed name.
        from: Entry,
        /// The version of its removal.
        at: Version,
    },
    /// Removes an entry of a condemned directory. A subdirectory becomes a removed tree itself.
    Detach(Entry),
    /// Deletes the shadows of a condemned directory that is empty.
    DropShadows,
}

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The directory.
    pub parent: InodeId,
    /// The name.
    pub name: Vec<u8>,
}

/// The inode whose name a step changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The inode.
    pub inode: InodeId,
    /// The inode's file type.
    pub kind: FileKind,
    /// The shards that shadow it.
    pub shadows: ShardSet,
}

/// The fields that a new shadow copies from its directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestor {
    /// The directory.
    pub dir: InodeId,
    /// The directory's parent and name. The parent of `/` is `/`.
    pub at: Entry,
    /// The directory's undelete period in seconds, if it sets one.
    pub undelete: Option<u32>,
    /// The directory's quota.
    pub quota: Quota,
}

/// The attributes that an inode gets together with its first name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// The permission bits.
    pub mode: u16,
    /// The owner.
    pub uid: Uid,
    /// The group.
    pub gid: Gid,
    /// The modification time, or `None` for the time of the commit.
    pub mtime: Option<Nanos>,
    /// Extended attributes and ACLs. Those without a value are removed.
    pub xattrs: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

/// A change of a directory that its shadows must follow, other than a change of its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DirectoryChange {
    /// Takes a snapshot with this name.
    TakeSnapshot(Vec<u8>),
    /// Deletes the snapshot with this version.
    DeleteSnapshot(Version),
    /// Runs the schedule with this number. It must take its snapshot, and delete all that the run drops.
    RunSchedule(Version, Run),
    /// Sets the undelete period in seconds, or inherits it.
    SetUndelete(Option<u32>),
    /// Deletes the shadows of a removed directory. `NotEmpty` while any shard has removed names in it.
    DropShadows,
    /// Changes the quota.
    SetQuota(QuotaChange),
}

impl Step {
    /// The shards that run a half of this step.
    pub fn shards(&self) -> ShardSet {
        let parent = Entry::shards;
        let owner = |inode: &InodeId| ShardSet::of(inode.shard());
        match self {
            Step::Local { shard, .. } => ShardSet::of(*shard),
            Step::Shadow { shard, ancestors } => {
                let owners = ancestors.iter().map(|ancestor| ancestor.dir.shard());
                owners.chain([*shard]).collect()
            }
            Step::Mkdir { at, inode, .. }
            | Step::Name { at, inode, .. }
            | Step::RemoveTree { at, inode, .. } => parent(at).union(owner(inode)),
            Step::Remove { at, target, .. } | Step::Undelete { to: at, target, .. } => {
                parent(at).union(target.shards())
            }
            Step::Rename {
                from, to, target, ..
            } => parent(from).union(parent(to)).union(target.shards()),
            Step::Exchange { first, second } => {
                let side = |(at, target): &(Entry, Target)| parent(at).union(target.shards());
                side(first).union(side(second))
            }
            Step::Purge { inode, .. } => owner(inode),
            Step::Shadowed { dir, shadows, .. } => shadows.union(owner(dir)),
            Step::Update(update) => ShardSet::of(update.shard()),
            Step::Tree { target, change } => match change {
                TreeChange::Hide { at, .. } | TreeChange::Detach(at) => {
                    parent(at).union(target.shards())
                }
                TreeChange::Expire | TreeChange::Purge { .. } | TreeChange::DropShadows => {
                    target.shards()
                }
            },
        }
    }

    /// The retired directory that this step takes off the list.
    pub fn dropped_directory(&self) -> Option<InodeId> {
        match self {
            Step::Shadowed {
                dir,
                change: DirectoryChange::DropShadows,
                ..
            } => Some(*dir),
            Step::Tree {
                target,
                change: TreeChange::Expire,
            } => Some(target.inode),
            _ => None,
        }
    }
}

impl Entry {
    pub(crate) fn new(parent: InodeId, name: &[u8]) -> Entry {
        let name = name.to_vec();
        Entry { parent, name }
    }

    pub(crate) fn place(&self) -> Place<'_> {
        Place {
            parent: self.parent,
            name: &self.name,
        }
    }

    fn shards(&self) -> ShardSet {
        ShardSet::of(self.parent.shard())
    }
}

impl Target {
    pub(crate) fn of(inode: InodeId, record: &InodeRecord) -> Target {
        Target {
            inode,
            kind: record.kind,
            shadows: record.shadowed_by(),
        }
    }

    /// The shard that owns the inode, and the shards that shadow it.
    pub(crate) fn shards(&self) -> ShardSet {
        self.shadows.with(self.inode.shard())
    }
}

/// The plan for one run of a schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The time for which it runs.
    pub ran_for: Nanos,
    /// The name of the snapshot. If it is already in use, a number is appended.
    pub name: Vec<u8>,
    /// Snapshots that are not kept any more.
    pub drop: Vec<Version>,
}

/// A change in one shard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Update {
    /// Gives an unnamed file the group of the directory in which it will be named.
    Group(InodeId, Gid),
    /// Sets the extended attributes of a new object or of a directory above one.
    Attach {
        /// The inode.
        inode: InodeId,
        /// The digest of its contents, if it has one. Its stamp contains the version of the commit.
        digest: Vec<u8>,
        /// Names and values. From feature level 3, a single value without a name is the file's mode, owners and ACL.
        values: Vec<(Vec<u8>, Vec<u8>)>,
    },
    /// Adds to a counter.
    Add(InodeId, i64),
    /// Remembers a call of a gateway's client in the shard that received it.
    Call(ShardId, CallKey),
}

impl Update {
    /// The shard that it changes.
    pub fn shard(&self) -> ShardId {
        match self {
            Update::Group(inode, _) | Update::Attach { inode, .. } | Update::Add(inode, _) => {
                inode.shard()
            }
            Update::Call(shard, _) => *shard,
        }
    }
}
