//! Remembers the block sizes of recent files, which saves a request when a file is opened.
//!
//! No call changes a file's block size. If a user rewrites the attribute, a remembered size only cuts the same bytes into
//! other blocks, because each block token carries its own size.

use super::layout;
use crate::error::Result;
use quarry_client::Client;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::wire::meta::{Attr, View};
use std::sync::{Mutex, MutexGuard};

/// Inode numbers are consecutive, so this many new files never share a slot.
const SLOTS: u64 = 1 << 16;

/// A direct-mapped cache.
pub(crate) struct BlockSizes(Mutex<Vec<Option<(InodeId, u64)>>>);

impl Default for BlockSizes {
    fn default() -> BlockSizes {
        BlockSizes(Mutex::new(vec![None; SLOTS as usize]))
    }
}

impl BlockSizes {
    fn slots(&self) -> MutexGuard<'_, Vec<Option<(InodeId, u64)>>> {
        lock(&self.0)
    }

    pub fn insert(&self, inode: InodeId, block_size: u64) {
        self.slots()[(inode.0 % SLOTS) as usize] = Some((inode, block_size));
    }

    fn get(&self, inode: InodeId) -> Option<u64> {
        let (owner, block_size) = self.slots()[(inode.0 % SLOTS) as usize]?;
        (owner == inode).then_some(block_size)
    }

    /// Returns the block size of a regular file in the client's view.
    pub async fn of(&self, client: &Client, attr: &Attr) -> Result<u64> {
        let is_cacheable = attr.has_xattrs && client.view() == View::Live;
        if let Some(block_size) = self.get(attr.inode).filter(|_| is_cacheable) {
            return Ok(block_size);
        }
        let block_size = layout(client, attr).await?.block_size;
        if is_cacheable {
            self.insert(attr.inode, block_size);
        }
        Ok(block_size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_never_gets_the_size_of_another_in_its_slot() {
        let sizes = BlockSizes::default();
        let (first, second) = (InodeId(7), InodeId(7 + SLOTS));
        sizes.insert(first, 512);
        assert_eq!((sizes.get(first), sizes.get(second)), (Some(512), None));
        sizes.insert(second, 1024);
        assert_eq!((sizes.get(first), sizes.get(second)), (None, Some(1024)));
    }
}
