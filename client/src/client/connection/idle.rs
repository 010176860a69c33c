//! Releases the server resources of an idle client: its invalidation streams, its sessions and its connections.

use crate::client::Client;
use crate::meta::invalidation;
use quarry_common::ids::InodeId;

impl Client {
    /// Reports that the invalidation handler no longer uses an inode, so that its registration can be returned.
    #[doc(hidden)]
    pub fn release_inode(&self, inode: InodeId) {
        let cache = self.context.shared.shards.cache_of(inode);
        cache.evicted.handle_unused(inode);
    }

    /// Closes the invalidation streams and empties the metadata caches, until [`Client::resume_invalidations`]. The client
    /// then sends no pings, and holds no registrations in the leader. Requests still work, uncached.
    ///
    /// The [`InvalidationHandler`](crate::InvalidationHandler) is not called. Empty its cache first, and do not fill it
    /// until the stream has resumed.
    pub async fn suspend_invalidations(&self) {
        let used: Vec<_> = self.context.shared.shards.used().collect();
        for shard in used {
            invalidation::suspend(&shard.meta.cache).await;
        }
    }

    /// Reopens the invalidation stream after [`Client::suspend_invalidations`], and waits up to three seconds for it.
    /// If it is not open by then, the client keeps trying, as after any failure of the stream. The streams of further
    /// shards reopen at their next request.
    pub async fn resume_invalidations(&self) {
        invalidation::resume(&self.context.shared.meta.cache).await;
    }

    /// Closes the sessions and all network connections, unless the client has open files or locks. This ends session
    /// renewals and keep-alives. The next request connects again.
    ///
    /// Call this only while no mutation is in flight and the invalidation stream, if any, is suspended.
    pub async fn disconnect_if_unused(&self) {
        let shared = &self.context.shared;
        if self.files.is_empty() && shared.locks.all().is_empty() {
            shared.access_times.flush(&shared.shards).await;
            shared.shards.close_sessions().await;
            shared.data.transport.disconnect(&self.map().topology);
        }
    }
}
