//! Runs the drivers of three shards against their real state machines, on a virtual clock.

use super::{Completion, Driver, FaultPoint, Plan, Protocol, Request, TxnId};
use crate::shards::link::{self, BoxFuture, Host};
use crate::testing::{World, root};
use bytes::Bytes;
use quarry_common::ids::{InodeId, RequestNumber, ShardId, Version};
use quarry_common::task::poll_once;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::txn::Phase;
use quarry_common::wire::meta::{Op, OpReply};
use quarry_common::{Code, Result, codec};
use quarry_metaserver_state::engine::sharding::commit_records;
use quarry_metaserver_state::format::keys::{self, SystemKey};
use quarry_metaserver_state::format::records::{NumberRecord, Record};
use quarry_metaserver_state::format::reply::{Answer, Reply, Response, Veto};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::protocol::{Header, Horizon, Outcome, State, Step};
use quarry_metaserver_state::sessions::session;
use quarry_metaserver_state::shards::commit::{Command, Prepare};
use quarry_metaserver_state::shards::prepared::{self, PART_LEN_MAX, Part};
use quarry_metaserver_store::{Batch, Family, KvRead};
use std::collections::BTreeSet;
use std::future::{pending, poll_fn, ready};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

const SHARDS: [ShardId; 3] = [ShardId(0), ShardId(1), ShardId(2)];
const TICK: Duration = Duration::from_millis(20);

/// Long enough for every timeout to pass several times.
const A_WHILE: Duration = Duration::from_secs(20);

struct Shared {
    worlds: Vec<World>,
    now: Duration,
    /// The shard that exchanges no messages with the others.
    cut_off: Option<ShardId>,
    held: Vec<FaultPoint>,
    entries: usize,
    /// The shards that have applied a part, in that order.
    commits: Vec<ShardId>,
}

#[derive(Clone)]
struct Leader {
    shared: Arc<Mutex<Shared>>,
    shard: ShardId,
}

impl Host for Leader {
    fn shard(&self) -> ShardId {
        self.shard
    }

    fn propose(&self, _seen: Version, action: Action) -> BoxFuture<'_, Result<Reply>> {
        let mut shared = self.shared.lock().unwrap();
        shared.entries += 1;
        let answer = shared.worlds[self.shard.0 as usize].act(action);
        if let Ok(Reply::Commit(Response::Status { status, .. })) = &answer
            && status.is_changed
            && matches!(status.state, State::Decided(Outcome::Commit(_)))
        {
            shared.commits.push(self.shard);
        }
        Box::pin(ready(answer))
    }

    fn read(&self) -> BoxFuture<'_, Result<Box<dyn KvRead>>> {
        Box::pin(ready(Ok(self.view())))
    }

    fn view(&self) -> Box<dyn KvRead> {
        let shared = self.shared.lock().unwrap();
        shared.worlds[self.shard.0 as usize].kv.view()
    }

    fn send(&self, to: ShardId, request: Bytes) -> BoxFuture<'_, Result<Bytes>> {
        let cut_off = self.shared.lock().unwrap().cut_off;
        if cut_off == Some(to) || cut_off == Some(self.shard) {
            return Box::pin(pending());
        }
        let peer = Leader {
            shard: to,
            ..self.clone()
        };
        Box::pin(async move { link::handle(&peer, &request).await })
    }

    fn now(&self) -> Duration {
        self.shared.lock().unwrap().now
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        let until = self.now() + duration;
        Box::pin(poll_fn(move |_| {
            if self.now() >= until { Poll::Ready(()) } else { Poll::Pending }
        }))
    }

    fn random(&self) -> u64 {
        7 * u64::from(self.shard.0)
    }

    fn reach(&self, point: FaultPoint) -> BoxFuture<'_, ()> {
        Box::pin(poll_fn(move |_| {
            if self.shared.lock().unwrap().held.contains(&point) {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        }))
    }
}

/// Shard 0 coordinates.
struct Cluster {
    leaders: [Leader; 3],
    drivers: [Driver; 3],
}

impl Cluster {
    fn new(protocol: Protocol) -> Cluster {
        let worlds = SHARDS.map(|shard| {
            let mut world = World::in_memory();
            world.act(Action::RaiseFeatureLevel(2)).unwrap();
            let (mut batch, number) = (Batch::new(), NumberRecord(shard.0.into()));
            let key = keys::system(SystemKey::Shard);
            batch.put(Family::System, key, number.to_bytes());
            world.kv.write(&batch).unwrap();
            world.restart();
            world
        });
        let shared = Arc::new(Mutex::new(Shared {
            worlds: worlds.into(),
            now: Duration::ZERO,
            cut_off: None,
            held: Vec::new(),
            entries: 0,
            commits: Vec::new(),
        }));
        Cluster {
            leaders: SHARDS.map(|shard| Leader {
                shared: Arc::clone(&shared),
                shard,
            }),
            drivers: SHARDS.map(|_| Driver::new(protocol)),
        }
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.leaders[0].shared.lock().unwrap()
    }

    fn request(&self) -> session::Request {
        let session = self.shared().worlds[0].session;
        let op = Op::Unlink {
            parent: InodeId::ROOT,
            name: b"a".to_vec(),
        };
        session::Request::new(session, RequestNumber(1), RequestNumber(0), &op)
    }

    /// A transaction among the first `count` shards that only answers its request.
    fn plan(&self, count: usize) -> Plan {
        let request = self.request();
        let part = |shard: &ShardId| Part {
            request: Some(request),
            user: "ann".to_owned(),
            caller: root(),
            facts: Vec::new(),
            steps: Vec::new(),
            reply: (shard.0 == 0).then_some(OpReply::Nothing),
        };
        let parts = SHARDS[..count].iter().map(|shard| (*shard, part(shard)));
        Plan {
            seen: Version(0),
            request: Some((request.session, request.number)),
            parts: parts.collect(),
        }
    }

    /// Polls a future for at most [`A_WHILE`], and drops it if it has not completed by then.
    fn run<F: Future>(&self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        for _ in 0..A_WHILE.as_millis() / TICK.as_millis() {
            if let Poll::Ready(output) = poll_once(future.as_mut()) {
                return Some(output);
            }
            self.shared().now += TICK;
        }
        None
    }

    fn coordinate(&self, plan: Plan) -> Option<Result<Completion>> {
        self.run(self.drivers[0].coordinate(&self.leaders[0], plan))
    }

    /// Starts a transaction, and replaces the coordinator's leader when it has reached these points.
    fn crash_at(&mut self, count: usize, points: &[FaultPoint]) {
        self.shared().held = points.to_vec();
        assert_eq!(self.coordinate(self.plan(count)), None);
        self.shared().held.clear();
        self.drivers[0] = Driver::new(self.drivers[0].protocol);
    }

    /// Lets all leaders do their background work.
    fn idle(&self) {
        let leaders = self.drivers.iter().zip(&self.leaders);
        let jobs = Vec::from_iter(leaders.map(|(driver, leader)| driver.run(leader)));
        assert!(self.run(link::join_all(jobs)).is_none());
    }

    fn locked(&self) -> [bool; 3] {
        self.leaders.each_ref().map(|leader| {
            let view = leader.view();
            let in_doubt = super::in_doubt(&*view).unwrap();
            assert_eq!(in_doubt, prepared::all(&*view).unwrap());
            !in_doubt.is_empty()
        })
    }

    fn committed(&self) -> Vec<u32> {
        let mut shards = Vec::from_iter(self.shared().commits.iter().map(|shard| shard.0));
        shards.sort_unstable();
        shards
    }

    fn assert_all_is_forgotten(&self) {
        for leader in &self.leaders {
            assert!(
                commit_records::unforgotten(&*leader.view())
                    .unwrap()
                    .is_empty()
            );
        }
        assert_eq!(self.locked(), [false; 3]);
    }

    fn is_unconfirmed(&self) -> bool {
        let (request, view) = (self.request(), self.leaders[0].view());
        commit_records::is_unconfirmed(&*view, (request.session, request.number)).unwrap()
    }

    fn waits(&self, shard: usize) -> Vec<(Phase, Vec<ShardId>)> {
        let listed = self.run(super::list(&self.leaders[shard], Nanos(0)));
        let listed = listed.unwrap().unwrap().into_iter();
        listed.map(|entry| (entry.phase, entry.waits_for)).collect()
    }
}

#[test]
fn a_commit_has_the_greatest_version_and_leaves_nothing_behind() {
    for (protocol, count) in [
        (Protocol::ThreePhase, 1),
        (Protocol::ThreePhase, 2),
        (Protocol::ThreePhase, 3),
        (Protocol::TwoPhase, 3),
    ] {
        let cluster = Cluster::new(protocol);
        cluster.shared().worlds[count - 1].time_us = 30_000_000;
        let completion = cluster.coordinate(cluster.plan(count)).unwrap().unwrap();
        let Completion::Committed { version, answer } = completion else {
            panic!("{completion:?}");
        };
        assert!(version > Version(30_000_000));
        let answer: Answer = codec::decode("the answer", &answer).unwrap();
        assert_eq!(answer, Ok(Reply::Op(OpReply::Nothing)));
        assert_eq!(cluster.committed(), [0, 1, 2][..count]);
        cluster.idle();
        cluster.assert_all_is_forgotten();
    }
}

#[test]
fn a_shard_without_transactions_logs_nothing() {
    let cluster = Cluster::new(Protocol::ThreePhase);
    cluster.idle();
    assert_eq!(cluster.shared().entries, 0);
}

#[test]
fn one_veto_aborts_all_and_the_request_can_run_again() {
    let cluster = Cluster::new(Protocol::ThreePhase);
    let mut plan = cluster.plan(3);
    plan.parts.get_mut(&SHARDS[2]).unwrap().user = "x".repeat(PART_LEN_MAX);
    let Some(Ok(Completion::Vetoed(vetoes))) = cluster.coordinate(plan) else {
        panic!("it was not vetoed");
    };
    assert!(matches!(vetoes[..], [(ShardId(2), Veto::Refused(_))]));
    assert_eq!(cluster.locked(), [false; 3]);
    let again = cluster.coordinate(cluster.plan(3));
    assert!(matches!(again, Some(Ok(Completion::Committed { .. }))));
    assert_eq!(cluster.committed(), [0, 1, 2]);
}

#[test]
fn a_silent_participant_or_a_wrong_clock_aborts_all() {
    let silent: fn(&mut Shared) = |shared| shared.cut_off = Some(SHARDS[2]);
    let skewed: fn(&mut Shared) = |shared| shared.worlds[1].time_us += 61_000_000;
    for (fault, code) in [(silent, Code::Unreachable), (skewed, Code::Configuration)] {
        let cluster = Cluster::new(Protocol::ThreePhase);
        fault(&mut cluster.shared());
        let Some(Ok(Completion::Aborted(error))) = cluster.coordinate(cluster.plan(3)) else {
            panic!("it was not aborted");
        };
        assert_eq!(error.code, code);
        assert!(cluster.committed().is_empty());
        cluster.idle();
        cluster.assert_all_is_forgotten();
    }
}

#[test]
fn recovery_finishes_after_a_crash_at_any_step() {
    use FaultPoint::{Answer, Commit, PreCommit, Prepare};
    let [own, second, third] = SHARDS;
    let cases: [(usize, &[FaultPoint], bool); 10] = [
        (2, &[Prepare(own)], false),
        (2, &[Prepare(second)], false),
        (2, &[Commit(own)], false),
        (2, &[Commit(second)], true),
        (2, &[Answer], true),
        (3, &[Prepare(own), Prepare(third)], false),
        (3, &SHARDS.map(PreCommit), false),
        (3, &[PreCommit(second), PreCommit(third)], true),
        (3, &SHARDS.map(Commit), true),
        (3, &[Commit(own), Commit(second)], true),
    ];
    for (count, points, is_committed) in cases {
        let mut cluster = Cluster::new(Protocol::ThreePhase);
        cluster.crash_at(count, points);
        cluster.idle();
        let expected = &[0, 1, 2][..if is_committed { count } else { 0 }];
        assert_eq!(cluster.committed(), expected, "{points:?}");
        cluster.assert_all_is_forgotten();
    }
}

#[test]
fn a_majority_finishes_a_three_phase_commit_without_the_coordinator() {
    let [own, second, third] = SHARDS.map(FaultPoint::PreCommit);
    let cases: [(&[FaultPoint], &[u32]); 2] =
        [(&[second, third], &[]), (&[own, third], &[0, 1, 2])];
    for (points, committed) in cases {
        let mut cluster = Cluster::new(Protocol::ThreePhase);
        cluster.crash_at(3, points);
        cluster.shared().cut_off = Some(SHARDS[0]);
        cluster.idle();
        assert_eq!(cluster.locked(), [true, false, false]);
        assert_eq!(cluster.waits(0)[0].1, SHARDS[1..]);
        cluster.shared().cut_off = None;
        cluster.idle();
        assert_eq!(cluster.committed(), committed);
        cluster.assert_all_is_forgotten();
    }
}

#[test]
fn two_phase_commit_waits_for_the_coordinator_and_keeps_the_outcome() {
    let mut cluster = Cluster::new(Protocol::TwoPhase);
    cluster.crash_at(3, &SHARDS.map(FaultPoint::Commit)[1..]);
    cluster.shared().cut_off = Some(SHARDS[0]);
    cluster.idle();
    assert_eq!(cluster.locked(), [false, true, true]);
    assert_eq!(cluster.waits(0), [(Phase::Committed, SHARDS[1..].to_vec())]);
    assert_eq!(cluster.waits(1), [(Phase::Prepared, vec![SHARDS[0]])]);
    assert!(cluster.is_unconfirmed());
    cluster.shared().cut_off = None;
    cluster.idle();
    assert_eq!(cluster.committed(), [0, 1, 2]);
    assert!(!cluster.is_unconfirmed());
    cluster.assert_all_is_forgotten();
}

#[test]
fn a_prepare_is_refused_after_an_abort_and_behind_the_horizon() {
    let cluster = Cluster::new(Protocol::TwoPhase);
    let id = |number| TxnId {
        coordinator: SHARDS[0],
        number,
    };
    let ask = |request| cluster.run(super::handle(&cluster.leaders[1], request));
    let prepare = |number| {
        let prepare = Prepare {
            header: Header::new(id(number), SHARDS[..2].to_vec(), Protocol::TwoPhase),
            request: None,
            part: cluster.plan(2).parts.remove(&SHARDS[1]).unwrap(),
        };
        ask(Request::Prepare(Box::new(prepare))).unwrap().unwrap()
    };
    assert!(matches!(prepare(1), Response::Voted { .. }));
    ask(Request::Step(id(2), Step::Elect(2))).unwrap().unwrap();
    let aborted = State::Decided(Outcome::Abort);
    assert_eq!(prepare(2), Response::from(aborted.status()));

    let forget = Action::Commit(Command::Forget {
        coordinator: SHARDS[0],
        horizon: Horizon::new(4, []),
        confirmed: BTreeSet::new(),
    });
    let reply = cluster.shared().worlds[1].act(forget);
    let in_doubt_is_kept = Response::Horizon(Horizon::new(4, [1]));
    assert_eq!(reply, Ok(Reply::Commit(in_doubt_is_kept)));
    for number in [2, 3] {
        assert_eq!(prepare(number), Response::from(State::Forgotten.status()));
    }
    let view = cluster.leaders[1].view();
    assert_eq!(super::in_doubt(&*view).unwrap(), [id(1)]);
}

#[test]
fn a_returning_leader_replaces_numbers_that_its_successor_has_passed() {
    let mut cluster = Cluster::new(Protocol::TwoPhase);
    let reserved = cluster.run(cluster.drivers[0].reserve(&cluster.leaders[0]));
    assert_eq!(reserved, Some(Ok(())));
    let former = std::mem::replace(&mut cluster.drivers[0], Driver::new(Protocol::TwoPhase));
    cluster.idle();
    cluster.drivers[0] = former;
    let first = cluster.coordinate(cluster.plan(2));
    assert!(matches!(first, Some(Ok(Completion::Aborted(_)))));
    let second = cluster.coordinate(cluster.plan(2));
    assert!(matches!(second, Some(Ok(Completion::Committed { .. }))));
    assert_eq!(cluster.committed(), [0, 1]);
}
