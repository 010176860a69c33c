//! The rules for creating a named inode, shared by files, directories, symbolic links and devices.

use crate::engine::audit::{Target, Value};
use crate::engine::sharding::crossing;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::format::records::InodeRecord;
use crate::namespace::access::ownership;
use crate::namespace::{acls, depth, names, subtrees};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::{FileKind, NewMode, OpReply};

/// Allocates an inode for the caller in `parent`, without writing it. A set-group-id parent passes on its group, and to
/// a directory also the bit. The mode and ACLs follow from [`acls::inherit`].
pub fn new_inode(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    parent: (InodeId, &InodeRecord),
    kind: FileKind,
    mode: NewMode,
) -> OpResult<(InodeId, InodeRecord)> {
    let shard = parent.0.shard();
    allocate(txn, actor, parent, NewInode { shard, kind, mode })
}

/// An inode that is to be created.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewInode {
    pub shard: ShardId,
    pub kind: FileKind,
    pub mode: NewMode,
}

fn allocate(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    (parent, parent_record): (InodeId, &InodeRecord),
    NewInode { shard, kind, mode }: NewInode,
) -> OpResult<(InodeId, InodeRecord)> {
    let inode = txn.new_inode_id(shard.slot())?;
    let caller = &*subtrees::creator(txn, actor.caller, parent)?;
    let mut record = bare_inode(
        txn,
        &Actor { caller, ..*actor },
        parent_record,
        kind,
        mode.bits,
    );
    acls::inherit(txn, (parent, parent_record), inode, &mut record, mode.umask)?;
    Ok((inode, record))
}

/// The record of a new inode, before ACLs and the umask are applied.
pub fn bare_inode(
    txn: &Txn<'_>,
    actor: &Actor<'_>,
    parent: &InodeRecord,
    kind: FileKind,
    mode: u16,
) -> InodeRecord {
    let new = ownership(parent).child(actor.caller, kind, mode);
    InodeRecord::new(kind, new.mode, new.uid, new.gid, txn.version(), txn.time())
}

/// Creates an inode under a name that must be free. `complete` sets the fields that are specific to its kind.
pub fn make(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    name: &[u8],
    kind: FileKind,
    mode: NewMode,
    complete: impl FnOnce(&mut InodeRecord),
) -> OpResult<OpReply> {
    let (parent_record, dentry) = names::look_up(txn, actor, parent, name)?;
    if dentry.is_some() {
        return Err(OpError::Refused(names::exists(&parent_record, name)));
    }
    make_in(
        txn,
        actor,
        parent,
        parent_record,
        name,
        kind,
        mode,
        complete,
    )
}

/// Like [`make`], given the parent's record and a name that is known to be free.
#[expect(clippy::too_many_arguments, reason = "each is a fact of the new inode")]
pub fn make_in(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    parent_record: InodeRecord,
    name: &[u8],
    kind: FileKind,
    mode: NewMode,
    complete: impl FnOnce(&mut InodeRecord),
) -> OpResult<OpReply> {
    let at = Place { parent, name };
    let shard = parent.shard();
    let new = NewInode { shard, kind, mode };
    make_at(txn, actor, at, parent_record, new, complete)
}

/// Like [`make_in`], in any shard.
pub(in crate::ops) fn make_at(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    Place { parent, name }: Place<'_>,
    mut parent_record: InodeRecord,
    new: NewInode,
    complete: impl FnOnce(&mut InodeRecord),
) -> OpResult<OpReply> {
    let kind = new.kind;
    names::check_may_add(txn, actor, parent, &parent_record)?;
    depth::check(txn, parent, usize::from(kind == FileKind::Directory))?;
    if new.shard != parent.shard() {
        crossing::cross(txn)?;
    }
    let (inode, mut record) = allocate(txn, actor, (parent, &parent_record), new)?;
    complete(&mut record);
    names::insert(txn, parent, &mut parent_record, name, inode, &mut record)?;
    txn.put_inode(parent, &mut parent_record)?;
    txn.put_inode(inode, &mut record)?;
    let mode = ("mode", Value::Mode(record.mode));
    let (op, field) = match kind {
        FileKind::File => ("create", mode),
        FileKind::Directory => ("mkdir", mode),
        FileKind::Symlink => ("symlink", ("target", Value::Text(&record.target))),
        _ => ("mknod", mode),
    };
    txn.audit(op, Target::Name(Place { parent, name }, inode), &[field]);
    Ok(OpReply::Attr(txn.attr(inode, &record)?))
}
