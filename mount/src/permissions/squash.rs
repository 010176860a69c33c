//! Checks the reads of the users whom a machine's cluster squashes. The kernel lets them pass by their local ids, and the
//! mount reads with the rights of any user.

use crate::fuse::errno::FsResult;
use crate::permissions::access::AccessMask;
use crate::permissions::requester::Requester;
use crate::state::MountState;
use fuser::INodeNo;
use quarry_common::error::{Code, Result};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::sync::lock;
use quarry_common::wire::meta::View;
use quarry_common::wire::meta::machines::Squashed;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

/// A mount's copy of the squashed ids. A leader ends a machine's invalidation stream when they change.
#[derive(Default)]
pub struct SquashCache {
    ids: Arc<Squashed>,
    /// The number of account changes that `ids` reflects.
    changes: Option<u64>,
    /// For each shard, the stream that was open when `ids` was last confirmed.
    streams: HashMap<ShardId, u64>,
}

impl MountState {
    /// The ids that are squashed in the shard of `inode`, if this mount has a machine's identity without `--root`.
    ///
    /// # Errors
    /// Metaserver errors.
    pub async fn squashed(&self, inode: InodeId) -> Result<Option<Arc<Squashed>>> {
        if !self.permissions.squashes_root() {
            return Ok(None);
        }
        let stream = (self.client.metadata_cache_of(inode)).stream_id(Instant::now());
        let known = {
            let cache = lock(&self.squash_cache);
            if stream.is_some() && cache.streams.get(&inode.shard()) == stream.as_ref() {
                return Ok(Some(cache.ids.clone()));
            }
            cache.changes
        };
        let newer = Box::pin(self.client.registry_unless(known)).await?;
        let mut cache = lock(&self.squash_cache);
        if let Some(newer) =
            newer.filter(|newer| known == cache.changes || newer.changes > cache.changes)
        {
            cache.ids = Arc::new(Squashed::of(&newer.accounts));
            cache.changes = newer.changes;
        }
        cache
            .streams
            .extend(stream.map(|stream| (inode.shard(), stream)));
        Ok(Some(cache.ids.clone()))
    }

    /// Has the cluster check a caller's access to an inode, and its path from the mount's root, if any of the caller's ids
    /// is squashed.
    pub async fn check_squashed(
        &self,
        requester: Requester,
        number: INodeNo,
        want: AccessMask,
    ) -> FsResult<()> {
        if !self.permissions.squashes_root() {
            return Ok(());
        }
        let caller = requester.caller();
        let (viewer, mut inode) = self.seen(number);
        if !(self.squashed(inode).await?).is_some_and(|ids| ids.affects(&caller)) {
            return Ok(());
        }
        if let Some(cache) = self.writeback.as_ref().filter(|it| it.contains(inode)) {
            // The cluster decides, so it must have the inode as it is now.
            cache.flush().await?;
        }
        let mut client = viewer.act_as(caller.clone());
        let mut want = want;
        loop {
            let parent = match client.check_access(inode, want.bits()).await {
                // The way up has left the snapshot.
                Err(error) if error.code == Code::Stale && client.view() != View::Live => {
                    client = self.client.act_as(caller.clone());
                    continue;
                }
                attr => attr?.parent,
            };
            if inode == self.inodes.root() || inode == parent {
                return Ok(());
            }
            (inode, want) = (parent, AccessMask::SEARCH);
        }
    }
}
