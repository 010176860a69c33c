use super::*;
use crate::cluster::copies::{self, Update};
use crate::cluster::map_state::split::{Split, pg_count_max};
use crate::cluster::map_state::{balance, pool_changes, pools};
use crate::cluster::recovery;
use crate::format::reply::Reply;
use crate::machine::command::Action;
use crate::testing::data::{POOL, new_disk, registration};
use crate::testing::{World, refusal};
use quarry_common::Code;
use quarry_common::codec::encode;
use quarry_common::ids::{ChunkId, DiskId, OpenNumber, PgId, PoolId, ServerId, ShardId, Version};
use quarry_common::map::diff::{CHUNKS_MAX, PartialRows, Scope, TopologyDiff};
use quarry_common::map::rules::without_targets;
use quarry_common::map::{DiskState, TOPOLOGY_LEN_MAX};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Complete;
use quarry_common::wire::meta::recovery::Incarnation;
use quarry_metaserver_store::Memory;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;

const ERASURE: PoolId = PoolId(2);

/// A cluster with too many disks for a small map, and a pool in use on its first four.
fn cluster(level: u32) -> World {
    let mut world = World::in_memory();
    world.act(Action::RaiseFeatureLevel(level)).unwrap();
    world.add_disks(4);
    world.grant(1);
    let disks = (0..256).map(|at| new_disk(&format!("/{at}")));
    world.act(registration(5, disks.collect())).unwrap();
    world
}

fn place(epoch: Epoch, groups: &[u32], last: u32) -> Action {
    let members = [1, 2, last].map(|disk| Some(DiskId(disk))).to_vec();
    let rows = groups.iter().map(|pg| (PgId(*pg), members.clone()));
    Action::Place {
        epoch,
        pool: POOL,
        rows: rows.collect(),
    }
}

fn target(topology: Epoch, pg: u32, last: u32) -> Action {
    Action::Balance(balance::Change::Targets {
        topology,
        pool: POOL,
        groups: vec![(PgId(pg), [1, 2, last].map(DiskId).to_vec())],
    })
}

/// A dataserver registers at another port.
fn moved(server: u32, port: u16) -> Action {
    let mut action = registration(server, vec![new_disk("/disk")]);
    if let Action::Register { registration, .. } = &mut action {
        registration.address = format!("127.0.0.2:{port}");
    }
    action
}

fn erasure_pool(scheme: &str) -> pools::Create {
    pools::Create {
        name: "cold".into(),
        scheme: scheme.parse().unwrap(),
        pg_count: 1,
    }
}

fn random_command(rng: &mut StdRng, map: &ClusterMap) -> Action {
    let (topology, from) = (map.topology.changed_at, map.topology.pools[&POOL].pg_count);
    let (pg, disk) = (rng.random_range(0..16), rng.random_range(3..9));
    let row = &map.rows[&POOL][pg as usize];
    match rng.random_range(0..24) {
        0 if from < 128 => Action::Split(Split { pool: POOL, from }),
        1 => Action::CreatePool(erasure_pool("2+2")),
        2 => Action::Place {
            epoch: map.epoch,
            pool: ERASURE,
            rows: vec![(PgId(0), (1..=4).map(|id| Some(DiskId(id))).collect())],
        },
        3 => Action::Pools(pool_changes::Change::Close(ERASURE)),
        4 => Action::Pools(pool_changes::Change::Advance {
            topology,
            pool: ERASURE,
            step: pool_changes::Step::Remove,
        }),
        5 if pg < 4 => Action::Recovery(recovery::Change::Restore(recovery::Restore {
            incarnation: Incarnation {
                number: map.epoch.incarnation() + 1,
                restored_at: Nanos(1),
            },
            state_at: Nanos(1),
            version: Version(5_000_000),
            metaserver: (ServerId(101), "127.0.0.1:7410".to_owned()),
            secret: [3; 32],
            salt: 0,
        })),
        6 => Action::RaiseFeatureLevel(4),
        7 => Action::SetDisks(vec![(DiskId(disk), DiskState::Out)]),
        8 | 9 => Action::SetDisks(vec![(DiskId(disk), DiskState::In)]),
        10..=12 => moved(disk, rng.random()),
        13..=15 => target(topology, pg, disk),
        16..=19 => Action::Complete(Vec::from_iter(row.chain().map(|disk| Complete {
            disk,
            pool: POOL,
            pg: PgId(pg),
            epoch: row.epoch,
        }))),
        _ => place(map.epoch, &[pg, pg + 1, pg + 2], disk),
    }
}

/// Updates another shard's copy, and returns the bytes that this took.
fn copy(first: &World, other: &mut World) -> usize {
    let stamp = copies::stamp(&*other.kv).unwrap();
    let update = Update::since(&*first.kv, stamp).unwrap();
    let pages = update.map_or(Vec::new(), |update| update.pages().to_vec());
    let len = encode(&pages).len();
    for page in pages {
        let shard = ShardId(1);
        let change = copies::Change::Page { shard, page };
        other.act(Action::Copies(change)).unwrap();
    }
    len
}

#[test]
fn any_sequence_of_differences_gives_the_map_of_the_leader() {
    for seed in 0..6 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut first = cluster(3 + seed as u32 % 2);
        let mut other = World::over(Box::new(Memory::new()), None);
        copy(&first, &mut other);
        let [mut loaded, mut whole, mut all_rows, mut outline]: [ClusterMap; 4] =
            Default::default();
        let (mut partial, mut chunks) = (PartialRows::default(), BTreeSet::new());
        let mut map = first.map();
        for _ in 0..120 {
            // A refusal must leave no trace either.
            let _outcome = first.act(random_command(rng, &map));
            map = first.map();
            let follow = |cached: &mut ClusterMap, scope| {
                let diff = answer(&*first.kv, &map, &MapQuery::new(cached.epoch, scope));
                cached.apply_pages(vec![diff.unwrap()]).unwrap();
            };
            match rng.random_range(0..6) {
                0 => {
                    loaded = reload(&*first.kv, &loaded).unwrap();
                    assert!(loaded == map, "seed {seed}");
                }
                1 => {
                    follow(&mut whole, Scope::Whole);
                    assert!(whole == map, "seed {seed}");
                }
                2 => {
                    follow(&mut all_rows, Scope::Rows);
                    let mut expected = map.clone();
                    let pools = expected.topology.pools.values_mut();
                    pools.for_each(|pool| *pool = without_targets(pool));
                    assert!(all_rows == expected, "seed {seed}");
                }
                3 => {
                    copy(&first, &mut other);
                    assert!(other.map() == map, "seed {seed}");
                }
                _ => {
                    let asked = if rng.random_ratio(1, 4) { &other } else { &first };
                    let map = asked.map();
                    chunks.insert((POOL, ChunkId(rng.random_range(0..64))));
                    let query = MapQuery::new(outline.epoch, partial.scope("", &chunks));
                    let diff = answer(&*asked.kv, &map, &query).unwrap();
                    partial.apply(&mut outline, chunks.clone(), diff).unwrap();
                    for chunk in (0..64).map(ChunkId) {
                        let Some(found) = partial.locate(&outline, POOL, chunk) else {
                            assert!(!chunks.contains(&(POOL, chunk)), "seed {seed}");
                            continue;
                        };
                        assert_eq!(Ok(found), map.locate(POOL, chunk), "seed {seed}");
                        for disk in found.1.sources() {
                            assert_eq!(outline.disk(disk), map.disk(disk), "seed {seed}");
                        }
                    }
                }
            }
        }
    }
}

#[test]
fn a_registration_costs_dataservers_and_shards_only_what_it_changes() {
    let mut first = cluster(4);
    let mut other = World::over(Box::new(Memory::new()), None);
    assert!(copy(&first, &mut other) > 4_000);
    let query = MapQuery::new(first.map().epoch, Scope::Whole);
    first.act(moved(1, 9)).unwrap();
    assert!(copy(&first, &mut other) < 400);
    for world in [first, other] {
        let diff = answer(&*world.kv, &world.map(), &query).unwrap();
        assert!(encode(&diff).len() < 200);
    }
}

#[test]
fn a_record_of_a_later_epoch_is_not_taken_for_the_one_that_it_replaced() {
    let world = cluster(4);
    let mut txn = Txn::new(&*world.kv);
    txn.load_level().unwrap();
    for (epoch, is_known) in [(100, true), (100 + EPOCHS, false)] {
        record(&mut txn, Epoch(epoch), Changes::default());
        let found = between(txn.state(), Epoch(99), Epoch(100)).unwrap();
        assert_eq!(found.is_some(), is_known);
    }
}

#[test]
fn plans_survive_unrelated_changes_from_level_4_on() {
    for level in [3, 4] {
        let mut world = cluster(level);
        let epoch = world.map().epoch;
        world.act(place(epoch, &[0], 5)).unwrap();
        assert_eq!(world.act(place(epoch, &[0, 1], 6)).is_ok(), level == 4);
        let map = world.map();
        let last = |pg: usize| map.rows[&POOL][pg].chain().last().unwrap().0;
        assert_eq!((last(0), last(1) == 6), (5, level == 4));
        assert_eq!(refusal(world.act(place(epoch, &[0], 6))), Code::OldMap);

        world.act(moved(1, 9)).unwrap();
        assert_eq!(refusal(world.act(place(epoch, &[2], 6))), Code::OldMap);
        assert_eq!(refusal(world.act(target(epoch, 0, 999))), Code::OldMap);
        assert_eq!(world.act(target(epoch, 0, 5)).is_ok(), level == 4);
        assert_eq!(refusal(world.act(target(epoch, 1, 5))), Code::OldMap);
    }
}

/// 500 hosts of 12 disks, with a replicated and a 6+3 pool that have the most groups and a target for each.
fn large_map() -> ClusterMap {
    let mut map = cluster(4).map();
    let (disk, server) = map.disk(DiskId(1)).unwrap();
    let (mut disk, mut server) = (disk.clone(), server.clone());
    let topology = &mut map.topology;
    for id in 1..=6_000_u32 {
        (disk.server, disk.open_number) = (ServerId(id.div_ceil(12)), OpenNumber(!0));
        disk.path = format!("/var/lib/quarry/disks/{:02}", id % 12);
        server.host = format!("storage-{}.example.com", disk.server);
        server.address = format!("{}:7420", server.host);
        topology.disks.insert(DiskId(id), disk.clone());
        topology.servers.insert(disk.server, server.clone());
    }
    topology.pools.insert(ERASURE, erasure_pool("6+3").pool());
    let mut row = map.rows[&POOL][0].clone();
    row.members[0].as_mut().unwrap().disk = DiskId(6_000);
    for (id, pool) in &mut topology.pools {
        pool.pg_count = pg_count_max(pool);
        row.members = vec![row.members[0]; pool.redundancy.members()];
        let targets = (0..pool.pg_count).map(|pg| (pg, row.chain().collect()));
        pool.exceptions = targets.collect();
        map.rows
            .insert(*id, vec![row.clone(); pool.pg_count as usize]);
    }
    map
}

#[test]
fn a_large_map_is_sent_once_and_only_to_those_who_need_it() {
    let before = large_map();
    assert!(encode(&before.topology).len() < TOPOLOGY_LEN_MAX / 4 * 3);
    let ask = |count: usize| {
        let chunks = (0..count as u64).map(|id| (POOL, ChunkId(id))).collect();
        let query = MapQuery::new(Epoch::ZERO, PartialRows::default().scope("", &chunks));
        before.diff(&query, &|_| Ok(None))
    };
    assert!(encode(&ask(1).unwrap()).len() < 1_000);
    assert_eq!(ask(CHUNKS_MAX + 1).unwrap_err().code, Code::Malformed);

    // A disk, a dataserver and a target are removed after the first page.
    let mut after = before.clone();
    after.epoch = before.epoch.next();
    after.topology.changed_at = after.epoch;
    after.topology.disks.remove(&DiskId(7));
    after.topology.servers.remove(&ServerId(7));
    let pool = after.topology.pools.get_mut(&POOL).unwrap();
    pool.exceptions.remove(&7);
    let changes = Changes::between(&before.topology, &after.topology);
    assert!(encode(&TopologyDiff::new(&after.topology, &changes)).len() < 200);
    let journal = |since| Ok((since == before.epoch).then(|| changes.clone()));
    let (mut pages, mut next) = (Vec::new(), Some(MapQuery::new(Epoch::ZERO, Scope::Whole)));
    while let Some(query) = next {
        let leader = if pages.is_empty() { &before } else { &after };
        let page = leader.diff(&query, &journal).unwrap();
        assert_eq!(page.update.topology.is_some(), pages.is_empty());
        next = query.after(&page).unwrap();
        pages.push(page);
    }
    let mut cached = ClusterMap::default();
    cached.apply_pages(pages).unwrap();
    assert_eq!(cached.epoch, before.epoch);
    assert!(cached.topology == after.topology && cached.rows == after.rows);
}

#[test]
fn registrations_share_an_epoch_and_are_refused_one_by_one() {
    let (mut together, mut in_turn) = (cluster(4), cluster(4));
    let twice = registration(7, vec![new_disk("/same"); 2]);
    let (mut all, mut expected) = (Vec::new(), Vec::new());
    for action in [moved(6, 1), twice, moved(8, 2), moved(6, 3)] {
        expected.push(in_turn.act(action.clone()));
        if let Action::Register {
            server,
            registration,
            secret,
        } = action
        {
            all.push((server, registration, secret));
        }
    }
    let changed_at = together.map().epoch.next();
    let Ok(Reply::RegisteredAll(outcomes)) = together.act(Action::RegisterAll(all)) else {
        panic!("the command was refused");
    };
    let outcomes = outcomes.into_iter().map(|ids| ids.map(Reply::Registered));
    assert_eq!(Vec::from_iter(outcomes), expected);
    let mut topology = in_turn.map().topology;
    topology.changed_at = changed_at;
    assert!(together.map().topology == topology);
}
