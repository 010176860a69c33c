//! Each shard's two unnamed directories for removed trees.

use crate::state::op_error::OpResult;
use crate::state::records::InodeRecord;
use crate::state::txn::{HIDDEN_DIRECTORY, KEPT_DIRECTORY, Txn};
use quarry_common::ids::{Gid, InodeId, ShardId, Uid};
use quarry_common::wire::meta::FileKind;

/// The directory that holds a shard's removed trees until they are purged.
pub fn hidden_directory(shard: ShardId) -> InodeId {
    InodeId::new(shard.slot(), HIDDEN_DIRECTORY.sequence())
}

/// The directory that holds a shard's removed trees while they can be undeleted.
pub fn kept_directory(shard: ShardId) -> InodeId {
    InodeId::new(shard.slot(), KEPT_DIRECTORY.sequence())
}

/// Whether this is the [`hidden_directory`] or the [`kept_directory`] of any shard.
pub fn is_hidden(inode: InodeId) -> bool {
    inode.sequence() == HIDDEN_DIRECTORY.sequence() || is_kept(inode)
}

/// Whether this is the [`kept_directory`] of any shard.
pub fn is_kept(inode: InodeId) -> bool {
    inode.sequence() == KEPT_DIRECTORY.sequence()
}

/// Makes an empty state that of a new shard.
pub fn begin_shard(txn: &mut Txn<'_>, shard: ShardId) -> OpResult<()> {
    txn.set_shard(shard);
    make_hidden_directories(txn, shard)
}

/// Creates both directories of a shard.
pub fn make_hidden_directories(txn: &mut Txn<'_>, shard: ShardId) -> OpResult<()> {
    let (version, time) = (txn.version(), txn.time());
    for inode in [hidden_directory(shard), kept_directory(shard)] {
        let mut record =
            InodeRecord::new(FileKind::Directory, 0o700, Uid(0), Gid(0), version, time);
        (record.links, record.parent) = (1, inode);
        txn.put_inode(inode, &mut record)?;
    }
    Ok(())
}
