//! Stores the cluster map, users and keys, and applies the commands that change them.
//!
//! The topology is one record, and each placement group's row is another. A server compares the epoch in `system` with
//! that of its own map, and reloads what the journal lists as changed.

pub mod balance;
pub mod bootstrap;
pub mod downs;
mod homes;
#[doc(hidden)]
pub mod journal;
pub mod keys;
pub mod place;
#[doc(hidden)]
pub mod pool_changes;
pub mod pools;
pub mod register;
pub mod retirement;
pub mod split;
#[cfg(test)]
mod tests;
pub mod users;

use crate::engine::level;
use crate::engine::txn::{Txn, load as load_record};
use crate::format::data_records::{RowRecord, TopologyRecord};
use crate::format::keys::{self as state_keys, MapKey, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{self, NumberRecord};
use crate::format::reply::Reply;
use quarry_common::ids::{DiskId, Epoch, PgId, PoolId, ServerId};
use quarry_common::map::diff::Changes;
use quarry_common::map::{ClusterMap, DiskState, Row, Topology};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{Complete, Registration};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, try_scan};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

/// The highest feature level that this program can apply.
pub const FEATURE_LEVEL: u64 = FeatureLevel::LATEST.0 as u64;

/// The epoch of the map, which a server compares to detect changes.
pub fn epoch(state: &dyn KvRead) -> Result<Epoch> {
    let record =
        load_record::<NumberRecord>(state, Family::System, &state_keys::system(SystemKey::Epoch))?;
    Ok(Epoch(record.unwrap_or_default().0))
}

/// The whole map, empty before the bootstrap.
pub fn load(state: &dyn KvRead) -> Result<ClusterMap> {
    let mut map = ClusterMap {
        epoch: epoch(state)?,
        topology: load_topology(state)?,
        ..ClusterMap::default()
    };
    let from = state_keys::map(MapKey::Row(PoolId(0), PgId(0)));
    try_scan(state, Family::Map, &from, None, |key, value| {
        read_row(&mut map, key, value).map(ControlFlow::Continue)
    })?;
    Ok(map)
}

/// The topology alone, empty before the bootstrap.
#[doc(hidden)]
pub fn load_topology(state: &dyn KvRead) -> Result<Topology> {
    let key = state_keys::map(MapKey::Topology);
    let record = load_record::<TopologyRecord>(state, Family::Map, &key)?;
    Ok(record.unwrap_or_default().0)
}

fn read_row(map: &mut ClusterMap, key: &[u8], value: &[u8]) -> Result<()> {
    let MapKey::Row(pool, pg) = state_keys::parse_map(key)? else {
        return Err(Error::malformed("unexpected key in the cluster map"));
    };
    let row = <RowRecord as records::Record>::from_bytes(value)?.0;
    let count = map
        .topology
        .pools
        .get(&pool)
        .map(|pool| pool.pg_count)
        .filter(|count| pg.0 < *count);
    let Some(count) = count else {
        return Err(Error::malformed(format!(
            "the map has a row for placement group {pool}.{pg}, which is not in the topology"
        )));
    };
    let table = map.rows.entry(pool).or_default();
    table.resize(count as usize, Row::default());
    table[pg.0 as usize] = row;
    Ok(())
}

/// The current topology.
pub fn topology(txn: &mut Txn<'_>) -> OpResult<Arc<Topology>> {
    if let Some(topology) = &txn.topology {
        return Ok(topology.clone());
    }
    let record: Option<TopologyRecord> =
        txn.get(Family::Map, &state_keys::map(MapKey::Topology))?;
    let topology = Arc::new(record.unwrap_or_default().0);
    txn.topology = Some(topology.clone());
    Ok(topology)
}

/// Writes a topology in an epoch of its own.
fn change_topology(txn: &mut Txn<'_>, after: Topology) -> OpResult<()> {
    let (before, epoch) = (topology(txn)?, next_epoch(txn)?);
    // The journal does not list the rows of a removed pool.
    if before.pools.keys().all(|id| after.pools.contains_key(id)) {
        journal::record(txn, epoch, Changes::between(&before, &after));
    }
    put_topology(txn, after, epoch);
    Ok(())
}

/// The invariant of [`place::keeps_data`].
const KEEPS_DATA: &str = "a disk with data stays in its group until all members are complete";

/// Ends the epoch in which `rows` were written. Without any, the map keeps its epoch.
fn end_epoch(txn: &mut Txn<'_>, epoch: Epoch, rows: BTreeSet<(PoolId, PgId)>) -> OpResult<()> {
    if !rows.is_empty() {
        txn.require(
            current_epoch(txn)? <= epoch,
            "the map's epoch never goes back",
        )?;
        txn.set_number(SystemKey::Epoch, epoch.0);
        let changes = Changes {
            rows,
            ..Changes::default()
        };
        journal::record(txn, epoch, changes);
    }
    Ok(())
}

/// Writes a topology that changed at `epoch`, without a record in the journal.
pub(crate) fn put_topology(txn: &mut Txn<'_>, mut topology: Topology, epoch: Epoch) {
    topology.changed_at = epoch;
    let record = TopologyRecord(topology);
    txn.put(Family::Map, state_keys::map(MapKey::Topology), &record);
    txn.topology = Some(Arc::new(record.0));
    txn.wrote_topology = true;
}

/// The current epoch of the map.
pub fn current_epoch(txn: &Txn<'_>) -> OpResult<Epoch> {
    Ok(Epoch(txn.number(SystemKey::Epoch)?))
}

/// Increments the epoch, and returns the new one.
fn next_epoch(txn: &mut Txn<'_>) -> OpResult<Epoch> {
    let next = current_epoch(txn)?.next();
    txn.set_number(SystemKey::Epoch, next.0);
    Ok(next)
}

/// The row of a group; one without members if the pool has not been placed.
pub fn row(txn: &Txn<'_>, pool: PoolId, pg: PgId) -> OpResult<Row> {
    let record: Option<RowRecord> =
        txn.get(Family::Map, &state_keys::map(MapKey::Row(pool, pg)))?;
    Ok(record.unwrap_or_default().0)
}

pub(crate) fn put_row(txn: &mut Txn<'_>, pool: PoolId, pg: PgId, row: Row) {
    txn.put(
        Family::Map,
        state_keys::map(MapKey::Row(pool, pg)),
        &RowRecord(row),
    );
}

/// Refuses a command that precedes the bootstrap.
pub fn check_begun(txn: &Txn<'_>) -> OpResult<()> {
    if current_epoch(txn)? == Epoch::ZERO {
        return Err(OpError::refused(
            Code::Overloaded,
            "the cluster has not been bootstrapped yet: try again",
        ));
    }
    Ok(())
}

/// `SetMetaservers`.
pub fn set_metaservers(txn: &mut Txn<'_>, metaservers: Vec<(ServerId, String)>) -> OpResult<Reply> {
    check_begun(txn)?;
    let metaservers = metaservers.into_iter().collect();
    let mut changed = Topology::clone(&*topology(txn)?);
    if changed.metaservers != metaservers {
        // Save the counter before any are removed, so that their ids are never reused.
        let next = next_metaserver(txn)?;
        txn.set_number(SystemKey::NextMetaserver, next);
        changed.metaservers = metaservers;
        change_topology(txn, changed)?;
    }
    Ok(Reply::Nothing)
}

/// Applies `SetHosts`.
pub(crate) fn set_hosts(
    txn: &mut Txn<'_>,
    seen: Epoch,
    labels: Vec<(ServerId, String)>,
) -> OpResult<Reply> {
    check_begun(txn)?;
    let before = topology(txn)?;
    let mut after = Topology::clone(&*before);
    for (id, label) in labels {
        after
            .servers
            .entry(id)
            .and_modify(|server| server.host = label);
    }
    pool_changes::follow_labels(&before, &mut after);
    if before.changed_at <= seen && after != *before {
        change_topology(txn, after)?;
    }
    Ok(Reply::Nothing)
}

/// `NumberMetaserver`: allocates an id above all earlier ones, since the certificates of old metaservers are still
/// valid.
pub fn number_metaserver(txn: &mut Txn<'_>) -> OpResult<Reply> {
    check_begun(txn)?;
    let next = next_metaserver(txn)?;
    let exhausted = || Error::bug("the next metaserver id is out of range");
    let id = u32::try_from(next).map_err(|_| OpError::Broken(exhausted()))?;
    txn.set_number(SystemKey::NextMetaserver, next + 1);
    Ok(Reply::Metaserver(ServerId(id)))
}

fn next_metaserver(txn: &mut Txn<'_>) -> OpResult<u64> {
    let known = topology(txn)?.metaservers.keys().next_back().copied();
    let after_known = known.map_or(1, |last| u64::from(last.0) + 1);
    Ok(txn.number(SystemKey::NextMetaserver)?.max(after_known))
}

/// `Register`: see [`register::register`]. A dataserver without a key for receipts gets one.
pub fn register(
    txn: &mut Txn<'_>,
    server: ServerId,
    registration: &Registration,
    secret: [u8; 32],
) -> OpResult<Reply> {
    let mut outcomes = register_all(txn, &[(server, registration.clone(), secret)])?;
    Ok(Reply::Registered(
        outcomes.remove(0).map_err(OpError::Refused)?,
    ))
}

/// Applies `RegisterAll`, in one epoch. A refused registration changes nothing, and does not affect the others.
pub(crate) fn register_all(
    txn: &mut Txn<'_>,
    all: &[(ServerId, Registration, [u8; 32])],
) -> OpResult<Vec<Result<Vec<DiskId>>>> {
    check_begun(txn)?;
    let before = topology(txn)?;
    let mut after = Topology::clone(&*before);
    let mut outcomes = Vec::new();
    for (server, registration, secret) in all {
        let mark = txn.mark();
        let saved = (after.servers.clone(), after.disks.clone());
        outcomes.push(
            match register_one(txn, &mut after, *server, registration, *secret) {
                Ok(ids) => Ok(ids),
                Err(OpError::Refused(error)) => {
                    txn.roll_back(mark);
                    (after.servers, after.disks) = saved;
                    Err(error)
                }
                Err(broken) => return Err(broken),
            },
        );
    }
    pool_changes::follow_labels(&before, &mut after);
    if after != *before {
        change_topology(txn, after)?;
    }
    Ok(outcomes)
}

fn register_one(
    txn: &mut Txn<'_>,
    topology: &mut Topology,
    server: ServerId,
    registration: &Registration,
    secret: [u8; 32],
) -> OpResult<Vec<DiskId>> {
    retirement::check_registration(txn, server, registration)?;
    super::recovery::readmit(txn, topology, server, registration)?;
    let next = txn.number(SystemKey::NextDisk)?.max(1);
    let exhausted = || OpError::Broken(Error::bug("the next disk id is out of range"));
    let mut fresh = u32::try_from(next).map_err(|_| exhausted())?;
    let ids =
        register::register(topology, &mut fresh, server, registration).map_err(OpError::Refused)?;
    txn.set_number(SystemKey::NextDisk, u64::from(fresh));
    keys::ensure_receipt_key(txn, server, secret)?;
    Ok(ids)
}

/// Applies `Place`, in one epoch. It skips the rows that have changed since `computed_at`.
///
/// # Errors
/// `OldMap` if the topology or all of the rows have changed since, and below feature level 4 if anything has.
pub fn place(
    txn: &mut Txn<'_>,
    computed_at: Epoch,
    pool_id: PoolId,
    rows: &[(PgId, Vec<Option<DiskId>>)],
) -> OpResult<Reply> {
    check_begun(txn)?;
    let now = current_epoch(txn)?;
    let outdated = || {
        let text = format!(
            "the placement was computed at map epoch {computed_at}, but the current epoch is {now}: compute it again"
        );
        Err(OpError::refused(Code::OldMap, text))
    };
    let topology = topology(txn)?;
    let oldest = if txn.level() >= FeatureLevel::V4 { topology.changed_at } else { now };
    if !(oldest..=now).contains(&computed_at) {
        return outdated();
    }
    let missing = || Error::new(Code::Invalid, format!("there is no pool {pool_id}"));
    let pool = topology
        .pools
        .get(&pool_id)
        .ok_or_else(missing)
        .map_err(OpError::Refused)?;
    let epoch = now.next();
    let mut changed = BTreeSet::new();
    let mut skipped = 0;
    for (pg, members) in rows {
        let before = row(txn, pool_id, *pg)?;
        if computed_at < before.changed_at && before.changed_at <= now {
            skipped += 1;
            if skipped == rows.len() {
                return outdated();
            }
            continue;
        }
        place::check_change(&topology, (pool_id, pool), *pg, &before, members)
            .map_err(OpError::Refused)?;
        let mut after = place::place_in(pool, &before, members, epoch);
        place::forget_holders(&topology, pool_id, pool, *pg, &mut after, epoch);
        if after != before {
            txn.require(
                after.epoch == epoch || after.chain().eq(before.chain()),
                "a change of members begins a new epoch",
            )?;
            txn.require(
                !pool.in_use || place::keeps_data(&before, &after),
                KEEPS_DATA,
            )?;
            put_row(txn, pool_id, *pg, after);
            changed.insert((pool_id, *pg));
        }
    }
    end_epoch(txn, epoch, changed)?;
    Ok(Reply::Nothing)
}

/// Applies `Complete`, in one epoch. It ignores outdated reports.
pub fn complete(txn: &mut Txn<'_>, reports: &[Complete]) -> OpResult<Reply> {
    check_begun(txn)?;
    let topology = topology(txn)?;
    let epoch = current_epoch(txn)?.next();
    let mut changed = BTreeSet::new();
    for report in reports {
        let Complete { disk, pool, pg, .. } = *report;
        let in_pool = topology.pools.get(&pool);
        let Some(in_pool) = in_pool.filter(|in_pool| pg.0 < in_pool.pg_count) else {
            continue;
        };
        let before = row(txn, pool, pg)?;
        if let Some(mut after) = place::complete(&before, disk, report.epoch, epoch) {
            place::forget_holders(&topology, pool, in_pool, pg, &mut after, epoch);
            txn.require(
                after.epoch == before.epoch && after.chain().eq(before.chain()),
                "a backfill report changes neither the members nor their epoch",
            )?;
            txn.require(
                !in_pool.in_use || place::keeps_data(&before, &after),
                KEEPS_DATA,
            )?;
            put_row(txn, pool, pg, after);
            changed.insert((pool, pg));
        }
    }
    end_epoch(txn, epoch, changed)?;
    Ok(Reply::Nothing)
}

/// `SetDisks`: changes all states in one epoch. Unknown disks are skipped.
pub fn set_disks(txn: &mut Txn<'_>, disks: &[(DiskId, DiskState)]) -> OpResult<Reply> {
    check_begun(txn)?;
    let before = topology(txn)?;
    let mut after = Topology::clone(&*before);
    for (id, state) in disks {
        if let Some(disk) = after.disks.get_mut(id) {
            disk.state = retirement::state_for(txn, *id, *state)?;
        }
    }
    if after != *before {
        change_topology(txn, after)?;
    }
    Ok(Reply::Nothing)
}

/// Marks a pool as in use when its first chunk ids are granted. From then on, a new member must backfill.
pub fn set_in_use(txn: &mut Txn<'_>, pool: PoolId) -> OpResult<()> {
    let mut changed = Topology::clone(&*topology(txn)?);
    match changed.pools.get_mut(&pool) {
        Some(pool) if !pool.in_use => pool.in_use = true,
        _ => return Ok(()),
    }
    change_topology(txn, changed)?;
    Ok(())
}

/// `RaiseFeatureLevel`; see [`level::raise`].
pub fn raise_feature_level(txn: &mut Txn<'_>, level: u32) -> OpResult<Reply> {
    level::raise(txn, FeatureLevel(level))
}
