//! Creates a directory.

use super::make;
use crate::state::op_error::OpResult;
use crate::state::txn::{Actor, Txn};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{FileKind, NewMode, OpReply};

/// Makes an empty directory under a name that must be free.
pub fn mkdir(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    name: &[u8],
    mode: NewMode,
) -> OpResult<OpReply> {
    make::make(txn, actor, parent, name, FileKind::Directory, mode, |_| {})
}
