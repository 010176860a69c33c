//! Keeps a shard's copy of the records that shard 0 owns: the cluster map, accounts, keys, feature level and shard
//! table.
//!
//! The copy has the same keys and bytes as the original, so all code reads it as it does in shard 0. An [`Update`]
//! takes it from one state of shard 0 to a later one in a single command. A long update is first stored page by page.
//!
//! | Key in `system` | Record | | --- | --- | | `copies/stamp` | [`Stamp`] | | `copies/staged/` and the page's index,
//! big-endian | [`Page`] |

#[cfg(test)]
mod tests;
mod update;

pub use update::{Edit, Page, Stamp, Update};

use super::map_state::pools::too_few;
use super::{map_state, recovery};
use crate::engine::level;
use crate::engine::sharding::shard_table;
use crate::engine::txn::{Txn, load};
use crate::format::keys::{self, MapKey, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::namespace::hidden_directories;
use quarry_common::ids::{Epoch, PgId, PoolId, ShardId, Version};
use quarry_common::map::{Pool, Topology};
use quarry_common::version::FeatureLevel;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, read_all};
use serde::{Deserialize, Serialize};

const STAMP: &[u8] = b"copies/stamp";
const PENDING_PAGES: &[u8] = b"copies/staged/";

/// A change to a shard's copy, or to the original for the sake of the copies.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Stores a page of an update, or applies the whole update if this is its last page. The first update bootstraps
    /// the shard.
    Page {
        /// The shard whose log this is.
        shard: ShardId,
        /// The page.
        page: Page,
    },
    /// In shard 0: marks a pool as in use, so that another shard may grant its chunk ids.
    UsePool(PoolId),
    /// The first command of a shard other than shard 0 after a restore. The shard needs a new copy before it serves.
    Restore {
        /// The number of the new incarnation.
        incarnation: u16,
        /// A version that the lost history has not reached.
        version: Version,
        /// Random. It separates the ids of two restores that have the same number.
        salt: u64,
    },
}

/// Which state of shard 0 the copy shows. It is the default if there is no usable copy, and in shard 0.
pub fn stamp(state: &dyn KvRead) -> Result<Stamp> {
    Ok(load(state, Family::System, STAMP)?.unwrap_or_default())
}

/// Whether a shard other than shard 0 has the copy that it needs to serve.
pub fn has_copy(state: &dyn KvRead) -> Result<bool> {
    Ok(stamp(state)? != Stamp::default())
}

/// Applies a change.
///
/// # Errors
/// `Changed` for a page of an update that starts from another state of the copy, or whose earlier pages are missing.
pub fn apply(txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    match change {
        Change::Page { shard, page } => take_page(txn, shard, page),
        Change::UsePool(pool) => use_pool(txn, pool),
        Change::Restore {
            incarnation,
            version,
            salt,
        } => restore(txn, incarnation, version, salt),
    }
}

/// Whether the copy lets `shard` grant chunk ids of a pool.
///
/// The pool must be in use, or shard 0 would count empty new members as complete. The shard must be active, or a
/// backfill would not ask it, and its map could be older than one under which a backfill has completed.
pub fn may_grant(state: &dyn KvRead, shard: ShardId, pool: &Pool) -> Result<bool> {
    Ok(pool.in_use && shard.0 < shard_table::count(state)?)
}

/// Prepares a grant of chunk ids. Shard 0 marks the pool as in use, after which a member that joins must backfill.
///
/// # Errors
/// `TooFewDisks` if a placement group of an unused pool cannot be written. In other shards, `Overloaded` until
/// [`may_grant`] holds.
pub fn use_pool(txn: &mut Txn<'_>, id: PoolId) -> OpResult<()> {
    let topology = map_state::topology(txn)?;
    let Some(pool) = topology.pools.get(&id) else {
        return Ok(());
    };
    let shard = txn.shard();
    if shard != ShardId::FIRST && !may_grant(txn.state(), shard, pool).map_err(OpError::Broken)? {
        let text = format!("shard {shard} is waiting for shard 0 to open pool {id}: try again");
        return Err(OpError::refused(Code::Overloaded, text));
    }
    if pool.in_use {
        return Ok(());
    }
    for pg in 0..pool.pg_count {
        if map_state::row(txn, id, PgId(pg))?.present() < pool.redundancy.min_members() {
            return Err(OpError::Refused(too_few(&topology, pool)));
        }
    }
    map_state::set_in_use(txn, id)
}

fn pending_key(index: u32) -> Vec<u8> {
    [PENDING_PAGES, &index.to_be_bytes()].concat()
}

fn outdated() -> OpError {
    let text = "this shard's copy of the cluster map changed while an update was being fetched";
    OpError::refused(Code::Changed, text)
}

fn take_page(txn: &mut Txn<'_>, shard: ShardId, page: Page) -> OpResult<()> {
    if shard == ShardId::FIRST {
        return Err(OpError::refused(
            Code::Invalid,
            "shard 0 keeps no copy of its own records",
        ));
    }
    // A command of an earlier leader must not take the copy back.
    if stamp(txn.state()).map_err(OpError::Broken)? != page.from {
        return Err(outdated());
    }
    if !page.is_last {
        txn.put(Family::System, pending_key(page.index), &page);
        return Ok(());
    }
    let (from, to) = (page.from, page.to);
    let old = map_state::topology(txn)?;
    for index in 0..page.index {
        let pending: Option<Page> = txn.get(Family::System, &pending_key(index))?;
        let pending = pending.filter(|pending| (pending.from, pending.to) == (from, to));
        edit(txn, pending.ok_or_else(outdated)?.edits)?;
    }
    edit(txn, page.edits)?;
    clear(txn, Family::System, PENDING_PAGES)?;
    txn.shard_state.has_mirrors = None;
    level::raise(txn, FeatureLevel(to.level))?;
    txn.load_level()?;
    if txn.level() >= FeatureLevel::V3 {
        // An update has only the rows that still exist.
        let new = map_state::topology(txn)?;
        for (id, pool) in old
            .pools
            .iter()
            .filter(|(id, _)| !new.pools.contains_key(*id))
        {
            map_state::pool_changes::delete_records(txn, *id, pool)?;
        }
    }
    let before = map_state::current_epoch(txn)?;
    txn.set_number(SystemKey::Epoch, to.epoch.0);
    txn.put(Family::System, STAMP.to_vec(), &to);
    if before == Epoch::ZERO {
        hidden_directories::begin_shard(txn, shard)?;
    }
    // Shard 0 takes a higher number if it learns that an earlier restore has used its own.
    skip_ids(txn, before, to.epoch.incarnation(), 0)
}

fn edit(txn: &mut Txn<'_>, edits: Vec<Edit>) -> OpResult<()> {
    let family = |index: u8| {
        let family = Family::ALL.get(usize::from(index)).copied();
        family.ok_or_else(|| Error::malformed(format!("the state has no family {index}")))
    };
    for edit in edits {
        match edit {
            Edit::Clear(index, prefix) => {
                clear(txn, family(index).map_err(OpError::Refused)?, &prefix)?
            }
            Edit::Put(index, key, value) => {
                if family(index).map_err(OpError::Refused)? == Family::Map
                    && key == keys::map(MapKey::Topology)
                {
                    (txn.topology, txn.wrote_topology) = (None, true);
                }
                txn.put_bytes(family(index).map_err(OpError::Refused)?, key, value);
            }
            Edit::Topology(diff) => {
                let mut topology = Topology::clone(&*map_state::topology(txn)?);
                diff.apply(&mut topology);
                let epoch = topology.changed_at;
                map_state::put_topology(txn, topology, epoch);
            }
        }
    }
    Ok(())
}

pub(super) fn clear(txn: &mut Txn<'_>, family: Family, prefix: &[u8]) -> OpResult<()> {
    let keys = read_all(txn.state(), family, prefix, |key, _| Ok(key.to_vec()));
    for key in keys.map_err(OpError::Broken)? {
        txn.delete(family, key);
    }
    Ok(())
}

/// Skips the ids that a lost history may have given out, if `incarnation` is later than that of `before`.
fn skip_ids(txn: &mut Txn<'_>, before: Epoch, incarnation: u16, salt: u64) -> OpResult<()> {
    match incarnation.saturating_sub(before.incarnation()) {
        0 => Ok(()),
        steps => recovery::skip_sequences(txn, steps.into(), salt),
    }
}

fn restore(txn: &mut Txn<'_>, incarnation: u16, version: Version, salt: u64) -> OpResult<()> {
    let before = map_state::current_epoch(txn)?;
    if before == Epoch::ZERO {
        // The shard never started here. Its first copy skips the ids.
        return Ok(());
    }
    if incarnation <= before.incarnation() {
        let current = before.incarnation();
        let text = format!("incarnation {incarnation} does not follow incarnation {current}");
        return Err(OpError::refused(Code::Invalid, text));
    }
    txn.go_on(txn.version().max(version));
    recovery::end_sessions(txn)?;
    skip_ids(txn, before, incarnation, salt)?;
    txn.set_number(SystemKey::Epoch, u64::from(incarnation) << 48);
    txn.put(Family::System, STAMP.to_vec(), &Stamp::default());
    Ok(())
}
