//! Applies a holder's batch. Each step is an ordinary operation with all its checks, but with the inode id and the time
//! that the holder has already shown.

use crate::dispatch;
use crate::engine::delegations::{self, DelegationRecord};
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use quarry_common::Code;
use quarry_common::ids::{InodeId, Version};
use quarry_common::limits::LINKS_MAX;
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::delegation::{BATCH_STEPS_MAX, Batch, BatchStep, DelegationReply};
use quarry_common::wire::meta::{Contents, FileKind, Op, Publish};
use quarry_metaserver_store::Family;

/// The limit on the records that a batch changes before its last step. A new small file takes about eight.
const CHANGES_MAX: usize = 32 * BATCH_STEPS_MAX;

/// The limit on the hard links and ancestor directories that a batch examines before its last step.
const NAMES_MAX: u64 = 4 * LINKS_MAX as u64;

const READ_WRITE: u8 = OpenFileToken::READ | OpenFileToken::WRITE;

pub(super) fn apply(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    batch: &Batch,
) -> OpResult<DelegationReply> {
    let root = batch.root;
    let mut record = super::held(txn, actor.session, root)?;
    let mut caller = actor.caller.clone();
    let (mark, now) = (txn.mark(), txn.time());
    for (done, step) in batch.steps.iter().enumerate() {
        if txn.changes_since(mark) > CHANGES_MAX || txn.names_seen() > NAMES_MAX {
            return Err(too_big(done));
        }
        let inodes = check(txn, root, &mut record, step).map_err(|error| in_step(error, done))?;
        caller.close_files();
        // The files that the holder has created need no token.
        if txn.delegations.root_of(inodes[0]) == Some(root) {
            caller.opened.push((inodes[0], READ_WRITE));
        }
        let actor = Actor {
            caller: &caller,
            ..*actor
        };
        // With a version of its own, a step has the same effect as a command.
        txn.go_on(Version(txn.version().0.saturating_add(1)));
        txn.preset = Some((step.time.max(record.granted_at).min(now), step.new_inode));
        let result = dispatch::run(txn, &actor, &step.op);
        let unused = txn.preset.take().and_then(|(_, inode)| inode);
        result.map_err(|error| in_step(error, done))?;
        if let Some(inode) = unused {
            let text = format!("inode {inode} was not created, because its name exists");
            return Err(in_step(OpError::refused(Code::Exists, text), done));
        }
    }
    let mut openings = Vec::with_capacity(batch.open.len());
    for (inode, may) in &batch.open {
        check_inside(txn, root, *inode)?;
        openings.push(OpenFileToken::unsigned(*inode, may & READ_WRITE));
    }
    super::adoption::charge(txn, root)?;
    if batch.is_last {
        delegations::end(txn, root);
    } else {
        txn.put(Family::System, delegations::key(root), &record);
    }
    Ok(DelegationReply::Applied { openings })
}

/// Checks that a step stays within the tree, and marks its new inode id as used. Returns the inodes that it names.
fn check(
    txn: &Txn<'_>,
    root: InodeId,
    record: &mut DelegationRecord,
    step: &BatchStep,
) -> OpResult<[InodeId; 2]> {
    let Some((inodes, creates)) = shape(&step.op) else {
        let text = "this operation cannot be in a batch: return the delegation first";
        return Err(invalid(text.to_owned()));
    };
    for inode in inodes {
        if txn.delegations.adopter(inode) == Some(root) {
            check_adopted(txn, root, inode, &step.op)?;
        } else {
            check_inside(txn, root, inode)?;
        }
    }
    match (step.new_inode, creates) {
        (None, false) => {}
        (Some(inode), true) => {
            check_inside(txn, root, inode)?;
            // That no inode has the id would prove nothing: it may have been purged, and still be in snapshots.
            if inode < record.unused_from {
                let text = format!("inode id {inode} may be in use: new ids must ascend");
                return Err(invalid(text));
            }
            record.unused_from = InodeId(inode.0 + 1);
        }
        _ => {
            let text = "a step must have a new inode id if and only if it creates an inode";
            return Err(invalid(text.to_owned()));
        }
    }
    Ok(inodes)
}

/// Checks an operation on the adopted directory `dir`. Its subdirectories may contain the delegations of others, so it
/// can move only new ones, and remove only new or adopted ones.
fn check_adopted(txn: &Txn<'_>, root: InodeId, dir: InodeId, op: &Op) -> OpResult<()> {
    let places = match op {
        Op::Rename {
            from,
            from_name,
            to,
            to_name,
            ..
        } => vec![(*from, from_name), (*to, to_name)],
        Op::Rmdir { parent, name } => vec![(*parent, name)],
        Op::SetAttr { set, .. } if set.changes_only_times() => Vec::new(),
        Op::SetAttr { .. } | Op::SetXattr { .. } | Op::RemoveXattr { .. } => {
            return check_inside(txn, root, dir);
        }
        _ => Vec::new(),
    };
    for (parent, name) in places {
        if let Some(entry) = txn.dentry(parent, name)?
            && entry.kind == FileKind::Directory
            && !(matches!(op, Op::Rmdir { .. })
                && txn.delegations.adopter(entry.inode) == Some(root))
        {
            check_inside(txn, root, entry.inode)?;
        }
    }
    Ok(())
}

/// The inodes that an operation names, and whether it creates one. `None` if it cannot be a step.
fn shape(op: &Op) -> Option<([InodeId; 2], bool)> {
    match op {
        Op::Create { parent, .. }
        | Op::Mkdir { parent, .. }
        | Op::MakeNode { parent, .. }
        | Op::Symlink { parent, .. }
        | Op::Publish(Publish {
            parent,
            contents: Contents::Extents { .. },
            ..
        }) => Some(([*parent; 2], true)),
        Op::Unlink { parent, .. } | Op::Rmdir { parent, .. } => Some(([*parent; 2], false)),
        Op::Link { inode, parent, .. } => Some(([*inode, *parent], false)),
        Op::Rename { from, to, .. } => Some(([*from, *to], false)),
        Op::SetAttr { inode, .. }
        | Op::SetXattr { inode, .. }
        | Op::RemoveXattr { inode, .. }
        | Op::CommitExtents { inode, .. }
        | Op::Append { inode, .. } => Some(([*inode; 2], false)),
        _ => None,
    }
}

fn check_inside(txn: &Txn<'_>, root: InodeId, inode: InodeId) -> OpResult<()> {
    if txn.delegations.root_of(inode) == Some(root) {
        return Ok(());
    }
    let text = format!("inode {inode} is outside the delegation of directory {root}");
    Err(invalid(text))
}

fn invalid(text: String) -> OpError {
    OpError::refused(Code::Invalid, text)
}

fn too_big(done: usize) -> OpError {
    let text = format!("only the first {done} steps of the batch fit into one command: split it");
    OpError::refused(Code::TooBig, text)
}

fn in_step(error: OpError, done: usize) -> OpError {
    match error {
        // The client would resend the same batch, whose earlier steps may be the cause.
        OpError::Refused(error) if error.code == Code::Overloaded && done > 0 => too_big(done),
        OpError::Refused(error) => {
            let text = format!("step {} of the batch: {error}", done + 1);
            OpError::refused(error.code, text)
        }
        broken @ OpError::Broken(_) => broken,
    }
}
