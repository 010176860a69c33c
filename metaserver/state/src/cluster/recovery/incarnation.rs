//! Turns a copy of the state into a new incarnation.
//!
//! The lost history continued after the copy was made, and allocated ids that the copy does not know. Every counter
//! therefore skips a stride for each incarnation between the copy's and the new one. Two restores of one copy get
//! different incarnations, and so different ids.

use super::{RestoreRecord, last_restore, search};
use crate::cluster::map_state::{self, downs, keys as secrets};
use crate::cluster::rotation::{self, RotationRecord};
use crate::cluster::{accounts, join};
use crate::engine::sharding::{locks, shard_table};
use crate::engine::txn::{Txn, load};
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::NumberRecord;
use crate::sessions::session;
use quarry_common::ids::{ChunkId, DiskId, Epoch, KeyNumber, PgId, PoolId, ServerId, Version};
use quarry_common::map::{DiskState, Topology};
use quarry_common::time::Nanos;
use quarry_common::token::Key;
use quarry_common::wire::meta::recovery::Incarnation;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, read_all};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The stride of chunk, inode and session ids. Half of it is the range of the salt, and the other half is enough for
/// 130 million grants of chunk ids.
const SEQUENCE_STRIDE: u64 = 1 << 40;

/// The strides of the ids that people read.
const DISK_STRIDE: u64 = 1_000;
const DATASERVER_STRIDE: u64 = 1_000;
const METASERVER_STRIDE: u64 = 100;

/// The stride of key numbers. Each daily rotation takes one for every dataserver.
const KEY_STRIDE: u64 = 1_000_000;

/// The parameters of a restore.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Restore {
    /// The new incarnation.
    pub incarnation: Incarnation,
    /// The time of the copy.
    pub state_at: Nanos,
    /// A version that the lost history has not reached.
    pub version: Version,
    /// The only metaserver.
    pub metaserver: (ServerId, String),
    /// The secret of the only capability key.
    pub secret: [u8; 32],
    /// Random. It separates the ids of two restores that have the same number until a dataserver notices.
    pub salt: u64,
}

/// A metaserver id that no incarnation before `number` has given out.
pub fn unused_metaserver(state: &dyn KvRead, number: u16) -> Result<ServerId> {
    let map = map_state::load(state)?;
    let key = keys::system(SystemKey::NextMetaserver);
    let NumberRecord(next) = load(state, Family::System, &key)?.unwrap_or_default();
    let last = map.topology.metaservers.keys().next_back();
    let next = next.max(last.map_or(1, |id| u64::from(id.0) + 1));
    let steps = u64::from(number.saturating_sub(map.epoch.incarnation()));
    narrow(next + steps * METASERVER_STRIDE).map(ServerId)
}

/// Selects the chunks of removed pools, and of shards and pools that only a lost history had. There are none during the
/// hold after a restore.
///
/// `state` must be a view of shard 0 that was current after a disk listed the chunks. It then knows every shard and pool
/// of this history that can have written one. The result is final, because a shard that reuses an id starts beyond the
/// lost sequence numbers, and chunk ids are unique across pools.
#[doc(hidden)]
pub fn abandoned_chunks(
    state: &dyn KvRead,
    chunks: &[(PoolId, ChunkId)],
) -> Result<Vec<(PoolId, ChunkId)>> {
    let (last_pool, new_from) = match last_restore(state)? {
        Some(restore) if restore.held => return Ok(Vec::new()),
        Some(restore) => (
            PoolId(u16::MAX),
            u64::from(restore.incarnation.number) * SEQUENCE_STRIDE,
        ),
        None => (map_state::pool_changes::record(state)?.last_removed, 0),
    };
    let topology = map_state::topology(&mut Txn::new(state))?;
    let shards = shard_table::count(state)?;
    let is_abandoned = |(pool, chunk): &(PoolId, ChunkId)| {
        if chunk.shard().0 < shards {
            *pool <= last_pool && !topology.pools.contains_key(pool)
        } else {
            chunk.sequence() < new_from
        }
    };
    Ok(chunks.iter().copied().filter(is_abandoned).collect())
}

pub(super) fn begin(txn: &mut Txn<'_>, restore: Restore) -> OpResult<()> {
    let Restore {
        incarnation,
        state_at,
        metaserver,
        ..
    } = restore;
    let current = map_state::current_epoch(txn)?.incarnation();
    if incarnation.number <= current {
        let text = format!(
            "incarnation {} does not follow incarnation {current}",
            incarnation.number
        );
        return Err(OpError::refused(Code::Invalid, text));
    }
    txn.go_on(txn.version().max(restore.version));
    end_sessions(txn)?;
    shard_table::restore(txn, metaserver.0)?;
    for (disk, _) in downs::downs(txn.state()).map_err(OpError::Broken)? {
        txn.delete(Family::System, keys::system(SystemKey::DownFor(disk)));
    }
    replace_keys(txn, restore.secret, u64::from(incarnation.number - current))?;

    let mut topology = Topology::clone(&*map_state::topology(txn)?);
    let earlier = last_restore(txn.state()).map_err(OpError::Broken)?;
    let next_disk =
        DiskId(narrow(txn.number(SystemKey::NextDisk)?.max(1)).map_err(OpError::Refused)?);
    let out = topology
        .disks
        .iter()
        .filter(|(_, disk)| disk.state == DiskState::Out);
    let mut record = RestoreRecord {
        incarnation,
        state_at,
        held: true,
        former: topology.metaservers.clone(),
        lost_disks_from: earlier.map_or(next_disk, |earlier| earlier.lost_disks_from),
        new_disks_from: next_disk,
        out: out.map(|(id, _)| *id).collect(),
        registered: BTreeSet::new(),
        searched: BTreeSet::new(),
        recovered: 0,
    };
    skip_ids(txn, &mut record, restore.salt % (SEQUENCE_STRIDE / 2))?;
    let next = txn.number(SystemKey::NextMetaserver)?;
    txn.set_number(
        SystemKey::NextMetaserver,
        next.max(u64::from(metaserver.0.0) + 1),
    );
    topology.metaservers = [metaserver].into();
    restart_map(txn, topology, incarnation.number)?;
    record.put(txn);
    Ok(())
}

pub(super) fn renumber(txn: &mut Txn<'_>, record: &mut RestoreRecord, number: u16) -> OpResult<()> {
    if number <= record.incarnation.number {
        return Ok(());
    }
    record.incarnation.number = number;
    skip_ids(txn, record, 0)?;
    let topology = Topology::clone(&*map_state::topology(txn)?);
    restart_map(txn, topology, number)
}

/// Ends the sessions of the lost history. One that a prepared transaction uses expires after that has finished: another
/// shard may have committed the transaction, so it cannot be aborted here.
pub(crate) fn end_sessions(txn: &mut Txn<'_>) -> OpResult<()> {
    for (id, _) in session::all(txn.state()).map_err(OpError::Broken)? {
        if !locks::uses_session(txn.state(), id).map_err(OpError::Broken)? {
            // Not as lost sessions, whose stored replies would claim that later requests were never applied.
            session::end(txn, id, false)?;
        }
    }
    Ok(())
}

/// Advances this shard's chunk, inode and session ids by so many incarnations.
pub(crate) fn skip_sequences(txn: &mut Txn<'_>, steps: u64, salt: u64) -> OpResult<()> {
    let slot = txn.shard().slot();
    for key in [
        SystemKey::NextChunk(slot),
        SystemKey::NextInode(slot),
        SystemKey::NextSession,
    ] {
        let next = txn.number(key)? + steps * SEQUENCE_STRIDE + salt % (SEQUENCE_STRIDE / 2);
        if next + SEQUENCE_STRIDE >= 1 << 48 {
            return Err(OpError::Refused(used_up()));
        }
        txn.set_number(key, next);
    }
    Ok(())
}

/// Advances every counter from the incarnation of the map to that of `record`.
fn skip_ids(txn: &mut Txn<'_>, record: &mut RestoreRecord, salt: u64) -> OpResult<()> {
    let number = record.incarnation.number;
    let steps = u64::from(number - map_state::current_epoch(txn)?.incarnation());
    skip_sequences(txn, steps, salt)?;
    let next_disk = txn.number(SystemKey::NextDisk)?.max(1) + steps * DISK_STRIDE;
    record.new_disks_from = DiskId(narrow(next_disk).map_err(OpError::Refused)?);
    txn.set_number(SystemKey::NextDisk, next_disk);
    // The restore itself may take the unused id.
    let unused = unused_metaserver(txn.state(), number).map_err(OpError::Broken)?;
    txn.set_number(SystemKey::NextMetaserver, u64::from(unused.0) + 1);
    join::skip_dataservers(
        txn,
        narrow(steps * DATASERVER_STRIDE).map_err(OpError::Refused)?,
    )?;
    // Dataservers compare this counter with the one that they last saw, to learn of revocations.
    accounts::count_changes(txn, steps * SEQUENCE_STRIDE + salt)
}

/// Deletes all keys, so that no capability or receipt of the lost history is valid. Each dataserver gets a receipt key
/// when it registers.
fn replace_keys(txn: &mut Txn<'_>, secret: [u8; 32], steps: u64) -> OpResult<()> {
    let newest = rotation::load(txn.state()).map_err(OpError::Broken)?.newest;
    let number =
        KeyNumber(narrow(u64::from(newest.0) + steps * KEY_STRIDE).map_err(OpError::Refused)?);
    let receipts_from = u64::from(secrets::next_receipt_key(txn)?.0) + steps * KEY_STRIDE;
    let all = read_all(txn.state(), Family::Secrets, &[], |key, _| Ok(key.to_vec()));
    for key in all.map_err(OpError::Broken)? {
        txn.delete(Family::Secrets, key);
    }
    secrets::put_capability_key(txn, Key { number, secret });
    txn.set_number(SystemKey::NextReceiptKey, receipts_from);
    let record = RotationRecord {
        signing: number,
        since: txn.time(),
        newest: number,
        receipts_from: KeyNumber(narrow(receipts_from).map_err(OpError::Refused)?),
        requested: false,
        retired: Vec::new(),
    };
    txn.put(Family::System, keys::system(SystemKey::Rotation), &record);
    Ok(())
}

/// Rewrites the whole map at the first epoch of an incarnation, so that it replaces every cached map.
fn restart_map(txn: &mut Txn<'_>, topology: Topology, number: u16) -> OpResult<()> {
    let epoch = Epoch(u64::from(number) << 48).next();
    for (id, pool) in &topology.pools {
        for pg in (0..pool.pg_count).map(PgId) {
            let mut row = map_state::row(txn, *id, pg)?;
            if !row.members.is_empty() {
                search::recheck(&mut row, pool.in_use, epoch);
                map_state::put_row(txn, *id, pg, row);
            }
        }
    }
    txn.set_number(SystemKey::Epoch, epoch.0);
    map_state::put_topology(txn, topology, epoch);
    Ok(())
}

fn narrow(id: u64) -> Result<u32> {
    u32::try_from(id).map_err(|_| used_up())
}

fn used_up() -> Error {
    let text = "this cluster has been restored so often that its ids are used up: copy the files to a new cluster";
    Error::new(Code::ClusterFull, text)
}
