//! Tests of a restored state against the history that was lost.

use super::*;
use crate::cluster::map_state::keys::capability_keys;
use crate::format::reply::Reply;
use crate::machine::command::Action;
use crate::testing::data::{POOL, new_disk, registration};
use crate::testing::{World, refusal, root};
use quarry_common::ids::{ChunkId, InodeId, OpenNumber, ShardId, Version};
use quarry_common::map::MemberState;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{DiskReport, Op};
use quarry_metaserver_store::{Batch, Kv, Memory};

fn cluster() -> World {
    let mut world = World::in_memory();
    world
        .act(Action::RaiseFeatureLevel(FeatureLevel::V2.0))
        .unwrap();
    world.add_disks(3);
    world.act(registration(1, vec![started(1, 0, 10)])).unwrap();
    world.grant(10);
    world
}

fn started(disk: u32, previous: u64, current: u64) -> DiskReport {
    DiskReport {
        disk: Some(DiskId(disk)),
        previous_open: OpenNumber(previous),
        open_number: OpenNumber(current),
        ..new_disk("/disk")
    }
}

fn restored(source: &World, number: u16) -> World {
    let (kv, mut batch) = (Memory::new(), Batch::new());
    for (family, key, value) in source.dump() {
        batch.put(family, key, value);
    }
    kv.write(&batch).unwrap();
    let mut world = World::over(Box::new(kv), None);
    world.session = source.session;
    let restore = Restore {
        incarnation: Incarnation {
            number,
            restored_at: Nanos(7),
        },
        state_at: Nanos(5),
        version: Version(1 << 50),
        metaserver: (ServerId(1), "new:1".into()),
        secret: [9; 32],
        salt: u64::MAX / u64::from(number),
    };
    change(&mut world, Change::Restore(restore));
    world
}

fn change(world: &mut World, change: Change) {
    world.act(Action::Recovery(change)).unwrap();
}

/// Takes one id of every kind.
fn next_ids(world: &mut World, server: u32) -> Vec<u64> {
    let open = Action::OpenSession {
        user: "root".into(),
        certificate: [0; 32],
    };
    let Ok(Reply::Session(session)) = world.act(open) else {
        panic!()
    };
    world.session = session;
    let Ok(Reply::Metaserver(metaserver)) = world.act(Action::NumberMetaserver) else {
        panic!()
    };
    let disk = registration(server, vec![new_disk("/disk")]);
    let Ok(Reply::Registered(disks)) = world.act(disk) else {
        panic!()
    };
    let file = world.put(InodeId::ROOT, &format!("file-{server}"), b"x");
    let chunk = world.grant(1).first;
    vec![
        session.0,
        metaserver.0.into(),
        disks[0].0.into(),
        file.inode.0,
        chunk.0,
        world.map().epoch.0,
    ]
}

#[test]
fn no_id_of_a_lost_history_is_given_out_again() {
    let mut lost = cluster();
    let (first, second, mut renumbered) =
        (restored(&lost, 1), restored(&lost, 2), restored(&lost, 1));
    change(&mut renumbered, Change::Renumber(4));
    let mut last = vec![0; 6];
    for world in [&mut lost, &mut { first }, &mut { second }, &mut renumbered] {
        for server in 10..30 {
            let ids = next_ids(world, server);
            assert!(
                ids.iter().zip(&last).all(|(id, last)| id > last),
                "{ids:?} after {last:?}"
            );
            last = ids;
        }
    }
}

#[test]
fn sessions_keys_and_versions_of_the_lost_history_end() {
    let lost = cluster();
    let mut world = restored(&lost, 1);
    let grant = Op::GrantRange {
        pool: POOL,
        count: 1,
    };
    assert_eq!(refusal(world.op(&root(), grant)), Code::UnknownOutcome);
    let (old, new) = (
        capability_keys(&*lost.kv).unwrap(),
        capability_keys(&*world.kv).unwrap(),
    );
    assert!(new.len() == 1 && old.iter().all(|key| key.number < new[0].number));
    next_ids(&mut world, 10);
    assert!(world.record(InodeId::ROOT).modified_at > Version(1 << 50));
    assert!(is_held(&*world.kv).unwrap());
    change(&mut world, Change::Confirm);
    assert!(!is_held(&*world.kv).unwrap());
}

#[test]
fn the_restored_map_replaces_a_newer_one_with_more_groups() {
    let mut lost = cluster();
    let world = restored(&lost, 1);
    next_ids(&mut lost, 10);
    let mut cached = lost.map();
    cached.topology.pools.get_mut(&POOL).unwrap().pg_count *= 2;
    cached.rows.get_mut(&POOL).unwrap().extend_from_within(..);
    cached
        .apply(world.map().update_since(cached.epoch, None))
        .unwrap();
    assert_eq!(cached, world.map());
}

#[test]
fn new_and_restarted_disks_are_trusted_once() {
    let mut world = restored(&cluster(), 1);
    for (server, disk) in [(1, 1), (7, 9)] {
        world
            .act(registration(server, vec![started(disk, 11, 12)]))
            .unwrap();
        let rolled_back = registration(server, vec![started(disk, 11, 13)]);
        assert_eq!(refusal(world.act(rolled_back)), Code::Configuration);
    }
    for (server, disk) in [(1, 2), (8, 9), (8, 5_000)] {
        let foreign = registration(server, vec![started(disk, 1, 2)]);
        assert_eq!(refusal(world.act(foreign)), Code::Configuration);
    }
}

#[test]
fn a_disk_that_has_chunks_stays_a_source_until_the_members_have_checked_again() {
    let mut world = restored(&cluster(), 1);
    world.act(registration(7, vec![started(9, 1, 2)])).unwrap();
    let before = world.map();
    let (disk, pg_count) = (DiskId(9), before.topology.pools[&POOL].pg_count);
    let found = |pg_count| Change::Found {
        disk,
        pool: POOL,
        pg_count,
        groups: vec![PgId(0)],
    };
    assert_eq!(
        refusal(world.act(Action::Recovery(found(2 * pg_count)))),
        Code::OldMap
    );
    change(&mut world, found(pg_count));
    let row = &world.map().rows[&POOL][0];
    assert!(row.sources().contains(&disk));
    for member in row.members.iter().flatten() {
        assert!(member.state == MemberState::Filling && member.since > before.epoch);
    }
    change(&mut world, Change::Searched { disk, recovered: 2 });
    let record = last_restore(&*world.kv).unwrap().unwrap();
    assert_eq!(record.unsearched(&before.topology), [1, 2, 3].map(DiskId));
}

#[test]
fn only_a_confirmed_restore_abandons_the_chunks_of_later_shards_and_pools() {
    let chunk = |shard, sequence| ChunkId::new(ShardId(shard).slot(), sequence);
    let chunks = [
        (POOL, chunk(1, 5)),
        (PoolId(2), chunk(0, 5)),
        (POOL, chunk(0, 5)),
        // The first chunk of a shard that is added after the restore.
        (POOL, chunk(1, 1 << 40)),
    ];
    let abandoned = |world: &World| abandoned_chunks(&*world.kv, &chunks).unwrap();
    let source = cluster();
    let mut world = restored(&source, 1);
    assert!(abandoned(&source).is_empty() && abandoned(&world).is_empty());
    change(&mut world, Change::Confirm);
    assert_eq!(abandoned(&world), chunks[..2]);
}
