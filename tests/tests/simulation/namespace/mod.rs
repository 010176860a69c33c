//! Clients change a small tree that spans the shards. The history of their calls must be linearizable.

mod elections;
mod faults;
mod generator;
mod history;
mod model;
mod races;
mod recorder;
mod records;
mod trees;
mod workload;

use crate::world::{World, eventually, lock};
use generator::Generator;
use history::Outcome;
use model::Call;
use quarry_client::Options;
use quarry_common::Result;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::{PLACEMENT_SPREAD, PLACEMENT_XATTR, Snapshot, XattrMode};
use recorder::Recorder;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::RwLock;
use tokio::task::JoinSet;
use trees::{Listing, check_files, read_snapshot, read_tree, totals, usage};
use workload::{Job, UNDELETE_MAX, Worker};

pub const COVERAGE: &[(&str, u64)] = &[
    ("calls-done", 600),
    ("calls-refused", 100),
    ("calls-unknown", 2),
    ("lists", 1),
    ("transactions", 20),
    ("snapshots", 20),
    ("undeletes", 3),
    ("faults-in-commits", 1),
    ("reads-at-deposed-leaders", 1),
];

/// The deadline of each client's requests, in seconds. Faults often exceed the first.
const DEADLINES: [u64; 4] = [3, 60, 60, 60];

/// The directories that are made before the faults begin.
const FIRST_DIRECTORIES: u32 = 7;

/// This many unknown outcomes are settled before further calls start, which bounds the search for an order.
const IN_DOUBT_MAX: usize = 4;

/// Longer than all faults of a run.
const SETTLED_WITHIN: Duration = Duration::from_secs(600);

#[derive(Clone)]
pub struct Workload {
    world: Arc<World>,
    workers: Vec<Worker>,
    recorder: Arc<Mutex<Recorder>>,
    generator: Arc<Mutex<Generator>>,
    gate: Arc<RwLock<()>>,
}

impl Workload {
    /// Makes the tree empty, like the model, and then spreads some directories over the shards.
    pub async fn prepare(world: &Arc<World>) -> Workload {
        faults::enable_fault_points();
        let (admin, root) = (world.cluster.admin(), InodeId::ROOT);
        Box::pin(admin.set_undelete(b"/", Some(0))).await.unwrap();
        Box::pin(admin.rmdir(b"/home/admin")).await.unwrap();
        Box::pin(admin.rmdir_in(root, b"home")).await.unwrap();
        if world.chance(70) {
            Box::pin(admin.set_undelete(b"/", Some(UNDELETE_MAX)))
                .await
                .unwrap();
        }
        if world.chance(50) {
            let set =
                admin.set_xattr_inode(root, PLACEMENT_XATTR, PLACEMENT_SPREAD, XattrMode::Set);
            Box::pin(set).await.unwrap();
        }
        let generator = Arc::new(Mutex::new(Generator::new(Arc::clone(world))));
        let (recorder, gate, mut workers) = (Arc::default(), Arc::default(), Vec::new());
        for (number, deadline) in DEADLINES.map(Duration::from_secs).into_iter().enumerate() {
            let options = Options {
                meta_deadline: deadline,
                data_deadline: deadline,
                access_times: false,
                ..Options::default()
            };
            let (machine, client) = Box::pin(
                world
                    .cluster
                    .add_client(&format!("client-{number}"), options),
            )
            .await;
            workers.push(Worker {
                world: Arc::clone(world),
                machine,
                client,
                recorder: Arc::clone(&recorder),
                generator: Arc::clone(&generator),
                gate: Arc::clone(&gate),
            });
        }
        for _ in 0..FIRST_DIRECTORIES {
            workers[1].run(Job::Mkdir).await;
        }
        Workload {
            world: Arc::clone(world),
            workers,
            recorder,
            generator,
            gate,
        }
    }

    pub async fn run(&mut self) {
        let mut clients = JoinSet::new();
        for worker in &self.workers {
            clients.spawn(self.clone().make_calls(worker.clone()));
        }
        Box::pin(self.inject_faults()).await;
        clients.join_all().await;
    }

    async fn make_calls(self, worker: Worker) {
        let world = &self.world;
        let must_settle = || lock(&self.recorder).in_doubt >= IN_DOUBT_MAX;
        while world.has_faults() {
            for _ in 0..world.number(0..5) {
                worker.run(Job::Random).await;
                if must_settle() {
                    let _exclusive = self.gate.write().await;
                    if must_settle() {
                        self.settle().await;
                    }
                }
            }
            if world.has_faults() {
                world.think(2_000..30_000).await;
            }
        }
    }

    async fn inject_faults(&self) {
        let (world, shape) = (&self.world, &self.world.cluster.shape);
        while world.has_faults() {
            let [shard, victim] = [(); 2].map(|()| lock(&self.generator).shard());
            let inode = lock(&self.generator).inode().unwrap_or(InodeId::ROOT);
            match world.number(0..10) {
                0..5 if shape.shards > 1 => faults::interrupt_commit(world, shard, victim).await,
                5 if shape.metaservers > 1 => {
                    faults::depose(inode, &self.workers[1], &self.workers[2]).await
                }
                6 => faults::lose_reply(&self.workers[3]).await,
                _ => {}
            }
            world.pause(1_000..8_000).await;
        }
    }

    /// Ends all sessions, so that no earlier call can take effect any more, and records the tree and its snapshots.
    /// No call may be in progress.
    async fn settle(&self) -> (Listing, BTreeMap<u16, Snapshot>) {
        tracing::info!("ending all sessions and reading the tree");
        for shard in (0..self.world.cluster.shape.shards).map(ShardId) {
            eventually(SETTLED_WITHIN, || faults::end_sessions(&self.world, shard)).await;
        }
        let start = lock(&self.recorder).tick();
        let (live, snapshots) = loop {
            match Box::pin(self.read_everything()).await {
                Ok(found) => break found,
                Err(error) => assert!(
                    Outcome::of_error(&error).is_none(),
                    "cannot read the tree: {error}"
                ),
            }
        };
        let call = Call::Everything(live.tree.clone(), snapshots.keys().copied().collect());
        lock(&self.recorder).add(start, call, Outcome::Done);
        let mut generator = lock(&self.generator);
        generator.entries.clear();
        for (dir, name, attr) in &live.entries {
            generator.handle_entry(*dir, *name, attr);
        }
        (live, snapshots)
    }

    async fn read_everything(&self) -> Result<(Listing, BTreeMap<u16, Snapshot>)> {
        let admin = self.world.cluster.admin();
        let (live, mut snapshots) = (read_tree(admin, InodeId::ROOT).await?, BTreeMap::new());
        for (_, dir) in &live.dirs {
            for snapshot in admin.snapshots_of(*dir).await? {
                let number = String::from_utf8_lossy(&snapshot.name).parse().unwrap();
                snapshots.insert(number, snapshot);
            }
        }
        Ok((live, snapshots))
    }

    pub async fn check(self) {
        for Worker {
            machine, client, ..
        } in &self.workers
        {
            let client = client.clone();
            machine
                .spawn(async move { client.close().await })
                .await
                .unwrap()
                .unwrap();
        }
        // The reads come after the purges and the garbage collection, which must not have harmed anything.
        tokio::time::sleep(Duration::from_secs(UNDELETE_MAX.into())).await;
        Box::pin(records::check(&self.world)).await;
        let ((live, snapshots), admin) = (self.settle().await, self.world.cluster.admin());
        Box::pin(check_files(admin, &live)).await.unwrap();
        for (path, dir) in &live.dirs {
            let counted = Box::pin(usage(admin, *dir)).await.unwrap();
            assert_eq!(counted, totals(&live.tree, path), "the usage of '{path}/'");
        }
        for (number, snapshot) in snapshots {
            let shown = Box::pin(read_snapshot(admin, &snapshot)).await.unwrap();
            let counted = (snapshot.bytes, snapshot.files, snapshot.directories);
            assert_eq!(
                counted,
                totals(&shown, ""),
                "the usage of snapshot {number}"
            );
            lock(&self.recorder).note_snapshot(number, shown);
        }
        tracing::info!("searching for an order of the calls");
        if let Err(explanation) =
            history::check(&lock(&self.recorder).events, &lock(&self.generator).tags)
        {
            panic!("the history is not linearizable: {explanation}");
        }
    }
}
