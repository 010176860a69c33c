//! The properties of each operation.
//!
//! No match has a wildcard arm, so a new operation does not compile until each property is decided. Rules that belong to
//! one subsystem stay there, and are exhaustive too.
#![deny(clippy::wildcard_enum_match_arm)]

use super::{Contents, Expectation, Op, Publish};
use crate::ids::InodeId;
use crate::token::Receipt;
use crate::version::FeatureLevel;
use crate::wire::Revision;
use crate::wire::meta::delegation::DelegationOp;
use crate::wire::meta::direct::Change;
use crate::wire::meta::object::ObjectOp;
use crate::wire::meta::{LeaseOp, Staged, Step};

impl Op {
    /// The name in metrics and in the log of slow requests, and the inode that the log shows.
    pub(crate) fn label(&self) -> (&'static str, Option<InodeId>) {
        match self {
            Op::Create { parent, .. } | Op::CreateUnnamed { parent, .. } => {
                ("create", Some(*parent))
            }
            Op::Mkdir { parent, .. } | Op::MkdirInShard { parent, .. } => ("mkdir", Some(*parent)),
            Op::MakeNode { parent, .. } => ("mknod", Some(*parent)),
            Op::Symlink { parent, .. } => ("symlink", Some(*parent)),
            Op::Link { parent, .. } => ("link", Some(*parent)),
            Op::Unlink { parent, .. } => ("unlink", Some(*parent)),
            Op::Rmdir { parent, .. } => ("rmdir", Some(*parent)),
            Op::RemoveTree { parent, .. } => ("remove_tree", Some(*parent)),
            Op::Rename { from, .. } => ("rename", Some(*from)),
            Op::SetAttr { inode, .. } => ("setattr", Some(*inode)),
            Op::SetXattr { inode, .. } => ("setxattr", Some(*inode)),
            Op::RemoveXattr { inode, .. } => ("removexattr", Some(*inode)),
            Op::Publish(publish) => ("put", Some(publish.parent)),
            Op::PublishPath(_) | Op::Object(ObjectOp::Put(_) | ObjectOp::PutWithAccess(..)) => {
                ("put", None)
            }
            Op::Object(ObjectOp::Delete { .. } | ObjectOp::DeleteWithUmask { .. }) => {
                ("unlink", None)
            }
            Op::CommitExtents { inode, .. } => ("write", Some(*inode)),
            Op::Append { inode, .. } => ("append", Some(*inode)),
            Op::Clone(range) => ("clone", Some(range.to)),
            Op::GrantRange { .. } => ("grant_range", None),
            Op::List { .. } | Op::Once { .. } => ("batch", None),
            Op::Transact(_) => ("transaction", None),
            Op::Delegation(_) => ("writeback", None),
            Op::Lease(_) => ("lease", None),
            Op::Direct(op) => match op.change {
                Change::Create { .. } => ("lease", None),
                Change::Mkdir { .. } => ("mkdir", None),
                Change::Rename { .. } => ("rename", None),
                Change::Remove(_) => ("unlink", None),
                Change::SetAttr(_) => ("setattr", None),
            },
            Op::Lock { inode, .. } => ("lock", Some(*inode)),
            Op::Unlock { inode, .. } => ("unlock", Some(*inode)),
            Op::TakeSnapshot { dir, .. } => ("snapshot_create", Some(*dir)),
            Op::ChangeSnapshot { dir, .. } => ("snapshot_change", Some(*dir)),
            Op::Undelete { dir, .. } => ("undelete", Some(*dir)),
            Op::SetUndelete { .. }
            | Op::AddSchedule { .. }
            | Op::SetSchedule { .. }
            | Op::ChangeSchedule { .. }
            | Op::ReleaseUnnamed { .. }
            | Op::PurgeRemoved { .. }
            | Op::SetQuota { .. } => ("other_write", None),
        }
    }

    /// The feature level from which this operation may be proposed.
    pub fn level(&self) -> FeatureLevel {
        match self {
            Op::SetSchedule { .. } | Op::Delegation(DelegationOp::Adopt { .. }) => FeatureLevel::V5,
            Op::Direct(_) => FeatureLevel::V4,
            Op::Object(ObjectOp::DeleteWithUmask { .. } | ObjectOp::PutWithAccess(..))
            | Op::Lease(LeaseOp::CreatePath { .. }) => FeatureLevel::V3,
            Op::ReleaseUnnamed { .. }
            | Op::PurgeRemoved { .. }
            | Op::PublishPath(_)
            | Op::Object(_)
            | Op::MkdirInShard { .. }
            | Op::SetQuota { .. }
            | Op::Publish(Publish {
                contents: Contents::Shared(_),
                ..
            })
            | Op::Transact(_)
            | Op::Delegation(_)
            | Op::Lease(_) => FeatureLevel::V2,
            Op::Once { ops, .. } => ops.iter().map(Op::level).fold(FeatureLevel::V2, Ord::max),
            Op::List { ops, .. } => ops.iter().map(Op::level).fold(FeatureLevel::V1, Ord::max),
            Op::Create { .. }
            | Op::Mkdir { .. }
            | Op::MakeNode { .. }
            | Op::Symlink { .. }
            | Op::Link { .. }
            | Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::RemoveTree { .. }
            | Op::Rename { .. }
            | Op::SetAttr { .. }
            | Op::SetXattr { .. }
            | Op::RemoveXattr { .. }
            | Op::CreateUnnamed { .. }
            | Op::CommitExtents { .. }
            | Op::Append { .. }
            | Op::Clone(_)
            | Op::GrantRange { .. }
            | Op::Lock { .. }
            | Op::Unlock { .. }
            | Op::TakeSnapshot { .. }
            | Op::ChangeSnapshot { .. }
            | Op::Undelete { .. }
            | Op::SetUndelete { .. }
            | Op::AddSchedule { .. }
            | Op::ChangeSchedule { .. }
            | Op::Publish(Publish {
                contents: Contents::Extents { .. } | Contents::Unnamed(_),
                ..
            }) => FeatureLevel::V1,
        }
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
            Op::Create { .. }
            | Op::Mkdir { .. }
            | Op::MakeNode { .. }
            | Op::Symlink { .. }
            | Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::RemoveTree { .. }
            | Op::Rename { .. }
            | Op::SetAttr { .. }
            | Op::SetXattr { .. }
            | Op::RemoveXattr { .. }
            | Op::CreateUnnamed { .. }
            | Op::CommitExtents { .. }
            | Op::Append { .. }
            | Op::Clone(_)
            | Op::GrantRange { .. }
            | Op::List { .. }
            | Op::Lock { .. }
            | Op::Unlock { .. }
            | Op::TakeSnapshot { .. }
            | Op::ChangeSnapshot { .. }
            | Op::Undelete { .. }
            | Op::SetUndelete { .. }
            | Op::AddSchedule { .. }
            | Op::SetSchedule { .. }
            | Op::ChangeSchedule { .. }
            | Op::ReleaseUnnamed { .. }
            | Op::PurgeRemoved { .. }
            | Op::Transact(_)
            | Op::Delegation(_)
            | Op::Lease(_)
            | Op::Direct(_)
            | Op::Once { .. }
            | Op::Object(_)
            | Op::MkdirInShard { .. }
            | Op::SetQuota { .. } => None,
        }
    }

    /// The directory of which an operation takes a snapshot.
    #[doc(hidden)]
    pub fn snapshot_dir(&self) -> Option<InodeId> {
        match self {
            Op::TakeSnapshot { dir, .. } => Some(*dir),
            Op::Once { ops, .. } => ops.iter().find_map(Op::snapshot_dir),
            Op::Create { .. }
            | Op::Mkdir { .. }
            | Op::MakeNode { .. }
            | Op::Symlink { .. }
            | Op::Link { .. }
            | Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::RemoveTree { .. }
            | Op::Rename { .. }
            | Op::SetAttr { .. }
            | Op::SetXattr { .. }
            | Op::RemoveXattr { .. }
            | Op::Publish(_)
            | Op::CreateUnnamed { .. }
            | Op::CommitExtents { .. }
            | Op::Append { .. }
            | Op::Clone(_)
            | Op::GrantRange { .. }
            | Op::List { .. }
            | Op::Lock { .. }
            | Op::Unlock { .. }
            | Op::ChangeSnapshot { .. }
            | Op::Undelete { .. }
            | Op::SetUndelete { .. }
            | Op::AddSchedule { .. }
            | Op::SetSchedule { .. }
            | Op::ChangeSchedule { .. }
            | Op::ReleaseUnnamed { .. }
            | Op::PurgeRemoved { .. }
            | Op::Transact(_)
            | Op::Delegation(_)
            | Op::Lease(_)
            | Op::Direct(_)
            | Op::PublishPath(_)
            | Op::Object(_)
            | Op::MkdirInShard { .. }
            | Op::SetQuota { .. } => None,
        }
    }

    /// Whether the operation acquires something that ends with its session.
    #[doc(hidden)]
    pub fn ends_with_session(&self) -> bool {
        match self {
            Op::Lock { .. } | Op::GrantRange { .. } | Op::CreateUnnamed { .. } => true,
            Op::List { ops, .. } => ops.iter().any(Op::ends_with_session),
            Op::Create { .. }
            | Op::Mkdir { .. }
            | Op::MakeNode { .. }
            | Op::Symlink { .. }
            | Op::Link { .. }
            | Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::RemoveTree { .. }
            | Op::Rename { .. }
            | Op::SetAttr { .. }
            | Op::SetXattr { .. }
            | Op::RemoveXattr { .. }
            | Op::Publish(_)
            | Op::CommitExtents { .. }
            | Op::Append { .. }
            | Op::Clone(_)
            | Op::Unlock { .. }
            | Op::TakeSnapshot { .. }
            | Op::ChangeSnapshot { .. }
            | Op::Undelete { .. }
            | Op::SetUndelete { .. }
            | Op::AddSchedule { .. }
            | Op::SetSchedule { .. }
            | Op::ChangeSchedule { .. }
            | Op::ReleaseUnnamed { .. }
            | Op::PurgeRemoved { .. }
            | Op::Transact(_)
            | Op::Delegation(_)
            | Op::Lease(_)
            | Op::Direct(_)
            | Op::Once { .. }
            | Op::PublishPath(_)
            | Op::Object(_)
            | Op::MkdirInShard { .. }
            | Op::SetQuota { .. } => false,
        }
    }

    /// The number of changes in the operation, which determines its cost in admission control.
    #[doc(hidden)]
    pub fn change_count(&self) -> usize {
        match self {
            Op::List { ops, .. } | Op::Once { ops, .. } => ops.len(),
            Op::Delegation(DelegationOp::Batch(batch)) => batch.steps.len(),
            Op::Transact(transaction) => transaction.steps.len(),
            Op::Create { .. }
            | Op::Mkdir { .. }
            | Op::MakeNode { .. }
            | Op::Symlink { .. }
            | Op::Link { .. }
            | Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::RemoveTree { .. }
            | Op::Rename { .. }
            | Op::SetAttr { .. }
            | Op::SetXattr { .. }
            | Op::RemoveXattr { .. }
            | Op::Publish(_)
            | Op::CreateUnnamed { .. }
            | Op::CommitExtents { .. }
            | Op::Append { .. }
            | Op::Clone(_)
            | Op::GrantRange { .. }
            | Op::Lock { .. }
            | Op::Unlock { .. }
            | Op::TakeSnapshot { .. }
            | Op::ChangeSnapshot { .. }
            | Op::Undelete { .. }
            | Op::SetUndelete { .. }
            | Op::AddSchedule { .. }
            | Op::SetSchedule { .. }
            | Op::ChangeSchedule { .. }
            | Op::ReleaseUnnamed { .. }
            | Op::PurgeRemoved { .. }
            | Op::Lease(_)
            | Op::Direct(_)
            | Op::PublishPath(_)
            | Op::Object(_)
            | Op::MkdirInShard { .. }
            | Op::SetQuota { .. }
            | Op::Delegation(
                DelegationOp::Mkdir { .. }
                | DelegationOp::Adopt { .. }
                | DelegationOp::Reserve { .. }
                | DelegationOp::Return { .. },
            ) => 1,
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
            Op::Publish(Publish {
                contents: Contents::Unnamed(_) | Contents::Shared(_),
                ..
            })
            | Op::PublishPath(Publish {
                contents: Contents::Unnamed(_) | Contents::Shared(_),
                ..
            })
            | Op::Create { .. }
            | Op::Mkdir { .. }
            | Op::MkdirInShard { .. }
            | Op::MakeNode { .. }
            | Op::Symlink { .. }
            | Op::Link { .. }
            | Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::RemoveTree { .. }
            | Op::Rename { .. }
            | Op::SetAttr { .. }
            | Op::SetXattr { .. }
            | Op::RemoveXattr { .. }
            | Op::CreateUnnamed { .. }
            | Op::Clone(_)
            | Op::GrantRange { .. }
            | Op::Lock { .. }
            | Op::Unlock { .. }
            | Op::TakeSnapshot { .. }
            | Op::ChangeSnapshot { .. }
            | Op::Undelete { .. }
            | Op::SetUndelete { .. }
            | Op::SetQuota { .. }
            | Op::AddSchedule { .. }
            | Op::SetSchedule { .. }
            | Op::ChangeSchedule { .. }
            | Op::ReleaseUnnamed { .. }
            | Op::PurgeRemoved { .. }
            | Op::Object(ObjectOp::Delete { .. } | ObjectOp::DeleteWithUmask { .. })
            | Op::Transact(_)
            | Op::Lease(
                LeaseOp::Create { .. }
                | LeaseOp::CreatePath { .. }
                | LeaseOp::Acquire { .. }
                | LeaseOp::Release { .. }
                | LeaseOp::Revoke { .. },
            )
            | Op::Delegation(
                DelegationOp::Mkdir { .. }
                | DelegationOp::Adopt { .. }
                | DelegationOp::Reserve { .. }
                | DelegationOp::Return { .. },
            )
            | Op::Direct(_)
            | Op::Once { .. } => Box::new(std::iter::empty()),
        }
    }
}

/// The directories that an operation takes a name from.
pub fn left_by_op(op: &Op) -> Vec<InodeId> {
    match op {
        Op::List { ops, .. } | Op::Once { ops, .. } => ops.iter().flat_map(left_by_op).collect(),
        Op::Unlink { parent, .. } | Op::Rmdir { parent, .. } | Op::RemoveTree { parent, .. } => {
            vec![*parent]
        }
        Op::Rename { from, .. } => vec![*from],
        Op::Create { .. }
        | Op::Mkdir { .. }
        | Op::MakeNode { .. }
        | Op::Symlink { .. }
        | Op::Link { .. }
        | Op::SetAttr { .. }
        | Op::SetXattr { .. }
        | Op::RemoveXattr { .. }
        | Op::Publish(_)
        | Op::CreateUnnamed { .. }
        | Op::CommitExtents { .. }
        | Op::Append { .. }
        | Op::Clone(_)
        | Op::GrantRange { .. }
        | Op::Lock { .. }
        | Op::Unlock { .. }
        | Op::TakeSnapshot { .. }
        | Op::ChangeSnapshot { .. }
        | Op::Undelete { .. }
        | Op::SetUndelete { .. }
        | Op::AddSchedule { .. }
        | Op::SetSchedule { .. }
        | Op::ChangeSchedule { .. }
        | Op::ReleaseUnnamed { .. }
        | Op::PurgeRemoved { .. }
        | Op::Transact(_)
        | Op::Delegation(_)
        | Op::Lease(_)
        | Op::Direct(_)
        | Op::PublishPath(_)
        | Op::Object(_)
        | Op::MkdirInShard { .. }
        | Op::SetQuota { .. } => Vec::new(),
    }
}

impl Expectation {
    /// The inode or directory that it is about.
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
