//! The client's state for each metadata shard: a link to its leader, a session, and a metadata cache.
//!
//! An inode id shows its shard, and any metaserver redirects to a shard's leader, so the client needs no shard table.
//! The state for a shard is created by the first request to it.

use crate::meta::cache::{InvalidationHandler, SharedCache};
use crate::meta::session::Sessions;
use crate::meta::session::handover::SessionObserver;
use crate::meta::{MetaLink, invalidation};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::limits::SHARDS_MAX;
use quarry_common::map::ClusterMap;
use quarry_common::task::{self, BoxFuture};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

/// The number of shards that a cluster can have.
pub const SHARD_COUNT_MAX: usize = SHARDS_MAX as usize;

/// The shard that answers for the id `shard`. No cluster has an id beyond the limit, and the first shard says so.
pub fn valid(shard: ShardId) -> ShardId {
    if (shard.0 as usize) < SHARD_COUNT_MAX { shard } else { ShardId::FIRST }
}

/// The client's state for one shard.
pub struct Shard {
    /// The link to the shard's leader, with the metadata cache.
    pub meta: Arc<MetaLink>,
    /// The session, which holds the client's locks, open files, unnamed files and chunk ids in this shard.
    pub sessions: Arc<Sessions>,
    /// The task that maintains the invalidation stream, if there is one. It ends with the connection.
    invalidation_task: OnceLock<AbortOnDropHandle<()>>,
}

impl Shard {
    fn new(meta: Arc<MetaLink>, lost: mpsc::Sender<ShardId>, observer: SessionObserver) -> Shard {
        Shard {
            sessions: Arc::new(Sessions::new(meta.clone(), lost, observer)),
            meta,
            invalidation_task: OnceLock::new(),
        }
    }

    fn start_invalidations(&self, handler: &Arc<dyn InvalidationHandler>) {
        self.invalidation_task.get_or_init(|| {
            let maintained = invalidation::maintain(self.meta.clone(), handler.clone());
            AbortOnDropHandle::new(task::spawn(maintained))
        });
    }
}

/// The shards that a connection has used.
pub struct Shards {
    first: Shard,
    /// Shard N is at index N - 1.
    others: Box<[OnceLock<Shard>]>,
    /// Whether any of `others` is set.
    is_sharded: AtomicBool,
    handler: OnceLock<Arc<dyn InvalidationHandler>>,
    lost: mpsc::Sender<ShardId>,
    /// Gets the new sessions of all shards.
    pub session_observer: SessionObserver,
}

impl Shards {
    /// Starts with the link to the first shard. The receiver gets the shard of each session that is lost.
    pub fn new(first: Arc<MetaLink>) -> (Shards, mpsc::Receiver<ShardId>) {
        let (lost, losses) = mpsc::channel(2 * SHARD_COUNT_MAX);
        let session_observer = SessionObserver::default();
        let shards = Shards {
            first: Shard::new(first, lost.clone(), session_observer.clone()),
            others: (1..SHARD_COUNT_MAX).map(|_| OnceLock::new()).collect(),
            is_sharded: AtomicBool::new(false),
            handler: OnceLock::new(),
            lost,
            session_observer,
        };
        (shards, losses)
    }

    fn other(&self, id: ShardId) -> Option<&OnceLock<Shard>> {
        self.others.get((id.0 as usize).checked_sub(1)?)
    }

    /// Returns the state for a shard, and creates it if necessary.
    pub fn get(&self, id: ShardId) -> &Shard {
        let Some(other) = self.other(id) else {
            return &self.first;
        };
        other.get_or_init(|| {
            self.is_sharded.store(true, Ordering::Relaxed);
            Shard::new(
                Arc::new(self.first.meta.to_shard(id)),
                self.lost.clone(),
                self.session_observer.clone(),
            )
        })
    }

    /// Returns the state for the shard that owns an inode.
    pub fn of(&self, inode: InodeId) -> &Shard {
        self.get(inode.shard())
    }

    /// Returns the cache for an inode and, if it is a directory, for its names. If the inode's shard has not been used,
    /// this is a cache that knows nothing of it.
    pub fn cache_of(&self, inode: InodeId) -> &SharedCache {
        let shard = self.other(inode.shard()).and_then(OnceLock::get);
        &shard.unwrap_or(&self.first).meta.cache
    }

    /// Returns the shards that have been used, in ascending order.
    pub fn used(&self) -> impl Iterator<Item = &Shard> {
        std::iter::once(&self.first).chain(self.others.iter().filter_map(OnceLock::get))
    }

    /// Whether this connection has met a second shard.
    pub fn is_sharded(&self) -> bool {
        self.is_sharded.load(Ordering::Relaxed)
    }

    /// Like [`Shards::get`]. A caching client first opens the shard's invalidation stream, so that it can cache the
    /// reply to the request that follows.
    pub async fn enter(&self, id: ShardId) -> &Shard {
        let shard = self.get(id);
        if shard.meta.shard() != ShardId::FIRST
            && let Some(handler) = self.handler.get()
            && !invalidation::is_running(&shard.meta.cache)
            && invalidation::is_wanted(&self.first.meta.cache)
        {
            shard.start_invalidations(handler);
            invalidation::resume_once(&shard.meta.cache).await;
        }
        shard
    }

    /// Opens the invalidation stream of the first shard. Those of the others open at their next request.
    pub fn subscribe(&self, handler: Arc<dyn InvalidationHandler>) {
        match self.handler.set(handler.clone()) {
            Ok(()) => self.first.start_invalidations(&handler),
            Err(_) => tracing::warn!(
                "this client already has an invalidation handler; the second one is ignored"
            ),
        }
    }

    /// Adopts the metaservers from the cluster map, which is more recent than the client file.
    pub fn learn(&self, map: &ClusterMap) {
        for shard in self.used() {
            let servers = map.topology.metaservers.iter();
            let servers = servers.map(|(id, address)| (*id, address.clone()));
            shard.meta.learn(servers);
        }
    }

    /// Closes all sessions. A shard that is down does not delay the others.
    #[inline(never)]
    pub fn close_sessions(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut others = JoinSet::new();
            for shard in self.used().skip(1) {
                let sessions = shard.sessions.clone();
                others.spawn(async move { sessions.close().await });
            }
            self.first.sessions.close().await;
            while others.join_next().await.is_some() {}
        })
    }
}
