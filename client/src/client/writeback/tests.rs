//! The decisions of the write-back cache, with a clock that the tests move and no cluster.

use super::delegation::Delegation;
use super::jobs::{Commit, Job};
use super::queue::{Position, Queue, Step};
use super::state::{Answer, Lease, Now, Reporter, Request, State};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{Gid, InodeId, SessionId, ShardId, Uid};
use quarry_common::wire::meta::delegation::{
    Adoption, Allowance, BATCH_STEPS_MAX, Grant, InodeRange,
};
use quarry_common::wire::meta::{Attr, Caller, DirEntry, FileKind, Op, RenameMode, SetAttr};
use std::time::Duration;

const SESSION: SessionId = SessionId(7);
const OUTSIDE: InodeId = InodeId::ROOT;
const TREE: InodeId = InodeId(100_000);
const ADOPTED: InodeId = InodeId(50);
const OLD_FILE: InodeId = InodeId(51);
const DELAY: Duration = Duration::from_millis(100);
const IDLE: Duration = Duration::from_secs(3);
const LEASE: Duration = Duration::from_secs(60);
const QUEUE_LEN: u64 = 32 << 20;

struct Holder {
    state: State,
    now: Now,
}

fn create(parent: InodeId, name: &str) -> Op {
    Op::Create {
        parent,
        name: name.into(),
        mode: 0o644.into(),
        exclusive: true,
    }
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

/// The kinds of a batch's steps.
fn kinds(commit: &Commit) -> Vec<String> {
    let kind = |step: &Step| match step {
        Step::Write { data, .. } => format!("Write {}", data.escape_ascii()),
        Step::Op(step) => format!("{:?}", step.op).split(' ').take(1).collect(),
    };
    commit.steps.iter().map(kind).collect()
}

impl Holder {
    /// A client that holds the tree `/tree`.
    fn new() -> Holder {
        let user = Caller {
            uid: Uid(5),
            gids: vec![Gid(5)],
            superuser: false,
            opened: Vec::new(),
        };
        let now = super::now();
        let mut state = State::new(user, Queue::new(DELAY, QUEUE_LEN), IDLE);
        state.lease = Some(Lease {
            session: SESSION,
            from: now,
            len: LEASE,
        });
        let mut holder = Holder { state, now };
        holder.delegate(TREE, "tree");
        holder
    }

    fn delegate(&mut self, root: InodeId, name: &str) {
        let attr = Attr {
            inode: root,
            kind: FileKind::Directory,
            mode: 0o755,
            uid: Uid(5),
            links: 2,
            parent: OUTSIDE,
            ..Attr::default()
        };
        let grant = Grant {
            inodes: InodeRange {
                first: InodeId(root.0 + 1),
                count: 50_000,
            },
            depth: 1,
            default_acl: None,
        };
        let now = self.now.instant;
        assert!(self.state.begin_request(ShardId::FIRST, now));
        let granted = Delegation::new(SESSION, (&attr, name.as_bytes()), &grant, now);
        self.state.handle_requested(Some(granted.unwrap()));
    }

    /// Adopts a directory with a file and a subdirectory.
    fn adopt(&mut self, allowance: Allowance) {
        let (root, now) = (InodeId(900_000), self.now.instant);
        let (first, count) = (InodeId(root.0 + 1), 1_000);
        let adoption = Adoption {
            root,
            start: None,
            attr: Attr {
                inode: ADOPTED,
                kind: FileKind::Directory,
                mode: 0o777,
                links: 3,
                size: 2,
                ..Attr::default()
            },
            xattrs: Vec::new(),
            time: Default::default(),
        };
        let start = (InodeRange { first, count }, allowance);
        assert!(self.state.begin_request(ShardId::FIRST, now));
        let held = Delegation::empty(SESSION, root, start, (adoption.time, now));
        self.state.handle_requested(Some(held));
        let entries = [
            ("file", OLD_FILE, FileKind::File),
            ("sub", InodeId(52), FileKind::Directory),
        ];
        let entries = entries.map(|(name, inode, kind)| DirEntry {
            name: name.into(),
            inode,
            kind,
            attr: None,
        });
        self.state.handle_adopted(adoption, entries.into(), now);
    }

    fn pass(&mut self, time: Duration) {
        self.now.instant += time;
        self.now.wall += time;
    }

    fn change(&mut self, op: Op) -> Result<Answer<Attr>> {
        let request = Request {
            opens: matches!(op, Op::Create { .. }),
            op,
            cached: [None; 2],
            act_as: None,
            barrier: self.state.queue.last(),
            loss_count: self.state.loss_count,
        };
        self.state.change(&request, self.now)
    }

    fn local(&mut self, op: Op) -> InodeId {
        match self.change(op) {
            Ok(Answer::Local(attr)) => attr.inode,
            other => panic!("not answered locally: {other:?}"),
        }
    }

    /// Creates and closes a file.
    fn file(&mut self, parent: InodeId, name: &str) -> InodeId {
        let inode = self.local(create(parent, name));
        self.state.release(inode);
        inode
    }

    fn write(&mut self, inode: InodeId, offset: u64, data: &[u8]) -> Answer<()> {
        let written = self.state.write(inode, Some(offset), data, self.now);
        written.unwrap()
    }

    fn job(&mut self) -> Job {
        self.state.next_job(self.now.instant)
    }

    fn batch(&mut self) -> Commit {
        match self.job() {
            Job::Commit(commit) => commit,
            other => panic!("no batch is due: {other:?}"),
        }
    }

    fn commit(&mut self) -> Commit {
        let commit = self.batch();
        self.state.handle_committed(commit.origin.root, Ok(()));
        commit
    }

    fn give_back(&mut self) {
        match self.job() {
            Job::Return(SESSION, roots) => self.state.handle_returned(&roots),
            other => panic!("nothing is returned: {other:?}"),
        }
    }
}

#[test]
fn a_new_file_is_committed_with_its_data_and_attributes() {
    let mut holder = Holder::new();
    let first = holder.local(create(TREE, "first"));
    let second = holder.local(create(TREE, "second"));
    assert_eq!(holder.write(first, 0, b"ab"), Answer::Local(()));
    assert_eq!(holder.write(second, 0, b"x"), Answer::Local(()));
    assert_eq!(holder.write(first, 2, b"cd"), Answer::Local(()));
    let set = SetAttr {
        mode: Some(0o400),
        ..SetAttr::default()
    };
    holder.local(Op::SetAttr { inode: first, set });
    holder.pass(DELAY);
    assert!(matches!(holder.job(), Job::Sleep(Some(_))), "both are open");
    holder.state.release(first);
    assert_eq!(kinds(&holder.commit()), ["Create", "Write abcd", "SetAttr"]);
    holder.pass(Duration::from_secs(1));
    let late = holder.commit();
    assert_eq!(kinds(&late), ["Create", "Write x"]);
    assert_eq!(late.open, [second]);
    assert_eq!(holder.state.queue.held_len(), 0);
}

#[test]
fn a_rename_of_an_open_file_overtakes_nothing() {
    let mut holder = Holder::new();
    holder.local(create(TREE, "new"));
    holder.file(TREE, "old");
    holder.local(rename((TREE, "new"), (TREE, "old")));
    holder.pass(Duration::from_secs(1));
    assert_eq!(kinds(&holder.commit()), ["Create", "Create", "Rename"]);
}

#[test]
fn callers_wait_for_a_full_queue() {
    let mut holder = Holder::new();
    let waits = (0..10_000)
        .find(|number| holder.change(create(TREE, &number.to_string())).unwrap() == Answer::Wait);
    assert_eq!(waits, Some(4 * BATCH_STEPS_MAX));
    assert_eq!(holder.commit().steps.len(), BATCH_STEPS_MAX);
    holder.file(TREE, "more");

    let (mut holder, data) = (Holder::new(), vec![0; 1 << 20]);
    for number in 0..QUEUE_LEN >> 20 {
        let inode = holder.local(create(TREE, &number.to_string()));
        assert_eq!(holder.write(inode, 0, &data), Answer::Local(()));
    }
    assert_eq!(holder.change(create(TREE, "more")).unwrap(), Answer::Wait);
}

#[test]
fn trees_that_are_filled_at_the_same_time_get_long_batches() {
    let (mut holder, other) = (Holder::new(), InodeId(200_000));
    holder.delegate(other, "other");
    for name in ["a", "b", "c"] {
        holder.file(TREE, name);
        holder.file(other, name);
    }
    holder.pass(DELAY);
    assert_eq!(holder.commit().steps.len(), 3);
    assert_eq!(holder.state.queue.settled(), Position(1));
    assert_eq!(holder.commit().steps.len(), 3);
    assert_eq!(holder.state.queue.settled(), Position(6));
}

#[test]
fn a_file_with_a_hole_is_handed_over_and_the_tree_stays() {
    let mut holder = Holder::new();
    let inode = holder.local(create(TREE, "sparse"));
    assert_eq!(holder.write(inode, 10, b"x"), Answer::Wait);
    holder.batch();
    assert_eq!(holder.write(inode, 10, b"x"), Answer::Wait, "in flight");
    holder.state.handle_committed(TREE, Ok(()));
    assert_eq!(holder.write(inode, 0, b"x"), Answer::Remote);
    holder.local(rename((TREE, "sparse"), (TREE, "final")));
    let stat = (holder.state).inspect(inode, None, |_, _| Ok(()), holder.now);
    assert_eq!(stat.unwrap(), Answer::Wait, "the rename changes its ctime");
}

#[test]
fn a_tree_is_committed_and_expired_before_it_is_moved() {
    let mut holder = Holder::new();
    for number in 0..100 {
        holder.file(TREE, &number.to_string());
    }
    let ttl = holder.state.delegations[0].lend(holder.now.instant);
    assert!(!ttl.is_zero());
    let publish = || rename((OUTSIDE, "tree"), (OUTSIDE, "final"));
    assert_eq!(holder.change(publish()).unwrap(), Answer::Wait);
    assert_eq!(holder.change(create(TREE, "late")).unwrap(), Answer::Wait);
    assert_eq!(holder.commit().steps.len(), 100);
    holder.pass(ttl);
    assert!(matches!(holder.job(), Job::Sleep(Some(_))));
    holder.pass(DELAY);
    holder.give_back();
    assert_eq!(holder.change(publish()).unwrap(), Answer::Remote);
}

#[test]
fn nothing_is_answered_once_the_lease_may_have_ended() {
    let mut holder = Holder::new();
    // The machine was suspended.
    holder.now.wall += LEASE;
    assert_eq!(holder.change(create(TREE, "a")).unwrap(), Answer::Wait);
    let mut holder = Holder::new();
    holder.now.instant += LEASE - Duration::from_secs(1);
    let stat = (holder.state).inspect(TREE, None, |_, _| Ok(()), holder.now);
    assert_eq!(stat.unwrap(), Answer::Wait);
}

#[test]
fn a_refused_batch_discards_the_rest_of_its_tree_and_is_reported() {
    let (mut holder, other) = (Holder::new(), InodeId(200_000));
    holder.delegate(other, "other");
    holder.file(TREE, "kept");
    holder.pass(DELAY);
    holder.commit();
    let refused = holder.file(TREE, "refused");
    holder.pass(DELAY);
    holder.batch();
    holder.file(TREE, "queued");
    holder.file(other, "unrelated");
    let full = Error::new(Code::ClusterFull, "no space");
    holder.state.handle_committed(TREE, Err(full));
    let Job::Discard(damage) = holder.job() else {
        panic!("the queue is kept");
    };
    assert_eq!(damage.paths[&TREE], [&b""[..], b"/queued", b"/refused"]);
    holder.state.handle_discarded(damage.scope, damage.error);
    holder.give_back();
    holder.pass(DELAY);
    assert_eq!(holder.commit().origin.root, other);
    assert_eq!(holder.state.queue.held_len(), 0);

    let publish = || rename((OUTSIDE, "tree"), (OUTSIDE, "final"));
    assert_eq!(
        holder.change(publish()).unwrap_err().code,
        Code::ClusterFull
    );
    assert_eq!(holder.change(publish()).unwrap(), Answer::Remote);
    let mut sync =
        |inode| (holder.state).report_loss(Reporter::Sync, None, |loss| loss.scope.contains(inode));
    assert!(sync(other).is_ok() && sync(refused).is_err() && sync(refused).is_ok());
}

#[test]
fn delegations_are_held_in_one_shard_at_a_time() {
    let (mut holder, other) = (Holder::new(), ShardId(2));
    assert!(!holder.state.begin_request(other, holder.now.instant));
    holder.pass(IDLE);
    holder.give_back();
    assert!(holder.state.begin_request(other, holder.now.instant));
    assert!(
        !holder
            .state
            .begin_request(ShardId::FIRST, holder.now.instant)
    );
}

#[test]
fn idle_and_unknown_delegations_are_returned() {
    let (mut holder, unknown) = (Holder::new(), InodeId(200_000));
    let now = holder.now.instant;
    assert!(holder.state.begin_request(ShardId::FIRST, now));
    assert!(!holder.state.handle_recalled(SESSION, &[unknown], now));
    assert!(
        matches!(holder.job(), Job::Sleep(_)),
        "its grant may arrive"
    );
    holder.state.handle_requested(None);
    assert!(holder.state.handle_recalled(SESSION, &[unknown], now));
    assert!(
        !holder.state.begin_request(ShardId::FIRST, now),
        "the other client is next"
    );
    holder.give_back();
    assert_eq!(holder.state.delegations.len(), 1);
    holder.pass(IDLE);
    holder.give_back();
    assert_eq!(holder.state.next_poll(), None);
}

#[test]
fn replacing_an_old_file_overtakes_no_other_tree() {
    let mut holder = Holder::new();
    holder.adopt(Allowance::UNLIMITED);
    holder.file(ADOPTED, "new");
    holder.file(TREE, "copy");
    let replace = rename((ADOPTED, "new"), (ADOPTED, "file"));
    for _ in 0..2 {
        assert_eq!(holder.change(replace.clone()).unwrap(), Answer::Wait);
        assert_eq!(kinds(&holder.commit()), ["Create"]);
    }
    holder.local(replace);
    assert_eq!(
        holder.state.hand_over::<()>(OLD_FILE, Position::default()),
        Answer::Wait
    );
    assert_eq!(kinds(&holder.commit()), ["Rename"]);
}

#[test]
fn only_the_metaserver_moves_or_removes_an_old_subdirectory() {
    let (parent, name) = (ADOPTED, "sub".into());
    for op in [
        rename((ADOPTED, "sub"), (ADOPTED, "moved")),
        Op::Rmdir { parent, name },
    ] {
        let mut holder = Holder::new();
        holder.adopt(Allowance::UNLIMITED);
        assert_eq!(holder.change(op.clone()).unwrap(), Answer::Wait);
        holder.give_back();
        assert_eq!(holder.change(op).unwrap(), Answer::Remote);
    }
}

#[test]
fn a_call_beyond_the_allowance_goes_to_the_metaserver() {
    let mut holder = Holder::new();
    holder.adopt(Allowance { bytes: 3, files: 1 });
    let file = holder.local(create(ADOPTED, "new"));
    assert_eq!(holder.write(file, 0, b"abc"), Answer::Local(()));
    assert_eq!(holder.write(file, 3, b"d"), Answer::Wait);
    assert_eq!(kinds(&holder.commit()), ["Create", "Write abc"]);
    holder.give_back();
    assert_eq!(holder.write(file, 3, b"d"), Answer::Remote);
    assert!(holder.state.is_near_quota(file, 4));

    holder.adopt(Allowance::default());
    assert_eq!(
        holder.change(create(ADOPTED, "more")).unwrap(),
        Answer::Wait
    );
}
