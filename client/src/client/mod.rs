//! [`Client`], the entry point of the library. Its methods are grouped by topic in the submodules.

pub mod admin;
pub mod capacity;
pub mod connection;
pub mod coordination;
pub mod files;
pub mod fsck;
pub mod gateway;
pub mod namespace;
pub mod snapshots;
pub mod undelete;
pub mod writeback;

use crate::config::client_file::ClientFile;
use crate::context::RequestContext;
use crate::data::budget::MemoryPermit;
use crate::file::{Prefetcher, SharedFiles};
use crate::meta::cache::{InvalidationHandler, MetadataCache};
use crate::meta::expect_reply;
use crate::meta::map_cache::Coverage;
use crate::meta::shards::valid;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{Epoch, InodeId, ShardId};
use quarry_common::map::ClusterMap;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{
    AdminOp, Caller, MetaBody, MetaReply, Op, OpReply, Read, ReadReply, admin::AdminReply,
};
use std::sync::{Arc, RwLockReadGuard};

/// A connection to a cluster as one user.
///
/// Create one with [`Client::connect`]. Cloning is cheap: clones share the sessions, the caches and the network
/// connections.
#[derive(Clone)]
pub struct Client {
    context: RequestContext,
    files: Arc<SharedFiles>,
    prefetcher: Arc<Prefetcher>,
}

impl Client {
    /// Returns a client of the same connection that sends its requests with `context`.
    fn with_context(&self, context: RequestContext) -> Client {
        Client {
            context,
            files: self.files.clone(),
            prefetcher: self.prefetcher.clone(),
        }
    }

    /// Returns a client that acts as `caller`: permissions are checked for that user, who also owns new files. Only
    /// administrators and gateways may act as another user, and gateways not as a superuser, root or an administrator.
    pub fn act_as(&self, caller: Caller) -> Client {
        self.with_context(self.context.acting_as(caller))
    }

    /// Returns a client whose file operations fail with `Io` after the next restore of the metadata, as open files do.
    /// Use it for work of several steps, of which a restore could take back the first ones.
    #[must_use]
    pub fn until_restore(&self) -> Client {
        self.with_context(self.context.clone().until_restore())
    }

    /// A number that each restore of the metadata raises, as far as this client has seen.
    #[doc(hidden)]
    pub fn incarnation(&self) -> u16 {
        self.context.shared.meta.incarnation()
    }

    /// Opens an invalidation stream to the leader of each shard that this client uses, and enables the metadata caches.
    /// `handler` is called whenever cached metadata becomes invalid.
    ///
    /// Call this at most once per connection; it applies to all clones.
    pub fn subscribe_invalidations(&self, handler: Arc<dyn InvalidationHandler>) {
        self.context.shared.shards.subscribe(handler);
    }

    /// Like [`Client::metadata_cache_of`], for the first shard.
    pub fn metadata_cache(&self) -> RwLockReadGuard<'_, MetadataCache> {
        self.context.shared.meta.cache.entries()
    }

    /// Locks the metadata cache of an inode's shard for reading. It has the inode's attributes and, for a directory, its
    /// names. The cache is empty without [`Client::subscribe_invalidations`].
    ///
    /// The guard delays invalidations, so hold it briefly, never across an `await`, and never with a second one.
    pub fn metadata_cache_of(&self, inode: InodeId) -> RwLockReadGuard<'_, MetadataCache> {
        self.context.shared.shards.cache_of(inode).entries()
    }

    /// Locks the metadata cache of each shard that this client has used, one per step of the iterator.
    pub fn metadata_caches(&self) -> impl Iterator<Item = RwLockReadGuard<'_, MetadataCache>> {
        let used = self.context.shared.shards.used();
        used.map(|shard| shard.meta.cache.entries())
    }

    /// Flushes access times and closes the sessions, so that the metaservers release their resources without waiting
    /// for the leases to expire. Clones remain usable: their next mutation opens a new session.
    ///
    /// # Errors
    /// Currently never fails.
    pub async fn close(&self) -> Result<()> {
        let shared = &self.context.shared;
        shared.access_times.flush(&shared.shards).await;
        shared.shards.close_sessions().await;
        Ok(())
    }

    /// Returns the client file that this client was created from.
    pub fn file(&self) -> &ClientFile {
        &self.context.shared.file
    }

    /// Whether `other` is a client of the same cluster.
    pub(crate) fn has_cluster_of(&self, other: &Client) -> bool {
        self.file().cluster == other.file().cluster
    }

    /// Returns advice for updating the client file if at least half of the metaservers that it lists have left the
    /// cluster.
    pub fn outdated(&self) -> Option<String> {
        let map = self.map();
        self.file().outdated(&map.topology.metaservers)
    }

    /// Returns the cached cluster map.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.context.shared.data.map.get().into_map()
    }

    /// Updates the cached cluster map from the leader and returns it.
    ///
    /// # Errors
    /// Same as [`Client::read`].
    pub async fn refresh_map(&self) -> Result<Arc<ClusterMap>> {
        self.fetch_map(Coverage::Whole, None).await
    }

    /// Like [`Client::refresh_map`], for only the part that is cached: see [`Client::connect_on_demand`].
    ///
    /// # Errors
    /// Same as [`Client::read`].
    #[doc(hidden)]
    pub async fn update_map(&self) -> Result<Arc<ClusterMap>> {
        self.fetch_map(Coverage::Chunks, None).await
    }

    /// Returns a map with all rows and disks. It asks the leader unless the cache has them as of `epoch`.
    pub(crate) async fn map_with_rows(&self, epoch: Epoch) -> Result<Arc<ClusterMap>> {
        let map = self.context.shared.data.map.get();
        if map.coverage >= Coverage::Rows && map.epoch >= epoch {
            return Ok(map.into_map());
        }
        drop(map);
        self.fetch_map(Coverage::Rows, Some(epoch)).await
    }

    async fn fetch_map(&self, coverage: Coverage, epoch: Option<Epoch>) -> Result<Arc<ClusterMap>> {
        let shared = &self.context.shared;
        let deadline = self.context.meta_deadline();
        let fetched = shared
            .data
            .map
            .fetch(&shared.meta, coverage, epoch, deadline);
        let map = fetched.await?;
        shared.shards.learn(&map);
        Ok(map.into_map())
    }

    /// Returns the number of bytes that this client and its clones have read directly from the chunk files of
    /// dataservers on this host, bypassing the network.
    pub fn same_host_len(&self) -> u64 {
        self.context.shared.data.same_host.read_len()
    }

    /// Returns the hits and misses of this client and its clones. Both are zero without a disk cache.
    pub fn disk_cache_stats(&self) -> crate::DiskCacheStats {
        let cache = self.context.shared.data.disk_cache.as_ref();
        cache.map(|cache| cache.stats()).unwrap_or_default()
    }

    /// Makes every later read store its data in the disk cache before it returns, even if that evicts other data.
    /// Returns how much the cache can hold.
    #[doc(hidden)]
    pub async fn warm_disk_cache(&self) -> Result<crate::CacheSpace> {
        match &self.context.shared.data.disk_cache {
            Some(cache) => cache.begin_warming().await,
            None => Ok(crate::CacheSpace::default()),
        }
    }

    /// Waits until `len` bytes of the read memory budget are free, and reserves them. Keep the permit for as long as
    /// the data is in memory.
    pub async fn reserve_read_memory(&self, len: u64) -> MemoryPermit {
        self.context.shared.budget.read(len).await
    }

    /// Sends a low-level read request to the leader.
    ///
    /// # Errors
    /// The error that the metaserver returns; `Unreachable` if there is no reply within
    /// [`Options::meta_deadline`](crate::Options::meta_deadline).
    pub async fn read(&self, read: Read) -> Result<ReadReply> {
        self.context.read(read).await
    }

    /// Applies a low-level mutation exactly once, across retries and failovers.
    ///
    /// # Errors
    /// The error of the operation; `UnknownOutcome` if the session was lost or the deadline passed before a reply
    /// arrived; `ReadOnly` if this client reads a snapshot.
    pub async fn mutate(&self, op: Op) -> Result<OpReply> {
        self.context.submit(op).await
    }

    /// Sends a low-level administration request to the leader.
    ///
    /// # Errors
    /// The error that the metaserver returns; `Unreachable` if there is no reply within
    /// [`Options::meta_deadline`](crate::Options::meta_deadline).
    pub async fn admin(&self, op: AdminOp) -> Result<AdminReply> {
        self.admin_in(ShardId::FIRST, op).await
    }

    /// Like [`Client::admin`], for the leader of a given shard.
    ///
    /// # Errors
    /// Same as [`Client::admin`]; `Stale` if the cluster has no such shard.
    pub async fn admin_in(&self, shard: ShardId, op: AdminOp) -> Result<AdminReply> {
        self.admin_in_boxed(shard, op).await
    }

    #[inline(never)]
    fn admin_in_boxed(&self, shard: ShardId, op: AdminOp) -> BoxFuture<'_, Result<AdminReply>> {
        Box::pin(async move {
            if valid(shard) != shard {
                return Err(Error::new(
                    Code::Stale,
                    format!("shard {shard} does not exist"),
                ));
            }
            let meta = &self.context.shared.shards.get(shard).meta;
            let body = MetaBody::Admin(op);
            let caller = self.context.act_as.as_deref();
            let reply = meta
                .call(caller, body, self.context.meta_deadline())
                .await?;
            expect_reply!(reply, MetaReply::Admin(reply) => reply, "the result of an administration request")
        })
    }
}
