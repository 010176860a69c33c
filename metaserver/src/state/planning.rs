//! The state machine's side of planning a transaction across shards.
//!
//! The [planner](crate::transaction) runs an operation in a [`Txn`] over the records of all shards, and discards the
//! writes. That dry run makes the same checks as a single shard would. A [`Recorder`] collects the steps that repeat
//! its changes in each shard, and the assumptions that cannot be derived from its reads.

use super::border::{self, Step};
use super::gateway::leases;
use super::history;
use super::op_error::{OpError, OpResult};
use super::ops;
use super::transaction::Update;
use super::txn::{Actor, Txn};
use quarry_common::ids::{InodeId, SessionId, Version};
use quarry_common::wire::meta::delegation::{DelegationOp, DelegationReply};
use quarry_common::wire::meta::{
    Attr, Contents, Expectation, FileKind, LeaseOp, Op, OpReply, RenameMode,
};
use quarry_common::{Code, Error};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The inputs and findings of a dry run.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    /// Set by the state once it has reported a record as absent only because it has not been fetched yet.
    pub is_incomplete: Arc<AtomicBool>,
    /// The sessions of the same user that hold unnamed inodes in other shards.
    pub holders: BTreeMap<InodeId, SessionId>,
    /// The changes, in order.
    pub steps: Vec<Step>,
    /// The expectations of lists.
    pub expectations: Vec<Expectation>,
    /// The inodes whose contents or data version were used.
    pub contents: BTreeSet<InodeId>,
    /// The directories that were kept or refused because they have entries, each with the fewest that were seen.
    pub occupied: BTreeMap<InodeId, u64>,
}

impl Txn<'_> {
    /// Whether this is the dry run of a transaction across shards, whose state has the inodes of all of them.
    pub fn is_planning(&self) -> bool {
        self.planning.is_some()
    }

    /// Calls `run` as a dry run, and returns the recorder.
    pub(crate) fn plan<T>(
        &mut self,
        recorder: Recorder,
        run: impl FnOnce(&mut Txn<'_>) -> T,
    ) -> (T, Recorder) {
        self.planning = Some(Box::new(recorder));
        let result = run(self);
        (result, *self.planning.take().unwrap_or_default())
    }
}

/// Calls `note` in a dry run, and does nothing otherwise.
pub(crate) fn record(txn: &mut Txn<'_>, note: impl FnOnce(&mut Recorder)) {
    if let Some(recorder) = &mut txn.planning {
        note(recorder);
    }
}

/// Records a change that is not an operation.
pub(super) fn record_update(txn: &mut Txn<'_>, update: impl FnOnce() -> Update) {
    record(txn, |recorder| recorder.steps.push(Step::Update(update())));
}

/// Records that the outcome depends on an inode's contents.
pub(super) fn record_contents(txn: &mut Txn<'_>, inode: InodeId) {
    record(txn, |recorder| {
        recorder.contents.insert(inode);
    });
}

/// Records that the outcome depends on a directory not being empty.
pub(super) fn record_occupied(txn: &mut Txn<'_>, dir: InodeId, entries: u64) {
    record(txn, |recorder| {
        let fewest = recorder.occupied.entry(dir).or_insert(entries);
        *fewest = entries.min(*fewest);
    });
}

/// Turns an error into `None` if the dry run lacks records. It will be repeated anyway, and by going on it finds what
/// its other operations lack, which saves a round trip for each of them.
pub(super) fn unless_incomplete<T>(txn: &Txn<'_>, result: OpResult<T>) -> OpResult<Option<T>> {
    match (result, &txn.planning) {
        (Err(_), Some(recorder)) if recorder.is_incomplete.load(Ordering::Relaxed) => Ok(None),
        (result, _) => result.map(Some),
    }
}

/// The session that must hold an unnamed inode which the actor names.
pub(super) fn holder(txn: &Txn<'_>, actor: &Actor<'_>, inode: InodeId) -> SessionId {
    let recorder = txn.planning.as_ref();
    let holder = recorder.and_then(|recorder| recorder.holders.get(&inode));
    holder.copied().unwrap_or(actor.session)
}

/// Runs an operation in a dry run.
#[deny(clippy::wildcard_enum_match_arm)]
pub(super) fn run(txn: &mut Txn<'_>, actor: &Actor<'_>, op: &Op) -> OpResult<OpReply> {
    let result = match op {
        Op::List { expectations, .. } | Op::Once { expectations, .. } => {
            record(txn, |recorder| {
                recorder.expectations.extend_from_slice(expectations);
            });
            ops::dispatch(txn, actor, op)
        }
        Op::Transact(_) | Op::Object(_) | Op::PublishPath(_) => ops::dispatch(txn, actor, op),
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
        | Op::ChangeSchedule { .. }
        | Op::ReleaseUnnamed { .. }
        | Op::PurgeRemoved { .. }
        | Op::Delegation(_)
        | Op::Lease(_)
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
    let (reply, steps) = border::lower(txn, &Actor { session, ..*actor }, op)?;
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
        | Op::ChangeSchedule { .. }
        | Op::ReleaseUnnamed { .. }
        | Op::PurgeRemoved { .. }
        | Op::Transact(_)
        | Op::Delegation(_)
        | Op::Lease(_)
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
pub(crate) fn single_replies(reply: &mut OpReply) -> Vec<&mut OpReply> {
    match reply {
        OpReply::List(replies) => replies.iter_mut().flat_map(single_replies).collect(),
        single => vec![single],
    }
}

/// The attributes that the reply to a single operation shows.
pub(crate) fn attr_in(reply: &mut OpReply) -> Option<&mut Attr> {
    match reply {
        OpReply::Attr(attr)
        | OpReply::Made { attr, .. }
        | OpReply::Leased { attr, .. }
        | OpReply::Delegation(DelegationReply::Made { attr, .. }) => Some(attr),
        _ => None,
    }
}

/// Replaces what a planned reply shows of this shard's inodes, after the commit. It has the versions of the dry run.
pub(super) fn refresh_reply(txn: &Txn<'_>, reply: &mut OpReply) -> OpResult<()> {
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
