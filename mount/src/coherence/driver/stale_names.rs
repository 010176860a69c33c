//! Repairs stale dentries that the kernel still has, because their invalidation is late or the mount got none.

use super::open_retries::Attempt;
use crate::coherence::inodes::NameEpoch;
use crate::fuse::errno::FsResult;
use crate::state::{Dentry, MountState};
use fuser::Errno;
use quarry_client::MetadataCache;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind};
use std::time::Instant;

impl MountState {
    fn name_epoch(&self, cached: &MetadataCache) -> NameEpoch {
        NameEpoch {
            shard: cached.shard(),
            stream: cached.stream_id(Instant::now()).unwrap_or(0) as u32,
            late_count: self.kernel.directories().late_count(),
        }
    }

    /// Records a reply that names an inode. Returns whether the inode is new to the kernel.
    pub fn add_lookup(&self, cached: &MetadataCache, attr: &Attr, named: Option<Dentry>) -> bool {
        let named = named.map(|named| (named, self.name_epoch(cached)));
        self.inodes.add_lookup(attr, named, Instant::now())
    }

    /// Whether the kernel may have reached an inode through a stale dentry. `ESTALE` makes it look the path up again.
    pub fn may_have_stale_name(&self, inode: InodeId, is_for_change: bool) -> bool {
        if !self.caches_dentries() {
            return is_for_change && self.ttl.caches_dentries();
        }
        let is_current = |epoch: NameEpoch| {
            let in_shard = InodeId::new(epoch.shard.slot(), 0);
            let stream = self
                .name_epoch(&self.client.metadata_cache_of(in_shard))
                .stream;
            epoch.stream == stream
                && !self
                    .kernel
                    .directories()
                    .may_be_stale_since(epoch.late_count)
        };
        !self.inodes.named_in(inode).is_some_and(is_current)
    }

    /// Makes the kernel check the path of a `setattr`. It would not retry a call on a descriptor, so this covers only
    /// regular files that are not open.
    pub async fn check_name_of(&self, inode: InodeId, attempt: Attempt) -> FsResult<()> {
        if self.open_retries.begin(attempt, Some(inode))
            && self.export.is_none()
            && self.may_have_stale_name(inode, true)
            && self.client.shared_if_open(inode).is_none()
            && !self.files.any(|open| open.file.inode() == inode)
            && Box::pin(self.current_attr(inode)).await?.kind == FileKind::File
        {
            return self.open_retries.end(attempt, Err(Errno::ESTALE.into()));
        }
        Ok(())
    }
}
