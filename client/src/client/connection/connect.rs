//! Connecting to a cluster: builds the layers of a client and starts its background tasks.

use crate::client::Client;
use crate::client::connection::certificate::Renewal;
use crate::config::client_file::ClientFile;
use crate::config::known_servers::KnownServers;
use crate::config::options::Options;
use crate::context::group_commit::CommitGroups;
use crate::context::{RequestContext, Shared};
use crate::data::budget::MemoryBudget;
use crate::data::disk_cache::DiskCache;
use crate::data::{DataLink, DataOptions};
use crate::file::{
    SharedFiles, spawn_restore_watcher, spawn_session_recovery, spawn_token_renewal,
};
use crate::meta::MetaLink;
use crate::meta::atime::{AccessTimes, FLUSH_EVERY};
use crate::meta::locks::Locks;
use crate::meta::map_cache::{Coverage, MapCache};
use crate::meta::shards::Shards;
use crate::transport::{Transport, quic::Quic};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::ShardId;
use quarry_common::map::ClusterMap;
use quarry_common::net::Endpoint;
use quarry_common::task::{self, BoxFuture};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

impl Client {
    /// Connects with the default [`Options`]: finds the leader and fetches the cluster map.
    ///
    /// The client renews its certificate when two thirds of its life have passed, now or while it runs. It updates the
    /// client file on disk if `file` came from [`ClientFile::load`] or [`ClientFile::find`].
    ///
    /// # Errors
    /// `Configuration` if the identity in the client file is unusable; `Unreachable` if no metaserver replies within a
    /// minute; `WrongRole` if the cluster does not accept the certificate.
    pub async fn connect(file: ClientFile) -> Result<Client> {
        Client::connect_with(file, Options::default()).await
    }

    /// Connects with the given options.
    ///
    /// # Errors
    /// Same as [`Client::connect`].
    pub async fn connect_with(file: ClientFile, options: Options) -> Result<Client> {
        let transport = Arc::new(Quic::new(&file)?);
        Client::connect_over(transport, file, options).await
    }

    /// Connects over a custom [`Transport`] instead of QUIC.
    ///
    /// # Errors
    /// Same as [`Client::connect`].
    pub async fn connect_over(
        transport: Arc<dyn Transport>,
        file: ClientFile,
        options: Options,
    ) -> Result<Client> {
        Self::connect_over_boxed(transport, file, options, Coverage::Whole).await
    }

    /// Like [`Client::connect_with`], but fetches only the parts of a large cluster map that it uses. Until the first
    /// [`Client::refresh_map`], [`Client::map`] may have only the epoch, the metaservers and the pools without targets.
    ///
    /// # Errors
    /// Same as [`Client::connect`].
    #[doc(hidden)]
    pub async fn connect_on_demand(file: ClientFile, options: Options) -> Result<Client> {
        let transport = Arc::new(Quic::new(&file)?);
        Client::connect_on_demand_over(transport, file, options).await
    }

    /// Like [`Client::connect_on_demand`], over a custom [`Transport`].
    ///
    /// # Errors
    /// Same as [`Client::connect`].
    #[doc(hidden)]
    pub async fn connect_on_demand_over(
        transport: Arc<dyn Transport>,
        file: ClientFile,
        options: Options,
    ) -> Result<Client> {
        Self::connect_over_boxed(transport, file, options, Coverage::Chunks).await
    }

    #[inline(never)]
    fn connect_over_boxed(
        transport: Arc<dyn Transport>,
        file: ClientFile,
        options: Options,
        coverage: Coverage,
    ) -> BoxFuture<'static, Result<Client>> {
        Box::pin(async move {
            let known = match transport.endpoint() {
                Some(_) => KnownServers::of(&file),
                None => KnownServers::listed_in(&file),
            };
            let meta = Arc::new(MetaLink::new(transport.clone(), known.candidates()));
            let renews = |endpoint: &Endpoint| !endpoint.identity().credential().is_delegated();
            let renewal = match transport.endpoint().filter(renews) {
                Some(endpoint) => Some(Box::pin(Renewal::new(endpoint, &file, &meta)).await?),
                None => None,
            };
            let host = options.host.clone().unwrap_or_else(|| {
                let name = rustix::system::uname();
                name.nodename().to_string_lossy().into_owned()
            });
            let map = Arc::new(MapCache::new(host.clone()));
            let deadline = Instant::now() + options.meta_deadline;
            let found = map.fetch(&meta, coverage, None, deadline).await;
            let found = found.map_err(|error| match error.code {
                Code::Configuration => file.unfit_at(SystemTime::now()).unwrap_or(error),
                _ => error,
            })?;
            if found.topology.cluster != file.cluster {
                let text = format!(
                    "the metaservers belong to cluster {}, but the client file is for cluster {}: get a new client file",
                    found.topology.cluster, file.cluster
                );
                return Err(Error::new(Code::Configuration, text));
            }
            let (shards, lost_sessions) = Shards::new(meta.clone());
            let shards = Arc::new(shards);
            shards.learn(&found);
            known.remember(&found);
            if let Some(renewal) = renewal {
                Box::pin(renewal.start(&meta)).await;
            }
            spawn_follower(Arc::downgrade(&map), &shards, known, &found);
            let open = |(dir, size): &(PathBuf, u64)| DiskCache::open(dir, *size, file.cluster);
            let disk_cache = options.disk_cache.as_ref().map(open).transpose()?;
            let data_options = DataOptions {
                deadline: options.data_deadline,
                pool: options.pool,
                host,
                same_host_reads: options.same_host_reads,
                disk_cache,
                memory_max: options.memory_max,
            };
            let data = DataLink::new(transport, meta.clone(), map, shards.clone(), data_options);
            let budget = Arc::new(MemoryBudget::new(options.memory_max));
            let files = Arc::new(SharedFiles::default());
            let shared = Arc::new(Shared {
                file,
                options,
                meta,
                shards,
                data: Arc::new(data),
                budget,
                access_times: AccessTimes::default(),
                commit_groups: CommitGroups::default(),
                locks: Locks::default(),
                lock_loss_handler: files.clone(),
            });
            spawn_session_recovery(&shared, &files, lost_sessions);
            spawn_restore_watcher(&shared, &files);
            spawn_token_renewal(&files);
            spawn_atime_flusher(Arc::downgrade(&shared));
            Ok(Client {
                context: RequestContext::new(shared),
                files,
                prefetcher: Arc::default(),
            })
        })
    }
}

/// Starts the task that fetches the cluster map whenever a reply names a newer epoch. It ends with the connection.
fn spawn_follower(
    map: Weak<MapCache>,
    shards: &Arc<Shards>,
    known: KnownServers,
    first: &ClusterMap,
) {
    let mut metaservers = first.topology.metaservers.clone();
    let mut newest = shards.get(ShardId::FIRST).meta.newest_epoch();
    let shards = Arc::downgrade(shards);
    task::spawn(async move {
        while newest.changed().await.is_ok() {
            let wanted = *newest.borrow_and_update();
            let (Some(map), Some(shards)) = (map.upgrade(), shards.upgrade()) else {
                return;
            };
            let deadline = Instant::now() + Duration::from_secs(60);
            let meta = &shards.get(ShardId::FIRST).meta;
            match map
                .fetch(meta, Coverage::Chunks, Some(wanted), deadline)
                .await
            {
                Ok(map) => {
                    shards.learn(&map);
                    if metaservers != map.topology.metaservers {
                        metaservers.clone_from(&map.topology.metaservers);
                        // Not awaited: the state directory may be on a mount that this client serves.
                        let known = known.clone();
                        task::spawn_blocking(move || known.remember(&map));
                    }
                }
                Err(error) => tracing::warn!(%error, "cannot fetch the cluster map"),
            }
        }
    });
}

/// Starts the task that sends recorded access times periodically. It ends with the connection.
fn spawn_atime_flusher(shared: Weak<Shared>) {
    task::spawn(async move {
        loop {
            tokio::time::sleep(FLUSH_EVERY).await;
            let Some(shared) = shared.upgrade() else {
                return;
            };
            shared.access_times.flush(&shared.shards).await;
        }
    });
}
