//! The identity of a block.

use crate::error::{Class, Result};
use crate::proto::ExtendedBlock;
use quarry_common::ids::InodeId;
use quarry_common::limits::FILE_LEN_MAX;

const POOL_PREFIX: &str = "quarry-";

/// A block is named by its file and its first byte, so it keeps its name while the file grows or is renamed.
///
/// The two do not fit into HDFS's block number. Each file therefore has a block pool of its own, whose name holds the
/// inode. Clients compare pool and number together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockId {
    pub inode: InodeId,
    pub start: u64,
}

impl BlockId {
    /// Returns the message for this block with a length and a generation stamp.
    pub fn to_message(self, len: u64, generation_stamp: u64) -> ExtendedBlock {
        ExtendedBlock {
            pool_id: format!("{POOL_PREFIX}{:x}", self.inode.0),
            // Clients take 0 for a missing id.
            block_id: self.start + 1,
            generation_stamp,
            num_bytes: Some(len),
        }
    }

    /// Returns the block that a message names.
    pub fn of(block: &ExtendedBlock) -> Result<BlockId> {
        let inode = block.pool_id.strip_prefix(POOL_PREFIX);
        let inode = inode.and_then(|digits| u64::from_str_radix(digits, 16).ok());
        match (inode, block.block_id.checked_sub(1)) {
            (Some(inode), Some(start)) if start <= FILE_LEN_MAX => Ok(BlockId {
                inode: InodeId(inode),
                start,
            }),
            _ => Err(Class::ReplicaNotFound.error(format!(
                "block {} was not issued by a Quarry gateway",
                block.block_id
            ))),
        }
    }

    /// Returns the file offset at which a block ends, according to the client that sent it.
    pub fn end_of(block: &ExtendedBlock) -> Result<u64> {
        let len = block.num_bytes.unwrap_or(0);
        Ok(BlockId::of(block)?.start.saturating_add(len))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_keeps_its_name_as_it_grows_and_foreign_names_are_refused() {
        let id = BlockId {
            inode: InodeId(u64::MAX),
            start: 3 << 40,
        };
        for len in [0, 1 << 27] {
            let block = id.to_message(len, 7);
            assert_eq!(BlockId::of(&block).unwrap(), id);
            assert_eq!(BlockId::end_of(&block).unwrap(), id.start + len);
        }
        for (pool_id, block_id) in [
            ("BP-1", 1),
            ("quarry-", 1),
            ("quarry-2", 0),
            ("quarry-2", !0),
        ] {
            let block = ExtendedBlock {
                pool_id: pool_id.to_owned(),
                block_id,
                ..ExtendedBlock::default()
            };
            assert!(BlockId::of(&block).is_err(), "{block:?}");
        }
    }
}
