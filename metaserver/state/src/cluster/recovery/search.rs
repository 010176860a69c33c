//! Admits the disks that a restored state knows wrongly or not at all, and records where their chunks are.
//!
//! After a restore, no member is known to have its group's chunks: they may have moved or been deleted since the copy.
//! Every member therefore backfills again, and every disk that has chunks of the group is a holder.

use super::last_restore;
use crate::cluster::map_state::{self, register};
use crate::engine::txn::Txn;
use crate::format::keys::SystemKey;
use crate::format::op_error::{OpError, OpResult};
use quarry_common::Code;
use quarry_common::ids::{DiskId, Epoch, PgId, PoolId, ServerId};
use quarry_common::map::backfill::{covers, merged};
use quarry_common::map::{Disk, DiskState, EpochRange, Holder, MemberState, Row, Topology};
use quarry_common::wire::meta::Registration;

/// Prepares `topology` for a disk's first registration after a restore. The disk may have been created or restarted
/// since the copy, so its id and its open number are taken on trust, once.
pub(crate) fn readmit(
    txn: &mut Txn<'_>,
    topology: &mut Topology,
    server: ServerId,
    registration: &Registration,
) -> OpResult<()> {
    let Some(mut record) = last_restore(txn.state()).map_err(OpError::Broken)? else {
        return Ok(());
    };
    for report in &registration.disks {
        let is_first = |id: &DiskId| *id < record.new_disks_from && !record.registered.contains(id);
        let Some(id) = report.disk.filter(is_first) else {
            continue;
        };
        if id >= record.lost_disks_from {
            topology.disks.entry(id).or_insert_with(|| Disk {
                server,
                path: report.path.clone(),
                weight: register::weight(report.total),
                state: DiskState::In,
                open_number: report.open_number,
            });
        }
        if let Some(disk) = topology
            .disks
            .get_mut(&id)
            .filter(|disk| disk.server == server)
        {
            disk.open_number = report.open_number;
            record.registered.insert(id);
        }
    }
    record.put(txn);
    Ok(())
}

/// Makes `disk` a holder of the groups, and has their members check for missing chunks again.
pub(super) fn found(
    txn: &mut Txn<'_>,
    disk: DiskId,
    (id, pg_count): (PoolId, u32),
    groups: &[PgId],
) -> OpResult<()> {
    let topology = map_state::topology(txn)?;
    let pool = topology
        .pools
        .get(&id)
        .filter(|pool| pool.pg_count == pg_count);
    let Some(pool) = pool.filter(|_| topology.disks.contains_key(&disk)) else {
        let text = format!("the report of disk {disk} is for an outdated cluster map");
        return Err(OpError::refused(Code::OldMap, text));
    };
    // The restored state refers to no chunk.
    if !pool.in_use {
        return Ok(());
    }
    let epoch = map_state::current_epoch(txn)?.next();
    let before_restore = EpochRange {
        first: Epoch::ZERO,
        last: Epoch(u64::from(epoch.incarnation()) << 48),
    };
    for pg in groups.iter().filter(|pg| pg.0 < pg_count) {
        let mut row = map_state::row(txn, id, *pg)?;
        recheck(&mut row, true, epoch);
        let mut ranges = held(&row, disk, epoch);
        ranges.push(before_restore);
        set_holder(&mut row, disk, merged(ranges));
        map_state::put_row(txn, id, *pg, row);
    }
    txn.set_number(SystemKey::Epoch, epoch.0);
    Ok(())
}

/// Lets every member leave and join again at `epoch`. It then compares its chunks with the metadata, and fetches the
/// missing ones from any disk of the row.
pub(super) fn recheck(row: &mut Row, in_use: bool, epoch: Epoch) {
    (row.epoch, row.changed_at) = (epoch, epoch);
    if !in_use {
        return;
    }
    for disk in row.chain().collect::<Vec<_>>() {
        let ranges = held(row, disk, epoch);
        set_holder(row, disk, ranges);
    }
    for member in row.members.iter_mut().flatten() {
        (member.state, member.since) = (MemberState::Filling, epoch);
    }
}

/// The epochs before `epoch` that a disk covers.
fn held(row: &Row, disk: DiskId, epoch: Epoch) -> Vec<EpochRange> {
    let earlier = covers(row, disk)
        .into_iter()
        .filter(|range| range.first < epoch);
    let clip = |range: EpochRange| EpochRange {
        last: range.last.min(Epoch(epoch.0 - 1)),
        ..range
    };
    earlier.map(clip).collect()
}

fn set_holder(row: &mut Row, disk: DiskId, covers: Vec<EpochRange>) {
    row.holders.retain(|holder| holder.disk != disk);
    row.holders.push(Holder { disk, covers });
}
