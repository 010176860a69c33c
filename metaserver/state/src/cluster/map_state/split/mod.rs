//! Doubles the placement groups of a pool.
//!
//! Group `p` of `n` becomes the groups `p` and `p + n`. Both inherit its row and its target, so every chunk stays on the
//! same disks with the same coverage. The rows also keep their epoch, so writes and receipts in flight stay valid.
//! `docs/internals/data/splitting.md` explains why processes with maps from before and after a split can work together.

use super::{check_begun, next_epoch, put_row, put_topology, row, topology};
use crate::engine::txn::Txn;
use crate::format::op_error::{OpError, OpResult};
use crate::format::reply::Reply;
use quarry_common::ids::{Epoch, PgId, PoolId};
use quarry_common::map::placement::{self, exceptions_after_split};
use quarry_common::map::{ClusterMap, Pool, Row, Topology};
use quarry_common::{Code, Error, Result};
use serde::{Deserialize, Serialize};

/// No split goes beyond this many groups, because one command writes all their rows.
pub const SPLIT_PG_COUNT_MAX: u32 = placement::SPLIT_PG_COUNT_MAX;

/// A command to double the groups of a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The pool.
    pub pool: PoolId,
    /// The `pg_count` that doubles. If the pool has more groups already the command does nothing, so a retry is safe.
    pub from: u32,
}

/// The most groups that a split may give a pool. Its topology then fits into a message with a target for every group.
pub fn pg_count_max(pool: &Pool) -> u32 {
    placement::pg_count_max(pool.redundancy)
}

/// Checks that a pool may double its groups.
///
/// # Errors
/// `TooBig` if it would have more than [`pg_count_max`].
pub fn check(pool: &Pool) -> Result<()> {
    let max = pg_count_max(pool);
    if pool.pg_count < max {
        return Ok(());
    }
    let text = format!(
        "cannot split pool '{}': it has {} placement groups, and the size of the cluster map \
         limits a split to {max}",
        pool.name, pool.pg_count
    );
    Err(Error::new(Code::TooBig, text))
}

fn find(topology: &Topology, id: PoolId) -> Result<&Pool> {
    topology.pools.get(&id).ok_or_else(|| {
        let text = format!("there is no pool {id}: 'quarry status' lists the pools");
        Error::new(Code::NotFound, text)
    })
}

/// The topology after a pool has doubled its groups.
fn doubled(topology: &Topology, id: PoolId) -> Result<Topology> {
    let pool = find(topology, id)?;
    check(pool)?;
    let pool = Pool {
        pg_count: 2 * pool.pg_count,
        exceptions: exceptions_after_split(topology, id, pool),
        ..pool.clone()
    };
    let mut after = topology.clone();
    after.pools.insert(id, pool);
    Ok(after)
}

/// The row of both children of `parent`.
///
/// The child that keeps the number counts as changed too. That ends every permit and scan that relied on the parent's
/// row, and a scan of the changed groups that the split interrupted starts over.
fn child(parent: Row, epoch: Epoch) -> Row {
    Row {
        changed_at: epoch,
        ..parent
    }
}

/// Applies `Split`, in one epoch.
///
/// # Errors
/// `NotFound` for an unknown pool; `Invalid` if it has fewer groups than `from`; those of [`check`].
pub fn apply(txn: &mut Txn<'_>, Split { pool: id, from }: Split) -> OpResult<Reply> {
    check_begun(txn)?;
    let before = topology(txn)?;
    let pg_count = find(&before, id).map_err(OpError::Refused)?.pg_count;
    if pg_count > from {
        return Ok(Reply::Nothing);
    }
    if pg_count < from {
        let text = format!("pool {id} has {pg_count} placement groups, not {from}: try again");
        return Err(OpError::refused(Code::Invalid, text));
    }
    let after = doubled(&before, id).map_err(OpError::Refused)?;
    let epoch = next_epoch(txn)?;
    for pg in 0..pg_count {
        let parent = row(txn, id, PgId(pg))?;
        // A group that was never placed has no record.
        if parent != Row::default() {
            let child = child(parent, epoch);
            put_row(txn, id, PgId(pg), child.clone());
            put_row(txn, id, PgId(pg + pg_count), child);
        }
    }
    put_topology(txn, after, epoch);
    Ok(Reply::Nothing)
}

/// Does to a map in memory what [`apply`] does to the state. For simulations.
///
/// # Errors
/// `NotFound` for an unknown pool; those of [`check`].
pub fn split_map(map: &mut ClusterMap, id: PoolId) -> Result<()> {
    map.topology = doubled(&map.topology, id)?;
    map.epoch = map.epoch.next();
    map.topology.changed_at = map.epoch;
    if let Some(table) = map.rows.get_mut(&id) {
        for row in table.iter_mut().filter(|row| **row != Row::default()) {
            *row = child(std::mem::take(row), map.epoch);
        }
        table.extend_from_within(..);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
