//! Tests of paged map updates across splits, and of their size.

use super::*;
use crate::codec::encode;
use crate::limits::{MESSAGE_LEN_MAX, REPLICAS_MAX};

const POOL: PoolId = PoolId(1);

/// A row whose only member identifies it.
fn row(disk: u32, epoch: Epoch) -> Row {
    let member = Member {
        disk: DiskId(disk),
        state: MemberState::Complete,
        since: epoch,
    };
    Row {
        epoch,
        changed_at: epoch,
        members: vec![Some(member)],
        holders: Vec::new(),
    }
}

fn map(pools: &[(PoolId, u32)]) -> ClusterMap {
    let mut map = ClusterMap {
        epoch: Epoch(1),
        ..ClusterMap::default()
    };
    map.topology.changed_at = map.epoch;
    for (id, pg_count) in pools.iter().copied() {
        let pool = Pool {
            name: "main".into(),
            redundancy: Redundancy::Replicated {
                replicas: 1,
                min_members: 1,
            },
            failure_domain: FailureDomain::Host,
            pg_count,
            chunk_len_max: 64 << 20,
            in_use: true,
            exceptions: BTreeMap::new(),
        };
        map.topology.pools.insert(id, pool);
        let rows = (0..pg_count).map(|pg| row(pg, map.epoch));
        map.rows.insert(id, rows.collect());
    }
    map
}

/// Changes the map as the metaserver's `Split` command does.
fn split(map: &mut ClusterMap) {
    map.epoch = map.epoch.next();
    map.topology.changed_at = map.epoch;
    map.topology.pools.get_mut(&POOL).unwrap().pg_count *= 2;
    let table = map.rows.get_mut(&POOL).unwrap();
    table.extend_from_within(..);
    table.iter_mut().for_each(|row| row.changed_at = map.epoch);
}

/// Fetches an update as clients and dataservers do. The first page comes from `first`, and the others from `later`.
fn fetch(cached: &mut ClusterMap, first: &ClusterMap, later: &ClusterMap) {
    let since = cached.epoch;
    let mut page = first.update_since(since, None);
    while let Some(next) = page.next {
        cached.apply(page).unwrap();
        page = later.update_since(since, Some(next));
    }
    cached.apply(page).unwrap();
    cached.epoch = first.epoch;
}

fn assert_same_members(cached: &ClusterMap, leader: &ClusterMap) {
    for chunk in (0..2_000).map(ChunkId) {
        let [found, wanted] = [cached, leader].map(|map| map.locate(POOL, chunk).unwrap());
        assert_eq!((found.0, &found.1.members), (wanted.0, &wanted.1.members));
    }
}

#[test]
fn one_update_crosses_several_splits() {
    let mut leader = map(&[(POOL, 4)]);
    let mut cached = leader.clone();
    (0..3).for_each(|_| split(&mut leader));
    fetch(&mut cached, &leader, &leader);
    assert_eq!(cached, leader);
}

#[test]
fn a_split_between_two_pages_leaves_a_usable_map_that_the_next_update_completes() {
    let pg_count = 2 * ROWS_PER_PAGE;
    let before = map(&[(POOL, pg_count as u32)]);
    let mut after = before.clone();
    split(&mut after);
    let mut cached = ClusterMap::default();
    fetch(&mut cached, &before, &after);
    assert_same_members(&cached, &after);
    // Release 0.1.0 does not derive the new rows from their parents, so they must all have been sent.
    assert!(cached.rows[&POOL][pg_count..] == after.rows[&POOL][pg_count..]);
    assert!(cached != after, "the first page is from before the split");
    fetch(&mut cached, &after, &after);
    assert!(cached == after);
}

#[test]
fn a_pool_that_splits_after_its_last_page_still_locates_every_chunk() {
    let before = map(&[(POOL, 4), (PoolId(2), ROWS_PER_PAGE as u32)]);
    let mut after = before.clone();
    (0..2).for_each(|_| split(&mut after));
    let mut cached = ClusterMap::default();
    fetch(&mut cached, &before, &after);
    assert_same_members(&cached, &after);
}

#[test]
fn a_page_of_the_largest_rows_fits_into_a_message_with_the_largest_topology() {
    // Numbers this large take the most bytes.
    let late = Epoch(1 << 40);
    let mut large = row(u32::MAX, late);
    large.members = vec![large.members[0]; REPLICAS_MAX];
    let holder = Holder {
        disk: DiskId(u32::MAX),
        covers: vec![EpochRange {
            first: late,
            last: late,
        }],
    };
    for holders in [0, 100] {
        let mut map = map(&[(POOL, ROWS_PER_PAGE as u32)]);
        large.holders = vec![holder.clone(); holders];
        map.rows.insert(POOL, vec![large.clone(); ROWS_PER_PAGE]);
        let page = map.update_since(Epoch::ZERO, None);
        assert_eq!(page.next.is_some(), holders > 0);
        assert!(encode(&page).len() + TOPOLOGY_LEN_MAX < MESSAGE_LEN_MAX);
    }
}
