//! Changes and removes pools, and records the device classes, from feature level 3.
//!
//! The topology has the [`Rules`] that placement follows. The names of the classes, from which each pool's disks are
//! derived, are in `system` under `pools/settings`.

mod settings;
#[cfg(test)]
mod tests;

pub use settings::{adds_demands, with_settings};

use super::{change_topology, check_begun, pools};
use crate::engine::txn::{Txn, load};
use crate::format::keys::{self, MapKey, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use quarry_common::ids::{DiskId, Epoch, PgId, PoolId};
use quarry_common::map::rules::Rules;
use quarry_common::map::{Pool, Redundancy, Topology};
use quarry_common::wire::meta::pools::{Classes, PoolSettings, check_class};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, read_all};
use serde::{Deserialize, Serialize};

const KEY: &[u8] = b"pools/settings";

/// `system` of shard 0: the settings of pools and disks that the topology cannot hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolsRecord {
    /// The device classes.
    pub classes: Classes,
    /// The highest id of a pool that was removed. Ids are never reused, because disks may have leftovers.
    pub last_removed: PoolId,
}

impl Record for PoolsRecord {
    const WHAT: &'static str = "the device classes and removed pools";
}

/// A change of the pools. The leader has checked what depends on which disks are up and how full they are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Creates an erasure pool that has these settings from the start.
    Create(pools::Create, PoolSettings),
    /// Changes the settings of a pool.
    Set(PoolId, PoolSettings),
    /// Sets or clears the classes of disks.
    Classes(Vec<(DiskId, Option<String>)>),
    /// Begins the removal of an erasure pool: no shard that has copied this commits a chunk to it.
    Close(PoolId),
    /// Carries out a decision of the controller.
    Advance {
        /// The `changed_at` of the topology on which the decision rests.
        topology: Epoch,
        /// The pool.
        pool: PoolId,
        /// The decision.
        step: Step,
    },
}

/// A decision of the controller about a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// The pool has a host for each replica.
    StopCrowding,
    /// Every group has enough members for the next `min_members`.
    RaiseMinMembers,
    /// A closed pool is needed after all.
    Reopen,
    /// No shard has a chunk of a closed pool.
    Remove,
}

/// The stored record; empty below feature level 3.
pub fn record(state: &dyn KvRead) -> Result<PoolsRecord> {
    Ok(load(state, Family::System, KEY)?.unwrap_or_default())
}

/// Finds a pool.
///
/// # Errors
/// `NotFound`.
pub fn find(topology: &Topology, id: PoolId) -> Result<&Pool> {
    topology.pools.get(&id).ok_or_else(|| {
        let text = format!("there is no pool {id}: 'quarry pool list' lists the pools");
        Error::new(Code::NotFound, text)
    })
}

/// Applies a change.
///
/// # Errors
/// Those of [`with_settings`]; `OldMap` for an outdated decision; `Busy` for the removal of a pool that is in use.
pub fn apply(txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    check_begun(txn)?;
    let before = super::topology(txn)?;
    let mut topology = Topology::clone(&before);
    let mut record = record(txn.state()).map_err(OpError::Broken)?;
    match change {
        Change::Create(create, settings) => return create_with(txn, create, settings),
        Change::Set(id, settings) => {
            let pool =
                with_settings(&before, &record.classes, id, &settings).map_err(OpError::Refused)?;
            topology.pools.insert(id, pool);
            if let Some(class) = settings.class {
                record.classes.pools.remove(&id);
                record.classes.pools.extend(class.map(|class| (id, class)));
            }
        }
        Change::Classes(disks) => {
            set_classes(&mut topology, &mut record.classes, disks).map_err(OpError::Refused)?
        }
        Change::Close(id) => {
            let pool = find(&before, id).map_err(OpError::Refused)?;
            if pool.redundancy.scheme().is_none() {
                let text = format!(
                    "cannot remove pool '{}': all new data is written to it",
                    pool.name
                );
                return Err(OpError::refused(Code::Invalid, text));
            }
            let rules = Rules {
                is_closed: true,
                ..Rules::of(pool)
            };
            topology.pools.insert(id, rules.applied_to(pool));
        }
        Change::Advance {
            topology: seen,
            pool,
            step,
        } => {
            if seen != before.changed_at {
                let text = format!("the topology has changed since epoch {seen}: try again");
                return Err(OpError::refused(Code::OldMap, text));
            }
            advance(txn, &mut topology, &mut record, pool, step)?;
        }
    }
    if topology != *before {
        change_topology(txn, topology)?;
    }
    txn.put(Family::System, KEY.to_vec(), &record);
    Ok(())
}

fn create_with(txn: &mut Txn<'_>, create: pools::Create, settings: PoolSettings) -> OpResult<()> {
    let name = create.name.clone();
    pools::create(txn, create)?;
    let topology = super::topology(txn)?;
    let found = topology.pools.iter().find(|(_, pool)| pool.name == name);
    let (id, _) = found
        .ok_or_else(|| Error::bug("a new pool is not in the cluster map"))
        .map_err(OpError::Refused)?;
    apply(txn, Change::Set(*id, settings))
}

fn advance(
    txn: &mut Txn<'_>,
    topology: &mut Topology,
    record: &mut PoolsRecord,
    id: PoolId,
    step: Step,
) -> OpResult<()> {
    let pool = find(topology, id).map_err(OpError::Refused)?;
    let mut rules = Rules::of(pool);
    let mut redundancy = pool.redundancy;
    match step {
        Step::StopCrowding => rules.may_crowd = false,
        Step::RaiseMinMembers => {
            if let Redundancy::Replicated { min_members, .. } = &mut redundancy {
                *min_members = rules.next_min_members.take().unwrap_or(*min_members);
            }
        }
        Step::Reopen => rules.is_closed = false,
        Step::Remove => {
            if !rules.is_closed || !keys_of(txn, Family::Chunks, id)?.is_empty() {
                let text = format!("pool '{}' is still in use", pool.name);
                return Err(OpError::refused(Code::Busy, text));
            }
            delete_records(txn, id, pool)?;
            topology.pools.remove(&id);
            record.classes.pools.remove(&id);
            record.last_removed = record.last_removed.max(id);
            return Ok(());
        }
    }
    let pool = Pool {
        redundancy,
        ..rules.applied_to(pool)
    };
    topology.pools.insert(id, pool);
    Ok(())
}

/// The keys of a pool in a family that is ordered by chunk.
fn keys_of(txn: &Txn<'_>, family: Family, id: PoolId) -> OpResult<Vec<Vec<u8>>> {
    let keys = read_all(txn.state(), family, &id.0.to_be_bytes(), |key, _| {
        Ok(key.to_vec())
    });
    keys.map_err(OpError::Broken)
}

/// Deletes what a shard has of a removed pool: the rows, and the pending deletes of failed conversions, which no disk
/// would confirm any more.
pub(crate) fn delete_records(txn: &mut Txn<'_>, id: PoolId, pool: &Pool) -> OpResult<()> {
    for pg in (0..pool.pg_count).map(PgId) {
        txn.delete(Family::Map, keys::map(MapKey::Row(id, pg)));
    }
    for key in keys_of(txn, Family::Doomed, id)? {
        txn.delete(Family::Doomed, key);
        let count = txn.number(SystemKey::DoomedChunks)?;
        txn.set_number(SystemKey::DoomedChunks, count.saturating_sub(1));
    }
    Ok(())
}

/// Refuses to take disks from a pool that needs them, since a typing error in a dataserver's configuration would cost
/// replicas.
fn set_classes(
    topology: &mut Topology,
    classes: &mut Classes,
    disks: Vec<(DiskId, Option<String>)>,
) -> Result<()> {
    for (disk, class) in disks {
        class.as_deref().map(check_class).transpose()?;
        classes.disks.remove(&disk);
        classes.disks.extend(class.map(|class| (disk, class)));
    }
    classes
        .disks
        .retain(|disk, _| topology.disks.contains_key(disk));
    for (id, class) in &classes.pools {
        let pool = find(topology, *id)?;
        let disks = classes.disks_of(class);
        let old = Rules::of(pool);
        let new = Rules {
            disks: Some(&disks),
            ..old
        };
        if !settings::keeps_positions(topology, &old, &new, pool.redundancy.members()) {
            let text = format!(
                "cannot change the class of these disks: pool '{}' would have too few {}s with disks of class \
                 '{class}'; add such disks, or change the pool first ('quarry pool set')",
                pool.name, old.domain
            );
            return Err(Error::new(Code::Configuration, text));
        }
        let pool = new.applied_to(pool);
        topology.pools.insert(*id, pool);
    }
    Ok(())
}

/// Lets pools crowd again if a dataserver's new labels leave them too few domains. No disk was lost, so their groups
/// should not shrink. Changes nothing below feature level 3, where replicated pools always may crowd.
pub(super) fn follow_labels(before: &Topology, after: &mut Topology) {
    for (id, pool) in &before.pools {
        let rules = Rules::of(pool);
        let positions = |topology: &Topology| rules.positions(topology, |_, _| true);
        if positions(after) < positions(before).min(pool.redundancy.members()) {
            let rules = Rules {
                may_crowd: true,
                ..rules
            };
            after.pools.insert(*id, rules.applied_to(pool));
        }
    }
}
