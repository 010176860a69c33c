//! Tests the size of pools and the limits on moves. The simulation of a cluster tests the targets.

use super::*;
use crate::controller::counts::tests::cluster;
use crate::testing::data::{POOL, new_disk};
use quarry_common::wire::meta::DiskReport;
use quarry_common::wire::meta::balance::BalanceLimit;

#[test]
fn a_pool_wants_50_to_100_groups_per_disk() {
    for (disks, groups) in [(0, 1), (3, 64), (4, 128), (7, 128), (8, 256), (100, 2_048)] {
        let topology = cluster(disks).topology;
        let wanted = wanted_pg_count(&topology, &topology.pools[&POOL]);
        assert_eq!(wanted, groups, "{disks} disks");
    }
}

#[test]
fn a_pool_with_too_many_groups_for_the_topology_is_left_to_hashing_and_reported() {
    let mut map = cluster(4);
    map.topology.pools.get_mut(&POOL).unwrap().pg_count = 1 << 17;
    assert_eq!(next_command(&map, POOL, &Space::default(), false), None);
    map.rows.clear();
    let limit = survey(&map, &Space::default()).remove(0).limit;
    assert_eq!(limit, Some(BalanceLimit::TooManyGroups));
}

#[test]
fn large_groups_move_few_at_a_time_and_only_where_they_fit() {
    let report = |free_gib: u64| DiskReport {
        total: 1_000 << 30,
        free: free_gib << 30,
        chunks: 1 << 20,
        ..new_disk("/disk")
    };
    let unheard = DiskReport {
        total: 0,
        ..report(0)
    };
    let reports = [report(1_000), report(220), report(140), report(40), unheard];
    let reports: Vec<_> = (1..).map(DiskId).zip(&reports).collect();
    // 2,600 GiB in 48 replicas of groups: 54 GiB each.
    let space = Space::default().after(&cluster(5), &reports);
    assert_eq!(space.moves_max(), 4);
    let fitting = |disk| {
        (0..4)
            .filter(|incoming| space.fits(DiskId(disk), *incoming))
            .count()
    };
    assert_eq!([1, 2, 3, 4, 5].map(fitting), [4, 2, 0, 0, 0]);
    assert_eq!(space.full, [3, 4].map(DiskId).into());
    assert_eq!(space.overfull, [DiskId(4)].into());
}
