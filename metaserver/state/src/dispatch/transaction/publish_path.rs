//! Publishes a file at a path, which saves the client a request to resolve it.

use super::Run;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::OpResult;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Op, OpReply, Publish};
use quarry_common::{Code, Error};

/// Resolves the name of `file` as a transaction resolves the destination of a write, and publishes it there.
pub fn publish_path(txn: &mut Txn<'_>, actor: &Actor<'_>, file: &Publish) -> OpResult<OpReply> {
    if file.parent != InodeId::ROOT {
        let text = "the parent of a file that is published by path must be the root directory";
        return Err(Error::new(Code::Invalid, text).into());
    }
    let mut run = Run::new(txn, actor);
    let entry = run.written_entry(&file.name)?;
    let resolved = Publish {
        parent: entry.parent.inode,
        name: entry.name,
        ..file.clone()
    };
    run.op(Op::Publish(resolved))
}
