//! A client: the one object that a program opens.

mod admin;
mod atime;
mod by_inode;
mod connect;
pub mod dir;
pub mod escape;
mod files;
mod in_doubt;
pub mod locate;
pub mod namespace;
pub mod publish;
mod shared_files;
pub mod snapshots;
pub mod undelete;
pub mod usage;

use self::connect::learn;
use crate::config::client_file::ClientFile;
use crate::context::RequestContext;
use crate::data::budget::MemoryPermit;
use crate::file::{Prefetcher, SharedFiles};
use crate::meta::cache::{InvalidationHandler, MetadataCache};
use crate::meta::{invalidation, unexpected};
use quarry_common::error::Result;
use quarry_common::map::ClusterMap;
use quarry_common::wire::meta::{
    AdminOp, Caller, MetaBody, MetaReply, Op, OpReply, Read, ReadReply, admin::AdminReply,
};
use std::sync::{Arc, PoisonError, RwLockReadGuard};
use tokio_util::task::AbortOnDropHandle;

/// A connection to a cluster as one user. Cheap to clone; clones share session and connections.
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

    /// The same client, whose requests are checked and owned as `caller`'s. For admins.
    pub fn act_as(&self, caller: Caller) -> Client {
        self.with_context(self.context.acting_as(caller))
    }

    /// From now on the metaserver tells of what others change: what it shows is kept, and `handler` hears when that does not
    /// count any more. Once, for all clones.
    pub fn subscribe_invalidations(&self, handler: Arc<dyn InvalidationHandler>) {
        let task = tokio::spawn(invalidation::maintain(
            self.context.shared.meta.clone(),
            handler,
        ));
        let invalidation_task = self.context.shared.invalidation_task.lock();
        *invalidation_task.unwrap_or_else(PoisonError::into_inner) =
            Some(AbortOnDropHandle::new(task));
    }

    /// What is known of the namespace, as long as this is held: see [`Client::subscribe_invalidations`]. Not to be held for long, or across an
    /// await.
    pub fn metadata_cache(&self) -> RwLockReadGuard<'_, MetadataCache> {
        self.context.shared.meta.cache.entries()
    }

    /// Ends the session, so that nothing waits for its lease. Other clones may go on; their next
    /// mutation opens a new one.
    ///
    /// # Errors
    /// None today.
    pub async fn close(&self) -> Result<()> {
        let shared = &self.context.shared;
        shared.access_times.flush(&shared.meta).await;
        shared.sessions.close().await;
        Ok(())
    }

    /// The file that this client was made from.
    pub fn file(&self) -> &ClientFile {
        &self.context.shared.file
    }

    /// What to do about the file that this client was made from, if half of the metaservers that it names are no more.
    pub fn outdated(&self) -> Option<String> {
        let map = self.map();
        self.file().outdated(&map.topology.metaservers)
    }

    /// The cluster map as far as this client knows it.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.context.shared.data.map.get()
    }

    /// Fetches what changed in the cluster map.
    ///
    /// # Errors
    /// As any call to the metaservers.
    pub async fn refresh_map(&self) -> Result<Arc<ClusterMap>> {
        let deadline = self.context.meta_deadline();
        let map = &self.context.shared.data.map;
        let map = map.fetch(&self.context.shared.meta, None, deadline).await?;
        learn(&self.context.shared.meta, &map);
        Ok(map)
    }

    /// Bytes that this client and its clones have read past the network, from dataservers on this host.
    pub fn same_host_len(&self) -> u64 {
        self.context.shared.data.same_host.read_len()
    }

    /// Waits until there is room in memory to read so many bytes; it is to be held until they are not needed any more.
    pub async fn reserve_read_memory(&self, len: u64) -> MemoryPermit {
        self.context.shared.budget.read(len).await
    }

    /// Reads some state of the namespace.
    ///
    /// # Errors
    /// The metaserver's own; `Unreachable` after the deadline.
    pub async fn read(&self, read: Read) -> Result<ReadReply> {
        self.context.read(read).await
    }

    /// Changes the namespace exactly once.
    ///
    /// # Errors
    /// The operation's own; `UnknownOutcome` if the session was lost or the deadline passed first; `ReadOnly` for a client that sees a
    /// snapshot.
    pub async fn mutate(&self, op: Op) -> Result<OpReply> {
        self.context.mutate(op).await
    }

    /// An admin's request.
    ///
    /// # Errors
    /// The metaserver's own; `Unreachable` after the deadline.
    pub async fn admin(&self, op: AdminOp) -> Result<AdminReply> {
        let body = MetaBody::Admin(op);
        let caller = self.context.act_as.as_deref();
        match self
            .context
            .shared
            .meta
            .call(caller, body, self.context.meta_deadline())
            .await?
        {
            MetaReply::Admin(reply) => Ok(reply),
            _ => Err(unexpected("an admin's reply")),
        }
    }
}
