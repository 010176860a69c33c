//! The properties of each operation.
//!
//! The table in `Op::row` and `Op::main_inode` have no wildcard arm, so a new operation does not compile until its
//! properties are decided. Elsewhere, only the dispatcher names every operation. The other methods here extract fields
//! from the few operations that have them: check them too when you add one.

use super::{Contents, Expectation, Op, Publish};
use crate::ids::InodeId;
use crate::token::Receipt;
use crate::version::FeatureLevel;
use crate::wire::Revision;
use crate::wire::meta::delegation::DelegationOp;
use crate::wire::meta::direct::Change;
use crate::wire::meta::object::ObjectOp;
use crate::wire::meta::{LeaseOp, SnapshotChange, Staged, Step};

/// How a list treats an operation. It accepts the first two kinds, and has a refusal for each of the others.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InList {
    /// Only moves or removes a name. A list of these has higher limits.
    Name,
    Ordinary,
    List,
    Transaction,
    Delegation,
    /// Must be sent on its own. For example, the leader does not validate a schedule inside a list.
    Standalone,
}

/// How a transaction across shards treats an operation. It accepts the first three kinds.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcrossShards {
    /// Runs other operations, which are planned one by one.
    Composite,
    /// May change several shards, and has its own translation into steps.
    Steps,
    /// Runs unchanged in the shard of its main inode.
    Local,
    /// Has receipts, which could become invalid between prepare and commit.
    CommitsData,
    /// Shares chunks, whose references each shard counts by itself.
    SharesData,
    /// Has a direct path, which only one shard can resolve.
    DirectPath,
    /// Acquires, uses or releases a lock, a lease or the like, which belongs to the shard of its holder.
    Holding,
}

/// A property that an operation has or lacks. It says nothing about the operations inside a list.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpFlag {
    /// The log of slow requests shows its main inode.
    Logged,
    /// Unless it is large, it takes about as long to apply as a lookup.
    Light,
    /// Unless it is large, the client may batch it with unrelated mutations. It must not depend on the client's locks.
    Groupable,
    /// Allowed in [`Op::Once`]. The leader does not inspect those, so it must need no preparation or completion there.
    InOnce,
    /// Removes or moves a name in its main inode.
    RemovesName,
    /// Changes no name, so the holder of a delegation may send it outside a batch.
    KeepsNames,
    /// Changes the contents of its main inode, under the client's locks on that file.
    Writes,
    /// Acquires something that ends with its session.
    EndsWithSession,
}

/// An operation's name in metrics and logs, the feature level that introduced it, its two classes and its flags.
struct Row(&'static str, u32, InList, AcrossShards, &'static [OpFlag]);

impl Op {
    /// The table of properties. Replicas must agree, so the level, the classes and the flags `InOnce`, `KeepsNames`
    /// and `EndsWithSession` of a released operation must not change.
    #[deny(clippy::wildcard_enum_match_arm)]
    #[rustfmt::skip]
    fn row(&self) -> Row {
        use self::{AcrossShards::*, InList::*, OpFlag::*};
        match self {
            Op::Create { .. }              => Row("create",          1, Ordinary,    Steps,       &[Logged, Light]),
            Op::Mkdir { .. }               => Row("mkdir",           1, Ordinary,    Steps,       &[Logged, Light, InOnce]),
            Op::MkdirInShard { .. }        => Row("mkdir",           2, Ordinary,    Steps,       &[Logged, InOnce]),
            Op::MakeNode { .. }            => Row("mknod",           1, Ordinary,    Steps,       &[Logged, Light, Groupable]),
            Op::Symlink { .. }             => Row("symlink",         1, Ordinary,    Steps,       &[Logged, Light, Groupable, InOnce]),
            Op::Link { .. }                => Row("link",            1, Ordinary,    Steps,       &[Logged, Light, InOnce]),
            Op::Unlink { .. }              => Row("unlink",          1, Name,        Steps,       &[Logged, Light, InOnce, RemovesName]),
            Op::Rmdir { .. }               => Row("rmdir",           1, Ordinary,    Steps,       &[Logged, InOnce, RemovesName]),
            Op::RemoveTree { .. }          => Row("remove_tree",     1, Name,        Steps,       &[Logged, InOnce, RemovesName]),
            Op::Rename { .. }              => Row("rename",          1, Name,        Steps,       &[Logged, Light, InOnce, RemovesName]),
            Op::SetAttr { set, .. } => match set.size {
                Some(_)                    => Row("setattr",         1, Ordinary,    Local,       &[Logged, Light, InOnce, KeepsNames, Writes]),
                None                       => Row("setattr",         1, Ordinary,    Local,       &[Logged, Light, Groupable, InOnce, KeepsNames]),
            },
            Op::SetXattr { .. }            => Row("setxattr",        1, Ordinary,    Local,       &[Logged, Light, InOnce, KeepsNames]),
            Op::RemoveXattr { .. }         => Row("removexattr",     1, Ordinary,    Local,       &[Logged, Light, InOnce, KeepsNames]),
            Op::Publish(file) => match &file.contents {
                Contents::Extents { receipts, .. } => match receipts[..] {
                    []                     => Row("put",             1, Ordinary,    Steps,       &[Logged, Light, Groupable]),
                    [_, ..]                => Row("put",             1, Ordinary,    CommitsData, &[Logged, Light, Groupable]),
                },
                Contents::Unnamed(_)       => Row("put",             1, Ordinary,    Steps,       &[Logged, Light]),
                Contents::Shared(_)        => Row("put",             2, Ordinary,    SharesData,  &[Logged, Light, Groupable]),
            },
            Op::PublishPath(_)             => Row("put",             2, Ordinary,    Composite,   &[Light, Groupable]),
            Op::CreateUnnamed { .. }       => Row("create",          1, Ordinary,    Holding,     &[Logged, Light, EndsWithSession]),
            Op::ReleaseUnnamed { .. }      => Row("other_write",     2, Ordinary,    Holding,     &[]),
            Op::CommitExtents { .. }       => Row("write",           1, Ordinary,    CommitsData, &[Logged, Light, KeepsNames, Writes]),
            Op::Append { .. }              => Row("append",          1, Ordinary,    CommitsData, &[Logged, Light, KeepsNames, Writes]),
            Op::Clone(_)                   => Row("clone",           1, Ordinary,    SharesData,  &[Logged, InOnce, KeepsNames, Writes]),
            Op::GrantRange { .. }          => Row("grant_range",     1, Standalone,  Holding,     &[EndsWithSession]),
            Op::Lock { .. }                => Row("lock",            1, Ordinary,    Holding,     &[Logged, KeepsNames, EndsWithSession]),
            Op::Unlock { .. }              => Row("unlock",          1, Ordinary,    Holding,     &[Logged, KeepsNames]),
            Op::TakeSnapshot { .. }        => Row("snapshot_create", 1, Standalone,  Steps,       &[Logged, InOnce]),
            Op::ChangeSnapshot { change: SnapshotChange::Delete, .. }
                                           => Row("snapshot_change", 1, Standalone,  Steps,       &[Logged, InOnce]),
            Op::ChangeSnapshot { .. }      => Row("snapshot_change", 1, Standalone,  Local,       &[Logged, InOnce]),
            Op::Undelete { .. }            => Row("undelete",        1, Ordinary,    Steps,       &[Logged]),
            Op::SetUndelete { .. }         => Row("other_write",     1, Ordinary,    Steps,       &[]),
            Op::PurgeRemoved { .. }        => Row("other_write",     2, Ordinary,    Steps,       &[KeepsNames]),
            Op::AddSchedule { .. }         => Row("other_write",     1, Standalone,  Local,       &[]),
            Op::SetSchedule { .. }         => Row("other_write",     5, Standalone,  Local,       &[]),
            Op::ChangeSchedule { .. }      => Row("other_write",     1, Ordinary,    Local,       &[]),
            Op::SetQuota { .. }            => Row("other_write",     2, Ordinary,    Steps,       &[]),
            Op::List { .. }                => Row("batch",           1, List,        Composite,   &[Light]),
            Op::Once { .. }                => Row("batch",           2, Ordinary,    Composite,   &[Light]),
            Op::Transact(_)                => Row("transaction",     2, Transaction, Composite,   &[Light, InOnce]),
            Op::Direct(op) => match op.change {
                Change::Create { .. }      => Row("lease",           4, Transaction, DirectPath,  &[Light, InOnce]),
                Change::Mkdir { .. }       => Row("mkdir",           4, Transaction, DirectPath,  &[Light, InOnce]),
                Change::Rename { .. }      => Row("rename",          4, Transaction, DirectPath,  &[Light, InOnce]),
                Change::Remove(_)          => Row("unlink",          4, Transaction, DirectPath,  &[Light, InOnce]),
                Change::SetAttr(_)         => Row("setattr",         4, Transaction, DirectPath,  &[Light, InOnce]),
            },
            Op::Object(op) => match op {
                ObjectOp::Put(_)           => Row("put",             2, Ordinary,    Composite,   &[Groupable]),
                ObjectOp::PutWithAccess(..) => Row("put",            3, Ordinary,    Composite,   &[Groupable]),
                ObjectOp::Delete { .. }    => Row("unlink",          2, Ordinary,    Composite,   &[Groupable]),
                ObjectOp::DeleteWithUmask { .. } => Row("unlink",    3, Ordinary,    Composite,   &[Groupable]),
            },
            Op::Lease(op) => match op {
                LeaseOp::Create { .. }     => Row("lease",           2, Ordinary,    Holding,     &[Light]),
                LeaseOp::CreatePath { .. } => Row("lease",           3, Ordinary,    Composite,   &[Light]),
                LeaseOp::Acquire { .. }    => Row("lease",           2, Ordinary,    Holding,     &[Light]),
                LeaseOp::Write { .. }      => Row("lease",           2, Ordinary,    Holding,     &[Light]),
                LeaseOp::Release { .. }    => Row("lease",           2, Ordinary,    Holding,     &[Light]),
                LeaseOp::Revoke { .. }     => Row("lease",           2, Ordinary,    Holding,     &[Light]),
            },
            Op::Delegation(op) => match op {
                DelegationOp::Mkdir { .. } => Row("writeback",       2, Delegation,  Steps,       &[]),
                DelegationOp::Adopt { .. } => Row("writeback",       5, Delegation,  Holding,     &[]),
                DelegationOp::Reserve { .. } => Row("writeback",     2, Delegation,  Holding,     &[]),
                DelegationOp::Batch(_)     => Row("writeback",       2, Delegation,  Holding,     &[]),
                DelegationOp::Return { .. } => Row("writeback",      2, Delegation,  Holding,     &[]),
            },
        }
    }

    /// The name in metrics and in the log of slow requests, and the inode that the log shows.
    pub(crate) fn label(&self) -> (&'static str, Option<InodeId>) {
        let Row(name, ..) = self.row();
        (name, self.main_inode_if(OpFlag::Logged))
    }

    /// The feature level from which this operation may be proposed.
    pub fn level(&self) -> FeatureLevel {
        let Row(_, own, ..) = self.row();
        match self {
            Op::List { ops, .. } | Op::Once { ops, .. } => {
                ops.iter().map(Op::level).fold(FeatureLevel(own), Ord::max)
            }
            _ => FeatureLevel(own),
        }
    }

    /// How a list treats the operation.
    #[doc(hidden)]
    pub fn in_list(&self) -> InList {
        let Row(_, _, class, ..) = self.row();
        class
    }

    /// How a transaction across shards treats the operation.
    #[doc(hidden)]
    pub fn across_shards(&self) -> AcrossShards {
        let Row(.., class, _) = self.row();
        class
    }

    /// Whether the operation has a flag.
    #[doc(hidden)]
    pub fn has(&self, flag: OpFlag) -> bool {
        let Row(.., flags) = self.row();
        flags.contains(&flag)
    }

    /// The main inode, if the operation has a flag.
    #[doc(hidden)]
    pub fn main_inode_if(&self, flag: OpFlag) -> Option<InodeId> {
        self.has(flag).then(|| self.main_inode()).flatten()
    }

    /// The oldest protocol revision whose metaservers can decode this operation.
    pub fn revision(&self) -> Revision {
        match self.level() {
            FeatureLevel::V1 => Revision::V1,
            FeatureLevel::V2 => Revision::V2,
            FeatureLevel::V3 => Revision::V3,
            FeatureLevel::V4 => Revision::V4,
            _ => Revision::V5,
        }
    }

    /// The inode whose shard receives this operation: the parent for an operation on a name, the source's parent for a
    /// rename, and the first operation's for a list. An operation on paths goes to the session that holds its first
    /// unnamed file. `None` if the operation names no inode.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn main_inode(&self) -> Option<InodeId> {
        match self {
            Op::Create { parent: inode, .. }
            | Op::Mkdir { parent: inode, .. }
            | Op::MkdirInShard { parent: inode, .. }
            | Op::MakeNode { parent: inode, .. }
            | Op::Symlink { parent: inode, .. }
            | Op::Link { parent: inode, .. }
            | Op::Unlink { parent: inode, .. }
            | Op::Rmdir { parent: inode, .. }
            | Op::RemoveTree { parent: inode, .. }
            | Op::CreateUnnamed { parent: inode, .. }
            | Op::Rename { from: inode, .. }
            | Op::SetAttr { inode, .. }
            | Op::SetXattr { inode, .. }
            | Op::RemoveXattr { inode, .. }
            | Op::CommitExtents { inode, .. }
            | Op::Append { inode, .. }
            | Op::Lock { inode, .. }
            | Op::Unlock { inode, .. }
            | Op::ReleaseUnnamed { inode }
            | Op::TakeSnapshot { dir: inode, .. }
            | Op::ChangeSnapshot { dir: inode, .. }
            | Op::Undelete { dir: inode, .. }
            | Op::SetUndelete { dir: inode, .. }
            | Op::SetQuota { dir: inode, .. }
            | Op::AddSchedule { dir: inode, .. }
            | Op::SetSchedule { dir: inode, .. }
            | Op::ChangeSchedule { dir: inode, .. }
            | Op::PurgeRemoved { dir: inode, .. }
            | Op::Delegation(
                DelegationOp::Mkdir { parent: inode, .. }
                | DelegationOp::Adopt { dir: inode, .. }
                | DelegationOp::Reserve { root: inode, .. },
            )
            | Op::Lease(
                LeaseOp::Create { parent: inode, .. }
                | LeaseOp::Acquire { inode, .. }
                | LeaseOp::Write { inode, .. }
                | LeaseOp::Release { inode, .. }
                | LeaseOp::Revoke { inode, .. },
            ) => Some(*inode),
            Op::Delegation(DelegationOp::Batch(batch)) => Some(batch.root),
            Op::Delegation(DelegationOp::Return { roots }) => roots.first().copied(),
            Op::Publish(file) | Op::PublishPath(file) => Some(file.parent),
            Op::Lease(LeaseOp::CreatePath { .. }) | Op::Direct(_) => Some(InodeId::ROOT),
            Op::Clone(range) => Some(range.to),
            Op::GrantRange { .. } => None,
            Op::List { expectations, ops }
            | Op::Once {
                expectations, ops, ..
            } => {
                let first = ops.iter().find_map(Op::main_inode);
                first.or_else(|| expectations.first().map(Expectation::inode))
            }
            Op::Transact(transaction) => transaction.steps.iter().find_map(|step| match step {
                Step::Put {
                    contents: Staged::Unnamed(inode),
                    ..
                } => Some(*inode),
                Step::Put {
                    contents: Staged::Inline(_),
                    ..
                }
                | Step::Mkdir { .. }
                | Step::Rename { .. }
                | Step::Remove { .. }
                | Step::Link { .. }
                | Step::Symlink { .. }
                | Step::Add { .. } => None,
            }),
            Op::Object(ObjectOp::Put(put) | ObjectOp::PutWithAccess(put, _)) => {
                match put.contents {
                    Contents::Unnamed(inode) => Some(inode),
                    Contents::Extents { .. } | Contents::Shared(_) => Some(put.path.base),
                }
            }
            Op::Object(ObjectOp::Delete { path, .. } | ObjectOp::DeleteWithUmask { path, .. }) => {
                Some(path.base)
            }
        }
    }

    /// The inode to which an operation gives a name, if that may be an unnamed one.
    #[doc(hidden)]
    pub fn named_inode(&self) -> Option<InodeId> {
        match self {
            Op::Link { inode, .. } => Some(*inode),
            Op::Publish(file) | Op::PublishPath(file) => match file.contents {
                Contents::Unnamed(inode) => Some(inode),
                Contents::Extents { .. } | Contents::Shared(_) => None,
            },
            _ => None,
        }
    }

    /// The directory of which an operation takes a snapshot.
    #[doc(hidden)]
    pub fn snapshot_dir(&self) -> Option<InodeId> {
        match self {
            Op::TakeSnapshot { dir, .. } => Some(*dir),
            Op::Once { ops, .. } => ops.iter().find_map(Op::snapshot_dir),
            _ => None,
        }
    }

    /// Whether the operation acquires something that ends with its session.
    #[doc(hidden)]
    pub fn ends_with_session(&self) -> bool {
        match self {
            Op::List { ops, .. } => ops.iter().any(Op::ends_with_session),
            _ => self.has(OpFlag::EndsWithSession),
        }
    }

    /// The number of changes in the operation, which determines its cost in admission control.
    #[doc(hidden)]
    pub fn change_count(&self) -> usize {
        match self {
            Op::List { ops, .. } | Op::Once { ops, .. } => ops.len(),
            Op::Delegation(DelegationOp::Batch(batch)) => batch.steps.len(),
            Op::Transact(transaction) => transaction.steps.len(),
            _ => 1,
        }
    }

    /// The receipts of the chunks that the operation commits.
    #[doc(hidden)]
    pub fn receipts(&self) -> Box<dyn Iterator<Item = &Receipt> + '_> {
        match self {
            Op::Publish(Publish {
                contents: Contents::Extents { receipts, .. },
                ..
            })
            | Op::PublishPath(Publish {
                contents: Contents::Extents { receipts, .. },
                ..
            })
            | Op::CommitExtents { receipts, .. }
            | Op::Lease(LeaseOp::Write { receipts, .. })
            | Op::Append { receipts, .. } => Box::new(receipts.iter()),
            Op::Object(ObjectOp::Put(put) | ObjectOp::PutWithAccess(put, _)) => match &put.contents
            {
                Contents::Extents { receipts, .. } => Box::new(receipts.iter()),
                Contents::Unnamed(_) | Contents::Shared(_) => Box::new(std::iter::empty()),
            },
            Op::Delegation(DelegationOp::Batch(batch)) => {
                Box::new(batch.steps.iter().flat_map(|step| step.op.receipts()))
            }
            Op::List { ops, .. } => {
                let flat = ops.iter().filter(|op| !matches!(op, Op::List { .. }));
                Box::new(flat.flat_map(Op::receipts))
            }
            _ => Box::new(std::iter::empty()),
        }
    }
}

/// The directories in which an operation removes or moves a name.
pub fn left_by_op(op: &Op) -> Vec<InodeId> {
    match op {
        Op::List { ops, .. } | Op::Once { ops, .. } => ops.iter().flat_map(left_by_op).collect(),
        _ => Vec::from_iter(op.main_inode_if(OpFlag::RemovesName)),
    }
}

impl Expectation {
    /// The inode or directory that the expectation checks.
    #[doc(hidden)]
    pub fn inode(&self) -> InodeId {
        match self {
            Expectation::Inode { inode, .. }
            | Expectation::Data { inode, .. }
            | Expectation::Dentry { parent: inode, .. }
            | Expectation::Range { inode, .. } => *inode,
        }
    }
}
