//! Keeps backfill out of the space that clients need, unless one more failure would lose data.

use crate::disk::{Disk, Reservation};
use crate::node::Node;
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::map::backfill::{all_before, covers};
use quarry_common::map::{ClusterMap, Row};
use quarry_common::{Code, Result};

/// Reserves `len` bytes on `disk` for a replica or fragment of `chunk`. Returns `None` if the copy is too urgent to wait.
///
/// # Errors
/// `DiskFull` if backfill must wait for space; those of the disk.
pub(super) async fn reserve(
    node: &Node,
    disk: &Disk,
    (pool, chunk): (PoolId, ChunkId),
    len: u32,
) -> Result<Option<Reservation>> {
    let reserve = move |disk: &Disk| disk.reserve_for_background(len);
    let full = match node.turns.take(disk, reserve).await {
        Err(error) if error.code == Code::DiskFull => error,
        reserved => return reserved.map(Some),
    };
    let map = node.membership.map();
    let (_, row) = map.locate(pool, chunk)?;
    let needed = map
        .pool(pool)?
        .redundancy
        .scheme()
        .map_or(1, |scheme| scheme.data());
    let left = sources_up(&map, row, disk.identity().disk, &node.moves.down());
    // In a pool with one replica, a copy is a move and saves nothing.
    match left <= needed && left < row.members.len() {
        true => Ok(None),
        false => Err(full),
    }
}

/// The number of other disks that are up and have everything from before `disk` joined the group.
fn sources_up(map: &ClusterMap, row: &Row, disk: DiskId, down: &[DiskId]) -> usize {
    let own = row
        .members
        .iter()
        .flatten()
        .find(|member| member.disk == disk);
    let since = own.map_or(row.epoch, |member| member.since);
    let has_all = |other: &DiskId| {
        *other != disk
            && !down.contains(other)
            && !super::fetch::is_out(map, *other)
            && all_before(&covers(row, *other), since)
    };
    row.sources().into_iter().filter(has_all).count()
}
