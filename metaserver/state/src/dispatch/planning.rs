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
use quarry_common::Code;
use quarry_common::ids::Version;
use quarry_common::wire::meta::delegation::DelegationReply;
use quarry_common::wire::meta::op::AcrossShards;
use quarry_common::wire::meta::{Attr, FileKind, LeaseOp, Op, OpReply, RenameMode};

/// Runs an operation in a dry run.
pub(crate) fn run(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &Op) -> OpResult<OpReply> {
    if let Op::List { expectations, .. } | Op::Once { expectations, .. } = op {
        record(txn, |recorder| {
            recorder.expectations.extend_from_slice(expectations);
        });
    }
    let result = if op.across_shards() == AcrossShards::Composite {
        dispatch::dispatch(txn, actor, op)
    } else {
        lower(txn, actor, op)
    };
    Ok(unless_incomplete(txn, result)?.unwrap_or(OpReply::Nothing))
}

/// Runs an operation that consists of no others, and records its steps.
fn lower(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &Op) -> OpResult<OpReply> {
    if let Some(what) = needs_one_shard(txn, op) {
        let text = format!("an operation that spans metadata shards cannot {what}");
        return Err(OpError::refused(Code::CrossDevice, text));
    }
    load_snapshots(txn, op)?;
    let session = op
        .named_inode()
        .map_or(actor.session, |inode| holder(txn, actor, inode));
    let (reply, steps) = lowering::lower(txn, &Actor { session, ..*actor }, op)?;
    record(txn, |recorder| recorder.steps.extend(steps));
    Ok(reply)
}

/// Why an operation cannot be part of a transaction.
fn needs_one_shard(txn: &Txn<'_>, op: &Op) -> Option<&'static str> {
    if matches!(op, Op::Lease(LeaseOp::Create { parent, .. }) if parent.shard() == txn.shard()) {
        return None;
    }
    match op.across_shards() {
        AcrossShards::Composite | AcrossShards::Steps | AcrossShards::Local => None,
        AcrossShards::CommitsData => Some("commit data: commit it to an unnamed file first"),
        AcrossShards::SharesData => Some("share the chunks of a file: copy the file"),
        AcrossShards::DirectPath => Some("use a direct path: resolve the path first"),
        AcrossShards::Holding => Some("acquire or release locks, leases or unnamed files"),
    }
}

/// A dry run keeps no history, so it starts without snapshots. It needs those that keep a directory from being removed.
fn load_snapshots(txn: &mut Txn<'_>, op: &Op) -> OpResult<()> {
    let (parent, name) = match op {
        Op::Rmdir { parent, name }
        | Op::Rename {
            to: parent,
            to_name: name,
            mode: RenameMode::Replace,
            ..
        } => (parent, name),
        _ => return Ok(()),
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
