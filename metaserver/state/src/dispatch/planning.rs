//! The state machine's side of planning a transaction across shards.
//!
//! The planner runs an operation in a [`Txn`] over the records of all shards, and discards the writes. That dry run
//! makes the same checks as a single shard would. A [`Recorder`](crate::engine::sharding::recorder::Recorder) collects
//! the steps that repeat its changes in each shard, and the assumptions that cannot be derived from its reads.

use super::lowering;
use crate::dispatch;
use crate::engine::history;
use crate::engine::sharding::recorder::{holder, record, unless_incomplete};
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::ops::gateway::leases;
use quarry_common::ids::Version;
use quarry_common::wire::meta::delegation::{DelegationOp, DelegationReply};
use quarry_common::wire::meta::{Attr, Contents, FileKind, LeaseOp, Op, OpReply, RenameMode};
use quarry_common::{Code, Error};

/// Runs an operation in a dry run.
#[deny(clippy::wildcard_enum_match_arm)]
pub(crate) fn run(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &Op) -> OpResult<OpReply> {
    let result = match op {
        Op::List { expectations, .. } | Op::Once { expectations, .. } => {
            record(txn, |recorder| {
                recorder.expectations.extend_from_slice(expectations);
            });
            dispatch::dispatch(txn, actor, op)
        }
        Op::Transact(_)
        | Op::Object(_)
        | Op::PublishPath(_)
        | Op::Lease(LeaseOp::CreatePath { .. }) => dispatch::dispatch(txn, actor, op),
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
        | Op::Delegation(_)
        | Op::Lease(_)
        | Op::Direct(_)
        | Op::MkdirInShard { .. }
        | Op::SetQuota { .. } => lower(txn, actor, op),
    };
    Ok(unless_incomplete(txn, result)?.unwrap_or(OpReply::Nothing))
}

/// Runs an operation that consists of no others, and records its steps.
fn lower(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &Op) -> OpResult<OpReply> {
    if let Some(what) = needs_one_shard(txn, op) {
        let text = format!("an operation that spans metadata shards cannot {what}");
        return Err(Error::new(Code::CrossDevice, text).into());
    }
    load_snapshots(txn, op)?;
    let session = op
        .named_inode()
        .map_or(actor.session, |inode| holder(txn, actor, inode));
    let (reply, steps) = lowering::lower(txn, &Actor { session, ..*actor }, op)?;
    record(txn, |recorder| recorder.steps.extend(steps));
    Ok(reply)
}

/// Why an operation cannot be part of a transaction. A receipt could become invalid between prepare and commit, and
/// whatever a session holds belongs to that session's shard.
#[deny(clippy::wildcard_enum_match_arm)]
fn needs_one_shard(txn: &Txn<'_>, op: &Op) -> Option<&'static str> {
    const WRITES: &str = "commit data: commit it to an unnamed file first";
    const SHARES: &str = "share the chunks of a file: copy the file";
    match op {
        Op::Publish(file) => match &file.contents {
            Contents::Extents { receipts, .. } if !receipts.is_empty() => Some(WRITES),
            Contents::Shared(_) => Some(SHARES),
            Contents::Extents { .. } | Contents::Unnamed(_) => None,
        },
        Op::CommitExtents { .. } | Op::Append { .. } => Some(WRITES),
        Op::Clone(_) => Some(SHARES),
        Op::Direct(_) => Some("use a direct path: resolve the path first"),
        Op::Lease(LeaseOp::Create { parent, .. }) if parent.shard() == txn.shard() => None,
        Op::Delegation(DelegationOp::Mkdir { .. }) => None,
        Op::Lock { .. }
        | Op::Unlock { .. }
        | Op::CreateUnnamed { .. }
        | Op::ReleaseUnnamed { .. }
        | Op::GrantRange { .. }
        | Op::Lease(_)
        | Op::Delegation(_) => Some("acquire or release locks, leases or unnamed files"),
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
        | Op::List { .. }
        | Op::TakeSnapshot { .. }
        | Op::ChangeSnapshot { .. }
        | Op::Undelete { .. }
        | Op::SetUndelete { .. }
        | Op::AddSchedule { .. }
        | Op::SetSchedule { .. }
        | Op::ChangeSchedule { .. }
        | Op::PurgeRemoved { .. }
        | Op::Transact(_)
        | Op::Once { .. }
        | Op::PublishPath(_)
        | Op::Object(_)
        | Op::MkdirInShard { .. }
        | Op::SetQuota { .. } => None,
    }
}

/// A dry run keeps no history, so it starts without snapshots. It needs those that keep a directory from being removed.
#[deny(clippy::wildcard_enum_match_arm)]
fn load_snapshots(txn: &mut Txn<'_>, op: &Op) -> OpResult<()> {
    let (parent, name) = match op {
        Op::Rmdir { parent, name }
        | Op::Rename {
            to: parent,
            to_name: name,
            mode: RenameMode::Replace,
            ..
        } => (parent, name),
        Op::Create { .. }
        | Op::Mkdir { .. }
        | Op::MakeNode { .. }
        | Op::Symlink { .. }
        | Op::Link { .. }
        | Op::Unlink { .. }
        | Op::RemoveTree { .. }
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
        | Op::SetQuota { .. }
        | Op::Rename {
            mode: RenameMode::NoReplace | RenameMode::Exchange,
            ..
        } => return Ok(()),
    };
    let dentry = txn.dentry(*parent, name)?;
    if let Some(dir) = dentry.filter(|dentry| dentry.kind == FileKind::Directory) {
        let snapshots = history::list(txn.state(), dir.inode, Version(0), usize::MAX);
        for (at, _) in snapshots.map_err(OpError::Broken)? {
            txn.handle_snapshot(dir.inode, at, true)?;
        }
    }
    Ok(())
}

/// The replies to the single operations in a reply.
pub fn single_replies(reply: &mut OpReply) -> Vec<&mut OpReply> {
    match reply {
        OpReply::List(replies) => replies.iter_mut().flat_map(single_replies).collect(),
        single => vec![single],
    }
}

/// The attributes that the reply to a single operation shows.
pub fn attr_in(reply: &mut OpReply) -> Option<&mut Attr> {
    match reply {
        OpReply::Attr(attr)
        | OpReply::Made { attr, .. }
        | OpReply::Leased { attr, .. }
        | OpReply::Delegation(DelegationReply::Made { attr, .. }) => Some(attr),
        _ => None,
    }
}

/// Replaces what a planned reply shows of this shard's inodes, after the commit. It has the versions of the dry run.
pub(crate) fn refresh_reply(txn: &Txn<'_>, reply: &mut OpReply) -> OpResult<()> {
    for single in single_replies(reply) {
        if let Some(attr) = attr_in(single)
            && attr.inode.shard() == txn.shard()
            && let Some(record) = txn.find_inode(attr.inode)?
        {
            *attr = txn.attr(attr.inode, &record)?;
        }
        if let OpReply::Leased { attr, lease } = single
            && let Some(granted) = leases::of(txn.state(), attr.inode).map_err(OpError::Broken)?
        {
            **lease = granted;
        }
    }
    Ok(())
}
