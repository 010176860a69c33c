//! Three clients with metadata caches work on the same few files, in two directories that may be in different shards.

mod coherence;
mod counters;
mod dentries;
mod locks;
mod member;
mod scripts;
mod sessions;

use self::coherence::{Coherence, Item};
use self::counters::Counters;
use self::dentries::Tree;
use self::locks::Locks;
use self::member::Member;
use self::sessions::Sessions;
use crate::world::{World, lock, within};
use quarry_common::ids::{InodeId, ShardId};
use quarry_simulator::Crash;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;

pub const COVERAGE: &[(&str, u64)] = &[
    ("cached-stats", 300),
    ("cached-lookups", 50),
    ("cached-negative-lookups", 100),
    ("cached-listings", 20),
    ("kept-dentries", 100),
    ("restores", 5),
    ("reads-after-open", 100),
    ("additions", 40),
    ("shared-appends", 20),
    ("locks", 50),
    ("writes-under-a-file-lock", 20),
    ("crashed-clients", 3),
    ("expired-sessions", 10),
    ("reads-of-unlinked-files", 5),
];

const DIRS: [&str; 2] = ["/left", "/right"];

/// Without faults, all calls end within this time.
const END_WITHIN: Duration = Duration::from_secs(180);

/// The files, and what the oracles know about them.
struct Shared {
    world: Arc<World>,
    dirs: [InodeId; 2],
    coherence: Coherence,
    counters: Counters,
    tree: Tree,
    locks: Locks,
    sessions: Sessions,
    /// The clients that never crash.
    members: Mutex<Vec<Member>>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Shared {
    fn lease(&self) -> Duration {
        Duration::from_secs(self.world.cluster.shape.session_lease_seconds)
    }

    fn members(&self) -> Vec<Member> {
        lock(&self.members).clone()
    }

    fn any_member(&self) -> Member {
        self.world.pick(&self.members()).unwrap()
    }

    fn any_side(&self) -> usize {
        self.world.number(0..2) as usize
    }

    /// Waits for the clients' tasks, and for those that they start.
    async fn join(&self) {
        loop {
            let Some(task) = lock(&self.tasks).pop() else {
                return;
            };
            within(END_WITHIN, "a call of a client", task)
                .await
                .unwrap();
        }
    }
}

pub struct Workload(Arc<Shared>);

impl Workload {
    pub async fn prepare(world: &Arc<World>) -> Workload {
        let (admin, shards) = (world.cluster.admin(), world.cluster.shape.shards);
        let (first, mut dirs) = (world.number(0..shards.into()) as u32, [InodeId::ROOT; 2]);
        for (side, path) in DIRS.map(str::as_bytes).into_iter().enumerate() {
            let shard = ShardId((first + side as u32) % shards);
            dirs[side] = admin
                .mkdir_in_shard(path, 0o755, shard)
                .await
                .unwrap()
                .inode;
            admin.set_undelete(path, Some(0)).await.unwrap();
        }
        let shared = Arc::new(Shared {
            world: Arc::clone(world),
            dirs,
            coherence: Box::pin(Coherence::create(admin, dirs)).await,
            counters: Box::pin(Counters::create(admin, dirs)).await,
            tree: Box::pin(Tree::create(world)).await,
            locks: Locks::default(),
            sessions: Sessions::default(),
            members: Mutex::default(),
            tasks: Mutex::default(),
        });
        for number in 1..=3 {
            let member = Member::connect(&shared, &format!("client-{number}")).await;
            member.start(Member::subscribe);
            lock(&shared.members).push(member);
        }
        shared.join().await;
        Workload(shared)
    }

    pub async fn run(&mut self) {
        let (shared, world) = (&self.0, &self.0.world);
        let bursts = async {
            while world.has_faults() {
                world.think(4_000..12_000).await;
                self.contend();
                self.change_cached_item().await;
            }
        };
        let names = async {
            while world.has_faults() {
                world.think(4_000..12_000).await;
                shared.change_dentries().await;
            }
        };
        let crash = async {
            world.pause(0..40_000).await;
            let crash = world.pick(&[Crash::Kill, Crash::PowerCut]).unwrap();
            shared.crash_a_holder(crash).await;
        };
        let watch = async {
            while world.has_faults() {
                world.pause(2_000..6_000).await;
                shared
                    .live_sessions(shared.dirs[shared.any_side()].shard())
                    .await;
            }
        };
        tokio::join!(bursts, Box::pin(names), Box::pin(crash), Box::pin(watch));
        shared.join().await;
    }

    /// Starts the same kind of work on two clients.
    fn contend(&self) {
        let (shared, world) = (&self.0, &self.0.world);
        let (kind, side, mut members) = (world.number(0..9), shared.any_side(), shared.members());
        members.remove(world.number(0..3) as usize);
        for member in members {
            match kind {
                0 | 1 => member.start(Member::add),
                2 | 3 => member.start(Member::append),
                4 | 5 => member.start(Member::increment_under_file_lock),
                6 | 7 => member.start(|member| member.work_under_lock(side)),
                _ => member.start(|member| member.keep_unlinked_file(side)),
            }
        }
    }

    /// Lets all clients cache an item, and changes it at about the time of the next fault.
    async fn change_cached_item(&self) {
        let (shared, world, members) = (&self.0, &self.0.world, self.0.members());
        let side = shared.any_side();
        let item = world
            .pick(&[Item::Owner(side), Item::Contents(side), Item::Name])
            .unwrap();
        for member in &members {
            member.start(|member| member.read(item));
        }
        world.pause(0..10).await;
        // Always the same client, since this replaces a longer fault of it.
        if world.chance(50) {
            members[2].disturb(world.millis(500..3_000));
        }
        for _ in 0..world.number(1..3) {
            world.pause(0..30).await;
            shared.any_member().start(|member| member.change(item));
            world.pause(0..3).await;
            shared.any_member().start(|member| member.read(item));
        }
        if let Item::Name = item {
            world.pause(0..100).await;
            shared.any_member().start(Member::follow_rename);
        }
    }

    pub async fn check(self) {
        let shared = &self.0;
        Box::pin(shared.check_crashed_sessions_end()).await;
        for item in Item::ALL {
            shared.any_member().start(|member| member.read(item));
        }
        // These end only if no lock is left behind.
        for side in 0..2 {
            shared
                .any_member()
                .start(|member| member.work_under_lock(side));
        }
        shared.any_member().start(Member::increment_under_file_lock);
        shared.join().await;
        Box::pin(shared.counters.check(shared.world.cluster.admin())).await;
    }
}
