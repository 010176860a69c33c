//! Tests of one participant. Its parts consist of local steps, which take the same locks as any others.

use super::*;
use crate::engine::audit::{Position, Records, Sink};
use crate::engine::sharding::locks::{any, uses_session};
use crate::format::reply::Response;
use crate::machine::command::Action;
use crate::protocol::{Header, Outcome as Decision, Protocol, Step as ProtocolStep};
use crate::shards::commit::{Command, Prepare};
use crate::testing::{World, no_capability, refusal, root};
use quarry_common::ids::{RequestNumber, ShardId};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::delegation::DelegationOp;
use quarry_common::wire::meta::quota::{LimitChange, QuotaChange};
use quarry_common::wire::meta::{Expectation, Op, Read, ReadReply, RenameMode, SetAttr, View};
use std::sync::{Arc, Mutex};

const ROOT: InodeId = InodeId::ROOT;
const DAY: u64 = 86_400_000_000;

/// A shard with the directories `/a`, `/a/sub` and `/b`, and the file `/a/f`.
struct Shard {
    world: World,
    a: InodeId,
    sub: InodeId,
    b: InodeId,
    f: InodeId,
    last_number: u64,
}

impl Shard {
    fn new() -> Shard {
        let mut world = World::in_memory();
        let raise = Action::RaiseFeatureLevel(FeatureLevel::V2.0);
        world.act(raise).unwrap();
        let mut mkdir = |parent, name| world.mkdir(&root(), parent, name, 0o755).unwrap().inode;
        let (a, b) = (mkdir(ROOT, "a"), mkdir(ROOT, "b"));
        let sub = mkdir(a, "sub");
        let f = world.put(a, "f", b"old").inode;
        Shard {
            world,
            a,
            sub,
            b,
            f,
            last_number: 0,
        }
    }

    /// A part that runs `op` for another shard's request.
    fn part(&self, op: Op) -> Part {
        Part {
            request: None,
            user: String::new(),
            caller: root(),
            facts: Vec::new(),
            steps: vec![Step::Local {
                shard: ShardId::FIRST,
                session: self.world.session,
                op: Box::new(op),
                new_inode: None,
            }],
            reply: None,
        }
    }

    /// A new request for `op`, as a command and as the coordinator's part.
    fn request(&mut self, op: Op) -> (Action, Part) {
        let action = self.world.mutation(&root(), op.clone());
        let Action::Mutate {
            session,
            number,
            answered_below,
            ..
        } = action
        else {
            panic!("{action:?} is no mutation");
        };
        let part = Part {
            request: Some(Request::new(session, number, answered_below, &op)),
            reply: Some(OpReply::Nothing),
            ..self.part(op)
        };
        (action, part)
    }

    /// Asks for a vote: the id and the version of a yes, or the veto.
    fn vote(&mut self, part: Part) -> Result<(TxnId, Version), Box<Veto>> {
        self.last_number += 1;
        let id = TxnId {
            coordinator: ShardId(1),
            number: self.last_number,
        };
        let prepare = Prepare {
            header: Header::new(id, vec![ShardId(0), ShardId(1)], Protocol::TwoPhase),
            request: None,
            part,
        };
        let command = Command::Prepare(Box::new(prepare));
        match self.world.act(Action::Commit(command)).unwrap() {
            Reply::Commit(Response::Voted { version, .. }) => Ok((id, version)),
            Reply::Commit(Response::Vetoed(veto)) => Err(Box::new(veto)),
            other => panic!("{other:?}"),
        }
    }

    fn prepare(&mut self, op: Op) -> (TxnId, Version) {
        self.vote(self.part(op)).unwrap()
    }

    fn veto(&mut self, op: Op) -> Veto {
        *self.vote(self.part(op)).unwrap_err()
    }

    fn commit(&mut self, (id, version): (TxnId, Version)) {
        self.world
            .act(decide(id, Decision::Commit(version)))
            .unwrap();
    }

    fn abort(&mut self, (id, _): (TxnId, Version)) {
        self.world.act(decide(id, Decision::Abort)).unwrap();
    }

    /// Sends `op` as a local command. Returns whether it met a lock, and otherwise requires that it succeeds.
    fn is_locked(&mut self, op: Op) -> bool {
        let action = self.world.mutation(&root(), op);
        self.world.act(action).unwrap() == Reply::Locked
    }

    fn waits(&self, what: Read) -> bool {
        let answer = |state: &dyn KvRead| crate::read::read(state, &root(), &what, &no_capability);
        matches!(read(&*self.world.kv, &what, answer), Ok(None))
    }

    /// Everything but the system's and the sessions' records.
    fn namespace(&self) -> Vec<(Family, Vec<u8>, Vec<u8>)> {
        let mut all = self.world.dump();
        all.retain(|(family, ..)| !matches!(family, Family::System | Family::Sessions));
        all
    }

    fn assert_nothing_is_locked(&self) {
        assert!(!any(&*self.world.kv).unwrap());
        assert_eq!(all(&*self.world.kv).unwrap(), []);
        for (family, key, _) in self.world.dump() {
            let is_lock = key.starts_with(b"inode_lock/") || key.starts_with(b"session_lock/");
            assert!(!(family == Family::System && is_lock), "{key:?}");
        }
    }
}

fn decide(id: TxnId, decision: Decision) -> Action {
    Action::Commit(Command::Step(id, ProtocolStep::Decide(decision)))
}

fn rename((from, from_name): (InodeId, &str), (to, to_name): (InodeId, &str)) -> Op {
    Op::Rename {
        from,
        from_name: from_name.into(),
        to,
        to_name: to_name.into(),
        mode: RenameMode::Replace,
    }
}

fn create(parent: InodeId, name: &str) -> Op {
    Op::Create {
        parent,
        name: name.into(),
        mode: 0o644.into(),
        exclusive: true,
    }
}

fn unlink(parent: InodeId, name: &str) -> Op {
    let name = name.into();
    Op::Unlink { parent, name }
}

fn chmod(inode: InodeId, mode: u16) -> Op {
    let set = SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    };
    Op::SetAttr { inode, set }
}

fn snapshot(dir: InodeId) -> Op {
    let name = b"now".to_vec();
    Op::TakeSnapshot { dir, name }
}

fn lookup(parent: InodeId, name: &str) -> Read {
    let (view, name) = (View::Live, name.into());
    Read::Lookup { view, parent, name }
}

fn stat(view: View, inode: InodeId) -> Read {
    let inodes = vec![inode];
    Read::Stat { view, inodes }
}

#[test]
fn a_part_changes_the_namespace_only_when_it_commits() {
    let mut shard = Shard::new();
    let (before, op) = (shard.namespace(), rename((shard.a, "f"), (shard.b, "g")));
    let first = shard.prepare(op.clone());
    assert_eq!(shard.namespace(), before);
    shard.abort(first);
    assert_eq!(shard.namespace(), before);
    shard.assert_nothing_is_locked();

    let second = shard.prepare(op);
    assert_eq!(all(&*shard.world.kv).unwrap(), [second.0]);
    shard.world.restart();
    assert!(shard.is_locked(unlink(shard.a, "f")));
    shard.commit(second);
    assert_eq!(shard.world.lookup(shard.b, "g").unwrap().inode, shard.f);
    shard.assert_nothing_is_locked();
}

#[test]
fn a_local_command_waits_only_for_what_the_part_uses() {
    let mut shard = Shard::new();
    let Shard { a, sub, b, f, .. } = shard;
    shard.prepare(rename((a, "f"), (sub, "g")));
    let (dir, seconds) = (ROOT, Some(60));
    for op in [
        chmod(f, 0o600),
        create(sub, "g"),
        // It would be refused, although other shards may already show the new name.
        unlink(sub, "g"),
        rename((ROOT, "a"), (b, "a")),
        snapshot(ROOT),
        Op::SetUndelete { dir, seconds },
    ] {
        assert!(shard.is_locked(op.clone()), "{op:?}");
    }
    for op in [
        create(ROOT, "x"),
        chmod(ROOT, 0o711),
        create(b, "x"),
        snapshot(b),
    ] {
        assert!(!shard.is_locked(op.clone()), "{op:?}");
    }
}

#[test]
fn a_command_that_met_a_lock_runs_when_it_is_proposed_again() {
    let mut shard = Shard::new();
    let prepared = shard.prepare(rename((shard.a, "f"), (shard.b, "g")));
    let action = shard.world.mutation(&root(), unlink(shard.b, "g"));
    let commit = decide(prepared.0, Decision::Commit(prepared.1));
    let answers = shard.world.apply(vec![action.clone(), commit, action]);
    assert_eq!(answers[0], Ok(Reply::Locked));
    assert_eq!(answers[2], Ok(Reply::Op(OpReply::Nothing)));
}

#[test]
fn path_locks_keep_two_renames_from_forming_a_loop() {
    let mut shard = Shard::new();
    let Shard { a, sub, b, .. } = shard;
    let mut mkdir = |parent, name| {
        shard
            .world
            .mkdir(&root(), parent, name, 0o755)
            .unwrap()
            .inode
    };
    let (below_sub, other) = (mkdir(sub, "below"), mkdir(b, "other"));
    let below_other = mkdir(other, "below");
    // They have no inode and no parent in common.
    let first = shard.prepare(rename((a, "sub"), (below_other, "sub")));
    let second = rename((b, "other"), (below_sub, "other"));
    assert_eq!(shard.veto(second.clone()), Veto::Locked);
    assert!(shard.is_locked(second.clone()));
    shard.commit(first);
    assert!(matches!(shard.veto(second), Veto::Refused(error) if error.code == Code::Invalid));
}

#[test]
fn facts_are_checked_and_shared_but_cannot_be_changed() {
    let mut shard = Shard::new();
    let Shard { a, sub, b, f, .. } = shard;
    let expecting = |shard: &Shard, inode, op| Part {
        facts: vec![Fact::Expected(Expectation::Dentry {
            parent: a,
            name: b"f".to_vec(),
            inode,
        })],
        ..shard.part(op)
    };
    let veto = shard.vote(expecting(&shard, None, chmod(b, 0o700)));
    assert!(matches!(*veto.unwrap_err(), Veto::Refused(error) if error.code == Code::Changed));
    shard.assert_nothing_is_locked();

    let parts = [b, sub].map(|dir| expecting(&shard, Some(f), chmod(dir, 0o700)));
    let [first, second] = parts.map(|part| shard.vote(part).unwrap());
    shard.commit(first);
    assert!(shard.is_locked(unlink(a, "f")));
    shard.abort(second);
    assert!(!shard.is_locked(unlink(a, "f")));
}

#[test]
fn a_retry_waits_for_the_outcome_and_then_gets_the_recorded_answer() {
    let mut shard = Shard::new();
    let (action, part) = shard.request(rename((shard.a, "f"), (shard.b, "g")));
    let request = part.request.unwrap();
    let prepared = shard.vote(part.clone()).unwrap();
    assert_eq!(shard.world.act(action.clone()), Ok(Reply::Pending));
    assert_eq!(*shard.vote(part.clone()).unwrap_err(), Veto::Pending);
    let answer = Err(Error::new(Code::NotFound, "a later plan saw the result"));
    let late = Action::Answer { request, answer };
    assert_eq!(shard.world.act(late.clone()), Ok(Reply::Pending));

    shard.commit(prepared);
    for again in [action, late] {
        assert_eq!(shard.world.act(again), Ok(Reply::Op(OpReply::Nothing)));
    }
    let veto = *shard.vote(part).unwrap_err();
    assert_eq!(veto, Veto::Answered(Ok(OpReply::Nothing)));
}

#[test]
fn the_request_of_an_aborted_transaction_is_still_to_be_run() {
    let mut shard = Shard::new();
    let (action, part) = shard.request(unlink(shard.a, "f"));
    let prepared = shard.vote(part).unwrap();
    shard.abort(prepared);
    assert_eq!(shard.world.act(action), Ok(Reply::Op(OpReply::Nothing)));
    assert_eq!(refusal(shard.world.lookup(shard.a, "f")), Code::NotFound);
}

#[test]
fn a_session_outlives_the_transactions_that_use_its_number_or_its_unnamed_file() {
    let mut shard = Shard::new();
    let (session, parent, mode) = (shard.world.session, shard.b, 0o644.into());
    let unnamed = Op::CreateUnnamed { parent, mode };
    let inode = shard.world.attr_of(&root(), unnamed).unwrap().inode;
    let name = b"g".to_vec();
    let link = shard.part(Op::Link {
        inode,
        parent,
        name,
    });
    let (_, numbered) = shard.request(unlink(shard.a, "f"));
    let lost = true;
    let end = Action::EndSession { session, lost };
    for part in [link, numbered] {
        let prepared = shard.vote(part).unwrap();
        assert!(uses_session(&*shard.world.kv, session).unwrap());
        assert_eq!(refusal(shard.world.act(end.clone())), Code::Overloaded);
        shard.commit(prepared);
    }
    assert_eq!(shard.world.act(end), Ok(Reply::Nothing));
    assert_eq!(shard.world.lookup(parent, "g").unwrap().inode, inode);
}

#[test]
fn a_snapshot_locks_the_shard_and_is_recorded_at_the_commit_version() {
    // The other participants' clocks are behind or ahead.
    for ahead in [0, 5_000_000] {
        let mut shard = Shard::new();
        let Shard { a, b, f, .. } = shard;
        let (id, voted_at) = shard.prepare(snapshot(a));
        assert!(shard.is_locked(chmod(f, 0o600)));
        assert!(shard.is_locked(create(b, "x")));
        assert_eq!(shard.veto(chmod(b, 0o700)), Veto::Locked);
        let at = Version(voted_at.0 + ahead);
        let view = View::Snapshot { dir: a, at };
        assert!(shard.waits(stat(view, f)));
        assert!(!shard.waits(lookup(a, "f")));

        let change = shard.world.mutation(&root(), chmod(f, 0o600));
        shard
            .world
            .apply(vec![decide(id, Decision::Commit(at)), change]);
        assert!(shard.world.record(f).modified_at > at);
        let Ok(ReadReply::Attrs(attrs)) = shard.world.read(&root(), stat(view, f)) else {
            panic!("the snapshot is not at the commit version");
        };
        assert_eq!(attrs[0].as_ref().unwrap().mode, 0o644);
        shard.assert_nothing_is_locked();
    }
}

#[test]
fn a_refused_snapshot_holds_other_transactions_back_but_not_for_ever() {
    let mut shard = Shard::new();
    let Shard { a, sub, b, .. } = shard;
    let stuck = shard.prepare(chmod(b, 0o700));
    assert_eq!(shard.veto(snapshot(a)), Veto::Locked);
    assert_eq!(shard.veto(chmod(sub, 0o700)), Veto::Locked);

    shard.world.time_us += locks::PAUSE.as_micros() as u64;
    assert_eq!(shard.veto(snapshot(a)), Veto::Locked);
    let other = shard.prepare(chmod(sub, 0o700));
    shard.commit(other);
    shard.commit(stuck);
    shard.prepare(snapshot(a));
}

#[test]
fn another_shards_clock_moves_versions_but_not_the_time() {
    let mut shard = Shard::new();
    let Shard { a, b, f, .. } = shard;
    let (dir, seconds) = (ROOT, Some(3_600));
    assert!(!shard.is_locked(Op::SetUndelete { dir, seconds }));
    shard.world.put(b, "deleted", b"x");
    assert!(!shard.is_locked(unlink(b, "deleted")));
    let (id, voted_at) = shard.prepare(rename((a, "f"), (b, "g")));
    let version = Version(voted_at.0 + 30 * DAY);
    let purge = Action::Purge {
        orphans: Vec::new(),
        records_max: 100,
        room: 0,
    };
    shard
        .world
        .apply(vec![decide(id, Decision::Commit(version)), purge.clone()]);
    shard.world.act(purge).unwrap();
    let record = shard.world.record(f);
    assert_eq!(record.linked_at, version);
    assert!(record.ctime <= Version(shard.world.time_us).time());
    assert!(
        crate::namespace::undelete::first(&*shard.world.kv)
            .unwrap()
            .is_some()
    );
}

#[test]
fn a_read_waits_only_if_it_would_show_what_changes() {
    let mut shard = Shard::new();
    let Shard { a, sub, b, f, .. } = shard;
    let prepared = shard.prepare(rename((a, "f"), (b, "g")));
    let list = |dir| Read::List {
        view: View::Live,
        dir,
        after: None,
        limit: 10,
        with_attrs: false,
    };
    let changing = [
        lookup(a, "f"),
        lookup(b, "g"),
        stat(View::Live, f),
        stat(View::Live, b),
        list(a),
    ];
    for read in &changing {
        assert!(shard.waits(read.clone()), "{read:?}");
    }
    for read in [lookup(a, "sub"), lookup(b, "h"), list(sub), list(ROOT)] {
        assert!(!shard.waits(read.clone()), "{read:?}");
    }
    shard.commit(prepared);
    assert!(changing.into_iter().all(|read| !shard.waits(read)));
}

#[test]
fn a_purge_leaves_locked_inodes_alone() {
    let mut shard = Shard::new();
    let Shard { a, f, .. } = shard;
    assert!(!shard.is_locked(unlink(a, "f")));
    let prepared = shard.prepare(chmod(f, 0o600));
    let purge = Action::Purge {
        orphans: vec![f],
        records_max: 100,
        room: 0,
    };
    assert_eq!(refusal(shard.world.act(purge.clone())), Code::Overloaded);
    shard.commit(prepared);
    let answer = shard.world.act(purge).unwrap();
    assert!(matches!(answer, Reply::Collected { purged, .. } if purged == [f]));
}

#[test]
fn a_part_that_moves_a_delegated_tree_asks_for_its_recall() {
    let mut shard = Shard::new();
    let Shard { a, sub, b, .. } = shard;
    let delegate = Op::Delegation(DelegationOp::Mkdir {
        parent: sub,
        name: b"mine".to_vec(),
        mode: 0o755.into(),
        inodes: 16,
    });
    assert!(!shard.is_locked(delegate));
    let tree = shard.world.lookup(sub, "mine").unwrap().inode;
    let veto = shard.veto(rename((a, "sub"), (b, "sub")));
    assert_eq!(veto, Veto::Recall(vec![tree]));
    shard.assert_nothing_is_locked();
}

#[test]
fn a_part_that_is_too_large_is_refused() {
    let mut shard = Shard::new();
    let part = Part {
        user: "x".repeat(PART_LEN_MAX),
        ..shard.part(chmod(shard.b, 0o700))
    };
    let veto = *shard.vote(part).unwrap_err();
    assert!(matches!(veto, Veto::Refused(error) if error.code == Code::TooBig));
}

#[derive(Default)]
struct AuditLog(Mutex<Vec<u8>>);

impl Sink for AuditLog {
    fn resume_after(&self) -> Option<(Position, u32)> {
        None
    }

    fn push(&self, records: Records<'_>) {
        self.0.lock().unwrap().extend(records.lines);
    }
}

#[test]
fn the_commit_is_audited_once_under_the_user_of_another_shards_session() {
    let (mut shard, log) = (Shard::new(), Arc::new(AuditLog::default()));
    shard.world.restart_with_audit(log.clone());
    let op = rename((shard.a, "f"), (shard.b, "g"));
    let (session, number) = (SessionId::new(ShardId(1), 0, 1), RequestNumber(1));
    let part = Part {
        request: Some(Request::new(session, number, number, &op)),
        user: "bob".to_owned(),
        ..shard.part(op)
    };
    let prepared = shard.vote(part).unwrap();
    assert!(log.0.lock().unwrap().is_empty());
    shard.commit(prepared);
    let record: serde_json::Value = serde_json::from_slice(&log.0.lock().unwrap()).unwrap();
    let fields = ["op", "user", "path", "to"].map(|key| record[key].as_str().unwrap());
    assert_eq!(fields, ["rename", "bob", "/a/f", "/b/g"]);
}

#[test]
fn a_part_keeps_the_quota_that_it_needs_until_it_commits() {
    let mut shard = Shard::new();
    let (a, sub, b) = (shard.a, shard.sub, shard.b);
    shard.world.put(b, "g", b"");
    let deep = shard.world.mkdir(&root(), a, "deep", 0o755).unwrap().inode;
    let limit = |files| Op::SetQuota {
        dir: a,
        change: QuotaChange {
            files: LimitChange::Set(files),
            ..QuotaChange::default()
        },
    };
    let move_in = || rename((b, "g"), (sub, "g"));
    shard.world.op(&root(), limit(3)).unwrap();
    let veto = shard.veto(move_in());
    assert!(matches!(veto, Veto::Refused(error) if error.code == Code::FileQuotaExceeded));

    shard.world.op(&root(), limit(4)).unwrap();
    let prepared = shard.prepare(move_in());
    assert!(shard.is_locked(create(deep, "h")));
    assert!(shard.is_locked(limit(0)));
    assert!(!shard.waits(stat(View::Live, a)));
    shard.commit(prepared);
    let refused = shard.world.op(&root(), create(deep, "h"));
    assert_eq!(refusal(refused), Code::FileQuotaExceeded);
    shard.assert_nothing_is_locked();
}
