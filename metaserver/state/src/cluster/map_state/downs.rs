//! Records how long each disk has been down, so that it is marked out even if the leader changes.
//!
//! The record is the time accumulated while there was a leader, not a timestamp. Otherwise a cluster that was switched
//! off for a week would rebuild whichever disk starts last.

use crate::engine::txn::Txn;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::OpResult;
use crate::format::records::{NumberRecord, Record};
use crate::format::reply::Reply;
use quarry_common::Result;
use quarry_common::ids::DiskId;
use quarry_metaserver_store::{Family, KvRead, read_all};
use std::time::Duration;

/// `NoteDown`: records the disks' downtimes. Unknown disks are skipped.
pub fn note(txn: &mut Txn<'_>, disks: &[(DiskId, Option<u64>)]) -> OpResult<Reply> {
    let topology = super::topology(txn)?;
    for (disk, down_for_ms) in disks {
        let key = SystemKey::DownFor(*disk);
        match down_for_ms {
            Some(millis) if topology.disks.contains_key(disk) => txn.set_number(key, *millis),
            Some(_) => {}
            None => txn.delete(Family::System, keys::system(key)),
        }
    }
    Ok(Reply::Nothing)
}

/// The recorded downtime of each disk that is down.
pub fn downs(state: &dyn KvRead) -> Result<Vec<(DiskId, Duration)>> {
    read_all(state, Family::System, &keys::downs(), |key, value| {
        let NumberRecord(millis) = NumberRecord::from_bytes(value)?;
        Ok((keys::parse_down(key)?, Duration::from_millis(millis)))
    })
}
