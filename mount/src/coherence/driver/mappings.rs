//! Keeps data that was written through a shared mapping from being reported as a hole.
//!
//! The kernel does not report a mapping, or a store to it, until it writes the page back. So while a file is open for
//! reading and writing, any page that the kernel has cached may hold data that the mount has not seen.

use crate::coherence::file::ranges::ALL;
use crate::fs::open::OpenFile;
use crate::fuse::errno::FsResult;
use crate::state::MountState;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Attr;
use std::sync::atomic::Ordering;

impl MountState {
    /// The files that may have dirty pages.
    pub fn maybe_mapped(&self) -> impl Iterator<Item = InodeId> {
        let mappable = self.mappable.all().into_iter();
        mappable.filter(|inode| self.inodes.file(*inode, |state| state.may_have_pages()))
    }

    /// Whether a program may have stored to a mapping of the file.
    pub fn may_have_dirty_pages(&self, inode: InodeId) -> bool {
        self.mappable.contains(inode) && self.inodes.file(inode, |state| state.may_have_pages())
    }

    /// Whether direct IO may pass by dirty pages of the file. From Linux 6.6 on, the kernel first writes them back.
    pub fn may_hide_dirty_pages(&self, inode: InodeId) -> bool {
        !self.maps_direct_files.load(Ordering::Relaxed) && self.may_have_dirty_pages(inode)
    }

    /// Whether a write-back may zero the file's last page past the kernel's size. Linux 6.17 began to do that, but no
    /// capability shows it, so this includes all kernels from 6.6 on.
    pub fn may_zero_last_page(&self, inode: InodeId) -> bool {
        self.maps_direct_files.load(Ordering::Relaxed) && self.mappable.contains(inode)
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
            self.kernel.file(inode).invalidate_attrs_bounded().await;
        }
    }

    /// The offset for `SEEK_DATA`.
    pub async fn next_data(&self, open: &OpenFile, from: u64) -> FsResult<Option<u64>> {
        let file = self.file_to_read(open);
        let found = file.next_data(from).await?;
        if found == Some(from) || !self.may_have_dirty_pages(open.file.inode()) {
            return Ok(found);
        }
        self.write_back_hole(open, from, found).await;
        Ok(file.next_data(from).await?)
    }

    /// The offset for `SEEK_HOLE`.
    pub async fn next_hole(&self, open: &OpenFile, from: u64) -> FsResult<Option<u64>> {
        let file = self.file_to_read(open);
        let mut found = file.next_hole(from).await?;
        while let Some(hole) = found
            && self.may_have_dirty_pages(open.file.inode())
        {
            let end = file.next_data(hole).await?;
            self.write_back_hole(open, hole, end).await;
            // If the hole was filled up to the end of the file, there is no further one.
            let again = file.next_hole(hole).await?.unwrap_or(hole);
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
        self.kernel.file(open.file.inode()).invalidate(hole).await;
    }
}
