//! Admits client requests fairly, and refuses those that cannot be served in time.
//!
//! A write is admitted at the head of its pipeline only. The later members never make it wait for a slot, because
//! pipelines pass through the servers in every order and would wait for each other.

use super::caller::Caller;
use super::disks::Disks;
use quarry_common::Result;
use quarry_common::computer::Computer;
use quarry_common::fair_queue::{Capacity, ClientId, FairQueue, Permit, Refusals};
use quarry_common::ids::DiskId;
use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

/// How long a small request waits for a slot: half of the shortest timeout of a client.
pub(super) const REQUEST_WAIT: Duration = Duration::from_secs(2);

/// How long the first frame of a chunk waits for a slot: half of the client's stall timeout.
const STREAM_WAIT: Duration = Duration::from_secs(5);

/// The requests that may wait in one queue. A client's half of them leaves space on its request stream for pings.
pub(super) const WAITING_MAX: usize = 1_536;

/// Slots for open chunk streams, of each direction. A write takes one for every member of its pipeline, since this
/// server is a later member of about as many.
const OPEN_STREAM_SLOTS: usize = 512;

/// Slots for the small writes that start at one disk, and at all disks together. The latter keeps forwarded writes
/// from filling the request stream to another dataserver.
const SMALL_WRITE_SLOTS: usize = 128;
const SMALL_WRITE_SLOTS_IN_ALL: usize = 768;
const SMALL_WRITE_SLOTS_MIN: usize = 16;

/// The slots of each of several active users: about 1 MiB, which a disk writes with one sync.
const SMALL_WRITE_SLOTS_CONTENDED: usize = 32;

/// A small write takes a further slot for this many bytes.
const SMALL_BYTES_PER_SLOT: usize = 32 << 10;

/// Slots for the chunks that stream into one disk as their head: 16 large chunks, or 256 short ones. More would only
/// fill buffers until acknowledgements take longer than clients wait.
const TRANSFER_SLOTS: usize = 256;
const TRANSFER_COST_MAX: usize = 16;
const TRANSFER_BYTES_PER_SLOT: usize = 256 << 10;

tokio::task_local! {
    static REQUESTER: Requester;
}

/// The client on whose behalf the current task runs.
#[derive(Clone, Copy, Debug)]
pub struct Requester {
    /// The user and the connection.
    pub client: ClientId,
    /// Whether this is a client's small request, which the client soon abandons.
    pub is_brief: bool,
}

impl Requester {
    /// Runs `work` on behalf of this requester, so that its disk operations count towards the requester's share.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        REQUESTER.scope(self, work)
    }

    /// The requester of the current task. Outside of requests it is the server's background work.
    pub(super) fn current() -> Requester {
        REQUESTER.try_with(|found| *found).unwrap_or(Requester {
            client: ClientId::BACKGROUND,
            is_brief: false,
        })
    }
}

/// The queues of one dataserver. Each method returns no permit if the caller is a server.
pub struct ClientQueues {
    read_streams: FairQueue,
    write_streams: FairQueue,
    disks: Mutex<BTreeMap<DiskId, DiskQueues>>,
}

struct DiskQueues {
    small_writes: FairQueue,
    transfers: FairQueue,
}

fn client_of(caller: Caller) -> Option<ClientId> {
    matches!(caller, Caller::Client(_)).then(|| Requester::current().client)
}

async fn admit(
    queue: Option<&FairQueue>,
    caller: Caller,
    cost: usize,
    wait: Duration,
) -> Result<Option<Permit>> {
    match queue.zip(client_of(caller)) {
        Some((queue, client)) => queue.admit(client, cost, wait).await.map(Some),
        None => Ok(None),
    }
}

fn new_queue(owner: &str, work: &'static str, slots: usize, refusals: &Refusals) -> FairQueue {
    let waiting = WAITING_MAX;
    FairQueue::new(owner, work, Capacity { slots, waiting }, refusals)
}

impl ClientQueues {
    /// Creates the queues of a dataserver with these disks.
    pub fn new(disks: &Disks, refusals: &Refusals) -> ClientQueues {
        let slots = OPEN_STREAM_SLOTS * super::stream_scale(Computer::current());
        let streams = |work| new_queue("the dataserver", work, slots, refusals);
        let queues = ClientQueues {
            read_streams: streams("chunk reads"),
            write_streams: streams("chunk writes"),
            disks: Mutex::default(),
        };
        let disks = disks.list();
        for disk in &disks {
            queues.add(disk.identity().disk, disks.len(), refusals);
        }
        queues
    }

    /// Creates the queues of one of `count` disks.
    pub(super) fn add(&self, disk: DiskId, count: usize, refusals: &Refusals) {
        let small_slots =
            (SMALL_WRITE_SLOTS_IN_ALL / count).clamp(SMALL_WRITE_SLOTS_MIN, SMALL_WRITE_SLOTS);
        let owner = format!("disk {disk}");
        let queues = DiskQueues {
            small_writes: new_queue(&owner, "small writes", small_slots, refusals),
            transfers: new_queue(&owner, "chunk writes", TRANSFER_SLOTS, refusals),
        };
        queues
            .small_writes
            .set_contended_limit(SMALL_WRITE_SLOTS_CONTENDED);
        lock(&self.disks).insert(disk, queues);
    }

    /// Admits a stream that reads a chunk.
    ///
    /// # Errors
    /// `Overloaded` if the client has its share of streams open.
    pub async fn read_stream(&self, caller: Caller) -> Result<Option<Permit>> {
        admit(Some(&self.read_streams), caller, 1, Duration::ZERO).await
    }

    /// Admits a stream that writes a chunk to this many members.
    ///
    /// # Errors
    /// `Overloaded` if the client has its share of streams open.
    pub async fn write_stream(&self, caller: Caller, members: usize) -> Result<Option<Permit>> {
        admit(Some(&self.write_streams), caller, members, Duration::ZERO).await
    }

    /// Admits the write of a small chunk.
    ///
    /// # Errors
    /// `Overloaded` if no slot becomes free in time.
    pub async fn small_write(
        &self,
        caller: Caller,
        disk: DiskId,
        len: usize,
    ) -> Result<Option<Permit>> {
        let queue = lock(&self.disks)
            .get(&disk)
            .map(|queues| queues.small_writes.clone());
        admit(
            queue.as_ref(),
            caller,
            1 + len / SMALL_BYTES_PER_SLOT,
            REQUEST_WAIT,
        )
        .await
    }

    /// Creates the slot handle for a stream that writes up to `capacity` bytes.
    pub fn transfer(&self, caller: Caller, disk: DiskId, capacity: u32) -> TransferTurn {
        let queue = lock(&self.disks)
            .get(&disk)
            .map(|queues| queues.transfers.clone());
        TransferTurn {
            queue: queue.zip(client_of(caller)),
            cost: (capacity as usize / TRANSFER_BYTES_PER_SLOT).clamp(1, TRANSFER_COST_MAX),
            is_admitted: false,
            permit: None,
        }
    }
}

/// The slots of a chunk stream, which it holds only while it has data to write. Slow writers therefore take none from
/// fast ones.
pub struct TransferTurn {
    queue: Option<(FairQueue, ClientId)>,
    cost: usize,
    is_admitted: bool,
    permit: Option<Permit>,
}

impl TransferTurn {
    /// Takes the slots because data has arrived. Only the first data waits, so a refusal wastes no work.
    ///
    /// # Errors
    /// `Overloaded` if no slots become free in time.
    pub async fn take(&mut self) -> Result<()> {
        if let (Some((queue, client)), None) = (&self.queue, &self.permit) {
            self.permit = Some(if self.is_admitted {
                queue.resume(*client, self.cost)
            } else {
                queue.admit(*client, self.cost, STREAM_WAIT).await?
            });
            self.is_admitted = true;
        }
        Ok(())
    }

    /// Whether the stream holds slots.
    pub fn is_held(&self) -> bool {
        self.permit.is_some()
    }

    /// Frees the slots because the writer has paused.
    pub fn release(&mut self) {
        self.permit = None;
    }
}
