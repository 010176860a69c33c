//! Admits the reads and mutations of clients fairly, and refuses what cannot be served in time.
//!
//! Everything else bypasses these queues: Raft, heartbeats, session renewals, the map and the leader's own commands. It
//! waits at most for the work that has been admitted, which the slots keep short.

use quarry_common::Result;
use quarry_common::fair_queue::{Capacity, ClientId, FairQueue, Permit, Refusals};
use quarry_common::machine::Machine;
use quarry_common::wire::meta::border::{BorderRead, Goal};
use quarry_common::wire::meta::files::FileRead;
use quarry_common::wire::meta::gateway::Detail;
use quarry_common::wire::meta::{GatewayRead, Read};
use std::time::Duration;

/// How long a request waits for its slots. A client's attempt lasts five seconds.
const QUEUE_WAIT: Duration = Duration::from_secs(2);

/// How long a read waits to enter the barrier. A scan then waits again.
const BARRIER_WAIT: Duration = Duration::from_secs(1);

/// The requests that may wait in one queue.
const WAITING_MAX: usize = 65_536;

/// Reads that wait for the barrier or are being answered: a quarter of the barrier's queue.
const READ_SLOTS: usize = 4_096;

/// Mutations that are being proposed. One client alone can fill both log entries that are in flight.
const MUTATION_SLOTS: usize = 1_366;

/// Waiting clients get this many slots in a row, because a log entry rewrites the reply cache of every session in it.
const MUTATION_QUANTUM: usize = 64;

/// A mutation takes a further slot for this many bytes, or for this many changes, whichever is more.
const BYTES_PER_SLOT: usize = 2 << 10;
const CHANGES_PER_SLOT: usize = 4;

/// Two of the largest mutations are proposed at once, so that one is synced while the other is applied.
const MUTATION_COST_MAX: usize = 512;

/// A `Stat` of more inodes than this is a scan.
const POINT_READS_MAX: usize = 16;

/// The queues of one metaserver.
pub(super) struct RequestQueues {
    reads: FairQueue,
    /// Reads that may occupy a runtime thread for milliseconds. They leave one thread to everything else.
    scans: FairQueue,
    mutations: FairQueue,
    pub(in crate::serve) refusals: Refusals,
}

impl Default for RequestQueues {
    fn default() -> RequestQueues {
        let refusals = Refusals::default();
        let queue = |work, slots| {
            let waiting = WAITING_MAX;
            FairQueue::new(
                "the metaserver",
                work,
                Capacity { slots, waiting },
                &refusals,
            )
        };
        let threads = Machine::current().cores;
        RequestQueues {
            reads: queue("reads", READ_SLOTS),
            scans: queue("listings", (threads - 1).max(1)),
            mutations: queue("changes", MUTATION_SLOTS).with_quantum(MUTATION_QUANTUM),
            refusals,
        }
    }
}

impl RequestQueues {
    /// Admits a read to the barrier.
    pub(in crate::serve) async fn read(&self, client: ClientId) -> Result<Permit> {
        self.reads.admit(client, 1, BARRIER_WAIT).await
    }

    /// Admits a read that has passed the barrier to a thread, if it is a scan.
    pub(in crate::serve) async fn scan(
        &self,
        client: ClientId,
        read: &Read,
    ) -> Result<Option<Permit>> {
        if !is_scan(read) {
            return Ok(None);
        }
        let permit = self.scans.admit(client, 1, QUEUE_WAIT).await?;
        // A barrier wakes thousands of reads at once. Let the others queue up, and let Raft run, before each scan.
        tokio::task::yield_now().await;
        Ok(Some(permit))
    }

    /// Admits a mutation to the log.
    pub(super) async fn mutation(&self, client: ClientId, cost: usize) -> Result<Permit> {
        self.mutations.admit(client, cost, QUEUE_WAIT).await
    }
}

fn is_scan(read: &Read) -> bool {
    match read {
        Read::Stat { inodes, .. } => inodes.len() > POINT_READS_MAX,
        Read::Files { read, .. } => matches!(read, FileRead::List { .. }),
        Read::Border {
            read: BorderRead::Path(cursor),
            ..
        } => matches!(cursor.goal, Goal::Keys(_) | Goal::Describe(Detail::Blocks)),
        Read::Gateway { read, .. } => match read {
            GatewayRead::Describe { detail, .. } => *detail == Detail::Blocks,
            GatewayRead::Layouts(inodes) => inodes.len() > POINT_READS_MAX,
            GatewayRead::Lease(_) | GatewayRead::LeaseForBlock { .. } => false,
            _ => true,
        },
        Read::Resolve { .. }
        | Read::ResolveParent { .. }
        | Read::Lookup { .. }
        | Read::ReadLink { .. }
        | Read::GetXattr { .. }
        | Read::Blocker { .. }
        | Read::Open { .. }
        | Read::Quotas { .. }
        | Read::Policy { .. } => false,
        _ => true,
    }
}

/// The slots of a request of `len` bytes that makes this many changes.
pub(super) fn cost(len: usize, changes: usize) -> usize {
    (1 + (len / BYTES_PER_SLOT).max(changes / CHANGES_PER_SLOT)).min(MUTATION_COST_MAX)
}
