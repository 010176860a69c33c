//! Creates a file at a path, which saves the client a request to resolve it.

use super::Run;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use quarry_common::Code;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Op, OpReply, Publish};

/// Resolves the name of `file` as a transaction resolves the destination of a write, and publishes it there.
pub fn publish_path(txn: &mut Txn<'_>, actor: &Actor<'_>, file: &Publish) -> OpResult<OpReply> {
    if file.parent != InodeId::ROOT {
        let text = "the parent of a file that is published by path must be the root directory";
        return Err(OpError::refused(Code::Invalid, text));
    }
    run_at_path(txn, actor, &file.name, |parent, name| {
        Op::Publish(Publish {
            parent,
            name,
            ..file.clone()
        })
    })
}

/// Resolves the destination of a write, and runs the operation for its directory and name.
pub fn run_at_path(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    path: &[u8],
    op: impl FnOnce(InodeId, Vec<u8>) -> Op,
) -> OpResult<OpReply> {
    let mut run = Run::new(txn, actor);
    let entry = run.written_entry(path)?;
    run.op(op(entry.parent.inode, entry.name))
}
