//! Spreads the first positions of the placement groups over the dataservers.
//!
//! Clients before release 0.5.0 send each write to the first member, and merges run there.

use super::{Placement, ROWS_PER_COMMAND};
use quarry_common::ids::{DiskId, PgId, ServerId};
use quarry_common::map::{ClusterMap, MemberState, Row};
use std::collections::HashMap;

/// The members of a group of replicas, in the order that gives each the same chance to be first.
pub(crate) fn in_order(pg: PgId, members: &[Option<DiskId>]) -> Vec<Option<DiskId>> {
    let mut ordered = members.to_vec();
    ordered.sort_by_key(|disk| (disk.is_none(), *disk));
    let present = members.iter().flatten().count();
    ordered[..present].rotate_left(pg.0 as usize % present.max(1));
    ordered
}

/// Whether a dataserver is first in half as many groups again as it should be.
fn is_uneven(map: &ClusterMap, rows: &[Row], replicas: usize) -> bool {
    let mut counts: HashMap<ServerId, (usize, usize)> = HashMap::new();
    for (at, disk) in rows.iter().flat_map(|row| row.chain().enumerate()) {
        if let Some(disk) = map.topology.disks.get(&disk) {
            let (first, all) = counts.entry(disk.server).or_default();
            (*first, *all) = (*first + usize::from(at == 0), *all + 1);
        }
    }
    counts
        .values()
        .any(|(first, all)| *first > 3 * all / (2 * replicas) + 2)
}

/// Reorders the groups of a clean pool whose first positions are uneven. No data moves.
pub(crate) fn spread(map: &ClusterMap) -> Option<Placement> {
    let is_clean = |row: &Row| {
        row.holders.is_empty()
            && row
                .members
                .iter()
                .all(|member| member.is_some_and(|member| member.state == MemberState::Complete))
    };
    let reordered = |(pg, row): (PgId, &Row)| {
        let members: Vec<_> = row.chain().map(Some).collect();
        Some((pg, in_order(pg, &members))).filter(|(_, ordered)| *ordered != members)
    };
    map.rows.iter().find_map(|(id, rows)| {
        let redundancy = map.topology.pools.get(id)?.redundancy;
        if redundancy.scheme().is_some()
            || !rows.iter().all(is_clean)
            || !is_uneven(map, rows, redundancy.members())
        {
            return None;
        }
        let rows: Vec<_> = (0..)
            .map(PgId)
            .zip(rows)
            .filter_map(reordered)
            .take(ROWS_PER_COMMAND)
            .collect();
        (!rows.is_empty()).then_some(Placement {
            epoch: map.epoch,
            pool: *id,
            rows,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::counts::tests::cluster;
    use quarry_metaserver_state::cluster::map_state::place::place;

    #[test]
    fn a_server_that_heads_every_group_gives_up_two_thirds_once() {
        let mut map = cluster(3);
        for row in map.rows.values_mut().flatten() {
            row.members.sort_by_key(|member| member.unwrap().disk);
        }
        let placement = spread(&map).unwrap();
        let rows = map.rows.get_mut(&placement.pool).unwrap();
        for (pg, members) in placement.rows {
            let row = &mut rows[pg.0 as usize];
            *row = place(row, &members, true, placement.epoch.next()).unwrap();
            assert!(row.holders.is_empty());
        }
        let heads = |disk| {
            rows.iter()
                .filter(|row| row.chain().next() == Some(DiskId(disk)))
                .count()
        };
        assert_eq!([1, 2, 3].map(heads), [6, 5, 5]);
        assert_eq!(spread(&map), None);
    }
}
