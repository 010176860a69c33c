//! Admits the reads and mutations of users fairly, and refuses what cannot be served in time.
//!
//! Everything else bypasses these queues: Raft, heartbeats, session renewals, the map and the leader's own commands. It
//! waits at most for the work that has been admitted, which the slots keep short.

use quarry_common::Result;
use quarry_common::computer::Computer;
use quarry_common::fair_queue::{Capacity, ClientId, FairQueue, Permit, Refusals};
use quarry_common::sync::lock;
use quarry_common::wire::meta::border::{BorderRead, Goal};
use quarry_common::wire::meta::files::FileRead;
use quarry_common::wire::meta::gateway::Detail;
use quarry_common::wire::meta::{GatewayRead, Read};
use std::sync::Mutex;
use std::time::{Duration, Instant};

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

/// While several users are active, each may hold one quantum of reads and one of mutations, and a further one for each
/// such period that the fastest commit takes. That keeps the leader busy, also with slow disks or distant followers, and
/// leaves the backlog in the fair queues.
const LATENCY_PER_QUANTUM: Duration = Duration::from_millis(2);

/// The fastest commit is forgotten after this long, because disks and members change.
const FASTEST_FOR: Duration = Duration::from_secs(60);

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
    /// The limit on each of several users, and when a commit was last fast enough for it.
    contended_limit: Mutex<Option<(usize, Instant)>>,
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
        let threads = Computer::current().cores;
        RequestQueues {
            reads: queue("reads", READ_SLOTS),
            scans: queue("listings", (threads - 1).max(1)),
            mutations: queue("changes", MUTATION_SLOTS).with_quantum(MUTATION_QUANTUM),
            contended_limit: Mutex::default(),
            refusals,
        }
    }
}

impl RequestQueues {
    /// Adapts the limit on each of several users to the latency of the log.
    pub(super) fn note_commit(&self, began: Instant, now: Instant) {
        let periods = now.duration_since(began).as_micros() / LATENCY_PER_QUANTUM.as_micros();
        let limit = (1 + periods as usize) * MUTATION_QUANTUM;
        let mut known = lock(&self.contended_limit);
        if known.is_none_or(|(least, at)| limit <= least || now >= at + FASTEST_FOR) {
            *known = Some((limit, now));
            self.reads.set_contended_limit(limit);
            self.mutations.set_contended_limit(limit);
        }
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_on_users_follows_the_fastest_recent_commit() {
        let (queues, start) = (RequestQueues::default(), Instant::now());
        for (second, ms, expected) in [(0, 30, 1_024), (1, 1, 64), (2, 30, 64), (4_000, 5, 192)] {
            let began = start + Duration::from_secs(second);
            queues.note_commit(began, began + Duration::from_millis(ms));
            assert_eq!(lock(&queues.contended_limit).unwrap().0, expected);
        }
    }
}
