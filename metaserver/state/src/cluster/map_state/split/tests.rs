//! Tests of a split, and of the commands that were prepared before it and are applied after it.

use super::*;
use crate::machine::command::Action;
use crate::testing::data::{POOL, commit};
use crate::testing::{World, refusal, root};
use quarry_common::codec::encode;
use quarry_common::ids::{ChunkId, DiskId, InodeId, ServerId};
use quarry_common::limits::{MESSAGE_LEN_MAX, REPLICAS_MAX};
use quarry_common::map::placement::target;
use quarry_common::map::{Disk, MemberState, Redundancy, Server, pg_of};
use quarry_common::wire::meta::Complete;

/// The `pg_count` of a new [`World`].
const COUNT: u32 = 64;

impl World {
    /// Doubles the groups of the pool.
    pub fn split(&mut self) {
        let (pool, from) = (POOL, self.map().topology.pools[&POOL].pg_count);
        self.act(Action::Split(Split { pool, from })).unwrap();
    }
}

/// Four disks and a pool in use. Also returns a chunk that a split moves into a new group.
fn in_use() -> (World, ChunkId) {
    let mut world = World::in_memory();
    world.add_disks(4);
    let mut chunks = (world.grant(100).first.0..).map(ChunkId);
    let chunk = chunks.find(|chunk| pg_of(*chunk, 2 * COUNT).0 >= COUNT);
    (world, chunk.unwrap())
}

/// The command that replaces the head of a group by the disk that is not a member, and that disk.
fn replace_head(world: &World, pg: PgId) -> (Action, DiskId) {
    let map = world.map();
    let mut members: Vec<_> = map.rows[&POOL][pg.0 as usize].chain().map(Some).collect();
    let mut disks = map.topology.disks.keys().copied();
    let spare = disks.find(|disk| !members.contains(&Some(*disk))).unwrap();
    members[0] = Some(spare);
    let place = Action::Place {
        epoch: map.epoch,
        pool: POOL,
        rows: vec![(pg, members)],
    };
    (place, spare)
}

#[test]
fn both_children_inherit_the_members_holders_epoch_and_target() {
    let (mut world, _) = in_use();
    world.act(replace_head(&world, PgId(5)).0).unwrap();
    let before = world.map();
    assert!(!before.rows[&POOL][5].holders.is_empty());
    world.split();
    let after = world.map();
    assert_eq!(after.epoch, before.epoch.next());
    assert_eq!(after.rows[&POOL].len(), 2 * COUNT as usize);
    let target_in = |map: &ClusterMap, pg| {
        let pool = map.pool(POOL).unwrap();
        target(&map.topology, POOL, pool, PgId(pg))
    };
    for (pg, row) in (0..).zip(&after.rows[&POOL]) {
        let parent = Row {
            changed_at: after.epoch,
            ..before.rows[&POOL][(pg % COUNT) as usize].clone()
        };
        assert_eq!(*row, parent);
        assert_eq!(target_in(&after, pg), target_in(&before, pg % COUNT));
    }
    let (mut simulated, mut cached) = (before.clone(), before.clone());
    split_map(&mut simulated, POOL).unwrap();
    cached
        .apply(after.update_since(before.epoch, None))
        .unwrap();
    assert!(simulated == after && cached == after);
}

#[test]
fn a_pool_without_disks_splits_and_is_placed_later() {
    let mut world = World::in_memory();
    world.split();
    assert!(world.map().rows.is_empty());
    world.add_disks(3);
    let rows = &world.map().rows[&POOL];
    assert!(rows.len() == 128 && rows.iter().all(|row| row.present() == 3));
}

#[test]
fn a_repeated_or_refused_split_changes_nothing() {
    let (mut world, _) = in_use();
    world.split();
    let before = world.map();
    let mut split = |pool, from| world.act(Action::Split(Split { pool, from }));
    assert_eq!(split(POOL, COUNT), Ok(Reply::Nothing));
    assert_eq!(refusal(split(POOL, 4 * COUNT)), Code::Invalid);
    assert_eq!(refusal(split(PoolId(9), COUNT)), Code::NotFound);
    assert_eq!(world.map(), before);
}

#[test]
fn a_placement_from_before_a_split_is_refused() {
    let (mut world, _) = in_use();
    let (place, _) = replace_head(&world, PgId(5));
    world.split();
    assert_eq!(refusal(world.act(place)), Code::OldMap);
}

#[test]
fn a_receipt_from_before_a_split_counts_until_its_own_group_moves() {
    let (mut world, chunk) = in_use();
    let inode = world.put(InodeId::ROOT, "f", b"").inode;
    let (short, long) = (world.receipt(chunk, 5), world.receipt(chunk, 9));
    world.split();
    let (sibling, own) = (pg_of(chunk, COUNT), pg_of(chunk, 2 * COUNT));
    world.act(replace_head(&world, sibling).0).unwrap();
    world.op(&root(), commit(inode, 0, 5, short)).unwrap();
    world.act(replace_head(&world, own).0).unwrap();
    let late = world.op(&root(), commit(inode, 0, 9, long));
    assert_eq!(refusal(late), Code::OldReceipt);
}

/// The member may have listed only that child, from a source that knew of the split.
#[test]
fn a_report_for_the_parent_completes_only_the_child_that_keeps_its_number() {
    let (mut world, _) = in_use();
    let pg = PgId(5);
    let (place, disk) = replace_head(&world, pg);
    world.act(place).unwrap();
    let (pool, epoch) = (POOL, world.map().epoch);
    world.split();
    let report = Complete {
        disk,
        pool,
        pg,
        epoch,
    };
    world.act(Action::Complete(vec![report])).unwrap();
    let rows = &world.map().rows[&POOL];
    let state = |pg: u32| rows[pg as usize].members[0].unwrap().state;
    assert_eq!(state(5), MemberState::Complete);
    assert_eq!(state(5 + COUNT), MemberState::Filling);
}

#[test]
fn the_largest_topology_that_splits_produce_fits_into_a_message() {
    const DISKS: u32 = 4_000;
    let mut topology = in_use().0.map().topology;
    let template = topology.disks[&DiskId(1)].clone();
    for id in 1..=DISKS {
        let server = Server {
            address: format!("storage-{}.fra.example.com:7420", id / 10),
            host: format!("storage-{}.fra.example.com", id / 10),
            rack: format!("rack-{}", id / 200),
            zone: "fra".into(),
        };
        let disk = Disk {
            server: ServerId(id / 10),
            path: format!("/var/lib/quarry/dataserver/disk-{id}"),
            ..template.clone()
        };
        topology.servers.insert(disk.server, server);
        topology.disks.insert(DiskId(id), disk);
    }
    for (replicas, max) in [(3, 65_536), (6, 65_536), (REPLICAS_MAX as u8, 32_768)] {
        let pool = topology.pools.get_mut(&POOL).unwrap();
        pool.redundancy = Redundancy::Replicated {
            replicas,
            min_members: 2,
        };
        pool.pg_count = max / 2;
        assert_eq!(check(pool), Ok(()));
        pool.pg_count = max;
        assert_eq!(refusal(check(pool)), Code::TooBig);
        let target = vec![DiskId(DISKS); usize::from(replicas)];
        pool.exceptions = (0..max).map(|pg| (pg, target.clone())).collect();
        assert!(
            encode(&topology).len() <= quarry_common::map::TOPOLOGY_LEN_MAX,
            "{replicas}"
        );
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn a_pool_splits_up_to_the_limit_and_its_map_is_sent_in_pages() {
        let (mut world, _) = in_use();
        let mut cached = world.map();
        (COUNT.ilog2()..SPLIT_PG_COUNT_MAX.ilog2()).for_each(|_| world.split());
        let (pool, from) = (POOL, SPLIT_PG_COUNT_MAX);
        let beyond = world.act(Action::Split(Split { pool, from }));
        assert_eq!(refusal(beyond), Code::TooBig);
        let (map, since, mut next) = (world.map(), cached.epoch, None);
        assert_eq!(map.rows[&POOL].len(), SPLIT_PG_COUNT_MAX as usize);
        while cached.epoch < map.epoch {
            let page = map.update_since(since, next);
            assert!(encode(&page).len() < MESSAGE_LEN_MAX / 2);
            next = page.next;
            cached.apply(page).unwrap();
        }
        assert!(cached == map);
    }
}
