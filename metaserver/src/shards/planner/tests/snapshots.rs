//! A model of snapshots over three shards whose clocks differ, with the real planner and commit protocols.
//!
//! Several requests run at once, and each command reaches its log after a random delay. Changes therefore fall between
//! the votes and the commits of snapshots. A snapshot must show the tree as it was just before its first commit.

use crate::commit::Driver;
use crate::intershard::{BoxFuture, Host, join_all};
use crate::shards::{link, reads};
use crate::testing::consistency::faults_of_shards;
use crate::testing::trees::{Source, Tree, assert_differences_are_named, seeds, walk};
use crate::testing::{World, no_capability, publish, root};
use crate::transaction::{Leader, Mutation, Planner};
use bytes::Bytes;
use quarry_common::ids::{InodeId, RequestNumber, ServerId, ShardId, Version};
use quarry_common::task::poll_once;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{
    FileKind, Op, OpReply, Read, ReadReply, RenameMode, SetAttr, SnapshotChange, Touched, View,
    XattrMode,
};
use quarry_common::{Code, Result};
use quarry_metaserver_state::engine::sharding::{locks, shard_table};
use quarry_metaserver_state::engine::txn::Txn;
use quarry_metaserver_state::format::keys::{self, SystemKey};
use quarry_metaserver_state::format::reply::{Answer, Reply};
use quarry_metaserver_state::format::step;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::namespace::hidden_directories;
use quarry_metaserver_state::protocol::{Outcome, Protocol, Step};
use quarry_metaserver_state::sessions::session;
use quarry_metaserver_state::shards::{commit, prepared};
use quarry_metaserver_store::{Family, Kv, KvRead, Memory};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::future::{poll_fn, ready};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

const SHARDS: [ShardId; 3] = [ShardId(0), ShardId(1), ShardId(2)];
const TICK_US: u64 = 2_000;

/// Far more than any request or recovery needs.
const TICKS_MAX: usize = 100_000;

/// The shards' states and clocks.
struct States {
    worlds: Vec<World>,
    now: Duration,
    random: StdRng,
    /// The tree that each existing snapshot must show.
    copies: BTreeMap<(InodeId, Version), Tree>,
    /// The snapshots that were taken by transactions.
    spanning: usize,
    /// The commands that met a lock.
    held_back: usize,
}

impl Source for States {
    fn answer(&self, read: Read) -> ReadReply {
        let shard = read.main_inode().unwrap().shard();
        self.worlds[shard.0 as usize].answer(read)
    }
}

impl States {
    fn new(seed: u64) -> States {
        let mut random = StdRng::seed_from_u64(seed);
        // Less than a tick, less than the lead that times follow, and more than that.
        let skew_max = [1_000, 8_000_000, 40_000_000][seed as usize % 3];
        let worlds = SHARDS.map(|shard| {
            let mut world = match shard {
                ShardId::FIRST => World::in_memory(),
                _ => World::over(Box::new(Memory::new()), None),
            };
            join_cluster(&mut world, shard);
            world.time_us = 100_000_000 + random.random_range(0..skew_max);
            world
        });
        States {
            worlds: worlds.into(),
            now: Duration::ZERO,
            random,
            copies: BTreeMap::new(),
            spanning: 0,
            held_back: 0,
        }
    }

    fn apply(&mut self, shard: ShardId, action: Action) -> Answer {
        let at = shard.0 as usize;
        if let Action::Commit(commit::Command::Step(id, step)) = &action
            && let Step::Decide(Outcome::Commit(version)) = *step
            && let Some(record) = prepared::find(&*self.worlds[at].kv, *id).unwrap()
            && let (true, [step::Step::Shadowed { dir, .. }]) =
                (record.locks_shard, &record.part.steps[..])
            && !self.copies.contains_key(&(*dir, version))
        {
            self.copy(*dir, version);
            self.spanning += 1;
        }
        let answer = self.worlds[at].act(action);
        match &answer {
            Ok(Reply::Op(OpReply::Snapshot(taken)))
                if !self.copies.contains_key(&(taken.dir, taken.at)) =>
            {
                self.copy(taken.dir, taken.at);
            }
            Ok(Reply::Locked) => self.held_back += 1,
            _ => {}
        }
        answer
    }

    fn copy(&mut self, dir: InodeId, at: Version) {
        let tree = walk(&*self, View::Live, dir);
        self.copies.insert((dir, at), tree);
    }

    fn tick(&mut self) {
        self.now += Duration::from_micros(TICK_US);
        for world in &mut self.worlds {
            world.time_us += TICK_US;
        }
    }

    fn keys(&self, shard: ShardId, family: Family) -> Vec<Vec<u8>> {
        let kv = &*self.worlds[shard.0 as usize].kv;
        quarry_metaserver_store::read_all(kv, family, &[], |key, _| Ok(key.to_vec())).unwrap()
    }

    /// The snapshots that the owners of their directories have.
    fn snapshots(&self) -> BTreeSet<(InodeId, Version)> {
        let mut all = BTreeSet::new();
        for shard in SHARDS {
            let found = self.keys(shard, Family::Snapshots).into_iter();
            let found = found.map(|key| keys::parse_snapshot(&key).unwrap());
            all.extend(found.filter(|(dir, _)| dir.shard() == shard));
        }
        all
    }

    fn purge(&mut self, records_max: u32) {
        for shard in SHARDS {
            let found = self.keys(shard, Family::System).into_iter();
            let orphans = found.filter_map(|key| keys::parse_orphan(&key).ok());
            let purge = Action::Purge {
                orphans: orphans.map(|(_, inode)| inode).collect(),
                records_max,
                room: 0,
            };
            self.apply(shard, purge).unwrap();
        }
    }

    fn some_op(&mut self, tree: &Tree) -> Op {
        let random = &mut self.random;
        let all: Vec<_> = tree.values().map(|seen| &seen.attr).collect();
        let dirs = all.iter().filter(|attr| attr.kind == FileKind::Directory);
        let dirs: Vec<InodeId> = dirs.map(|attr| attr.inode).collect();
        let (parent, inode) = (
            *dirs.choose(random).unwrap(),
            all.choose(random).unwrap().inode,
        );
        let name = vec![random.random_range(b'a'..=b'd')];
        let paths: Vec<&Vec<u8>> = tree.keys().skip(1).collect();
        let (from, from_name) = match paths.choose(random) {
            Some(path) => {
                let slash = path.iter().rposition(|byte| *byte == b'/').unwrap();
                let (above, last) = path.split_at(slash);
                (tree[above].attr.inode, last[1..].to_vec())
            }
            None => (parent, name.clone()),
        };
        let snapshots: Vec<_> = self.copies.keys().copied().collect();
        match (random.random_range(0..20), snapshots.choose(random)) {
            (0..4, _) => Op::MkdirInShard {
                parent,
                name,
                mode: 0o755.into(),
                shard: *SHARDS.choose(random).unwrap(),
            },
            (4..7, _) => publish(parent, &name, &random.random::<[u8; 3]>()),
            (7..11, _) => Op::Rename {
                from,
                from_name,
                to: parent,
                to_name: name,
                mode: if random.random_ratio(1, 4) {
                    RenameMode::Exchange
                } else {
                    RenameMode::Replace
                },
            },
            (11, _) => Op::Unlink {
                parent: from,
                name: from_name,
            },
            (12, _) => Op::Rmdir {
                parent: from,
                name: from_name,
            },
            (13, _) => Op::Link {
                inode,
                parent,
                name,
            },
            (14, _) => Op::SetXattr {
                inode,
                name: b"user.x".to_vec(),
                value: name,
                mode: XattrMode::Set,
            },
            (15, _) => {
                let set = SetAttr {
                    size: Some(random.random_range(0..5)),
                    ..SetAttr::default()
                };
                Op::SetAttr { inode, set }
            }
            (16, Some(&(dir, at))) => delete_snapshot(dir, at),
            (17, _) => {
                let dir = InodeId::ROOT;
                Op::TakeSnapshot { dir, name }
            }
            _ => Op::TakeSnapshot { dir: parent, name },
        }
    }
}

fn delete_snapshot(dir: InodeId, at: Version) -> Op {
    let change = SnapshotChange::Delete;
    Op::ChangeSnapshot { dir, at, change }
}

/// Gives a state what it needs to be one of the shards, and a session.
fn join_cluster(world: &mut World, shard: ShardId) {
    let mut txn = Txn::new(&*world.kv);
    txn.set_number(SystemKey::FeatureLevel, FeatureLevel::V2.0.into());
    txn.load_level().unwrap();
    if shard != ShardId::FIRST {
        hidden_directories::begin_shard(&mut txn, shard).unwrap();
    }
    for shard in SHARDS.into_iter().skip(1) {
        let on = vec![ServerId(1)];
        shard_table::apply(&mut txn, shard_table::Change::Add { shard, on }).unwrap();
        shard_table::apply(&mut txn, shard_table::Change::Activate(shard)).unwrap();
    }
    let opened = session::open(&mut txn, "ann".to_owned(), [5; 32]).unwrap();
    let batch = txn.into_batch().unwrap();
    Kv::write(&*world.kv, &batch).unwrap();
    world.session = opened;
    world.restart();
}

#[derive(Clone)]
struct Node {
    states: Arc<Mutex<States>>,
    shard: ShardId,
}

impl Node {
    fn states(&self) -> MutexGuard<'_, States> {
        self.states.lock().unwrap()
    }
}

impl Host for Node {
    fn shard(&self) -> ShardId {
        self.shard
    }

    fn propose(&self, _seen: Version, action: Action) -> BoxFuture<'_, Result<Reply>> {
        let delay = self.sleep(Duration::from_micros(self.random() % 4 * TICK_US));
        Box::pin(async move {
            delay.await;
            self.states().apply(self.shard, action)
        })
    }

    fn read(&self) -> BoxFuture<'_, Result<Box<dyn KvRead>>> {
        Box::pin(ready(Ok(self.view())))
    }

    fn view(&self) -> Box<dyn KvRead> {
        self.states().worlds[self.shard.0 as usize].kv.view()
    }

    fn send(&self, shard: ShardId, request: Bytes) -> BoxFuture<'_, Result<Bytes>> {
        let states = Arc::clone(&self.states);
        let peer = Node { states, shard };
        Box::pin(async move { link::handle(&peer, &request).await })
    }

    fn now(&self) -> Duration {
        self.states().now
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        let until = self.now() + duration;
        Box::pin(poll_fn(move |_| {
            if self.now() >= until { Poll::Ready(()) } else { Poll::Pending }
        }))
    }

    fn random(&self) -> u64 {
        self.states().random.random()
    }
}

/// The leaders, and their recovery tasks.
struct Cluster<'a> {
    nodes: &'a [Node; 3],
    leaders: [Leader<'a>; 3],
    recoveries: Vec<BoxFuture<'a, ()>>,
    requests: u64,
}

impl<'a> Cluster<'a> {
    fn states(&self) -> MutexGuard<'a, States> {
        self.nodes[0].states()
    }

    /// Polls a future until it has completed and no transaction is prepared.
    fn run<F: Future>(&mut self, future: F) -> F::Output {
        let (mut future, mut output) = (pin!(future), None);
        for _ in 0..TICKS_MAX {
            if output.is_none()
                && let Poll::Ready(ready) = poll_once(future.as_mut())
            {
                output = Some(ready);
            }
            let is_idle = |node: &Node| !locks::any(&*node.view()).unwrap();
            if let Some(output) = output.take_if(|_| self.nodes.iter().all(is_idle)) {
                return output;
            }
            for recovery in &mut self.recoveries {
                assert!(poll_once(pin!(recovery)).is_pending());
            }
            self.states().tick();
        }
        panic!("the shards do not come to rest");
    }

    /// Sends the operations at the same time. Each may be refused.
    fn race(&mut self, ops: &[Op]) {
        let mut requests = Vec::new();
        for op in ops {
            self.requests += 1;
            let at = op.main_inode().unwrap().shard().0 as usize;
            let (leader, number) = (self.leaders[at], self.requests);
            let session = self.states().worlds[at].session;
            requests.push(async move {
                let mutation = Mutation {
                    seen: Version(0),
                    session,
                    number: RequestNumber(number),
                    answered_below: RequestNumber(number.saturating_sub(10)),
                    caller: &root(),
                    op,
                };
                leader.coordinate(&mutation).await
            });
        }
        for (op, result) in ops.iter().zip(self.run(join_all(requests))) {
            let error = result.err();
            let is_bug = error.as_ref().is_some_and(|error| error.code == Code::Bug);
            assert!(!is_bug, "{op:?}: {error:?}");
        }
        let mut states = self.states();
        let existing = states.snapshots();
        states
            .copies
            .retain(|snapshot, _| existing.contains(snapshot));
        assert_eq!(states.copies.len(), existing.len());
    }

    fn clean_up(&mut self, records_max: u32) {
        for leader in self.leaders {
            self.run(leader.drop_shadows()).unwrap();
        }
        self.states().purge(records_max);
    }

    fn touched(&mut self, dir: InodeId, older: Version) -> BTreeSet<Touched> {
        let (nodes, caller) = (self.nodes, root());
        let node = &nodes[dir.shard().0 as usize];
        let (mut all, mut after) = (BTreeSet::new(), None);
        loop {
            let read = Read::Touched {
                dir,
                older,
                newer: None,
                after,
            };
            let reply = self.run(reads::read(node, &caller, &read, &no_capability));
            let Ok(ReadReply::Touched { touched, next }) = reply else {
                panic!("{reply:?}");
            };
            all.extend(touched);
            if next.is_none() {
                return all;
            }
            after = next;
        }
    }

    fn check(&mut self) {
        let views = self.nodes.each_ref().map(|node| node.view());
        let views: Vec<&dyn KvRead> = views.iter().map(|view| &**view).collect();
        assert_eq!(faults_of_shards(&views), Vec::<String>::new());
        let copies = self.states().copies.clone();
        for ((dir, at), copy) in copies {
            let shown = walk(&*self.states(), View::Snapshot { dir, at }, dir);
            assert_eq!(shown, copy, "{dir} at {at}");
            let present = walk(&*self.states(), View::Live, dir);
            assert_differences_are_named(&copy, &present, &self.touched(dir, at));
        }
    }

    fn run_history(&mut self) {
        for round in 0..40 {
            let ops = {
                let mut states = self.states();
                let tree = walk(&*states, View::Live, InodeId::ROOT);
                states.worlds[round % 3].restart();
                [(); 4].map(|()| states.some_op(&tree))
            };
            self.race(&ops);
            if round % 4 == 3 {
                self.clean_up(5);
                self.check();
            }
        }
        let snapshots = self.states().snapshots();
        for (dir, at) in snapshots {
            self.race(&[delete_snapshot(dir, at)]);
            self.clean_up(5);
            self.check();
        }
        let waits = |node: &Node| {
            quarry_metaserver_state::contents::history_release::waits(&*node.view()).unwrap()
        };
        while self.nodes.iter().any(waits) {
            self.clean_up(100);
        }
        let states = self.states();
        for family in [
            Family::Snapshots,
            Family::History,
            Family::Covers,
            Family::Dead,
        ] {
            let left = SHARDS.map(|shard| states.keys(shard, family).len());
            assert_eq!(left, [0; 3], "{family:?}");
        }
    }
}

#[test]
fn a_snapshot_shows_one_instant_of_all_shards_whatever_their_clocks_say() {
    let (count, mut spanning, mut held_back) = (seeds(12), 0, 0);
    for seed in 0..count {
        println!("seed {seed}");
        let states = Arc::new(Mutex::new(States::new(seed)));
        let nodes = SHARDS.map(|shard| Node {
            states: Arc::clone(&states),
            shard,
        });
        let protocol = [Protocol::ThreePhase, Protocol::TwoPhase][seed as usize % 2];
        let drivers = SHARDS.map(|_| Driver::new(protocol));
        let planners = SHARDS.map(|_| Planner::default());
        let leaders = [0, 1, 2].map(|at| Leader {
            host: &nodes[at],
            driver: &drivers[at],
            planner: &planners[at],
        });
        let mut recoveries: Vec<BoxFuture<'_, ()>> = Vec::new();
        for leader in leaders {
            recoveries.push(Box::pin(leader.driver.run(leader.host)));
        }
        let mut cluster = Cluster {
            nodes: &nodes,
            leaders,
            recoveries,
            requests: 0,
        };
        cluster.run_history();
        let states = cluster.states();
        spanning += states.spanning as u64;
        held_back += states.held_back as u64;
    }
    assert!(
        spanning > 2 * count && held_back > 2 * count,
        "{spanning} snapshots spanned shards and {held_back} commands met a lock: the histories test little"
    );
}
