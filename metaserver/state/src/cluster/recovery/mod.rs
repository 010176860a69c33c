//! The state of disaster recovery: checkpoints, the current incarnation, and the hold on deletion after a restore.
//!
//! | Key in `system` | Record |
//! | --- | --- |
//! | `recovery/checkpoints` | [`CheckpointsRecord`] |
//! | `recovery/mounts` | See [`mounts`] |
//! | `recovery/restore` | [`RestoreRecord`] |

mod checkpoints;
mod incarnation;
mod search;
#[cfg(test)]
mod tests;

pub use checkpoints::{CheckpointsRecord, MountsRecord, checkpoints, mounts};
pub use incarnation::{Restore, abandoned_chunks, unused_metaserver};
pub(crate) use incarnation::{end_sessions, skip_sequences};
pub(crate) use search::readmit;

use super::map_state;
use crate::engine::txn::{Txn, load};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use quarry_common::ids::{DiskId, PgId, PoolId, ServerId};
use quarry_common::map::Topology;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::recovery::{Checkpoint, CheckpointSchedule, Incarnation};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const RESTORE: &[u8] = b"recovery/restore";

/// A change to the state of disaster recovery.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Replaces or removes the schedule of checkpoints.
    SetSchedule(Option<CheckpointSchedule>),
    /// Records a checkpoint that an admin's command wrote.
    NoteCheckpoint(Checkpoint),
    /// Records a run of the schedule.
    NoteRun {
        /// When the schedule that ran was set.
        set_at: Nanos,
        /// The checkpoint, or why there is none.
        outcome: Result<Checkpoint, String>,
    },
    /// The first command of a restored state.
    Restore(Restore),
    /// Raises the incarnation's number to at least this, because an earlier restore has used the current one.
    Renumber(u16),
    /// A disk has chunks of these groups.
    Found {
        /// The disk.
        disk: DiskId,
        /// The pool.
        pool: PoolId,
        /// The number of groups that `groups` refers to.
        pg_count: u32,
        /// The groups.
        groups: Vec<PgId>,
    },
    /// A disk has been searched.
    Searched {
        /// The disk.
        disk: DiskId,
        /// The deleted replicas that it recovered.
        recovered: u64,
    },
    /// Ends the hold on deletion.
    Confirm,
    /// Records where a metaserver has found the directory of the schedule. From feature level 4 on.
    NoteMount {
        /// When the schedule was set.
        set_at: Nanos,
        /// The metaserver.
        server: ServerId,
        /// The mount point of the directory's file system.
        point: String,
    },
}

/// `system`: the last restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRecord {
    /// The current incarnation.
    pub incarnation: Incarnation,
    /// The time of the state that was restored.
    pub state_at: Nanos,
    /// Whether deletion is suspended.
    pub held: bool,
    /// The metaservers of the state that was restored.
    pub former: BTreeMap<ServerId, String>,
    /// A lost history may have given out disk ids from this one up to `new_disks_from`.
    pub lost_disks_from: DiskId,
    /// The first disk id of this incarnation.
    pub new_disks_from: DiskId,
    /// The disks that were out in the state that was restored. The search does not wait for them.
    pub out: BTreeSet<DiskId>,
    /// The older disks that have registered since.
    pub registered: BTreeSet<DiskId>,
    /// The older disks that have been searched.
    pub searched: BTreeSet<DiskId>,
    /// The deleted replicas that they recovered.
    pub recovered: u64,
}

impl Record for RestoreRecord {
    const WHAT: &'static str = "the record of a restore";
}

impl RestoreRecord {
    /// The disks that may have chunks that the cluster does not know of yet.
    pub fn unsearched(&self, topology: &Topology) -> Vec<DiskId> {
        let older = topology
            .disks
            .range(..self.new_disks_from)
            .map(|(id, _)| *id);
        let is_expected =
            |disk: &DiskId| !self.out.contains(disk) || self.registered.contains(disk);
        older
            .filter(|disk| is_expected(disk) && !self.searched.contains(disk))
            .collect()
    }

    fn put(&self, txn: &mut Txn<'_>) {
        txn.put(Family::System, RESTORE.to_vec(), self);
    }
}

/// The last restore, if the cluster has had one.
pub fn last_restore(state: &dyn KvRead) -> Result<Option<RestoreRecord>> {
    load(state, Family::System, RESTORE)
}

/// Whether deletion is suspended until an admin confirms a restore.
pub fn is_held(state: &dyn KvRead) -> Result<bool> {
    Ok(last_restore(state)?.is_some_and(|restore| restore.held))
}

/// Applies a change. All but [`Change::Restore`] can be repeated.
pub fn apply(txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    map_state::check_begun(txn)?;
    match change {
        Change::SetSchedule(schedule) => checkpoints::set_schedule(txn, schedule),
        Change::NoteCheckpoint(checkpoint) => checkpoints::note(txn, checkpoint),
        Change::NoteRun { set_at, outcome } => checkpoints::note_run(txn, set_at, outcome),
        Change::NoteMount {
            set_at,
            server,
            point,
        } => checkpoints::note_mount(txn, set_at, server, point),
        Change::Restore(restore) => incarnation::begin(txn, restore),
        Change::Renumber(number) => update(txn, |txn, record| {
            incarnation::renumber(txn, record, number)
        }),
        Change::Found {
            disk,
            pool,
            pg_count,
            groups,
        } => search::found(txn, disk, (pool, pg_count), &groups),
        Change::Searched { disk, recovered } => update(txn, |_, record| {
            if record.searched.insert(disk) {
                record.recovered = record.recovered.saturating_add(recovered);
            }
            Ok(())
        }),
        Change::Confirm => update(txn, |_, record| {
            record.held = false;
            Ok(())
        }),
    }
}

/// The error for a request that only makes sense after a restore.
pub fn never_restored() -> Error {
    Error::new(
        Code::NotFound,
        "the metadata of this cluster has never been restored",
    )
}

fn update(
    txn: &mut Txn<'_>,
    change: impl FnOnce(&mut Txn<'_>, &mut RestoreRecord) -> OpResult<()>,
) -> OpResult<()> {
    let record = last_restore(txn.state()).map_err(OpError::Broken)?;
    let mut record = record
        .ok_or_else(never_restored)
        .map_err(OpError::Refused)?;
    change(txn, &mut record)?;
    record.put(txn);
    Ok(())
}
