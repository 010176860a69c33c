//! The state that chunk readers and writers share (transport, cluster map and the cost of paths), and the placement of new
//! chunks.

use crate::data::batch::Batches;
use crate::data::disk_cache::DiskCache;
use crate::data::paths::read_queue::ReadQueue;
use crate::data::paths::write_queue::{COST_MAX, WriteQueue};
use crate::data::paths::{IoKind, PathCost, Paths};
use crate::data::retry_window::RetryWindow;
use crate::data::same_host::SameHost;
use crate::data::send_turns::{SendTurn, SendTurns};
use crate::data::space_wait::SpaceWait;
use crate::data::spreading::{self, SPREAD_LEN_MIN};
use crate::data::staging::StagingLimits;
use crate::data::trailer_cache::TrailerCache;
use crate::data::trouble::{REPORT_WITHIN, Reports};
use crate::data::unacknowledged::Unacknowledged;
use crate::meta::MetaLink;
use crate::meta::map_cache::{CachedMap, Coverage, MapCache};
use crate::meta::session::ranges::OpenChunk;
use crate::meta::shards::Shards;
use crate::meta::stall_warning::StallWarning;
use crate::transport::{Peer, Transport};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ChunkId, DiskId, Epoch, PoolId, ServerId, ShardId, Uid};
use quarry_common::map::ClusterMap;
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::wire::data::WriteTarget;
use quarry_common::wire::meta::MetaBody;
use quarry_common::wire::meta::faults::Trouble;
use std::collections::HashMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// The limit on chunks that stay open between commits. Each holds a thread and reserved space on its dataservers.
const OPEN_CHUNKS_MAX: usize = 32;

/// Beyond this many users, the links of the idle ones are dropped.
const USERS_KEPT: usize = 128;

/// The penalties of a placement group: for too few members, for each full one, for a blamed part in every pipeline, and
/// for each member that has failed lately. A write to a full disk cannot succeed, while one to a failing disk may.
const UNWRITABLE_PENALTY: u32 = 1_000;
const FULL_PENALTY: u32 = 100;
const BLOCKED_PENALTY: u32 = 30;
const FAILING_PENALTY: u32 = 10;

/// Maximum number of full disks listed in a message.
const FULL_NAMED: usize = 8;

/// Settings of the data plane.
#[derive(Clone, Debug)]
pub struct DataOptions {
    /// How long a transfer may make no progress.
    pub deadline: Duration,
    /// The pool for new chunks. Defaults to the first pool in the map.
    pub pool: Option<PoolId>,
    /// The failure domain of this machine.
    pub host: String,
    /// Whether to read chunks on this host directly from their files.
    pub same_host_reads: bool,
    /// The local disk cache, if any.
    pub disk_cache: Option<Arc<DiskCache>>,
    /// The bytes that all writers together may hold until they are acknowledged.
    pub memory_max: u64,
}

/// Everything that one user's readers and writers of chunks need.
pub struct DataLink {
    pub(super) shared: Arc<SharedLink>,
    /// The user for whom a gateway or a multi-user mount acts.
    user: Option<Uid>,
    pub(super) retries: RetryWindow,
    /// Names that user to the dataservers.
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) batches: Batches,
    pub(super) read_queue: ReadQueue,
    /// The links that [`DataLink::of_user`] has derived from this one.
    users: Mutex<HashMap<Uid, Arc<DataLink>>>,
}

impl Deref for DataLink {
    type Target = SharedLink;

    fn deref(&self) -> &SharedLink {
        &self.shared
    }
}

/// The part of a [`DataLink`] that all users of a client have in common.
pub struct SharedLink {
    pub(crate) meta: Arc<MetaLink>,
    pub(crate) map: Arc<MapCache>,
    pub(crate) shards: Arc<Shards>,
    paths: Mutex<Paths>,
    pub(super) reports: Mutex<Reports>,
    send_turns: SendTurns,
    pub(super) write_queue: WriteQueue,
    pub(super) spread_memory: Arc<Semaphore>,
    pub(super) unacknowledged: Arc<Unacknowledged>,
    /// One permit per chunk that may stay open after a commit.
    pub(super) open_chunks: Semaphore,
    pub(crate) staging: StagingLimits,
    pub(crate) space_wait: SpaceWait,
    pub(crate) stall_warning: StallWarning,
    pub(crate) same_host: Arc<SameHost>,
    pub(crate) disk_cache: Option<Arc<DiskCache>>,
    pub(crate) trailers: TrailerCache,
    pub(crate) deadline: Duration,
    pool: Option<PoolId>,
    /// The failure domain of this machine.
    pub(crate) host: String,
    /// Whether chunks that are not small should have a replica on this host.
    pub(crate) prefers_own_host: AtomicBool,
}

impl SharedLink {
    /// Locks the model of the paths.
    pub(super) fn paths(&self) -> MutexGuard<'_, Paths> {
        lock(&self.paths)
    }

    /// The cost of the path to a disk.
    pub(super) fn path_cost(&self, map: &ClusterMap, disk: DiskId, now: Instant) -> PathCost {
        let found = map.topology.disks.get(&disk);
        found.map_or_else(PathCost::default, |found| {
            self.paths().cost(disk, found.server, now)
        })
    }
}

/// A chunk id and the head of the pipeline to write it to.
pub struct Target {
    /// The chunk to write.
    pub chunk: Arc<OpenChunk>,
    /// The dataserver at the head of the pipeline.
    pub head: Peer,
    /// The disk at the head of the pipeline.
    pub disk: DiskId,
    /// All disks of the pipeline, in its order.
    pub members: Vec<DiskId>,
    /// Whether the head is not the first member in the map.
    pub is_rotated: bool,
    /// The epoch of the placement group's membership.
    pub pg_epoch: Epoch,
}

impl Target {
    /// Returns the target in its wire form.
    pub fn wire(&self) -> WriteTarget {
        WriteTarget {
            disk: self.disk,
            pool: self.chunk.pool,
            chunk: self.chunk.chunk,
            pg_epoch: self.pg_epoch,
            capability: self.chunk.capability.clone(),
            on_behalf_of: None,
        }
    }
}

impl DataLink {
    /// Creates a link to the dataservers in the cluster map.
    pub fn new(
        transport: Arc<dyn Transport>,
        meta: Arc<MetaLink>,
        map: Arc<MapCache>,
        shards: Arc<Shards>,
        options: DataOptions,
    ) -> DataLink {
        let shared = SharedLink {
            meta,
            map,
            shards,
            paths: Mutex::default(),
            reports: Mutex::default(),
            send_turns: SendTurns::default(),
            write_queue: WriteQueue::default(),
            spread_memory: spreading::memory(),
            unacknowledged: Unacknowledged::new(options.memory_max),
            open_chunks: Semaphore::new(OPEN_CHUNKS_MAX),
            staging: StagingLimits::default(),
            space_wait: SpaceWait::default(),
            stall_warning: StallWarning::default(),
            same_host: SameHost::new(options.same_host_reads),
            disk_cache: options.disk_cache,
            trailers: TrailerCache::default(),
            deadline: options.deadline,
            pool: options.pool,
            prefers_own_host: AtomicBool::new(false),
            host: options.host,
        };
        let shared = Arc::new(shared);
        DataLink {
            user: None,
            retries: RetryWindow::default(),
            batches: Batches::new(Arc::clone(&transport), Arc::downgrade(&shared)),
            shared,
            transport,
            users: Mutex::default(),
            read_queue: ReadQueue::default(),
        }
    }

    /// Returns the link whose transfers use the share of `uid`, in this client and on the dataservers.
    pub(crate) fn of_user(&self, uid: Uid) -> Arc<DataLink> {
        let mut users = lock(&self.users);
        if let Some(link) = users.get(&uid) {
            return Arc::clone(link);
        }
        if users.len() >= USERS_KEPT {
            users.retain(|_, link| Arc::strong_count(link) > 1);
        }
        let transport = self.transport.on_behalf_of(uid);
        let transport = transport.unwrap_or_else(|| Arc::clone(&self.transport));
        let link = Arc::new(DataLink {
            shared: Arc::clone(&self.shared),
            user: Some(uid),
            retries: RetryWindow::default(),
            batches: self.batches.with_own_lanes(Arc::clone(&transport)),
            transport,
            users: Mutex::default(),
            read_queue: ReadQueue::default(),
        });
        users.insert(uid, Arc::clone(&link));
        link
    }

    /// The turn of a stream of up to `capacity` bytes to `head`. It is not held yet.
    pub(super) fn send_turn(&self, head: ServerId, capacity: u32) -> SendTurn {
        self.send_turns.of(head, capacity).on_behalf_of(self.user)
    }

    /// Whether the round trip to the cluster is too long for the usual windows.
    pub(super) fn is_distant(&self) -> bool {
        // The queue of a busy dataserver can make it seem distant.
        self.meta.distant_link().is_some()
            && self
                .transport
                .endpoint()
                .is_some_and(|endpoint| endpoint.is_distant_client())
    }

    /// Records a successful write on all members of a pipeline.
    pub(crate) fn handle_written(&self, target: &Target) {
        for disk in &target.members {
            self.handle_success(*disk, IoKind::Write);
        }
    }

    /// Records a failure, so that the disk is avoided. An unresponsive server is also reported to the leader, which
    /// probes it and replaces it sooner than missed heartbeats would.
    pub(crate) fn handle_failure(&self, disk: DiskId, kind: IoKind, error: &Error) {
        let now = Instant::now();
        self.paths().handle_failure(disk, kind, now);
        let Ok(peer) = peer_of(&self.map.get(), disk) else {
            return;
        };
        if is_silence(error) && lock(&self.reports).handle_silence(peer.server, now) {
            self.recheck(disk);
            let meta = Arc::clone(&self.meta);
            task::spawn(async move {
                let body = MetaBody::Suspect(peer.server);
                if let Err(error) = meta.call(None, body, now + REPORT_WITHIN).await {
                    tracing::debug!(%error, "cannot report an unresponsive dataserver");
                }
            });
        }
    }

    /// Makes later pipelines avoid the link to a disk that did not reply to the member `from`, or else to this client.
    /// Any failure makes the leader probe.
    pub(super) fn handle_link_failure(&self, from: Option<DiskId>, to: DiskId, error: &Error) {
        let map = self.map.get();
        let server = |disk| Some(map.disk(disk).ok()?.0.server);
        if let Some(to) =
            server(to).filter(|_| is_silence(error) || error.code == Code::Configuration)
        {
            let link = (from.and_then(server), to);
            self.paths().handle_link_failure(link, Instant::now());
        }
        match from {
            None if is_silence(error) => self.report(Trouble::Unreachable, vec![to]),
            _ if error.code == Code::OldMap => {}
            _ => self.report(Trouble::Failed, from.into_iter().chain([to]).collect()),
        }
    }

    /// Makes later pipelines follow the order of the map.
    pub(super) fn handle_head_refused(&self) {
        self.paths().handle_head_refused(Instant::now());
    }

    /// Refreshes the cluster map after a server reported it outdated or a member failed. If the leader is unreachable,
    /// the transfer continues with the cached map.
    ///
    /// Returns the metaservers' refusal if this client's certificate is revoked, which must end the transfer. A
    /// `WrongRole` from a pipeline is not enough for that, because it may concern a dataserver.
    pub async fn refresh(&self) -> Option<Error> {
        let deadline = Instant::now() + Duration::from_secs(5);
        let fetched = self.map.fetch(&self.meta, Coverage::Chunks, None, deadline);
        let error = fetched.await.err()?;
        tracing::debug!(%error, "cannot fetch the cluster map");
        (error.code == Code::WrongRole).then_some(error)
    }

    /// Returns a map that covers a chunk. A missing row comes from the chunk's shard, which serves without shard 0.
    ///
    /// # Errors
    /// Same as any metadata request.
    pub(crate) async fn map_with(
        &self,
        pool: PoolId,
        chunk: ChunkId,
        deadline: Instant,
    ) -> Result<CachedMap> {
        let map = self.map.get();
        if map.covers(pool, chunk) {
            return Ok(map);
        }
        let meta = &self.shards.get(chunk.shard()).meta;
        self.map.fetch_row(meta, (pool, chunk), deadline).await
    }

    /// Returns the placement penalty of a chunk ID; 0 is best.
    fn score(&self, map: &CachedMap, pool: PoolId, chunk: ChunkId, small: bool) -> u32 {
        let now = Instant::now();
        let Ok((_, row)) = map.locate(pool, chunk) else {
            return 0;
        };
        let min_members = map
            .pool(pool)
            .map_or(1, |pool| pool.redundancy.min_members());
        let mut score = if row.present() < min_members { UNWRITABLE_PENALTY } else { 0 };
        for disk in row.chain() {
            let cost = self.path_cost(map, disk, now);
            score += if cost.is_full { FULL_PENALTY } else { 0 };
            score += if cost.is_failing { FAILING_PENALTY } else { 0 };
        }
        if self
            .paths()
            .is_blocked(|| servers_of(map, row.chain()), now)
        {
            score += BLOCKED_PENALTY;
        }
        if !small && self.prefers_own_host.load(Ordering::Relaxed) {
            let is_here = |disk| {
                map.disk(disk)
                    .is_ok_and(|(_, server)| server.host == self.host)
            };
            score += u32::from(!row.chain().any(is_here));
        }
        if small && score == 0 {
            let choices = if self.transport.chooses_heads() { row.present() } else { 1 };
            let mut heads = row
                .chain()
                .take(choices)
                .filter_map(|disk| peer_of(map, disk).ok());
            score = u32::from(!heads.any(|head| self.transport.connected(&head)));
        }
        score
    }

    /// The pool of new chunks.
    pub(super) fn written_pool(&self, map: &ClusterMap) -> Option<PoolId> {
        self.pool
            .or_else(|| map.topology.pools.keys().next().copied())
    }

    /// Takes a chunk ID of `shard` whose placement group looks healthy, and returns where to write it. `capacity` is that
    /// of a stream, and `None` for a small chunk. A long chunk prefers the disks that this client keeps least busy.
    ///
    /// # Errors
    /// `TooFewDisks` if the groups of all candidate IDs have too few members.
    pub async fn target(
        &self,
        shard: ShardId,
        capacity: Option<u32>,
        deadline: Instant,
    ) -> Result<Target> {
        let small = capacity.is_none();
        let is_long = capacity >= Some(SPREAD_LEN_MIN as u32 / 2);
        let mut map = self.map.get();
        let pool = self.written_pool(&map).ok_or_else(|| {
            let text = "the cluster has no pool yet: start its dataservers";
            Error::new(Code::TooFewDisks, text)
        })?;
        let shard = self.shards.get(shard);
        let chunk = loop {
            // Computed when the ids have arrived, because other writers may choose in the meantime.
            let costs = OnceLock::new();
            let load = |map: &CachedMap, chunk| {
                let Some((_, row)) = map.locate(pool, chunk).ok().filter(|_| is_long) else {
                    return 0;
                };
                let costs = costs.get_or_init(|| self.write_queue.costs(&map.topology));
                row.chain()
                    .filter_map(|disk| costs.get(&disk))
                    .sum::<u32>()
                    .min(COST_MAX - 1)
            };
            let score = |chunk| self.score(&map, pool, chunk, small) * COST_MAX + load(&map, chunk);
            let chunk = shard.sessions.take_chunk(pool, score, deadline).await?;
            if map.coverage > Coverage::Chunks {
                break chunk;
            }
            map = self.map_with(pool, chunk.chunk, deadline).await?;
            // The id was taken without its row. A better choice needs all rows, which is too much to save a handshake.
            if self.score(&map, pool, chunk.chunk, small) <= u32::from(small)
                && load(&map, chunk.chunk) == 0
            {
                break chunk;
            }
            let any_epoch = Some(Epoch::ZERO);
            let all = self
                .map
                .fetch(&shard.meta, Coverage::Rows, any_epoch, deadline);
            map = all.await?;
        };
        let (pg, row) = map.locate(pool, chunk.chunk)?;
        let min_members = map.pool(pool)?.redundancy.min_members();
        if row.present() < min_members {
            let text = format!(
                "placement group {pool}.{pg} has {} of the required {min_members} disks: start the dataservers \
                 that are down ('quarry status' lists them)",
                row.present()
            );
            return Err(Error::new(Code::TooFewDisks, text));
        }
        let mut members: Vec<DiskId> = row.chain().collect();
        if is_long {
            self.write_queue.handle_chosen(&map.topology, &members);
        }
        let head = self.choose_head(&map, &members, small)?;
        members.rotate_left(head);
        let disk = *members
            .first()
            .ok_or_else(|| Error::bug("a group with members has no head"))?;
        Ok(Target {
            head: peer_of(&map, disk)?,
            disk,
            members,
            is_rotated: head > 0,
            pg_epoch: row.epoch,
            chunk: Arc::new(chunk),
        })
    }

    /// Returns the position of the member at which a pipeline starts. A small chunk is not worth a handshake.
    fn choose_head(&self, map: &ClusterMap, members: &[DiskId], small: bool) -> Result<usize> {
        if !self.transport.chooses_heads() {
            return Ok(0);
        }
        let mut ring = Vec::new();
        let mut costs = Vec::new();
        for (at, disk) in members.iter().enumerate() {
            // The last member sends nothing, so it should be the one that sends most already.
            let last = members[(at + members.len() - 1) % members.len()];
            let peer = peer_of(map, *disk)?;
            ring.push(peer.server);
            costs.push((
                small && !self.transport.connected(&peer),
                std::cmp::Reverse(self.write_queue.forwarded(last)),
                rand::random::<u32>(),
            ));
        }
        Ok(self.paths().head(&ring, Instant::now(), |at| costs[at]))
    }

    /// Returns whether every placement group of a pool has a disk that recently reported being full.
    pub fn all_full(&self, pool: PoolId) -> bool {
        let now = Instant::now();
        let map = self.map.get();
        let Some(rows) = map.rows.get(&pool) else {
            return false;
        };
        let mut placed = rows.iter().filter(|row| row.present() > 0);
        placed.all(|row| {
            row.chain()
                .any(|disk| self.path_cost(&map, disk, now).is_full)
        })
    }

    /// Lists the disks that recently reported being full, for a message.
    pub fn full_disks(&self) -> String {
        let map = self.map.get();
        let now = Instant::now();
        let disks = map.topology.disks.keys();
        let full = disks.filter(|disk| self.path_cost(&map, **disk, now).is_full);
        let mut named: Vec<String> = full.map(|disk| format!("disk {disk}")).collect();
        let more = named.len().saturating_sub(FULL_NAMED);
        named.truncate(FULL_NAMED);
        named.extend((more > 0).then(|| format!("{more} more")));
        named.join(", ")
    }
}

/// The dataservers of these disks.
pub(super) fn servers_of(map: &ClusterMap, disks: impl Iterator<Item = DiskId>) -> Vec<ServerId> {
    disks
        .filter_map(|disk| Some(map.topology.disks.get(&disk)?.server))
        .collect()
}

pub(super) fn is_silence(error: &Error) -> bool {
    matches!(
        error.code,
        Code::Unreachable | Code::OtherServer | Code::Disconnected
    )
}

/// Returns the dataserver that owns a disk.
///
/// # Errors
/// `OldMap` if the disk is not in this map.
pub fn peer_of(map: &ClusterMap, disk: DiskId) -> Result<Peer> {
    let (found, server) = map.disk(disk)?;
    Ok(Peer {
        server: found.server,
        address: server.address.clone(),
    })
}
