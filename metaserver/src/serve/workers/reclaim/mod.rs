//! Frees space ahead of the usual delays: when disks fill up, and when a file is overwritten again and again.
//!
//! None of this state is replicated. A new leader learns the pressure from the next heartbeats, and leaves earlier
//! overwrites to the grace period.

mod backlog;
mod early_purge;
mod ledger;
mod overwrites;
mod safety_nets;
mod shortage;
mod survey;
mod watermarks;

pub(super) use shortage::Purging;

use super::retention::Retention;
use crate::serve::ShardService;
use crate::serve::shards::Pressure;
use ledger::Ledger;
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::sync::lock;
use std::collections::{BTreeSet, HashMap};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

/// A shard forgets the space pressure unless shard 0 announces it again within this time.
const PRESSURE_LASTS: Duration = Duration::from_secs(15);

/// The longest grace periods below the two watermarks. A reader that is slower fetches the extents again.
const GRACE_WHEN_LOW: Duration = Duration::from_secs(15);
const GRACE_WHEN_CRITICAL: Duration = Duration::from_secs(2);

type Chunks = BTreeSet<(PoolId, ChunkId)>;

/// A leader's state of early reclaiming.
#[derive(Debug, Default)]
pub(super) struct ReclaimState {
    pub ledger: Ledger,
    pub retention: Retention,
    /// The pending deletes that each disk gets without a grace period.
    expedited: HashMap<DiskId, Chunks>,
    /// When each disk last got one.
    expedited_at: HashMap<DiskId, Instant>,
    pressure: Option<(Pressure, Instant)>,
    /// When a client that relies on the grace period last read from this shard.
    older_reader_at: Option<Instant>,
    /// In shard 0: when space was last being reclaimed for nearly full disks.
    reclaiming_at: Option<Instant>,
    /// In shard 0: when a writer that found the disks full last asked whether to wait.
    writer_asked_at: Option<Instant>,
}

impl ShardService {
    pub(super) fn reclaim_state(&self) -> MutexGuard<'_, ReclaimState> {
        lock(&self.pending_deletes.reclaim)
    }

    /// How short of space the pools are, if at all.
    pub(in crate::serve) fn pressure(&self) -> Option<Pressure> {
        let (pressure, since) = self.reclaim_state().pressure?;
        (since.elapsed() < PRESSURE_LASTS).then_some(pressure)
    }

    /// The current delay between marking a chunk for deletion and deleting it.
    pub(super) fn grace_period(&self) -> Duration {
        self.settings.doom_grace.min(match self.pressure() {
            None => Duration::MAX,
            Some(Pressure::Low) => GRACE_WHEN_LOW,
            Some(Pressure::Critical) => GRACE_WHEN_CRITICAL,
        })
    }
}
