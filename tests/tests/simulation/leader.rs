//! A shard's leader for one term. It runs the server's code for transactions, recovery, reads and copies.

use crate::network::Node;
use crate::world::{World, lock};
use bytes::Bytes;
use quarry_common::ids::{SessionId, ShardId, Version};
use quarry_common::{Code, Error, Result};
use quarry_metaserver::commit::{Driver, FaultPoint};
use quarry_metaserver::intershard::{self, BoxFuture, CALL_TIMEOUT, Host};
use quarry_metaserver::kv::{Family, Kv, KvRead, read_all};
use quarry_metaserver::plane::{self, Copier};
use quarry_metaserver::state::command::{Action, Reply};
use quarry_metaserver::state::{copies, keys, purge, session, undelete};
use quarry_metaserver::transaction::{self, Planner};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::{AbortHandle, JoinHandle};

/// The session lease. Some partitions last longer.
pub const LEASE: Duration = Duration::from_secs(6);

/// The delay at [`World::delayed`]. It ends before a participant starts a recovery.
const FAULT_POINT_DELAY: Duration = Duration::from_secs(1);

pub struct Leader {
    pub world: Arc<World>,
    pub copier: Copier,
    driver: Driver,
    planner: Planner,
    shard: ShardId,
    term: u64,
    /// When each session was last renewed at this leader, or first seen by it.
    renewed: Mutex<BTreeMap<SessionId, Duration>>,
    tasks: Mutex<Vec<AbortHandle>>,
}

/// A step of background work.
type Job = for<'a> fn(&'a Leader) -> BoxFuture<'a, Result<()>>;

impl Leader {
    pub fn new(world: Arc<World>, shard: ShardId, term: u64) -> Arc<Leader> {
        Arc::new(Leader {
            driver: Driver::new(world.protocol),
            planner: Planner::default(),
            copier: Copier::default(),
            world,
            shard,
            term,
            renewed: Mutex::default(),
            tasks: Mutex::default(),
        })
    }

    /// Waits until the shard has the copy that it needs to serve, or the term has ended.
    pub async fn prepare(&self) {
        while self.shard != ShardId::FIRST
            && !copies::has_copy(&*self.view()).unwrap()
            && self.check_term().is_ok()
        {
            self.copier.catch_up(self).await.ok();
        }
    }

    /// Starts the background work.
    pub fn start(self: &Arc<Self>) {
        let leader = Arc::clone(self);
        self.spawn(async move { leader.driver.run(&*leader).await });
        self.repeat(1_000..3_000, |leader| {
            Box::pin(async move { leader.transactions().drop_shadows().await.map(drop) })
        });
        self.repeat(500..1_000, |leader| Box::pin(leader.end_expired()));
        self.repeat(500..1_000, |leader| Box::pin(leader.purge()));
        self.repeat(500..1_500, |leader| Box::pin(leader.collect_garbage()));
        if self.shard == ShardId::FIRST {
            self.repeat(200..600, |leader| Box::pin(leader.change_map()));
            self.repeat(100..600, |leader| Box::pin(leader.backfill()));
        } else {
            self.repeat(500..2_000, |leader| {
                Box::pin(leader.copier.catch_up(leader))
            });
        }
    }

    /// The server's path for operations that may span shards.
    pub fn transactions(&self) -> transaction::Leader<'_> {
        transaction::Leader {
            host: self,
            driver: &self.driver,
            planner: &self.planner,
        }
    }

    fn repeat(self: &Arc<Self>, millis: Range<u64>, job: Job) {
        let leader = Arc::clone(self);
        self.spawn(async move {
            loop {
                leader.world.pause(millis.clone()).await;
                if let Err(error) = job(&leader).await {
                    let is_bug = matches!(error.code, Code::Bug | Code::Malformed);
                    assert!(!is_bug, "shard {}: {error}", leader.shard);
                }
            }
        });
    }

    /// Runs a task that ends when this leader crashes.
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let (task, mut tasks) = (tokio::spawn(task), lock(&self.tasks));
        tasks.retain(|task| !task.is_finished());
        tasks.push(task.abort_handle());
        task
    }

    pub fn crash(&self) {
        for task in lock(&self.tasks).drain(..) {
            task.abort();
        }
    }

    fn check_term(&self) -> Result<()> {
        self.world.group(self.shard).check_term(self.term)
    }

    pub fn renew(&self, session: SessionId) {
        lock(&self.renewed).insert(session, self.world.now());
    }

    async fn end_expired(&self) -> Result<()> {
        let sessions = session::all(&*self.view())?;
        for (session, _) in sessions {
            let now = self.world.now();
            let renewed = *lock(&self.renewed).entry(session).or_insert(now);
            if now > renewed + LEASE {
                let end = Action::EndSession {
                    session,
                    lost: true,
                };
                // A session cannot end while a prepared transaction uses it.
                if self.propose(Version::default(), end).await.is_ok() {
                    self.world.count("expired-sessions");
                }
            }
        }
        Ok(())
    }

    /// Purges the inodes that have been orphans for one lease period, and ends undelete periods.
    async fn purge(&self) -> Result<()> {
        let view = self.view();
        let now = crate::determinism::START + self.world.now();
        let until = Version((now - LEASE).as_micros() as u64);
        let parse = |key: &[u8], _: &[u8]| keys::parse_orphan(key);
        let orphans = read_all(&*view, Family::System, &keys::orphans(), parse)?.into_iter();
        let orphans: Vec<_> = orphans.filter(|(since, _)| *since < until).collect();
        if orphans.is_empty() && undelete::first(&*view)?.is_none() && !purge::waits(&*view)? {
            return Ok(());
        }
        drop(view);
        let purge = Action::Purge {
            orphans: orphans.into_iter().map(|(_, inode)| inode).collect(),
            records_max: 1_000,
            room: 0,
        };
        self.propose(Version::default(), purge).await.map(drop)
    }

    /// Sends a request to another shard once.
    async fn send_once(
        world: Arc<World>,
        from: ShardId,
        to: ShardId,
        request: Bytes,
    ) -> Result<Bytes> {
        let handle =
            |leader: Arc<Leader>| async move { intershard::handle(&*leader, &request).await };
        world.deliver(Node::Shard(from), to, handle).await
    }

    /// Fails this leader at a step of a commit.
    fn fail(&self) {
        let world = &self.world;
        world.count("faults-in-commits");
        match world.number(0..3) {
            0 => world.isolate(Node::Shard(self.shard), world.millis(1_000..8_000)),
            kind => world.replace_leader(self.shard, kind == 1, world.millis(200..5_000)),
        }
    }
}

impl Host for Leader {
    fn shard(&self) -> ShardId {
        self.shard
    }

    fn propose(&self, seen: Version, action: Action) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(
            self.world
                .group(self.shard)
                .propose(self.term, seen, action),
        )
    }

    fn read(&self) -> BoxFuture<'_, Result<Box<dyn KvRead>>> {
        Box::pin(async move {
            self.world.pause(0..2).await;
            self.check_term()?;
            Ok(self.view())
        })
    }

    fn view(&self) -> Box<dyn KvRead> {
        self.world.group(self.shard).kv.view()
    }

    fn send(&self, to: ShardId, request: Bytes) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            let (world, from) = (&self.world, self.shard);
            if world.fault(4) {
                let delay = world.millis(0..6_000);
                let duplicate = Leader::send_once(Arc::clone(world), from, to, request.clone());
                tokio::spawn(async move {
                    tokio::time::sleep(delay).await;
                    duplicate.await
                });
            }
            let deadline = world.now() + CALL_TIMEOUT;
            while world.now() < deadline {
                match Leader::send_once(Arc::clone(world), from, to, request.clone()).await {
                    Err(error) if matches!(error.code, Code::NotLeader | Code::Disconnected) => {
                        world.pause(100..400).await;
                    }
                    reply => return reply,
                }
            }
            let text = format!("shard {to} has no leader that answers");
            Err(Error::new(Code::Unreachable, text))
        })
    }

    fn now(&self) -> Duration {
        self.world.now()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn random(&self) -> u64 {
        self.world.number(0..u64::MAX)
    }

    fn answer_plane(&self, request: plane::Request) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            match request {
                plane::Request::Fetch { shard, from, index } => {
                    plane::reply(self.copier.send_page(self, shard, from, index).await)
                }
                plane::Request::UsePool(pool) => {
                    let action = Action::Copies(copies::Change::UsePool(pool));
                    plane::reply(self.propose(Version::default(), action).await.map(drop))
                }
                plane::Request::GroupChunks(query) => {
                    plane::reply(plane::list_own_chunks(self, &self.copier, query).await)
                }
                other => panic!("the simulation does not send {other:?}"),
            }
        })
    }

    fn reach(&self, point: FaultPoint) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            match point {
                FaultPoint::PreCommit(_) => self.world.count("pre-commits"),
                FaultPoint::Answer => self.world.count("commits"),
                FaultPoint::Prepare(_) | FaultPoint::Commit(_) => {}
            }
            let delayed = lock(&self.world.delayed).take_if(|at| *at == point);
            if delayed.is_some() {
                tokio::time::sleep(FAULT_POINT_DELAY).await;
            }
            if self.world.fault(1) && self.check_term().is_ok() {
                // The messages to the other participants get ahead of this one.
                self.world.pause(0..8).await;
                self.fail();
                self.world.pause(1..3).await;
            }
        })
    }
}
