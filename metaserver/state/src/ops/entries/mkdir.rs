//! Creates a directory.

use super::make::{self, NewInode};
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::format::place::Place;
use crate::namespace::{names, placement};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::{FileKind, NewMode, OpReply};

/// Makes an empty directory under a name that must be free, in the shard that the parent's placement policy selects.
pub fn mkdir(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    name: &[u8],
    mode: NewMode,
) -> OpResult<OpReply> {
    make_directory(txn, actor, Place { parent, name }, mode, None)
}

/// Like [`mkdir`], in a given shard. `Invalid` if there is no such shard.
pub fn mkdir_in_shard(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    parent: InodeId,
    name: &[u8],
    mode: NewMode,
    shard: ShardId,
) -> OpResult<OpReply> {
    if shard != parent.shard() {
        placement::check_exists(txn, shard)?;
    }
    make_directory(txn, actor, Place { parent, name }, mode, Some(shard))
}

fn make_directory(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    at: Place<'_>,
    mode: NewMode,
    shard: Option<ShardId>,
) -> OpResult<OpReply> {
    let (parent_record, dentry) = names::look_up(txn, actor, at.parent, at.name)?;
    if dentry.is_some() {
        return Err(OpError::Refused(names::exists(&parent_record, at.name)));
    }
    let shard = match shard {
        Some(shard) => shard,
        None => placement::choose(txn, at.parent, &parent_record)?,
    };
    let kind = FileKind::Directory;
    let new = NewInode { shard, kind, mode };
    make::make_at(txn, actor, at, parent_record, new, |_| {})
}
