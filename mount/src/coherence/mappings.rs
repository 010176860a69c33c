//! Keeps data that was written through a shared mapping from being reported as a hole.
//!
//! The kernel does not report a mapping, or a store to it, until it writes the page back. So while a file is open for
//! reading and writing, any page that the kernel has read may hold data that the mount has not seen.

use crate::coherence::page_invalidator::ALL;
use crate::fs::open::OpenFile;
use crate::fuse::errno::FsResult;
use crate::state::MountState;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::wire::meta::Attr;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard};

/// Counts the opens of each file through which it can be mapped for writing. A mapping keeps its open alive.
#[derive(Debug, Default)]
pub struct MappableFiles(Mutex<HashMap<InodeId, u32>>);

/// Counts as one open in [`MappableFiles`] until it is dropped.
pub struct Mappable {
    all: Arc<MappableFiles>,
    inode: InodeId,
}

impl MappableFiles {
    fn lock(&self) -> MutexGuard<'_, HashMap<InodeId, u32>> {
        lock(&self.0)
    }

    /// Registers an open for reading and writing.
    pub fn add(self: &Arc<Self>, inode: InodeId) -> Mappable {
        *self.lock().entry(inode).or_default() += 1;
        let all = self.clone();
        Mappable { all, inode }
    }

    fn contains(&self, inode: InodeId) -> bool {
        self.lock().contains_key(&inode)
    }
}

impl Drop for Mappable {
    fn drop(&mut self) {
        if let Entry::Occupied(mut opens) = self.all.lock().entry(self.inode) {
            *opens.get_mut() -= 1;
            if *opens.get() == 0 {
                opens.remove();
            }
        }
    }
}

impl MountState {
    fn may_have_dirty_pages(&self, inode: InodeId) -> bool {
        self.mappable.contains(inode) && self.inodes.was_read(inode)
    }

    /// Whether a file has no stored data but may have dirty pages. It must not report zero blocks, which tar(1) takes
    /// as proof that the whole file is a hole. With one block, programs seek for data instead.
    pub fn may_hide_data(&self, attr: &Attr) -> bool {
        attr.stored == 0 && attr.size > 0 && self.may_have_dirty_pages(attr.inode)
    }

    /// Handles the first time that the kernel reads pages of a file.
    pub async fn handle_first_read(&self, inode: InodeId) {
        if self.mappable.contains(inode) {
            // The kernel may have cached a block count of zero.
            self.invalidate_attrs_bounded(inode).await;
        }
    }

    /// The offset for `SEEK_DATA`.
    pub async fn next_data(&self, open: &OpenFile, from: u64) -> FsResult<Option<u64>> {
        let found = open.file.next_data(from).await?;
        if found == Some(from) || !self.may_have_dirty_pages(open.file.inode()) {
            return Ok(found);
        }
        self.write_back_hole(open, from, found).await;
        Ok(open.file.next_data(from).await?)
    }

    /// The offset for `SEEK_HOLE`.
    pub async fn next_hole(&self, open: &OpenFile, from: u64) -> FsResult<Option<u64>> {
        let mut found = open.file.next_hole(from).await?;
        while let Some(hole) = found
            && self.may_have_dirty_pages(open.file.inode())
        {
            let end = open.file.next_data(hole).await?;
            self.write_back_hole(open, hole, end).await;
            // If the hole was filled up to the end of the file, there is no further one.
            let again = open.file.next_hole(hole).await?.unwrap_or(hole);
            found = Some(again);
            if end.is_none_or(|end| again < end) || again == hole {
                break;
            }
        }
        Ok(found)
    }

    /// Makes the kernel write back the dirty pages of a hole, by invalidating them. Its other pages stay cached.
    async fn write_back_hole(&self, open: &OpenFile, start: u64, end: Option<u64>) {
        let hole = start..end.unwrap_or(ALL.end);
        self.page_invalidator
            .invalidate_pages(open.file.inode(), hole, true)
            .await;
    }
}
