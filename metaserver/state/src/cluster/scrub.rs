//! The scrub interval and the admins' requests for a scrub. The disks keep their own progress.

use super::map_state;
use crate::engine::txn::{self, Txn};
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use quarry_common::ids::{DiskId, Version};
use quarry_common::map::{DiskState, Topology};
use quarry_common::wire::meta::scrub::{DEFAULT_INTERVAL_SECONDS, ScrubChange, check_interval};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `system`: the scrub interval and requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubRecord {
    /// The time within which every chunk is verified, in seconds.
    pub interval_seconds: u32,
    /// The version of the latest request for each disk. A disk begins a pass when this differs from the request that
    /// it has last served.
    pub requests: BTreeMap<DiskId, Version>,
}

impl Record for ScrubRecord {
    const WHAT: &'static str = "the scrub settings";
}

/// The stored record, or the defaults.
pub fn load(state: &dyn KvRead) -> Result<ScrubRecord> {
    let stored = txn::load(state, Family::System, &keys::system(SystemKey::Scrub))?;
    Ok(stored.unwrap_or(ScrubRecord {
        interval_seconds: DEFAULT_INTERVAL_SECONDS,
        requests: BTreeMap::new(),
    }))
}

/// Applies a change.
///
/// # Errors
/// `NotFound` for an unknown disk; `Invalid` for a disk that is out, or an interval out of range.
pub fn apply(txn: &mut Txn<'_>, change: ScrubChange) -> OpResult<()> {
    map_state::check_begun(txn)?;
    let mut record = load(txn.state()).map_err(OpError::Broken)?;
    let topology = map_state::topology(txn)?;
    record
        .apply(&topology, change, txn.version())
        .map_err(OpError::Refused)?;
    txn.put(Family::System, keys::system(SystemKey::Scrub), &record);
    Ok(())
}

impl ScrubRecord {
    fn apply(&mut self, topology: &Topology, change: ScrubChange, version: Version) -> Result<()> {
        match change {
            ScrubChange::Start(disk) => {
                let disks = select(topology, disk)?.into_iter();
                self.requests.extend(disks.map(|disk| (disk, version)));
            }
            ScrubChange::Stop(None) => self.requests.clear(),
            ScrubChange::Stop(disk) => {
                for disk in select(topology, disk)? {
                    self.requests.remove(&disk);
                }
            }
            ScrubChange::SetInterval(seconds) => {
                check_interval(seconds)?;
                self.interval_seconds = seconds;
            }
        }
        self.requests
            .retain(|disk, _| topology.disks.contains_key(disk));
        Ok(())
    }
}

/// The named disk, or all that are not out.
fn select(topology: &Topology, named: Option<DiskId>) -> Result<Vec<DiskId>> {
    let Some(id) = named else {
        let disks = topology.disks.iter();
        let in_use = disks.filter(|(_, disk)| disk.state != DiskState::Out);
        return Ok(in_use.map(|(id, _)| *id).collect());
    };
    match topology.disks.get(&id) {
        None => Err(Error::new(
            Code::NotFound,
            format!("there is no disk {id}: 'quarry disk list' shows the disks"),
        )),
        Some(disk) if disk.state == DiskState::Out => Err(Error::new(
            Code::Invalid,
            format!(
                "disk {id} is out, and its data is rebuilt on other disks: scrub those instead"
            ),
        )),
        Some(_) => Ok(vec![id]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{OpenNumber, ServerId};
    use quarry_common::map::Disk;

    #[test]
    fn requests_name_the_disks_in_use_and_bad_changes_are_refused() {
        let mut topology = Topology::default();
        for (id, state) in [
            (1, DiskState::In),
            (2, DiskState::Draining),
            (3, DiskState::Out),
        ] {
            let disk = Disk {
                server: ServerId(id),
                path: String::new(),
                weight: 1,
                state,
                open_number: OpenNumber(1),
            };
            topology.disks.insert(DiskId(id), disk);
        }
        let mut record = ScrubRecord {
            interval_seconds: DEFAULT_INTERVAL_SECONDS,
            requests: BTreeMap::from([(DiskId(9), Version(1))]),
        };
        let mut apply = |change, version| -> Result<Vec<(u32, u64)>, Code> {
            let applied = record.apply(&topology, change, Version(version));
            applied.map_err(|error| error.code)?;
            let requests = record.requests.iter();
            Ok(requests.map(|(disk, at)| (disk.0, at.0)).collect())
        };
        let disk = |id| Some(DiskId(id));
        assert_eq!(apply(ScrubChange::Start(None), 5), Ok(vec![(1, 5), (2, 5)]));
        assert_eq!(
            apply(ScrubChange::Start(disk(2)), 6),
            Ok(vec![(1, 5), (2, 6)])
        );
        assert_eq!(apply(ScrubChange::Start(disk(3)), 7), Err(Code::Invalid));
        assert_eq!(apply(ScrubChange::Start(disk(4)), 7), Err(Code::NotFound));
        assert_eq!(apply(ScrubChange::SetInterval(0), 7), Err(Code::Invalid));
        assert_eq!(apply(ScrubChange::Stop(disk(1)), 8), Ok(vec![(2, 6)]));
        assert_eq!(apply(ScrubChange::Stop(None), 9), Ok(vec![]));
    }
}
