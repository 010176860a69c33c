//! The main inode of each request. A client sends the request to the shard that owns that inode.

use super::delegation::DelegationOp;
use super::files::FileRead;
use super::object::ObjectOp;
use super::{Contents, Expectation, GatewayRead, LeaseOp, Op, Read, Staged, Step};
use crate::ids::InodeId;

impl Op {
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
            | Op::ChangeSchedule { dir: inode, .. }
            | Op::PurgeRemoved { dir: inode, .. }
            | Op::Delegation(
                DelegationOp::Mkdir { parent: inode, .. }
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
            Op::Clone(range) => Some(range.to),
            Op::GrantRange { .. } => None,
            Op::List { expectations, ops }
            | Op::Once {
                expectations, ops, ..
            } => {
                let first = ops.iter().find_map(Op::main_inode);
                first.or_else(|| expectations.first().map(expected_inode))
            }
            Op::Transact(transaction) => transaction.steps.iter().find_map(|step| match step {
                Step::Put {
                    contents: Staged::Unnamed(inode),
                    ..
                } => Some(*inode),
                _ => None,
            }),
            Op::Object(ObjectOp::Put(put)) => match put.contents {
                Contents::Unnamed(inode) => Some(inode),
                _ => Some(put.path.base),
            },
            Op::Object(ObjectOp::Delete { path, .. }) => Some(path.base),
        }
    }
}

fn expected_inode(expectation: &Expectation) -> InodeId {
    match expectation {
        Expectation::Inode { inode, .. }
        | Expectation::Data { inode, .. }
        | Expectation::Dentry { parent: inode, .. }
        | Expectation::Range { inode, .. } => *inode,
    }
}

impl Read {
    /// The inode whose shard answers this read, or the first of several. `None` if the read names no inode, and goes to
    /// the first shard.
    pub fn main_inode(&self) -> Option<InodeId> {
        match self {
            Read::Resolve { base: inode, .. }
            | Read::ResolveParent { base: inode, .. }
            | Read::Lookup { parent: inode, .. }
            | Read::List { dir: inode, .. }
            | Read::ReadLink { inode, .. }
            | Read::Extents { inode, .. }
            | Read::GetXattr { inode, .. }
            | Read::ListXattr { inode, .. }
            | Read::Usage { dir: inode, .. }
            | Read::Blocker { inode, .. }
            | Read::Open { inode, .. }
            | Read::Snapshots { dir: inode, .. }
            | Read::Touched { dir: inode, .. }
            | Read::SnapshotUsage { dir: inode }
            | Read::Removed { dir: inode, .. }
            | Read::Policy { dir: inode }
            | Read::Quotas { dir: inode }
            | Read::Settled { dir: inode } => Some(*inode),
            Read::Stat { inodes, .. } | Read::Paths { inodes, .. } => inodes.first().copied(),
            Read::Schedules { dir } => *dir,
            Read::AllQuotas { .. } => None,
            Read::Gateway { read, .. } => match read {
                GatewayRead::Lease(inode) | GatewayRead::LeaseForBlock { inode, .. } => {
                    Some(*inode)
                }
                GatewayRead::Applied(_) => None,
                GatewayRead::Layouts(inodes) => inodes.first().copied(),
                GatewayRead::Chunks(ranges) => ranges.first().map(|range| range.inode),
                GatewayRead::Keys(query) => Some(query.base),
            },
            Read::Files { read, .. } => match read {
                FileRead::List { dir: inode, .. } | FileRead::Resolve { base: inode, .. } => {
                    Some(*inode)
                }
                FileRead::Object(path) => Some(path.base),
            },
            Read::Border { read, .. } => read.main_inode(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Version;
    use crate::wire::meta::RenameMode;

    #[test]
    fn a_list_goes_to_its_first_operation_or_else_to_its_first_expectation() {
        let rename = Op::Rename {
            from: InodeId(5),
            from_name: b"a".to_vec(),
            to: InodeId(6),
            to_name: b"b".to_vec(),
            mode: RenameMode::Replace,
        };
        let list = |ops| Op::List {
            expectations: vec![Expectation::Data {
                inode: InodeId(7),
                data_version: Version(1),
            }],
            ops,
        };
        assert_eq!(list(vec![rename]).main_inode(), Some(InodeId(5)));
        assert_eq!(list(Vec::new()).main_inode(), Some(InodeId(7)));
    }
}
