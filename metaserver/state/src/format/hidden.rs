//! The ids of each shard's two unnamed directories for removed trees.

use quarry_common::ids::{InodeId, ShardId};

/// Shard 0's unnamed directory that holds removed trees until they are purged.
pub const HIDDEN_DIRECTORY: InodeId = InodeId(2);

/// Shard 0's unnamed directory that holds removed trees while they can be undeleted.
pub const KEPT_DIRECTORY: InodeId = InodeId(3);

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
    inode.holds_removed_trees()
}

/// Whether this is the [`kept_directory`] of any shard.
pub fn is_kept(inode: InodeId) -> bool {
    inode.sequence() == KEPT_DIRECTORY.sequence()
}

/// For a hidden directory of any shard, the same one of `shard`. Any other directory is returned as it is.
pub(crate) fn counterpart(dir: InodeId, shard: ShardId) -> InodeId {
    if is_hidden(dir) { InodeId::new(shard.slot(), dir.sequence()) } else { dir }
}
