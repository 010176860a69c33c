//! One run: sets up a cluster, lets clients work under faults, waits until it is at rest, and checks everything.

use crate::disks::{PG_COUNT, POOL};
use crate::history::{self, Event, Outcome};
use crate::model::Call;
use crate::network::Node;
use crate::transport::connect;
use crate::trees::{read_tree, totals, usage};
use crate::workload::{Recorder, Worker};
use crate::world::{World, lock};
use quarry_client::Client;
use quarry_common::ids::{ClusterId, InodeId, KeyNumber, ServerId, ShardId};
use quarry_common::map::{FailureDomain, Pool, Redundancy};
use quarry_common::token::Key;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{PLACEMENT_SPREAD, PLACEMENT_XATTR, XattrMode};
use quarry_metaserver::kv::KvRead;
use quarry_metaserver::state::command::{Action, Bootstrap};
use quarry_metaserver::state::{commit, fsck, prepared, shards};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const CLIENTS: usize = 4;
const CALLS_PER_CLIENT: u32 = 22;

/// The directories that are made before the faults begin.
const FIRST_DIRECTORIES: u32 = 7;

/// The deadline of most clients' requests. Only the first client has one that faults often exceed.
pub const DEADLINE: Duration = Duration::from_secs(60);
const SHORT_DEADLINE: Duration = Duration::from_secs(3);

/// The time for undelete periods to end, for orphans to be purged and for their shadows to be dropped.
const PURGED_WITHIN: Duration = Duration::from_secs(25);

/// Without faults, the cluster must come to rest within this time.
const AT_REST_WITHIN: Duration = Duration::from_secs(120);

/// Returns how often things have happened, and under `digest` a digest of all logs.
///
/// # Panics
/// If a promise was broken.
pub async fn simulate(seed: u64) -> BTreeMap<&'static str, u64> {
    let world = Arc::new(World::new(seed));
    let recorder = Arc::new(Mutex::new(Recorder::default()));
    start_cluster(&world).await;
    let mut workers = Vec::new();
    for number in 0..CLIENTS {
        let deadline = if number == 0 {
            SHORT_DEADLINE
        } else {
            DEADLINE
        };
        workers.push(Worker {
            world: Arc::clone(&world),
            client: connect(&world, number, deadline).await,
            recorder: Arc::clone(&recorder),
            snapshots: Vec::new(),
        });
    }
    Box::pin(populate(&workers[1])).await;

    world.set_faults(true);
    let faults = tokio::spawn(inject_faults(Arc::clone(&world)));
    let mut running = Vec::new();
    for mut worker in workers {
        running.push(tokio::spawn(async move {
            worker.run(CALLS_PER_CLIENT).await;
            worker.client.close().await.ok();
        }));
    }
    for worker in running {
        worker.await.unwrap();
    }
    faults.abort();
    world.set_faults(false);

    tokio::time::sleep(PURGED_WITHIN).await;
    come_to_rest(&world).await;
    let client = connect(&world, CLIENTS, DEADLINE).await;
    Box::pin(read_everything(&world, &client, &recorder)).await;
    if let Err(explanation) = history::check(&lock(&recorder).events, &lock(&world.tags)) {
        panic!("the history is not linearizable: {explanation}");
    }
    let mut counts = lock(&world.counts).clone();
    counts.insert("digest", lock(&world.digest).finish());
    counts
}

/// Sets up the shards and the disks, and waits until every shard has a leader.
pub async fn start_cluster(world: &Arc<World>) {
    let pool = Pool {
        name: "data".to_owned(),
        redundancy: Redundancy::Replicated {
            replicas: 3,
            min_members: 2,
        },
        failure_domain: FailureDomain::Host,
        pg_count: PG_COUNT,
        chunk_len_max: 64 << 20,
        in_use: false,
        exceptions: BTreeMap::new(),
    };
    let bootstrap = Bootstrap {
        cluster: ClusterId([7; 16]),
        metaservers: vec![(ServerId(1), "127.0.0.1:7410".to_owned())],
        pool: (POOL, pool),
        capability_key: Key {
            number: KeyNumber(1),
            secret: [9; 32],
        },
        users: Vec::new(),
        undelete: if world.chance(60) { 5 } else { 0 },
    };
    let first = ShardId::FIRST;
    world.set_up(first, Action::BootstrapAt(bootstrap, FeatureLevel::LATEST));
    world.set_up_disks();
    for shard in world.shards().skip(1) {
        let on = vec![ServerId(1)];
        world.set_up(first, Action::Shards(shards::Change::Add { shard, on }));
        world.set_up(first, Action::Shards(shards::Change::Activate(shard)));
    }
    for shard in world.shards() {
        tokio::spawn(Arc::clone(world).run_log(shard));
        world.replace_leader(shard, true, Duration::ZERO);
    }
    while world.groups.iter().any(|group| group.leader().is_none()) {
        world.pause(10..20).await;
    }
}

/// Makes the tree empty, like the model, and then spreads some directories over the shards.
async fn populate(worker: &Worker) {
    let (client, root) = (&worker.client, InodeId::ROOT);
    Box::pin(client.rmdir_in(root, b"home")).await.unwrap();
    if worker.world.chance(50) {
        let set = client.set_xattr_inode(root, PLACEMENT_XATTR, PLACEMENT_SPREAD, XattrMode::Set);
        Box::pin(set).await.unwrap();
    }
    for _ in 0..FIRST_DIRECTORIES {
        Box::pin(worker.mkdir()).await;
    }
}

async fn inject_faults(world: Arc<World>) {
    loop {
        world.pause(300..5_000).await;
        let shard = world.any_shard();
        match world.number(0..6) {
            0 => world.replace_leader(shard, true, world.millis(200..1_500)),
            1 => world.replace_leader(shard, false, world.millis(0..500)),
            // The group has lost its quorum.
            2 => world.replace_leader(shard, true, world.millis(2_000..6_000)),
            3 => world.isolate(Node::Shard(shard), world.millis(200..5_000)),
            4 => {
                let other = Node::Shard(world.any_shard());
                world.cut(Node::Shard(shard), other, world.millis(200..5_000));
            }
            _ => {
                let client = Node::Client(world.number(0..CLIENTS as u64) as usize);
                world.isolate(client, world.millis(500..11_000));
            }
        }
    }
}

/// Waits until every transaction is finished and forgotten and all garbage is gone, and then compares the shards.
async fn come_to_rest(world: &World) {
    let deadline = world.now() + AT_REST_WITHIN;
    loop {
        let mut unfinished = Vec::new();
        for (shard, group) in world.shards().zip(&world.groups) {
            let known = commit::unforgotten(&group.kv).unwrap().into_iter();
            let prepared = prepared::all(&group.kv).unwrap();
            unfinished.extend(
                known
                    .map(|(id, _)| id)
                    .chain(prepared)
                    .map(|id| (shard, id)),
            );
        }
        let are_disks_settled = world.are_disks_settled();
        if unfinished.is_empty() && are_disks_settled {
            break;
        }
        assert!(
            world.now() < deadline,
            "unfinished transactions: {unfinished:?}, disks settled: {are_disks_settled}"
        );
        world.pause(500..600).await;
    }
    world.check_referenced_chunks();
    let states = world.groups.iter().map(|group| &group.kv as &dyn KvRead);
    let problems = fsck::check_shards(&states.collect::<Vec<_>>()).unwrap();
    assert!(problems.is_empty(), "the shards disagree: {problems:#?}");
}

/// Ends the history with a read of the live tree and of all snapshots, and checks their usage.
async fn read_everything(world: &World, client: &Client, recorder: &Mutex<Recorder>) {
    let start = lock(recorder).tick();
    let live = Box::pin(read_tree(world, client, InodeId::ROOT)).await;
    let ((tree, dirs), mut numbers) = (live.unwrap(), BTreeSet::new());
    for (path, dir) in dirs {
        let counted = Box::pin(usage(client, dir)).await.unwrap();
        assert_eq!(counted, totals(&tree, &path), "the usage of '{path}/'");
        for snapshot in Box::pin(client.snapshots_of(dir)).await.unwrap() {
            let number: u16 = String::from_utf8_lossy(&snapshot.name).parse().unwrap();
            let past = client.in_snapshot(&snapshot, b"/");
            let (shown, _) = Box::pin(read_tree(world, &past, dir)).await.unwrap();
            let counted = (snapshot.bytes, snapshot.files, snapshot.directories);
            assert_eq!(
                counted,
                totals(&shown, ""),
                "the usage of snapshot {number}"
            );
            lock(recorder).note_snapshot(number, shown);
            numbers.insert(number);
        }
    }
    let mut recorder = lock(recorder);
    let end = recorder.tick();
    recorder.events.push(Event {
        start,
        end,
        call: Call::Everything(tree, numbers),
        outcome: Outcome::Done,
    });
}
