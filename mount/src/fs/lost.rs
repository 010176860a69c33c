//! Keeps the descriptors of a file that has lost writes coherent.
//!
//! After a loss the client detaches the [`SharedFile`], so that its writers keep failing and a later open starts afresh. The
//! earlier descriptors can still read. They do so through a *successor*, the file that such an open would get.

use super::open::OpenFile;
use crate::state::MountState;
use quarry_client::SharedFile;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::sync::Arc;

impl MountState {
    /// Whether a new open of a live inode would share this file.
    fn is_attached(&self, file: &Arc<SharedFile>) -> bool {
        let attached = self.client.shared_if_open(file.inode());
        attached.is_some_and(|attached| Arc::ptr_eq(&attached, file))
    }

    /// The file that serves an open's reads. If the open has become unusable, this is its own file, which reports why.
    pub fn file_to_read(&self, open: &OpenFile) -> Arc<SharedFile> {
        if open.in_snapshot || self.is_attached(&open.file) || open.file.check().is_err() {
            return open.file.clone();
        }
        let mut successor = lock(&open.successor);
        if !successor
            .as_ref()
            .is_some_and(|file| self.is_attached(file))
        {
            let tokens = open.file.tokens();
            *successor = self.client.reopen_shared(open.file.inode(), tokens).ok();
        }
        successor.as_ref().unwrap_or(&open.file).clone()
    }

    /// The file of a live inode, if any descriptor uses its contents.
    pub fn file_if_open(&self, inode: InodeId) -> Option<Arc<SharedFile>> {
        let attached = self.client.shared_if_open(inode);
        if attached.is_some() || !self.readable.contains(inode) {
            return attached;
        }
        let opens = self.files.all().into_iter().map(|(_, open)| open);
        opens
            .filter(|open| open.file.inode() == inode && !open.in_snapshot)
            .map(|open| self.file_to_read(&open))
            .find(|file| self.is_attached(file))
    }

    /// Removes the lost bytes and their size from the kernel's cache, if this open's file has lost writes.
    pub(super) async fn drop_lost_pages(&self, open: &OpenFile) {
        if open.in_snapshot || self.is_attached(&open.file) {
            return;
        }
        let inode = open.file.inode();
        self.invalidate_stale_pages(inode).await;
        if self.file_if_open(inode).is_some() {
            self.kernel.file(inode).revalidate_later();
        }
    }
}
