//! Creates an unnamed file, which a session fills and later publishes.

use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::OpResult;
use crate::namespace::names;
use crate::namespace::subtrees;
use crate::ops::entries::{create, make};
use crate::sessions::session;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{FileKind, NewMode, OpReply};

/// Creates a file that belongs to the session. It is deleted if the session ends before it has a name.
pub fn create_unnamed(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    mode: NewMode,
) -> OpResult<OpReply> {
    session::check_open(txn, actor.session)?;
    let parent_record = txn.directory(parent)?;
    names::check_may_add(txn, actor, parent, &parent_record)?;
    let place = (parent, &parent_record);
    let (inode, mut record) = make::new_inode(txn, actor, place, FileKind::File, mode)?;
    record.parent = inode;
    subtrees::set_last_directory(txn, &mut record, Some(parent));
    session::hold(txn, actor.session, inode)?;
    txn.put_inode(inode, &mut record)?;
    let made = OpReply::Attr(txn.attr(inode, &record)?);
    Ok(create::opened(actor, made))
}
