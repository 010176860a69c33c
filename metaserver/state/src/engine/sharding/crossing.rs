//! Stops a command that cannot be applied in one shard alone.
//!
//! While a transaction is being planned, the state has the records of all shards and nothing is stopped.

use super::shard_table;
use crate::engine::txn::{Txn, load};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::InodeRecord;
use crate::format::shard_set::ShardSet;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::{Code, Result};
use quarry_metaserver_store::{Family, KvRead};

/// Stops the command, because it is about to involve another shard.
pub fn cross(txn: &Txn<'_>) -> OpResult<()> {
    if txn.is_planning() { Ok(()) } else { Err(txn.needs_transaction()) }
}

/// Stops a command that uses an inode of another shard. An id that no shard can own is merely missing.
#[inline]
pub fn check_local(txn: &Txn<'_>, inode: InodeId) -> OpResult<()> {
    if inode.shard() == txn.shard() || txn.is_planning() || !may_exist(txn, inode.shard())? {
        return Ok(());
    }
    Err(txn.needs_transaction())
}

/// Only shard 0 knows for certain that a shard does not exist. The others have a copy of the table, which may lag.
fn may_exist(txn: &Txn<'_>, shard: ShardId) -> OpResult<bool> {
    Ok(txn.shard() != ShardId::FIRST
        || shard.0 < shard_table::count(txn.state()).map_err(OpError::Broken)?)
}

/// Stops a command that changes what other shards keep of this directory.
pub fn check_unshadowed(txn: &Txn<'_>, record: &InodeRecord) -> OpResult<()> {
    if record.shadowed_by().is_empty() { Ok(()) } else { cross(txn) }
}

/// As [`check_unshadowed`], for a directory whose record has not been read.
pub fn check_directory_unshadowed(txn: &Txn<'_>, dir: InodeId) -> OpResult<()> {
    check_unshadowed(txn, &txn.referred_inode(dir)?)
}

/// Refuses with `CrossDevice` to let files of different shards share chunks, because each shard counts the references
/// to its own chunks.
pub fn check_may_share(txn: &Txn<'_>, from: InodeId, to: InodeId) -> OpResult<()> {
    let (source, target) = (from.shard(), to.shard());
    if source == target || !may_exist(txn, source.max(target))? {
        return Ok(());
    }
    let text = format!(
        "a file in shard {target} cannot share the data of a file in shard {source}: copy it instead"
    );
    Err(OpError::refused(Code::CrossDevice, text))
}

/// The other shards that shadow a directory of this shard. Empty if there is no such directory.
pub fn shadowing_shards(state: &dyn KvRead, dir: InodeId) -> Result<ShardSet> {
    let record: Option<InodeRecord> = load(state, Family::Inodes, &keys::inode(dir))?;
    Ok(record.map_or(ShardSet::EMPTY, |record| record.shadowed_by()))
}
