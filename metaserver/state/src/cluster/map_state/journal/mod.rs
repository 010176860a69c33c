//! Records which keys of the cluster map each recent epoch has changed, from feature level 4 on.
//!
//! A server with an older map then needs only the current values of those keys. An epoch without a record, such as that
//! of a split or a restore, makes its readers fall back to the whole map.
//!
//! | Key in `system` | Record | | --- | --- | | `map_journal/` and the epoch modulo 1,024, as two big-endian bytes |
//! [`JournalRecord`] |

#[cfg(test)]
mod tests;

use crate::engine::txn::{Txn, load};
use crate::format::keys::{self, MapKey};
use crate::format::records::Record;
use quarry_common::Result;
use quarry_common::ids::Epoch;
use quarry_common::map::ClusterMap;
use quarry_common::map::diff::{Changes, MapDiff, MapQuery};
use quarry_common::version::FeatureLevel;
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};

const PREFIX: &[u8] = b"map_journal/";

/// The epochs that are kept: several minutes of a rebuild. This is a rule of the state machine.
const EPOCHS: u64 = 1_024;

/// The limit on the keys that are recorded for one epoch, or read for several. With more, a scan of the map is as cheap.
/// This is a rule of the state machine.
const KEYS_MAX: usize = 16_384;

/// The changes of one epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalRecord {
    epoch: Epoch,
    changes: Changes,
}

impl Record for JournalRecord {
    const WHAT: &'static str = "the changes of an epoch of the cluster map";
}

pub(crate) fn key(epoch: Epoch) -> Vec<u8> {
    [PREFIX, &((epoch.0 % EPOCHS) as u16).to_be_bytes()].concat()
}

/// Records the changes of an epoch, which must be all of them.
pub(super) fn record(txn: &mut Txn<'_>, epoch: Epoch, changes: Changes) {
    if txn.level() >= FeatureLevel::V4 && changes.count() <= KEYS_MAX {
        txn.put(
            Family::System,
            key(epoch),
            &JournalRecord { epoch, changes },
        );
    }
}

/// The changes after `since` up to `until`, or `None` unless all are recorded.
pub(crate) fn between(state: &dyn KvRead, since: Epoch, until: Epoch) -> Result<Option<Changes>> {
    if since > until || until.0 - since.0 > EPOCHS {
        return Ok(None);
    }
    let mut all = Changes::default();
    let mut count = 0;
    for epoch in (since.0..until.0).map(|before| Epoch(before).next()) {
        let record: Option<JournalRecord> = load(state, Family::System, &key(epoch))?;
        let Some(record) = record.filter(|record| record.epoch == epoch) else {
            return Ok(None);
        };
        count += record.changes.count();
        if count > KEYS_MAX {
            return Ok(None);
        }
        all.merge(record.changes);
    }
    Ok(Some(all))
}

/// Answers a query from `map`, which was loaded from this or an earlier `state`.
pub fn answer(state: &dyn KvRead, map: &ClusterMap, query: &MapQuery) -> Result<MapDiff> {
    map.diff(query, &|since| between(state, since, map.epoch))
}

/// Like [`super::load`], but reads only the records that differ from those of an `older` map. `state` must be one view.
pub fn reload(state: &dyn KvRead, older: &ClusterMap) -> Result<ClusterMap> {
    let epoch = super::epoch(state)?;
    let Some(changes) = between(state, older.epoch, epoch)? else {
        return super::load(state);
    };
    let mut map = ClusterMap {
        epoch,
        topology: if changes.topology {
            super::load_topology(state)?
        } else {
            older.topology.clone()
        },
        rows: older.rows.clone(),
    };
    for (pool, pg) in changes.rows {
        let key = keys::map(MapKey::Row(pool, pg));
        if let Some(value) = state.get(Family::Map, &key)? {
            super::read_row(&mut map, &key, &value)?;
        }
    }
    Ok(map)
}
