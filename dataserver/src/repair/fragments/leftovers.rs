//! The rules for deleting the fragments of a position that a disk no longer has.
//!
//! [`cleanup`](crate::repair::cleanup) deletes such a fragment only if the group is clean, and the member at that
//! position has the fragment with the same index, length and CRC. Fragments on other members do not count.

use super::index_of;
use super::survey::{Held, held_by};
use crate::disk::{ChunkInfo, ChunkState};
use crate::node::Node;
use quarry_common::Result;
use quarry_common::erasure::FragmentIndex;
use quarry_common::ids::{ChunkId, DiskId, PgId, PoolId};
use quarry_common::map::{ClusterMap, DiskState, MemberState, Row, placement};
use quarry_common::wire::data::ReplicaState;

/// The row under which a disk may delete its fragments of a group that have this index.
pub fn permit(
    map: &ClusterMap,
    (pool, pg): (PoolId, PgId),
    index: FragmentIndex,
    disk: DiskId,
) -> Option<&Row> {
    let row = map.rows.get(&pool)?.get(pg.0 as usize)?;
    let settings = map.topology.pools.get(&pool)?;
    let members = row.members.iter().flatten();
    let complete = members.filter(|member| member.state == MemberState::Complete);
    let is_clean = complete.count() == settings.redundancy.members() && row.holders.is_empty();
    let is_leftover = match index_of(row, disk) {
        Some(own) => own != index,
        // A disk in the group's target will become a member again, so it keeps its fragments.
        None => !placement::target(&map.topology, pool, settings, pg).contains(&Some(disk)),
    };
    let is_out = map.topology.disks.get(&disk)?.state == DiskState::Out;
    (is_clean && is_leftover && !is_out).then_some(row)
}

/// Whether the member at the fragment's position in `row` makes the local fragment `own` superfluous.
///
/// # Errors
/// Those of the member.
pub async fn is_superfluous(
    node: &Node,
    row: &Row,
    (pool, chunk): (PoolId, ChunkId),
    index: FragmentIndex,
    own: &ChunkInfo,
) -> Result<bool> {
    let Some(Some(member)) = row.members.get(index.position()) else {
        return Ok(false);
    };
    let held = held_by(node, member.disk, pool, chunk).await?;
    Ok(has_same(&held, index, own))
}

fn has_same(member: &Held, index: FragmentIndex, own: &ChunkInfo) -> bool {
    member.iter().any(|(held, info)| {
        let is_same = match own.state {
            ChunkState::Open => false,
            // Nothing can be read of a quarantined file whose length is unknown.
            ChunkState::SetAside if own.len == 0 => true,
            ChunkState::SetAside | ChunkState::Sealed => (info.len, info.crc) == (own.len, own.crc),
        };
        *held == index && info.state == ReplicaState::Sealed && is_same
    })
}

#[cfg(test)]
mod tests {
    use super::super::testing::{POOL, map};
    use super::*;
    use crate::disk::ChunkKind;
    use quarry_common::checksum::Crc;
    use quarry_common::wire::data::ReplicaInfo;

    #[test]
    fn only_fragments_of_other_positions_in_a_clean_group_may_be_deleted() {
        let is_permitted = |map: &ClusterMap, disk| {
            permit(map, (POOL, PgId(0)), FragmentIndex(1), DiskId(disk)).is_some()
        };
        for (row, disk, expected) in [
            ("C1 C2 C3 C4", 9, true),
            ("C1 C2 C3 C4", 3, true),
            ("C1 C2 C3 C4", 2, false),
            ("C1 C2 C3 F4", 9, false),
            ("C1 C2 C3 C4 H8", 9, false),
            ("C1 C2 C3", 9, false),
        ] {
            assert_eq!(is_permitted(&map(&[row]), disk), expected, "{row} {disk}");
        }
        let mut returning = map(&["C1 C2 C3 C4"]);
        let pool = returning.topology.pools.get_mut(&POOL).unwrap();
        pool.exceptions.insert(0, [1, 9, 3, 4].map(DiskId).to_vec());
        assert!(!is_permitted(&returning, 9));
        let mut out = map(&["C1 C2 C3 C4"]);
        out.topology.disks.get_mut(&DiskId(9)).unwrap().state = DiskState::Out;
        assert!(!is_permitted(&out, 9));
    }

    #[test]
    fn the_member_must_have_the_same_index_length_and_crc() {
        use ReplicaState::{Open, Sealed, SetAside};
        let own = |len, state| ChunkInfo {
            len,
            crc: Crc(len),
            state,
            kind: ChunkKind::File,
        };
        let good = own(10, ChunkState::Sealed);
        for (own, (index, len, crc, state), expected) in [
            (good, (1, 10, 10, Sealed), true),
            (good, (2, 10, 10, Sealed), false),
            (good, (1, 11, 10, Sealed), false),
            (good, (1, 10, 11, Sealed), false),
            (good, (1, 10, 10, Open), false),
            (good, (1, 10, 10, SetAside), false),
            (own(10, ChunkState::Open), (1, 10, 10, Sealed), false),
            (own(10, ChunkState::SetAside), (1, 10, 10, Sealed), true),
            (own(0, ChunkState::SetAside), (1, 10, 10, Sealed), true),
        ] {
            let crc = Crc(crc);
            let held = vec![(FragmentIndex(index), ReplicaInfo { len, crc, state })];
            let found = has_same(&held, FragmentIndex(1), &own);
            assert_eq!(found, expected, "{own:?} {held:?}");
        }
    }
}
