//! Tests what a change of the pools refuses, and the removal of a pool. The controller's simulation tests placement.

use super::*;
use crate::contents::conversion::testing::{COLD, scheme};
use crate::machine::command::Action;
use crate::testing::data::{POOL, commit, new_disk, registration};
use crate::testing::{World, root};
use quarry_common::ids::InodeId;
use quarry_common::limits::ERASURE_CHUNK_LEN_MIN;
use quarry_common::map::rules::Domain;

/// Four hosts in one rack, with both pools.
fn world() -> World {
    let mut world = World::in_memory();
    world.add_disks(4);
    world.add_erasure_pool();
    world.act(Action::RaiseFeatureLevel(3)).unwrap();
    world
}

fn change(world: &mut World, change: Change) -> Result<(), Code> {
    world
        .act(Action::Pools(change))
        .map(drop)
        .map_err(|error| error.code)
}

fn step(world: &mut World, pool: PoolId, step: Step) -> Result<(), Code> {
    let topology = world.map().topology.changed_at;
    change(
        world,
        Change::Advance {
            topology,
            pool,
            step,
        },
    )
}

fn class(name: &str) -> PoolSettings {
    PoolSettings {
        class: Some(Some(name.to_owned())),
        ..PoolSettings::default()
    }
}

fn classes(name: &str, disks: &[u32]) -> Change {
    Change::Classes(
        disks
            .iter()
            .map(|disk| (DiskId(*disk), Some(name.to_owned())))
            .collect(),
    )
}

fn cold() -> pools::Create {
    pools::Create {
        name: "cold".into(),
        scheme: scheme(),
        pg_count: 4,
    }
}

#[test]
fn impossible_settings_change_nothing() {
    let mut world = world();
    change(&mut world, classes("ssd", &[1, 2])).unwrap();
    let before = world.map();
    let replicas = |count, min_members| PoolSettings {
        replicas: Some(count),
        min_members,
        ..PoolSettings::default()
    };
    let racks = PoolSettings {
        domain: Some(Domain::Rack),
        ..PoolSettings::default()
    };
    for (pool, settings, code) in [
        (POOL, replicas(0, None), Code::Invalid),
        (POOL, replicas(9, None), Code::Invalid),
        (POOL, replicas(2, Some(3)), Code::Invalid),
        (POOL, replicas(2, Some(0)), Code::Invalid),
        (COLD, replicas(2, None), Code::Invalid),
        (PoolId(9), replicas(2, None), Code::NotFound),
        (POOL, replicas(5, None), Code::Configuration),
        (POOL, class("a b"), Code::Invalid),
        (POOL, class("tape"), Code::Configuration),
        (POOL, class("ssd"), Code::Configuration),
        (POOL, racks.clone(), Code::Configuration),
        (COLD, racks, Code::Configuration),
    ] {
        let refused = change(&mut world, Change::Set(pool, settings.clone()));
        assert_eq!(refused, Err(code), "{settings:?}");
    }
    assert_eq!(world.map(), before);
}

#[test]
fn a_disk_keeps_its_class_while_a_pool_needs_it() {
    let mut world = world();
    change(&mut world, classes("ssd", &[1, 2, 3])).unwrap();
    change(&mut world, Change::Set(POOL, class("ssd"))).unwrap();
    assert_eq!(
        change(&mut world, classes("hdd", &[1])),
        Err(Code::Configuration)
    );
    change(&mut world, classes("ssd", &[4])).unwrap();
    change(&mut world, classes("hdd", &[1])).unwrap();
    let map = world.map();
    assert_eq!(
        Rules::of(&map.topology.pools[&POOL]).disks,
        Some(&[2, 3, 4].map(DiskId)[..])
    );
}

#[test]
fn merging_host_labels_allows_crowding_again() {
    let mut world = world();
    step(&mut world, POOL, Step::StopCrowding).unwrap();
    for (server, may_crowd) in [(4, false), (3, true)] {
        let mut action = registration(server, vec![new_disk("/disk")]);
        if let Action::Register { registration, .. } = &mut action {
            registration.host = "host-1".into();
        }
        world.act(action).unwrap();
        assert_eq!(
            Rules::of(&world.map().topology.pools[&POOL]).may_crowd,
            may_crowd
        );
    }
}

#[test]
fn the_id_of_a_removed_pool_is_not_reused() {
    let mut world = world();
    assert_eq!(change(&mut world, Change::Close(POOL)), Err(Code::Invalid));
    assert_eq!(step(&mut world, COLD, Step::Remove), Err(Code::Busy));
    change(&mut world, Change::Close(COLD)).unwrap();
    step(&mut world, COLD, Step::Remove).unwrap();
    assert_eq!(
        change(&mut world, Change::Create(cold(), class("tape"))),
        Err(Code::Configuration)
    );
    assert_eq!(world.map().topology.pools.len(), 1);
    world.act(Action::CreatePool(cold())).unwrap();
    assert!(world.map().topology.pools.into_keys().eq([POOL, PoolId(3)]));
}

#[test]
fn a_closed_pool_takes_no_conversion_and_a_pool_with_a_chunk_stays() {
    let mut world = world();
    let (file, source) = (world.put(InodeId::ROOT, "a", b""), world.grant(1).first);
    let receipt = world.receipt(source, ERASURE_CHUNK_LEN_MIN);
    world
        .op(
            &root(),
            commit(file.inode, 0, ERASURE_CHUNK_LEN_MIN.into(), receipt),
        )
        .unwrap();
    world
        .act(Action::EndSession {
            session: world.session,
            lost: false,
        })
        .unwrap();
    let (session, target) = world.worker_session(COLD);
    let convert = Action::Convert {
        session,
        conversion: world.conversion(source, (COLD, target)),
    };

    change(&mut world, Change::Close(COLD)).unwrap();
    assert_eq!(world.act(convert.clone()).unwrap_err().code, Code::Busy);
    world.act(Action::CreatePool(cold())).unwrap();
    world.act(convert).unwrap();
    change(&mut world, Change::Close(COLD)).unwrap();
    assert_eq!(step(&mut world, COLD, Step::Remove), Err(Code::Busy));
}

#[test]
fn the_leftovers_of_a_removed_pool_are_garbage() {
    use crate::cluster::recovery::abandoned_chunks;
    let mut world = world();
    let chunks = [POOL, COLD, PoolId(3)].map(|pool| (pool, quarry_common::ids::ChunkId(5)));
    change(&mut world, Change::Close(COLD)).unwrap();
    assert_eq!(abandoned_chunks(&*world.kv, &chunks).unwrap(), []);
    step(&mut world, COLD, Step::Remove).unwrap();
    assert_eq!(abandoned_chunks(&*world.kv, &chunks).unwrap(), [chunks[1]]);
}
