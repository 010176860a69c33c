//! The schedule of checkpoints, and the newest checkpoint.

use crate::engine::txn::{Txn, load};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use quarry_common::Result;
use quarry_common::ids::ServerId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::recovery::{Checkpoint, CheckpointSchedule, ScheduleStatus};
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const CHECKPOINTS: &[u8] = b"recovery/checkpoints";
const MOUNTS: &[u8] = b"recovery/mounts";

/// `system`: the state of the cluster's checkpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointsRecord {
    /// The checkpoint that was recorded last.
    pub newest: Option<Checkpoint>,
    /// The schedule.
    pub schedule: Option<ScheduleStatus>,
}

impl Record for CheckpointsRecord {
    const WHAT: &'static str = "the record of checkpoints";
}

/// The schedule and the newest checkpoint.
pub fn checkpoints(state: &dyn KvRead) -> Result<CheckpointsRecord> {
    Ok(load(state, Family::System, CHECKPOINTS)?.unwrap_or_default())
}

/// `system`: the mount point of a schedule's directory on each metaserver that has used it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountsRecord {
    set_at: Nanos,
    points: BTreeMap<ServerId, String>,
}

impl Record for MountsRecord {
    const WHAT: &'static str = "the mount points of checkpoints";
}

/// The known mount points of the directory of the schedule that was set at `set_at`.
pub fn mounts(state: &dyn KvRead, set_at: Nanos) -> Result<BTreeMap<ServerId, String>> {
    let record: Option<MountsRecord> = load(state, Family::System, MOUNTS)?;
    let record = record.filter(|record| record.set_at == set_at);
    Ok(record.map(|record| record.points).unwrap_or_default())
}

pub(super) fn note_mount(
    txn: &mut Txn<'_>,
    set_at: Nanos,
    server: ServerId,
    point: String,
) -> OpResult<()> {
    let schedule = checkpoints(txn.state()).map_err(OpError::Broken)?.schedule;
    if schedule.is_some_and(|status| status.set_at == set_at) {
        let mut points = mounts(txn.state(), set_at).map_err(OpError::Broken)?;
        points.insert(server, point);
        txn.put(
            Family::System,
            MOUNTS.to_vec(),
            &MountsRecord { set_at, points },
        );
    }
    Ok(())
}

fn update(txn: &mut Txn<'_>, change: impl FnOnce(&mut CheckpointsRecord)) -> OpResult<()> {
    let mut record = checkpoints(txn.state()).map_err(OpError::Broken)?;
    change(&mut record);
    txn.put(Family::System, CHECKPOINTS.to_vec(), &record);
    Ok(())
}

pub(super) fn set_schedule(
    txn: &mut Txn<'_>,
    schedule: Option<CheckpointSchedule>,
) -> OpResult<()> {
    let set_at = txn.time();
    update(txn, |record| {
        record.schedule = schedule.map(|schedule| ScheduleStatus {
            schedule,
            set_at,
            last: None,
            failure: None,
        });
    })
}

pub(super) fn note(txn: &mut Txn<'_>, checkpoint: Checkpoint) -> OpResult<()> {
    update(txn, |record| record.newest = Some(checkpoint))
}

/// A run of a schedule that has been replaced meanwhile says nothing about the new one.
pub(super) fn note_run(
    txn: &mut Txn<'_>,
    set_at: Nanos,
    outcome: Result<Checkpoint, String>,
) -> OpResult<()> {
    let now = txn.time();
    update(txn, |record| {
        if let Ok(checkpoint) = &outcome {
            record.newest = Some(checkpoint.clone());
        }
        let status = record.schedule.as_mut();
        match (status.filter(|status| status.set_at == set_at), outcome) {
            (Some(status), Ok(checkpoint)) => {
                (status.last, status.failure) = (Some(checkpoint), None)
            }
            (Some(status), Err(why)) => status.failure = Some((now, why)),
            (None, _) => {}
        }
    })
}
