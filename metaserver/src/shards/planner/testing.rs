//! A test fixture: several shards in memory, with the real state machines, planners and commit drivers.
//!
//! Time is virtual. A message takes one tick, so operations that run together interleave.

use super::{Leader, Mutation, Planner};
use crate::shards::commit::{Driver, FaultPoint, Protocol};
use crate::shards::link::{self, BoxFuture, Host};
use crate::testing::consistency::faults_of_shards;
use crate::testing::{World, root};
use bytes::Bytes;
use quarry_common::ids::{InodeId, ServerId, ShardId, Version};
use quarry_common::wire::meta::{Attr, Caller, Op, OpReply};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::copies::{self, Stamp, Update};
use quarry_metaserver_state::engine::sharding::{locks, shard_table};
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::quota_demand::Demand;
use quarry_metaserver_state::format::records::{DentryRecord, InodeRecord};
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::shards::prepared::Part;
use quarry_metaserver_store::{Family, KvRead, Memory};
use std::future::{poll_fn, ready};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const TICK: Duration = Duration::from_millis(1);

/// Everything that a test may inspect or disturb.
#[derive(Default)]
pub(crate) struct Shared {
    /// By shard. Each has an open session.
    pub worlds: Vec<World>,
    /// The shard that no message reaches.
    pub down: Option<ShardId>,
    /// A command that a shard applies after the next plan and before its prepares.
    pub interlude: Option<(ShardId, Action)>,
    /// The shards that have passed a read barrier, in order.
    pub reads: Vec<ShardId>,
    /// The shards that have logged a command, in order.
    pub entries: Vec<ShardId>,
    now: Duration,
    random: u64,
}

#[derive(Clone)]
struct Node {
    shared: Arc<Mutex<Shared>>,
    shard: ShardId,
}

impl Node {
    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap()
    }
}

impl Host for Node {
    fn shard(&self) -> ShardId {
        self.shard
    }

    fn propose(&self, _seen: Version, action: Action) -> BoxFuture<'_, Result<Reply>> {
        let mut shared = self.shared();
        shared.entries.push(self.shard);
        Box::pin(ready(shared.worlds[self.shard.0 as usize].act(action)))
    }

    fn read(&self) -> BoxFuture<'_, Result<Box<dyn KvRead>>> {
        self.shared().reads.push(self.shard);
        Box::pin(ready(Ok(self.view())))
    }

    fn view(&self) -> Box<dyn KvRead> {
        self.shared().worlds[self.shard.0 as usize].kv.view()
    }

    fn send(&self, to: ShardId, request: Bytes) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            self.sleep(TICK).await;
            if to.0 as usize >= self.shared().worlds.len() {
                return Err(Error::new(Code::Stale, "there is no such shard"));
            }
            if self.shared().down == Some(to) {
                return Err(Error::new(Code::Unreachable, "the shard is down"));
            }
            let (shared, shard) = (self.shared.clone(), to);
            link::handle(&Node { shared, shard }, &request).await
        })
    }

    fn forecast(&self, to: ShardId, part: Part) -> BoxFuture<'_, Result<Vec<Demand>>> {
        Box::pin(async move {
            self.sleep(TICK).await;
            let view = self.shared().worlds[to.0 as usize].kv.view();
            super::forecast(&*view, &part)
        })
    }

    fn now(&self) -> Duration {
        self.shared().now
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        let until = self.now() + duration;
        Box::pin(poll_fn(move |_| {
            if self.now() >= until { Poll::Ready(()) } else { Poll::Pending }
        }))
    }

    fn random(&self) -> u64 {
        let mut shared = self.shared();
        shared.random += 1;
        xxhash_rust::xxh3::xxh3_64(&shared.random.to_le_bytes())
    }

    fn reach(&self, point: FaultPoint) -> BoxFuture<'_, ()> {
        let mut shared = self.shared();
        if matches!(point, FaultPoint::Prepare(_))
            && let Some((shard, action)) = shared.interlude.take()
        {
            let reply = shared.worlds[shard.0 as usize].act(action);
            assert!(matches!(reply, Ok(Reply::Op(_))), "{reply:?}");
        }
        Box::pin(ready(()))
    }
}

/// Shards at feature level 2, with undelete turned off.
pub(crate) struct Cluster {
    shared: Arc<Mutex<Shared>>,
    leaders: Vec<(Node, Driver, Planner)>,
}

impl Cluster {
    pub fn new(count: u32) -> Cluster {
        let mut first = World::in_memory();
        first.act(Action::RaiseFeatureLevel(2)).unwrap();
        for shard in (1..count).map(ShardId) {
            let on = vec![ServerId(1)];
            for change in [
                shard_table::Change::Add { shard, on },
                shard_table::Change::Activate(shard),
            ] {
                first.act(Action::Shards(change)).unwrap();
            }
        }
        let copy = Update::since(&*first.kv, Stamp::default())
            .unwrap()
            .unwrap();
        let mut worlds = vec![first];
        for shard in (1..count).map(ShardId) {
            let mut world = World::over(Box::new(Memory::new()), None);
            for page in copy.pages().iter().cloned() {
                let change = copies::Change::Page { shard, page };
                world.act(Action::Copies(change)).unwrap();
            }
            let (user, certificate) = ("ann".to_owned(), [5; 32]);
            match world.act(Action::OpenSession { user, certificate }) {
                Ok(Reply::Session(session)) => world.session = session,
                other => panic!("{other:?}"),
            }
            worlds.push(world);
        }
        let shared = Arc::new(Mutex::new(Shared {
            worlds,
            ..Shared::default()
        }));
        let leader = |shard| {
            let (shared, shard) = (shared.clone(), ShardId(shard));
            let driver = Driver::new(Protocol::ThreePhase);
            (Node { shared, shard }, driver, Planner::default())
        };
        let leaders = (0..count).map(leader).collect();
        Cluster { shared, leaders }
    }

    /// Must not be held across a call of another method.
    pub fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap()
    }

    pub fn leader(&self, shard: ShardId) -> Leader<'_> {
        let (host, driver, planner) = &self.leaders[shard.0 as usize];
        Leader {
            host,
            driver,
            planner,
        }
    }

    /// Advances the clocks of all shards.
    pub fn pass(&self, duration: Duration) {
        let mut shared = self.shared();
        shared.now += duration;
        for world in &mut shared.worlds {
            world.time_us += duration.as_micros() as u64;
        }
    }

    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        let (mut future, mut context) = (pin!(future), Context::from_waker(Waker::noop()));
        for _ in 0..100_000 {
            match future.as_mut().poll(&mut context) {
                Poll::Ready(output) => return output,
                Poll::Pending => self.pass(TICK),
            }
        }
        panic!("the operation does not end");
    }

    /// Lets the drivers recover and forget transactions for some seconds.
    pub fn settle(&self) {
        let runs = self
            .leaders
            .iter()
            .map(|(host, driver, _)| driver.run(host));
        let all = link::join_all(runs.collect());
        let (mut all, mut context) = (Box::pin(all), Context::from_waker(Waker::noop()));
        for _ in 0..100 {
            assert!(all.as_mut().poll(&mut context).is_pending());
            self.pass(40 * TICK);
        }
    }

    /// Numbers a request in the shard to which a client would send it.
    pub fn request(&self, caller: &Caller, op: Op) -> (ShardId, Action) {
        let shard = op.main_inode().map_or(ShardId::FIRST, InodeId::shard);
        (
            shard,
            self.shared().worlds[shard.0 as usize].mutation(caller, op),
        )
    }

    /// Sends a request, possibly again.
    pub async fn send(&self, (shard, action): (ShardId, Action)) -> Result<OpReply> {
        let Action::Mutate {
            session,
            number,
            answered_below,
            caller,
            op,
        } = action
        else {
            panic!("only mutations are sent");
        };
        let mutation = Mutation {
            seen: Version(0),
            session,
            number,
            answered_below,
            caller: &caller,
            op: &op,
        };
        match Box::pin(self.leader(shard).coordinate(&mutation)).await? {
            Reply::Op(reply) => Ok(reply),
            other => panic!("{other:?} is no reply to an operation"),
        }
    }

    pub fn op(&self, caller: &Caller, op: Op) -> Result<OpReply> {
        self.block_on(self.send(self.request(caller, op)))
    }

    /// Runs operations of the superuser concurrently.
    pub fn race(&self, ops: Vec<Op>) -> Vec<Result<OpReply>> {
        let sends = ops
            .into_iter()
            .map(|op| self.send(self.request(&root(), op)));
        self.block_on(link::join_all(sends.collect()))
    }

    /// Runs an operation of the superuser that replies with attributes.
    pub fn attr_of(&self, op: Op) -> Attr {
        match self.op(&root(), op) {
            Ok(OpReply::Attr(attr)) => attr,
            other => panic!("{other:?} has no attributes"),
        }
    }

    /// Makes a directory with mode 777.
    pub fn mkdir(&self, parent: InodeId, name: &str, shard: u32) -> InodeId {
        let op = Op::MkdirInShard {
            parent,
            name: name.into(),
            mode: 0o777.into(),
            shard: ShardId(shard),
        };
        self.attr_of(op).inode
    }

    /// The states, by shard.
    pub fn views(&self) -> Vec<Box<dyn KvRead>> {
        self.leaders.iter().map(|(host, ..)| host.view()).collect()
    }

    pub fn lookup(&self, parent: InodeId, name: &str) -> Option<InodeId> {
        let view = self.leader(parent.shard()).host.view();
        let key = keys::dentry(parent, name.as_bytes());
        let dentry = load::<DentryRecord>(&*view, Family::Dentries, &key).unwrap();
        dentry.map(|dentry| dentry.inode)
    }

    pub fn record(&self, inode: InodeId) -> InodeRecord {
        self.shared().worlds[inode.shard().0 as usize].record(inode)
    }

    /// Asserts that the shards fit together, and that nothing is locked.
    pub fn check(&self) {
        let views = self.views();
        let states: Vec<&dyn KvRead> = views.iter().map(|view| &**view).collect();
        assert!(states.iter().all(|state| !locks::any(*state).unwrap()));
        assert_eq!(faults_of_shards(&states), Vec::<String>::new());
    }
}
