//! A client: the one object that a program opens.

mod admin;
mod by_inode;
pub mod dir;
pub mod escape;
mod in_doubt;
pub mod locate;
pub mod namespace;
pub mod publish;
mod schedules;
pub mod undelete;
pub mod usage;

use crate::config::client_file::ClientFile;
use crate::data::budget::{MemoryBudget, MemoryPermit};
use crate::data::disk_cache::DiskCache;
use crate::data::{DataLink, DataOptions};
use crate::file::{Prefetcher, SharedFiles};
use crate::meta::atime::{AccessTimes, spawn_atime_flusher};
use crate::meta::cache::{self, InvalidationHandler, MetadataCache};
use crate::meta::locks::{self, Locks};
use crate::meta::map_cache::MapCache;
use crate::meta::session::Sessions;
use crate::meta::tokens::{Credentials, OpenFileTokens, spawn_renewer};
use crate::meta::{MetaLink, unexpected};
use crate::snapshots::SnapshotView;
use crate::transport::{Peer, Transport, quic::Quic};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{PoolId, SessionId};
use quarry_common::map::ClusterMap;
use quarry_common::token::Opening;
use quarry_common::wire::meta::{
    AdminOp, Caller, MetaBody, MetaReply, Op, OpReply, Read, ReadReply, admin::AdminReply,
};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, RwLockReadGuard};
use std::time::{Duration, Instant, SystemTime};
use tokio_util::task::AbortOnDropHandle;

/// How long to try, and where to write.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long a metadata operation is retried.
    pub meta_deadline: Duration,
    /// How long a transfer may make no progress at all before it fails.
    pub data_deadline: Duration,
    /// The pool of new chunks; the cluster's first if left out.
    pub pool: Option<PoolId>,
    /// The failure domain of this machine: its replicas are read first. The host's name if left out.
    pub host: Option<String>,
    /// Memory for bytes of files that are written and not committed, or being read: with more, writers and readers wait.
    pub memory_max: u64,
    /// Whether chunks of dataservers on this host are read from their files, past the network. The
    /// bytes are checked either way; off is for measuring the network.
    pub same_host_reads: bool,
    /// Whether reading whole files and through [`crate::File`] changes their access times, as on a local disk.
    pub access_times: bool,
    /// A directory in which chunks that were read are kept, and how many bytes of them at most.
    pub disk_cache: Option<(PathBuf, u64)>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            meta_deadline: Duration::from_secs(60),
            data_deadline: Duration::from_secs(300),
            pool: None,
            host: None,
            memory_max: 256 << 20,
            disk_cache: None,
            same_host_reads: true,
            access_times: true,
        }
    }
}

/// A connection to a cluster as one user. Cheap to clone; clones share session and connections.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) act_as: Option<Arc<Caller>>,
    /// What it sees in the place of the present.
    pub(crate) snapshot_view: Option<Arc<SnapshotView>>,
    /// Of the file whose client it is.
    pub(crate) tokens: OpenFileTokens,
}

pub(crate) struct Shared {
    pub(crate) file: ClientFile,
    pub(crate) options: Options,
    pub(crate) meta: Arc<MetaLink>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) data: Arc<DataLink>,
    pub(crate) budget: Arc<MemoryBudget>,
    pub(crate) shared_files: SharedFiles,
    pub(crate) prefetcher: Prefetcher,
    pub(crate) access_times: AccessTimes,
    pub(crate) locks: Locks,
    invalidation_task: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Client {
    /// Connects with the usual options: finds the leader and fetches the cluster map.
    ///
    /// # Errors
    /// `Configuration` for an identity that can not be used, `Unreachable` if no metaserver
    /// answers within a minute, `WrongRole` if the cluster does not accept the certificate.
    pub async fn connect(file: ClientFile) -> Result<Client> {
        Client::connect_with(file, Options::default()).await
    }

    /// Connects.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub async fn connect_with(file: ClientFile, options: Options) -> Result<Client> {
        let transport = Arc::new(Quic::new(&file)?);
        Client::connect_over(transport, file, options).await
    }

    /// Connects over any transport.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub async fn connect_over(
        transport: Arc<dyn Transport>,
        file: ClientFile,
        options: Options,
    ) -> Result<Client> {
        let servers = file.metaservers.iter().map(|server| Peer {
            server: server.id,
            address: server.address.clone(),
        });
        let meta = Arc::new(MetaLink::new(transport.clone(), servers.collect()));
        let map = Arc::new(MapCache::default());
        let deadline = Instant::now() + options.meta_deadline;
        let found = map.fetch(&meta, None, deadline).await;
        let found = found.map_err(|error| match error.code {
            Code::Configuration => file.unfit_at(SystemTime::now()).unwrap_or(error),
            _ => error,
        })?;
        if found.topology.cluster != file.cluster {
            let text = format!(
                "the metaservers are of cluster {}, the client file is for {}: get a new client file",
                found.topology.cluster, file.cluster
            );
            return Err(Error::new(Code::Configuration, text));
        }
        learn(&meta, &found);
        spawn_follower(Arc::downgrade(&map), &meta);
        let sessions = Arc::new(Sessions::new(meta.clone()));
        let open = |(dir, size): &(PathBuf, u64)| DiskCache::open(dir, *size, file.cluster);
        let disk_cache = options.disk_cache.as_ref().map(open).transpose()?;
        let data_options = DataOptions {
            deadline: options.data_deadline,
            pool: options.pool,
            host: options.host.clone(),
            same_host_reads: options.same_host_reads,
            disk_cache,
        };
        let data = DataLink::new(transport, meta.clone(), map, sessions.clone(), data_options);
        let budget = Arc::new(MemoryBudget::new(options.memory_max));
        let client = Client {
            shared: Arc::new(Shared {
                file,
                options,
                meta,
                sessions,
                data: Arc::new(data),
                budget,
                shared_files: SharedFiles::default(),
                prefetcher: Prefetcher::default(),
                access_times: AccessTimes::default(),
                locks: Locks::default(),
                invalidation_task: Mutex::default(),
            }),
            act_as: None,
            snapshot_view: None,
            tokens: OpenFileTokens::default(),
        };
        client.spawn_reestablishing();
        spawn_renewer(Arc::downgrade(&client.shared));
        spawn_atime_flusher(Arc::downgrade(&client.shared));
        Ok(client)
    }

    /// A client as its own user, over what others share already.
    pub(crate) fn over(shared: Arc<Shared>) -> Client {
        Client {
            shared,
            act_as: None,
            snapshot_view: None,
            tokens: OpenFileTokens::default(),
        }
    }

    /// The same client, whose requests are checked and owned as `caller`'s. For admins.
    pub fn act_as(&self, caller: Caller) -> Client {
        Client {
            shared: self.shared.clone(),
            act_as: Some(Arc::new(caller)),
            snapshot_view: self.snapshot_view.clone(),
            tokens: OpenFileTokens::default(),
        }
    }

    /// The same client, as its own user.
    pub(crate) fn itself(&self) -> Client {
        Client {
            snapshot_view: self.snapshot_view.clone(),
            ..Client::over(self.shared.clone())
        }
    }

    /// From now on the metaserver tells of what others change: what it shows is kept, and `handler` hears when that does not
    /// count any more. Once, for all clones.
    pub fn subscribe_invalidations(&self, handler: Arc<dyn InvalidationHandler>) {
        let task = tokio::spawn(cache::maintain(self.shared.meta.clone(), handler));
        let invalidation_task = self.shared.invalidation_task.lock();
        *invalidation_task.unwrap_or_else(PoisonError::into_inner) =
            Some(AbortOnDropHandle::new(task));
    }

    /// What is known of the namespace, as long as this is held: see [`Client::subscribe_invalidations`]. Not to be held for long, or across an
    /// await.
    pub fn metadata_cache(&self) -> RwLockReadGuard<'_, MetadataCache> {
        self.shared.meta.cache.entries()
    }

    /// Ends the session, so that nothing waits for its lease. Other clones may go on; their next
    /// mutation opens a new one.
    ///
    /// # Errors
    /// None today.
    pub async fn close(&self) -> Result<()> {
        self.flush_access_times().await;
        self.shared.sessions.close().await;
        Ok(())
    }

    /// The file that this client was made from.
    pub fn file(&self) -> &ClientFile {
        &self.shared.file
    }

    /// What to do about the file that this client was made from, if half of the metaservers that it names are no more.
    pub fn outdated(&self) -> Option<String> {
        let map = self.map();
        self.file().outdated(&map.topology.metaservers)
    }

    /// The cluster map as far as this client knows it.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.shared.data.map.get()
    }

    /// Fetches what changed in the cluster map.
    ///
    /// # Errors
    /// As any call to the metaservers.
    pub async fn refresh_map(&self) -> Result<Arc<ClusterMap>> {
        let deadline = self.meta_deadline();
        let map = &self.shared.data.map;
        let map = map.fetch(&self.shared.meta, None, deadline).await?;
        learn(&self.shared.meta, &map);
        Ok(map)
    }

    /// Bytes that this client and its clones have read past the network, from dataservers on this host.
    pub fn same_host_len(&self) -> u64 {
        self.shared.data.same_host.read_len()
    }

    /// Waits until there is room in memory to read so many bytes; it is to be held until they are not needed any more.
    pub async fn reserve_read_memory(&self, len: u64) -> MemoryPermit {
        self.shared.budget.read(len).await
    }

    pub(crate) fn meta_deadline(&self) -> Instant {
        Instant::now() + self.shared.options.meta_deadline
    }

    fn asking<'a>(&'a self, opened: &'a [Opening]) -> Credentials<'a> {
        Credentials {
            act_as: self.act_as.as_deref(),
            opened,
        }
    }

    /// The same client for what reads a file of another one.
    pub(crate) fn with_tokens_of(&self, other: &Client) -> Client {
        Client {
            tokens: self.tokens.with(&other.tokens),
            ..self.clone()
        }
    }

    /// Reads some state of the namespace.
    ///
    /// # Errors
    /// The metaserver's own; `Unreachable` after the deadline.
    pub async fn read(&self, read: Read) -> Result<ReadReply> {
        let body = MetaBody::Read(read);
        let opened = self.tokens.all();
        let caller = self.asking(&opened);
        match self
            .shared
            .meta
            .call(caller, body, self.meta_deadline())
            .await?
        {
            MetaReply::Read(reply) => Ok(reply),
            _ => Err(unexpected("what was read")),
        }
    }

    /// Changes the namespace exactly once.
    ///
    /// # Errors
    /// The operation's own; `UnknownOutcome` if the session was lost or the deadline passed first; `ReadOnly` for a client that sees a
    /// snapshot.
    pub async fn mutate(&self, op: Op) -> Result<OpReply> {
        self.mutate_in(None, op).await
    }

    /// The same, if one is given in that session alone.
    ///
    /// # Errors
    /// As [`Client::mutate`]; `SessionLost` if the session that was given has ended: it was not done.
    pub(crate) async fn mutate_in(&self, only: Option<SessionId>, op: Op) -> Result<OpReply> {
        self.check_writable()?;
        let opened = self.tokens.all();
        let caller = self.asking(&opened);
        let written = locks::written_by(&op);
        if let Some(locked) = written.and_then(|inode| self.shared.locks.find(inode)) {
            return Box::pin(self.mutate_locked(&locked, only, caller, op)).await;
        }
        let sessions = &self.shared.sessions;
        let done = sessions.mutate_in(only, caller, op, self.meta_deadline());
        Ok(done.await?.1)
    }

    /// An admin's request.
    ///
    /// # Errors
    /// The metaserver's own; `Unreachable` after the deadline.
    pub async fn admin(&self, op: AdminOp) -> Result<AdminReply> {
        let body = MetaBody::Admin(op);
        let caller = self.act_as.as_deref();
        match self
            .shared
            .meta
            .call(caller, body, self.meta_deadline())
            .await?
        {
            MetaReply::Admin(reply) => Ok(reply),
            _ => Err(unexpected("an admin's reply")),
        }
    }
}

fn learn(meta: &MetaLink, map: &ClusterMap) {
    let servers = map.topology.metaservers.iter();
    meta.learn(servers.map(|(id, address)| (*id, address.clone())));
}

/// Fetches the map whenever an answer named a newer epoch; ends with the client.
fn spawn_follower(map: std::sync::Weak<MapCache>, meta: &Arc<MetaLink>) {
    let mut newest = meta.newest_epoch();
    let meta = Arc::downgrade(meta);
    tokio::spawn(async move {
        while newest.changed().await.is_ok() {
            let wanted = *newest.borrow_and_update();
            let (Some(map), Some(meta)) = (map.upgrade(), meta.upgrade()) else {
                return;
            };
            let deadline = Instant::now() + Duration::from_secs(60);
            match map.fetch(&meta, Some(wanted), deadline).await {
                Ok(map) => learn(&meta, &map),
                Err(error) => tracing::warn!(%error, "the cluster map could not be fetched"),
            }
        }
    });
}
