//! Restores three shards from different moments of one history, also from the middle of transactions.

use super::oracle::generate;
use super::{Cluster, ROOT, cluster, put};
use crate::testing::consistency::each;
use crate::testing::trees::{Source, Tree, seeds, walk};
use crate::testing::{publish, refusal, root, user};
use quarry_common::Code;
use quarry_common::checksum::Crc;
use quarry_common::ids::{
    ChunkId, ChunkOffset, FileOffset, InodeId, PoolId, ServerId, ShardId, Version,
};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::fsck::{Reconciliation, RepairKind};
use quarry_common::wire::meta::quota::{LimitChange, QuotaChange};
use quarry_common::wire::meta::recovery::Incarnation;
use quarry_common::wire::meta::{Op, Read, ReadReply, RenameMode, SnapshotChange, View};
use quarry_metaserver_state::cluster::{copies, recovery};
use quarry_metaserver_state::engine::level;
use quarry_metaserver_state::format::data_records::TopologyRecord;
use quarry_metaserver_state::format::keys::{self, MapKey, SystemKey};
use quarry_metaserver_state::format::records::{
    ChunkRecord, ExtentRecord, ExtentSource, InodeRecord, NumberRecord, Record, Storage,
};
use quarry_metaserver_state::fsck::{reconcile, reconciliation};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::shards::prepared;
use quarry_metaserver_store::{Batch, Family, Kv, KvRead, Memory, read_all};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::time::Duration;

/// The states of all shards at one instant.
type Moment = Vec<Box<dyn KvRead>>;

/// Longer than any undelete period of these tests.
const EXPIRY: Duration = Duration::from_secs(200_000);

struct Reader<'a>(&'a Cluster);

impl Source for Reader<'_> {
    fn answer(&self, read: Read) -> ReadReply {
        let shard = read.main_inode().unwrap().shard();
        self.0.shared().worlds[shard.0 as usize].answer(read)
    }
}

fn records(state: &dyn KvRead, family: Family) -> Vec<(Vec<u8>, Vec<u8>)> {
    read_all(state, family, &[], |key, value| {
        Ok((key.to_vec(), value.to_vec()))
    })
    .unwrap()
}

/// Restores shard N of `original` from `moments[N]`, with the steps of `quarry metaserver restore`.
fn restore(original: &Cluster, moments: [&Moment; 3]) -> (Cluster, Reconciliation) {
    let version = Version(original.shared().worlds[0].time_us + 1_000_000);
    let cluster = Cluster::new(3);
    let mut shared = cluster.shared();
    for (shard, world) in shared.worlds.iter_mut().enumerate() {
        let mut batch = Batch::new();
        for &family in Family::ALL {
            each(&*moments[shard][shard], family, |key, value| {
                batch.put(family, key.to_vec(), value.to_vec());
            });
        }
        world.kv = Box::new(Memory::new());
        world.kv.write(&batch).unwrap();
        world.time_us = version.0;
        world.restart();
    }
    let states: Vec<&dyn Kv> = shared.worlds.iter().map(|world| &*world.kv).collect();
    let restored_at = version.time();
    reconcile(&states, restored_at).unwrap();
    for (shard, world) in shared.worlds.iter_mut().enumerate() {
        let begin = match shard {
            0 => Action::Recovery(recovery::Change::Restore(recovery::Restore {
                incarnation: Incarnation {
                    number: 1,
                    restored_at,
                },
                state_at: restored_at,
                version,
                metaserver: (ServerId(1), "restored:7410".into()),
                secret: [1; 32],
                salt: 0,
            })),
            _ => Action::Copies(copies::Change::Restore {
                incarnation: 1,
                version,
                salt: 0,
            }),
        };
        world.act(begin).unwrap();
        world.session = world.open_session();
    }
    let report = reconciliation(&*shared.worlds[0].kv).unwrap().unwrap();
    drop(shared);
    cluster.check();
    (cluster, report)
}

pub(super) fn raise_level(cluster: &Cluster, level: u32) {
    for world in &mut cluster.shared().worlds {
        world.act(Action::RaiseFeatureLevel(level)).unwrap();
    }
}

/// The snapshots that any shard records.
fn snapshots(states: &Moment) -> BTreeSet<(InodeId, Version)> {
    let all = states
        .iter()
        .flat_map(|state| records(&**state, Family::Snapshots));
    all.map(|(key, _)| keys::parse_snapshot(&key).unwrap())
        .collect()
}

fn delete_snapshot((dir, at): (InodeId, Version)) -> Op {
    let change = SnapshotChange::Delete;
    Op::ChangeSnapshot { dir, at, change }
}

fn inodes(state: &dyn KvRead) -> BTreeMap<InodeId, InodeRecord> {
    let mut inodes = BTreeMap::new();
    each(state, Family::Inodes, |key, value| {
        inodes.insert(
            keys::parse_inode(key).unwrap(),
            InodeRecord::from_bytes(value).unwrap(),
        );
    });
    inodes
}

/// The inodes of a shard that are below the root, according to that shard alone.
fn named(state: &dyn KvRead) -> Vec<InodeId> {
    let inodes = inodes(state);
    let is_named = |inode: &InodeId| {
        let mut top = *inode;
        while inodes[&top].parent != top {
            top = inodes[&top].parent;
        }
        top == ROOT && !inodes[inode].is_shadow()
    };
    inodes.keys().copied().filter(is_named).collect()
}

/// Lets all removed names expire, and runs one round of maintenance.
pub(super) fn maintain(cluster: &Cluster) {
    cluster.pass(EXPIRY);
    for shard in 0..3 {
        let dropping = Box::pin(cluster.leader(ShardId(shard)).drop_shadows());
        cluster.block_on(dropping).unwrap();
        let world = &mut cluster.shared().worlds[shard as usize];
        let orphans = read_all(&*world.kv, Family::System, &keys::orphans(), |key, _| {
            Ok(keys::parse_orphan(key)?.1)
        });
        world.purge(orphans.unwrap(), 10_000);
    }
}

fn random_op(cluster: &Cluster, rng: &mut StdRng) -> Op {
    let states = cluster.views();
    let mut dirs: Vec<InodeId> = states.iter().flat_map(|state| named(&**state)).collect();
    dirs.retain(|dir| cluster.record(*dir).is_directory());
    let dir = *dirs.choose(rng).unwrap();
    let InodeRecord { parent, name, .. } = cluster.record(dir);
    let taken = Vec::from_iter(snapshots(&states));
    match (rng.random_range(0..24), taken.choose(rng)) {
        (0, Some(snapshot)) => delete_snapshot(*snapshot),
        (1, _) => Op::TakeSnapshot {
            dir,
            name: vec![rng.random_range(b'a'..=b'z')],
        },
        (2, _) => {
            let bytes = LimitChange::Set(rng.random_range(1 << 30..1 << 40));
            let change = QuotaChange {
                bytes,
                files: LimitChange::Keep,
            };
            Op::SetQuota { dir, change }
        }
        (9, _) => Op::RemoveTree {
            parent,
            name,
            snapshots: true,
        },
        (3..6, _) => Op::Rmdir { parent, name },
        (6..9, _) => rename((parent, &name), (*dirs.choose(rng).unwrap(), &name)),
        _ => generate(rng.random(), &states),
    }
}

pub(super) fn rename((from, from_name): (InodeId, &[u8]), (to, to_name): (InodeId, &[u8])) -> Op {
    Op::Rename {
        from,
        from_name: from_name.to_vec(),
        to,
        to_name: to_name.to_vec(),
        mode: RenameMode::Replace,
    }
}

/// Runs an operation, and returns the states after each round of its messages.
fn trace(cluster: &Cluster, op: Op) -> Vec<Moment> {
    let mut moments = Vec::new();
    let mut sending = Box::pin(cluster.send(cluster.request(&root(), op)));
    let answer = cluster.block_on(poll_fn(|context| {
        let polled = sending.as_mut().poll(context);
        moments.push(cluster.views());
        polled
    }));
    // Random operations are often invalid, but none may meet a disagreement between shards.
    if let Err(error) = answer {
        let is_stuck = matches!(error.code, Code::Bug | Code::Overloaded | Code::Unreachable);
        assert!(!is_stuck, "{error}");
    }
    moments
}

/// Deletes everything, and asserts that no record of it remains.
pub(super) fn empty(cluster: &Cluster) {
    for snapshot in snapshots(&cluster.views()) {
        cluster.op(&root(), delete_snapshot(snapshot)).unwrap();
    }
    let tree = walk(&Reader(cluster), View::Live, ROOT);
    for (path, seen) in tree.iter().skip(1).rev() {
        let slash = path.iter().rposition(|byte| *byte == b'/').unwrap();
        let (parent, name) = (tree[&path[..slash]].attr.inode, path[slash + 1..].to_vec());
        let op = if cluster.record(seen.attr.inode).is_directory() {
            Op::Rmdir { parent, name }
        } else {
            Op::Unlink { parent, name }
        };
        cluster.op(&root(), op).unwrap();
    }
    // A shard keeps the root and its two hidden directories.
    let is_empty = |state: &dyn KvRead| {
        let families = [Family::Extents, Family::History, Family::Removed];
        records(state, Family::Inodes).len() <= 3
            && families
                .iter()
                .all(|family| records(state, *family).is_empty())
    };
    let is_purged = (0..200).any(|_| {
        maintain(cluster);
        cluster.views().iter().all(|state| is_empty(&**state))
    });
    cluster.check();
    assert!(is_purged, "some records are never purged");
}

/// A random history, with the tree that each of its snapshots showed.
struct History {
    cluster: Cluster,
    moments: Vec<Moment>,
    trees: BTreeMap<(InodeId, Version), Tree>,
}

impl History {
    fn new(rng: &mut StdRng) -> History {
        let cluster = Cluster::new(3);
        raise_level(&cluster, *[2, 3, 4, 4].choose(rng).unwrap());
        let seconds = [0, 100_000, 100_000].choose(rng).copied();
        cluster
            .op(&root(), Op::SetUndelete { dir: ROOT, seconds })
            .unwrap();
        let (mut moments, mut trees) = (Vec::new(), BTreeMap::new());
        for _ in 0..150 {
            cluster.pass(Duration::from_millis(100));
            moments.extend(trace(&cluster, random_op(&cluster, rng)));
            for (dir, at) in snapshots(&cluster.views()) {
                let tree = || walk(&Reader(&cluster), View::Snapshot { dir, at }, dir);
                trees.entry((dir, at)).or_insert_with(tree);
            }
            match rng.random_range(0..40) {
                0 => cluster.settle(),
                1 => maintain(&cluster),
                _ => {}
            }
        }
        History {
            cluster,
            moments,
            trees,
        }
    }

    fn check_restore(&self, picks: [usize; 3], rng: &mut StdRng) -> Reconciliation {
        let moments = picks.map(|pick| &self.moments[pick]);
        let (cluster, report) = restore(&self.cluster, moments);
        let is_one_moment = picks == [picks[0]; 3];
        assert!(!is_one_moment || report.repairs == 0, "{report:?}");
        let tree = walk(&Reader(&cluster), View::Live, ROOT);
        let reachable = BTreeSet::from_iter(tree.values().map(|seen| seen.attr.inode));
        for (shard, after) in cluster.views().iter().enumerate() {
            let (before, after) = (&*moments[shard][shard], &**after);
            // A prepared transaction may be committed, and remove files.
            if prepared::all(before).unwrap().is_empty() {
                for inode in named(before) {
                    assert!(reachable.contains(&inode), "{inode} has lost its name");
                }
                let both = |family| (records(before, family), records(after, family));
                let (extents, removed) = (both(Family::Extents), both(Family::Removed));
                assert_eq!(extents.0, extents.1);
                assert_eq!(removed.0.len(), removed.1.len());
                if is_one_moment {
                    let (before, after) = (inodes(before), inodes(after));
                    for inode in before.keys().chain(after.keys()) {
                        assert_eq!(
                            before.get(inode),
                            after.get(inode),
                            "{inode} changed in healthy shard {shard}, and its original is {:?}",
                            cluster.record(*inode)
                        );
                    }
                }
            }
        }
        for repair in &report.listed {
            if matches!(
                repair.kind,
                RepairKind::Moved | RepairKind::Orphaned | RepairKind::Relinked
            ) {
                let path = repair.now_at.as_ref().unwrap_or(&repair.path);
                assert!(tree.contains_key(path), "{repair:?}");
            }
        }

        for _ in 0..15 {
            trace(&cluster, random_op(&cluster, rng));
        }
        cluster.settle();
        cluster.check();
        for (dir, at) in snapshots(&cluster.views()) {
            let shown = walk(&Reader(&cluster), View::Snapshot { dir, at }, dir);
            assert_eq!(&shown, self.trees.get(&(dir, at)).unwrap_or(&shown));
        }
        empty(&cluster);
        report
    }
}

#[test]
fn shards_from_any_moments_become_one_usable_namespace() {
    let mut kinds = BTreeMap::new();
    for seed in 0..seeds(30) {
        let rng = &mut StdRng::seed_from_u64(seed);
        let history = History::new(rng);
        let count = history.moments.len();
        for lag_max in [0, 3, 30, 100, count, count] {
            let newest = rng.random_range(count / 2..count);
            let mut picks = [newest; 3];
            for _ in 0..rng.random_range(1..4) {
                picks[rng.random_range(0..3)] = newest - rng.random_range(0..=lag_max.min(newest));
            }
            println!("seed {seed}, moments {picks:?}");
            for repair in history.check_restore(picks, rng).listed {
                *kinds.entry(repair.kind).or_insert(0) += 1;
            }
        }
    }
    println!("{kinds:?}");
    assert!(kinds.len() >= 6, "too few kinds of repair were needed");
}

fn listed(report: &Reconciliation) -> Vec<String> {
    let lines = report
        .listed
        .iter()
        .map(|repair| format!("{:?} {}", repair.kind, repair.path.escape_ascii()));
    lines.collect()
}

#[test]
fn a_prepared_part_is_committed_if_another_shard_has_committed() {
    let (cluster, one, two) = cluster();
    let file = put(&cluster, one, "f");
    let moments = trace(&cluster, rename((one, b"f"), (two, b"g")));
    let is_prepared = |moment: &&Moment| !prepared::all(&*moment[1]).unwrap().is_empty();
    let (voted, last) = (moments.iter().find(is_prepared).unwrap(), cluster.views());
    let (restored, report) = restore(&cluster, [&last, voted, &last]);
    assert_eq!((restored.lookup(two, "g"), report.repairs), (Some(file), 0));
}

#[test]
fn a_cycle_of_directories_is_broken() {
    let (cluster, one, two) = cluster();
    let mv = |from, name: &[u8], to| {
        cluster
            .op(&root(), rename((from, name), (to, name)))
            .unwrap()
    };
    mv(ROOT, b"one", two);
    let early = cluster.views();
    mv(two, b"one", ROOT);
    mv(ROOT, b"two", one);
    let late = cluster.views();
    let (restored, report) = restore(&cluster, [&late, &early, &late]);
    assert_eq!(
        listed(&report),
        ["Orphaned /two/one", "Relinked /lost+found/ONE-one/two"]
            .map(|line| line.replace("ONE", &one.to_string()))
    );
    empty(&restored);
}

#[test]
fn a_cycle_of_removed_directories_is_broken() {
    let (cluster, one, two) = cluster();
    let run = |op| cluster.op(&root(), op).unwrap();
    let rmdir = |parent, name: &str| {
        run(Op::Rmdir {
            parent,
            name: name.into(),
        })
    };
    let undelete = |inode, to| {
        let key = cluster.record(inode).name;
        let (dir, name, at) = keys::parse_removed(&key).unwrap();
        run(Op::Undelete {
            dir,
            name: name.into(),
            at,
            to,
            to_name: name.into(),
        })
    };
    run(Op::SetUndelete {
        dir: ROOT,
        seconds: Some(1_000),
    });
    run(rename((ROOT, b"one"), (two, b"one")));
    rmdir(two, "one");
    let early = cluster.views();
    undelete(one, ROOT);
    run(rename((ROOT, b"two"), (one, b"two")));
    rmdir(one, "two");
    let late = cluster.views();
    let (restored, report) = restore(&cluster, [&late, &early, &late]);
    assert_eq!(
        listed(&report),
        [
            "Deleted /one",
            "DeletedOrphan /two/one",
            "DeletedOrphan /one/two"
        ]
    );
    empty(&restored);
}

#[test]
fn orphans_go_to_a_directory_that_users_cannot_enter() {
    let (cluster, one, _) = cluster();
    let open = cluster.mkdir(ROOT, "lost+found", 0);
    let file = put(&cluster, one, "f");
    let early = cluster.views();
    let new = cluster.mkdir(one, "new", 0);
    cluster
        .op(&root(), rename((one, b"f"), (new, &[b'x'; 255])))
        .unwrap();
    let late = cluster.views();
    let (restored, report) = restore(&cluster, [&early, &late, &late]);
    assert_eq!((report.lost, &*listed(&report)[0]), (1, "Lost /one/new"));
    assert_eq!(restored.record(open).entries, 0);
    let dir = restored.lookup(ROOT, "lost+found.1").unwrap();
    assert_eq!(restored.lookup(dir, &file.to_string()), Some(file));
    assert!(
        new < dir && dir < restored.mkdir(ROOT, "later", 0),
        "an id is reused"
    );
    let list = Read::List {
        view: View::Live,
        dir,
        after: None,
        limit: 1,
        with_attrs: false,
    };
    let answer = restored.shared().worlds[0].read(&user(7, &[0]), list);
    assert_eq!(refusal(answer), Code::AccessDenied);
}

#[test]
fn only_snapshots_that_lack_a_part_are_deleted() {
    let (cluster, one, _) = cluster();
    let dir = cluster.mkdir(one, "d", 1);
    let take = |name: &str| {
        cluster
            .op(
                &root(),
                Op::TakeSnapshot {
                    dir,
                    name: name.into(),
                },
            )
            .unwrap()
    };
    take("before-the-shadow");
    cluster.mkdir(dir, "remote", 2);
    take("whole");
    let early = cluster.views();
    take("partial");
    let late = cluster.views();
    let (restored, report) = restore(&cluster, [&late, &late, &early]);
    assert_eq!(
        listed(&report),
        ["SnapshotDeleted /one/d/.snapshot/partial"]
    );
    assert_eq!(snapshots(&restored.views()), snapshots(&early));
    let (restored, _) = restore(&cluster, [&late, &early, &late]);
    assert_eq!(snapshots(&restored.views()), snapshots(&early));
}

#[test]
fn shard_0_gets_the_feature_level_of_newer_shards() {
    let (cluster, ..) = cluster();
    let early = cluster.views();
    raise_level(&cluster, 3);
    let late = cluster.views();
    let (restored, _) = restore(&cluster, [&early, &late, &late]);
    assert_eq!(level::load(&*restored.views()[0]).unwrap().0, 3);
}

#[test]
fn shares_from_different_moments_do_not_exceed_a_quota() {
    let (cluster, one, two) = cluster();
    raise_level(&cluster, 3);
    let change = QuotaChange {
        bytes: LimitChange::Set(5),
        files: LimitChange::Keep,
    };
    cluster
        .op(&root(), Op::SetQuota { dir: ROOT, change })
        .unwrap();
    put(&cluster, one, "f");
    cluster
        .op(
            &root(),
            Op::Unlink {
                parent: one,
                name: "f".into(),
            },
        )
        .unwrap();
    let early = cluster.views();
    put(&cluster, two, "f");
    let late = cluster.views();
    let (restored, _) = restore(&cluster, [&late, &early, &late]);
    assert_eq!(
        refusal(restored.op(&root(), publish(one, b"f", b"1"))),
        Code::QuotaExceeded
    );
}

#[test]
fn files_in_a_pool_that_shard_0_lacks_are_never_passed_over() {
    let (cluster, one, _) = cluster();
    let (file, pool, chunk) = (put(&cluster, one, "f"), PoolId(9), ChunkId(1));
    let write = |family, key: Vec<u8>, value: Vec<u8>| {
        let mut batch = Batch::new();
        batch.put(family, key, value);
        cluster.shared().worlds[1].kv.write(&batch).unwrap();
    };
    let key = keys::map(MapKey::Topology);
    let stored = cluster.views()[1].get(Family::Map, &key).unwrap().unwrap();
    let mut topology = TopologyRecord::from_bytes(&stored).unwrap();
    let first = topology.0.pools.values().next().cloned().unwrap();
    topology.0.pools.insert(pool, first);
    write(Family::Map, key, topology.to_bytes());
    let source = ExtentSource::Chunk {
        pool,
        chunk,
        offset: ChunkOffset(0),
    };
    let extent = ExtentRecord {
        len: 5,
        source,
        modified_at: Version(1),
    };
    write(
        Family::Extents,
        keys::extent(file, FileOffset(0)),
        extent.to_bytes(),
    );
    let record = ChunkRecord {
        references: 1,
        len: 5,
        crc: Crc(0),
        referenced: 5,
        storage: Storage::Replicas,
    };
    write(Family::Chunks, keys::chunk(pool, chunk), record.to_bytes());
    let (_, report) = restore(&cluster, [&cluster.views(); 3]);
    assert_eq!(listed(&report), ["Lost /one/f"]);

    // With a newer map in shard 1, the pool was created rather than deleted.
    write(
        Family::System,
        keys::system(SystemKey::Epoch),
        NumberRecord(1_000).to_bytes(),
    );
    let shared = cluster.shared();
    let states: Vec<&dyn Kv> = shared.worlds.iter().map(|world| &*world.kv).collect();
    assert_eq!(refusal(reconcile(&states, Nanos(0))), Code::Configuration);
}
