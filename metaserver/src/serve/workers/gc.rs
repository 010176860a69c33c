//! Garbage collection on the leader: its pass over the shard's unreferenced chunks, and its answers about them.
//!
//! The replicated state records which chunks are pending delete and which disks have deleted them. The leader keeps only an
//! index of that in memory, a [`DeleteQueue`].

use super::reclaim::ReclaimState;
use crate::serve::{ShardService, lookup};
use quarry_common::computer::Computer;
use quarry_common::ids::{ChunkId, DiskId, Epoch, PoolId, Version};
use quarry_common::map::ClusterMap;
use quarry_common::sync::lock;
use quarry_common::wire::meta::CommittedChunk;
use quarry_common::{Error, Result};
use quarry_metaserver_state::contents::gc::{self, ChunkPage, ChunkStatus, DeleteQueue};
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::data_records::DoomedRecord;
use quarry_metaserver_state::format::keys::{self, SystemKey};
use quarry_metaserver_state::format::records::ChunkRecord;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::sessions::session::OpenRanges;
use quarry_metaserver_store::{Family, KvRead, blocking};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// The interval between scans for unreferenced chunks, normally and while disks are short of space.
const EVERY: Duration = Duration::from_secs(5);
const UNDER_PRESSURE_EVERY: Duration = Duration::from_secs(1);

/// Every pass reads all retained chunks again. While there is space, the next one waits this long for each of them.
const REST_PER_RETAINED: Duration = Duration::from_micros(200);

/// The memory of one entry of the queue, in bytes.
const QUEUE_ENTRY_LEN: u64 = 32;

/// A disk's due chunks gather this long for each disk in the cluster before they are announced. The number of requests and
/// commands per second then does not grow with the cluster: they carry more chunks instead.
const GATHER_PER_DISK: Duration = Duration::from_millis(5);

/// The number of pending deletes at which the pass waits for the disks. The queue then takes 1/32 of the memory.
fn pending_max(computer: Computer) -> u64 {
    computer.memory / 32 / QUEUE_ENTRY_LEN
}

/// The disks that should ask for due chunks: once, and several times a second.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::serve) struct DueDisks {
    pub due: BTreeSet<DiskId>,
    pub urgent: BTreeSet<DiskId>,
}

/// A shard's answer about a disk's chunks. It omits those that may still be committed, or that it never granted.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::serve) struct Findings {
    /// Referenced, or retained for a restore.
    pub kept: Vec<(PoolId, ChunkId)>,
    /// Pending delete.
    pub pending: Vec<(PoolId, ChunkId)>,
    /// Pending delete, and the disk has already reported them as deleted. It has a late copy, or has crashed.
    pub reappeared: Vec<(PoolId, ChunkId)>,
}

/// The leader's in-memory state of garbage collection.
#[derive(Debug, Default)]
pub(in crate::serve) struct PendingDeletes {
    /// The queue, and the term in which it was loaded. Views of the state for it are taken under this lock, so that it never
    /// sees the state go back.
    queue: Mutex<Option<(u64, DeleteQueue)>>,
    /// Set when a command may have marked chunks that the queue lacks.
    is_incomplete: AtomicBool,
    /// The criteria for early deletes.
    pub(super) reclaim: std::sync::Mutex<ReclaimState>,
}

/// Sets a flag unless it is disarmed, also when its future is cancelled.
struct SetOnDrop<'a>(Option<&'a AtomicBool>);

impl SetOnDrop<'_> {
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(flag) = self.0 {
            flag.store(true, Ordering::Release);
        }
    }
}

/// Discards the in-memory state when the leadership ends.
struct FreeOnDrop<'a>(&'a PendingDeletes);

impl Drop for FreeOnDrop<'_> {
    fn drop(&mut self) {
        *lock(&self.0.reclaim) = ReclaimState::default();
        if let Ok(mut queue) = self.0.queue.try_lock() {
            *queue = None;
        }
    }
}

/// Marks unreferenced chunks for deletion, forever. An error aborts the pass, and the next pass starts over.
pub async fn collect_garbage(service: Arc<ShardService>) {
    let _free = FreeOnDrop(&service.pending_deletes);
    let mut swept_at = Epoch::ZERO;
    let mut rest_until = Instant::now();
    let pace = quarry_common::worker::Pace::Every(EVERY);
    let worker = service.workers.register("garbage collection", pace);
    loop {
        match service.pressure() {
            None => worker.tick().await,
            Some(_) => tokio::time::sleep(UNDER_PRESSURE_EVERY).await,
        }
        if !service.consensus.is_leader() {
            swept_at = Epoch::ZERO;
            continue;
        }
        if Instant::now() < rest_until && service.pressure().is_none() {
            worker.record(Ok(()));
        } else if let Some(retained) = worker.step(pass(&service, &mut swept_at)).await {
            rest_until = Instant::now() + REST_PER_RETAINED.mul_f64(retained as f64);
        }
    }
}

/// Returns the number of chunks that are retained for a restore.
async fn pass(service: &ShardService, swept_at: &mut Epoch) -> Result<usize> {
    if service.is_held()? {
        return Ok(0);
    }
    service.discard_incomplete_queue().await?;
    let mut from = None;
    let mut retained = 0;
    while service.doomed_chunks()? < pending_max(Computer::current()) {
        let page = blocking(|| candidates(service, from))?;
        retained += service.doom(page.chunks).await?.len();
        from = page.next;
        if from.is_none() {
            break;
        }
    }
    // A chunk is normally forgotten when the last member reports it. If that member has left the group, no report comes.
    let epoch = service.map().epoch;
    let mut from = None;
    if service.doomed_chunks()? == 0 {
        *swept_at = epoch;
    }
    while epoch > *swept_at {
        let since = *swept_at;
        let page =
            blocking(|| gc::forgettable_since(&*service.kv.view(), &service.map(), since, from))?;
        service.gone(None, page.chunks.clone()).await?;
        if let Some((_, queue)) = &mut *service.pending_deletes.queue.lock().await {
            queue.handle_swept(&page.chunks);
        }
        from = page.next;
        if from.is_none() {
            *swept_at = epoch;
        }
    }
    Ok(retained)
}

/// A page of the unreferenced chunks that no session can commit. The state machine checks both conditions again.
fn candidates(service: &ShardService, from: Option<(PoolId, ChunkId)>) -> Result<ChunkPage> {
    let view = service.kv.view();
    let mut page = gc::unreferenced(&*view, from)?;
    let map = service.map();
    let open = OpenRanges::of(&*view);
    let mut kept = Vec::new();
    for (pool, chunk) in page.chunks {
        if gc::chunk_status(&map.topology, &open, pool, chunk)? == ChunkStatus::Nobodys {
            kept.push((pool, chunk));
        }
    }
    page.chunks = kept;
    Ok(page)
}

impl ShardService {
    /// Marks garbage for deletion. Returns the chunks that are retained for a restore instead.
    pub(super) async fn doom(
        &self,
        chunks: Vec<(PoolId, ChunkId)>,
    ) -> Result<Vec<(PoolId, ChunkId)>> {
        if chunks.is_empty() || self.is_held()? {
            return Ok(Vec::new());
        }
        let (chunks, retained) = Box::pin(self.split_retained(chunks)).await?;
        if chunks.is_empty() {
            return Ok(retained);
        }
        // The command may be applied although it fails or this future is dropped.
        let in_doubt = SetOnDrop(Some(&self.pending_deletes.is_incomplete));
        match self
            .propose(Version::default(), Action::Doom(chunks.clone()))
            .await?
        {
            Reply::Doomed(0) => {}
            Reply::Doomed(count) => tracing::info!(count, "marked chunks for deletion"),
            other => {
                return Err(Error::bug(format!(
                    "unexpected reply to marking chunks for deletion: {other:?}"
                )));
            }
        }
        let mut loaded = self.pending_deletes.queue.lock().await;
        if let Some((_, queue)) = &mut *loaded {
            blocking(|| queue.handle_marked(&*self.kv.view(), &chunks))?;
        }
        in_doubt.disarm();
        Ok(retained)
    }

    /// Discards the queue if it may lack chunks. The next request loads it again.
    async fn discard_incomplete_queue(&self) -> Result<()> {
        let is_incomplete = &self.pending_deletes.is_incomplete;
        if is_incomplete.swap(false, Ordering::AcqRel) {
            let unfinished = SetOnDrop(Some(is_incomplete));
            // Commands are applied in order, so after this one none of those in doubt is still in flight.
            self.propose(Version::default(), Action::Doom(Vec::new()))
                .await?;
            *self.pending_deletes.queue.lock().await = None;
            unfinished.disarm();
        }
        Ok(())
    }

    pub(in crate::serve) async fn gone(
        &self,
        disk: Option<DiskId>,
        chunks: Vec<(PoolId, ChunkId)>,
    ) -> Result<()> {
        if chunks.is_empty() {
            return Ok(());
        }
        let action = Action::Gone { disk, chunks };
        self.propose(Version::default(), action).await.map(drop)
    }

    /// A page of this shard's chunks that a disk should delete now.
    pub(in crate::serve) async fn own_due(
        &self,
        disk: DiskId,
        from: Option<(PoolId, ChunkId)>,
    ) -> Result<ChunkPage> {
        if self.is_held()? {
            return Ok(ChunkPage::default());
        }
        let until = self.clock.version_before(self.grace_period());
        let mut page = self
            .with_queue(|queue, view, map| queue.due(view, map, disk, until, from))
            .await?;
        blocking(|| self.add_expedited(disk, &mut page.chunks))?;
        Ok(page)
    }

    /// The disks that should ask this shard for due chunks.
    pub(in crate::serve) async fn own_due_disks(&self) -> Result<DueDisks> {
        if self.is_held()? {
            return Ok(DueDisks::default());
        }
        let grace = self.grace_period();
        let gather = GATHER_PER_DISK * self.map().topology.disks.len() as u32;
        let until = self
            .clock
            .version_before(grace.saturating_add(gather.min(grace)));
        let due = self
            .with_queue(|queue, _, map| Ok(queue.due_disks(map, until)))
            .await?;
        let urgent = self.expedited_disks();
        Ok(DueDisks { due, urgent })
    }

    /// Reads the queue after a read barrier, and loads it first if necessary.
    async fn with_queue<T: Default>(
        &self,
        read: impl FnOnce(&mut DeleteQueue, &dyn KvRead, &ClusterMap) -> Result<T>,
    ) -> Result<T> {
        // Read the term first, so that the barrier covers all chunks that the leaders of earlier terms marked.
        let term = *self.consensus.leading().borrow();
        self.consensus.read_barrier().await?;
        let Some(term) = term else {
            return Ok(T::default());
        };
        let mut loaded = self.pending_deletes.queue.lock().await;
        let view = self.kv.view();
        let map = self.map();
        loaded.take_if(|(loaded_in, queue)| *loaded_in != term || !queue.matches(&map));
        blocking(|| {
            let queue = match loaded.take() {
                Some((_, queue)) => queue,
                None => DeleteQueue::load(&*view, &map)?,
            };
            read(&mut loaded.insert((term, queue)).1, &*view, &map)
        })
    }

    /// Marks those of `chunks` for deletion that nothing refers to and no session can commit. Returns all of them that are
    /// pending delete.
    pub(in crate::serve) async fn doom_unreferenced(
        &self,
        chunks: Vec<(PoolId, ChunkId)>,
    ) -> Result<Vec<(PoolId, ChunkId)>> {
        Ok(self.examine_chunks(None, chunks).await?.pending)
    }

    /// Looks up the chunks that `disk` has, and marks the garbage among them for deletion.
    pub(in crate::serve) async fn examine_chunks(
        &self,
        disk: Option<DiskId>,
        chunks: Vec<(PoolId, ChunkId)>,
    ) -> Result<Findings> {
        self.consensus.read_barrier().await?;
        let mut findings = Findings::default();
        let mut unmarked = Vec::new();
        let mut marked = Vec::new();
        if self.is_held()? {
            return Ok(findings);
        }
        blocking(|| -> Result<()> {
            let view = self.kv.view();
            let map = self.map();
            let open = OpenRanges::of(&*view);
            for chunk in chunks {
                match gc::chunk_status(&map.topology, &open, chunk.0, chunk.1)? {
                    ChunkStatus::Referenced => findings.kept.push(chunk),
                    ChunkStatus::Nobodys => unmarked.push(chunk),
                    ChunkStatus::Doomed => marked.push(chunk),
                    ChunkStatus::Open | ChunkStatus::NotGivenOut => {}
                }
            }
            Ok(())
        })?;
        findings.kept.extend(self.doom(unmarked.clone()).await?);
        blocking(|| {
            // Only the state machine's record permits a deletion.
            for chunk in marked.into_iter().chain(unmarked) {
                let key = keys::doomed(chunk.0, chunk.1);
                if let Some(record) = load::<DoomedRecord>(&*self.kv, Family::Doomed, &key)? {
                    if disk.is_some_and(|disk| record.gone_from.contains(&disk)) {
                        findings.reappeared.push(chunk)
                    } else {
                        findings.pending.push(chunk)
                    }
                }
            }
            Ok(findings)
        })
    }

    /// The number of pending deletes.
    pub(in crate::serve) fn doomed_chunks(&self) -> Result<u64> {
        lookup::number(&*self.kv, SystemKey::DoomedChunks)
    }

    /// The chunks among `chunks` that this shard refers to.
    pub(in crate::serve) async fn own_referenced(
        &self,
        chunks: &[(PoolId, ChunkId)],
    ) -> Result<Vec<(PoolId, CommittedChunk)>> {
        self.consensus.read_barrier().await?;
        let view = self.kv.view();
        blocking(|| {
            let mut referenced = Vec::new();
            for &(pool, chunk) in chunks {
                let record: Option<ChunkRecord> =
                    load(&*view, Family::Chunks, &keys::chunk(pool, chunk))?;
                if let Some(ChunkRecord { len, crc, .. }) = record.filter(ChunkRecord::is_stored) {
                    referenced.push((pool, CommittedChunk { chunk, len, crc }));
                }
            }
            Ok(referenced)
        })
    }
}
