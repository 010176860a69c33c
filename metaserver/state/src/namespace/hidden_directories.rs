//! Creates each shard's two unnamed directories for removed trees.

use crate::engine::txn::Txn;
use crate::format::hidden::{hidden_directory, kept_directory};
use crate::format::op_error::OpResult;
use crate::format::records::InodeRecord;
use quarry_common::ids::{Gid, ShardId, Uid};
use quarry_common::wire::meta::FileKind;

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
