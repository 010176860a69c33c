//! Appends to a file. The offset is the file's size when the command is applied.

use super::contents;
use crate::contents::extents::Edit;
use crate::engine::audit::{Target, Value};
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::format::refusal::Refusal;
use quarry_common::ids::{FileOffset, InodeId};
use quarry_common::limits::FILE_LEN_MAX;
use quarry_common::token::Receipt;
use quarry_common::wire::meta::{NewExtent, OpReply};

/// Appends `len` bytes, of which those without an extent are a hole. An extent that crosses a multiple of 64 MiB is
/// split there, because the client cannot know the offset.
pub fn append(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    inode: InodeId,
    extents: &[NewExtent],
    receipts: &[Receipt],
    len: u64,
) -> OpResult<OpReply> {
    let mut record = contents::writable(txn, actor, inode)?;
    let offset = record.size;
    let end = offset
        .checked_add(len)
        .filter(|end| *end <= FILE_LEN_MAX)
        .ok_or_else(contents::too_long)
        .map_err(OpError::Refused)?;
    let pieces = contents::accept(txn, actor, offset, extents, receipts, true)?;
    if pieces.iter().any(|piece| piece.goes_beyond(end)) {
        return Err(Refusal::ExtentBeyondAppend { len }.into());
    }
    let mut edit = Edit::new(txn, inode, &mut record);
    contents::write(&mut edit, pieces)?;
    edit.extend(end)?;
    edit.touch();
    edit.finish()?;
    txn.put_inode(inode, &mut record)?;
    let fields = [("size", Value::Number(record.size))];
    txn.audit("append", Target::Inode(inode, &record), &fields);
    Ok(OpReply::Appended {
        offset: FileOffset(offset),
        attr: txn.attr(inode, &record)?,
    })
}
