//! The decisions of the write-back cache, with a clock that the tests move and no cluster.

use super::delegation::Delegation;
use super::flush::coalesce;
use super::jobs::{Commit, Job};
use super::queue::{Author, Queue, Step};
use super::state::{Answer, Lease, Now, Request, State};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{Gid, InodeId, SessionId, ShardId, Uid};
use quarry_common::wire::meta::delegation::{
    Adoption, Allowance, BATCH_STEPS_MAX, Grant, InodeRange,
};
use quarry_common::wire::meta::{Attr, Caller, DirEntry, FileKind, Op, RenameMode, SetAttr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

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
    act_as: Option<Arc<Caller>>,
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
    coalesce(commit.steps.clone()).iter().map(kind).collect()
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
        let now = Now {
            instant: Instant::now(),
            wall: SystemTime::now(),
            last_change: Default::default(),
        };
        let mut state = State::new(user, Queue::new(DELAY, QUEUE_LEN), IDLE);
        state.lease = Some(Lease {
            session: SESSION,
            from: now,
            len: LEASE,
        });
        let mut holder = Holder {
            state,
            now,
            act_as: None,
        };
        holder.delegate(TREE, "tree");
        holder
    }

    fn delegate(&mut self, root: InodeId, name: &str) {
        let attr = Attr {
            inode: root,
            kind: FileKind::Directory,
            mode: 0o777,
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
        let held = Delegation::empty(SESSION, root, start, now);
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
            act_as: self.act_as.clone(),
            barrier: self.state.barrier(),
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
        let change = (Author::of(&self.act_as), self.state.barrier());
        let written = self
            .state
            .write(change, (inode, Some(offset)), data, self.now);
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
        self.state.handle_committed(Ok(()), self.now.instant);
        commit
    }

    /// Refuses the next batch, and returns the authors who lose changes.
    fn refuse(&mut self, code: Code) -> Vec<Author> {
        self.batch();
        let refusal = Err(Error::new(code, "refused"));
        let Some(damage) = self.state.handle_committed(refusal, self.now.instant) else {
            return Vec::new();
        };
        self.state.queue.remove_taken();
        damage.losses.iter().map(|loss| loss.author).collect()
    }

    fn act_as(&mut self, uid: u32) -> Author {
        self.act_as = Some(Arc::new(Caller::ordinary((Uid(uid), Gid(uid)))));
        Author(Some(Uid(uid)))
    }

    fn give_back(&mut self) {
        match self.job() {
            Job::Return(SESSION, roots) => self.state.handle_returned(&roots, self.now.instant),
            other => panic!("nothing is returned: {other:?}"),
        }
    }
}

#[test]
fn a_new_file_is_committed_with_its_data_and_attributes() {
    let mut holder = Holder::new();
    let file = holder.local(create(TREE, "file"));
    assert_eq!(holder.write(file, 0, b"ab"), Answer::Local(()));
    assert_eq!(holder.write(file, 2, b"cd"), Answer::Local(()));
    let set = SetAttr {
        mode: Some(0o400),
        ..SetAttr::default()
    };
    holder.local(Op::SetAttr { inode: file, set });
    holder.pass(DELAY);
    assert!(matches!(holder.job(), Job::Sleep(Some(_))), "it is open");
    holder.state.release(file);
    let open = holder.local(create(TREE, "open"));
    assert_eq!(kinds(&holder.commit()), ["Create", "Write abcd", "SetAttr"]);
    holder.pass(Duration::from_secs(1));
    assert_eq!(holder.commit().open, [open]);
    assert_eq!(holder.state.queue.held_len(), 0);
}

#[test]
fn a_write_overtakes_nothing_and_shares_a_chunk_with_its_batch() {
    let mut holder = Holder::new();
    let file = holder.local(create(TREE, "file"));
    assert_eq!(holder.write(file, 0, b"ab"), Answer::Local(()));
    holder.file(TREE, "other");
    assert_eq!(holder.write(file, 2, b"cd"), Answer::Local(()));
    holder.pass(Duration::from_secs(1));
    assert_eq!(kinds(&holder.commit()), ["Create", "Create", "Write abcd"]);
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
fn users_get_long_batches_and_each_keeps_an_order() {
    for (second_user, lens) in [(2, &[3, 3][..]), (1, &[1; 6])] {
        let (mut holder, other) = (Holder::new(), InodeId(200_000));
        holder.delegate(other, "other");
        for name in ["a", "b", "c"] {
            holder.act_as(1);
            holder.file(TREE, name);
            holder.act_as(second_user);
            holder.file(other, name);
        }
        holder.pass(DELAY);
        for len in lens {
            assert_eq!(holder.commit().steps.len(), *len);
        }
    }
}

#[test]
fn new_directories_that_take_turns_are_returned() {
    let (mut holder, other) = (Holder::new(), InodeId(200_000));
    holder.delegate(other, "other");
    let waits = (0..100).any(|number| {
        let op = create([TREE, other][number % 2], &number.to_string());
        holder.change(op).unwrap() == Answer::Wait
    });
    assert!(waits);
}

#[test]
fn data_is_not_queued_in_a_cluster_that_is_nearly_full() {
    let mut holder = Holder::new();
    holder.state.is_nearly_full = true;
    let file = holder.local(create(TREE, "file"));
    assert_eq!(holder.write(file, 0, b"x"), Answer::Wait);
    assert_eq!(kinds(&holder.commit()), ["Create"]);
    assert_eq!(holder.write(file, 0, b"x"), Answer::Remote);
}

#[test]
fn a_file_with_a_hole_is_handed_over_and_the_tree_stays() {
    let mut holder = Holder::new();
    let inode = holder.local(create(TREE, "sparse"));
    assert_eq!(holder.write(inode, 10, b"x"), Answer::Wait);
    holder.batch();
    assert_eq!(holder.write(inode, 10, b"x"), Answer::Wait, "in flight");
    holder.state.handle_committed(Ok(()), holder.now.instant);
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
fn a_full_cluster_keeps_the_queue_and_stops_only_what_follows_it() {
    let (mut holder, other) = (Holder::new(), InodeId(200_000));
    holder.delegate(other, "other");
    holder.act_as(1);
    holder.file(TREE, "fits");
    let refused = holder.file(TREE, "refused");
    holder.pass(DELAY);
    assert_eq!(holder.refuse(Code::ClusterFull), []);
    assert_eq!(holder.commit().steps.len(), 1);
    assert_eq!(holder.refuse(Code::ClusterFull), []);
    for dir in [TREE, other, OUTSIDE] {
        let error = holder.change(create(dir, "marker")).unwrap_err();
        assert_eq!(error.code, Code::ClusterFull);
    }
    holder.act_as(2);
    holder.file(other, "unrelated");
    holder.pass(DELAY);
    assert_eq!(holder.commit().origin.root, other);

    holder.state.delegations[0].begin_return();
    let stat = (holder.state).inspect(refused, None, |_, _| Ok(()), holder.now);
    assert_eq!(stat.unwrap(), Answer::Local(()));
    holder.pass(Duration::from_secs(1));
    assert_eq!(holder.commit().origin.root, TREE);
    holder.act_as(1);
    holder.file(other, "marker");
}

#[test]
fn a_loss_takes_what_depends_on_it_and_stops_those_users_until_it_is_acknowledged() {
    let (mut holder, second, third) = (Holder::new(), InodeId(200_000), InodeId(300_000));
    holder.delegate(second, "second");
    holder.delegate(third, "third");
    let anna = holder.act_as(1);
    holder.file(TREE, "refused");
    let bert = holder.act_as(2);
    holder.file(TREE, "same tree");
    holder.file(second, "same user");
    holder.act_as(3);
    holder.file(third, "unrelated");
    holder.pass(DELAY);
    assert_eq!(holder.refuse(Code::AccessDenied), [anna, bert]);
    holder.give_back();
    assert_eq!(holder.commit().origin.root, third);
    assert_eq!(holder.state.queue.held_len(), 0);

    holder.act_as(2);
    assert_eq!(holder.state.acknowledge(Some(anna)).len(), 1);
    for dir in [third, OUTSIDE, OUTSIDE] {
        let error = holder.change(create(dir, "marker")).unwrap_err();
        assert_eq!(error.code, Code::Io);
    }
    holder.state.acknowledge(None);
    holder.file(third, "marker");
}

#[test]
fn a_sync_that_waited_for_lost_changes_fails_although_they_were_acknowledged_first() {
    let mut holder = Holder::new();
    let anna = holder.act_as(1);
    let file = holder.file(TREE, "refused");
    let waiting = (anna, holder.state.barrier());
    assert_eq!(holder.state.in_order(waiting, None), Ok(Answer::<()>::Wait));
    holder.refuse(Code::AccessDenied);
    holder.state.acknowledge(None);

    let error = holder.state.in_order::<()>(waiting, None).unwrap_err();
    assert_eq!(error.code, Code::Io);
    let later = (anna, holder.state.barrier());
    assert_eq!(holder.state.in_order(later, None), Ok(Answer::<()>::Remote));
    assert!(holder.state.check_created(file).is_err());
    assert!(holder.state.check_created(TREE).is_ok());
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
fn a_change_that_goes_to_the_cluster_overtakes_nothing() {
    let mut holder = Holder::new();
    holder.adopt(Allowance::UNLIMITED);
    holder.file(TREE, "work");
    let marker = || create(OUTSIDE, "done");
    assert_eq!(holder.change(marker()).unwrap(), Answer::Wait);
    assert_eq!(holder.write(OLD_FILE, 0, b"done"), Answer::Wait);
    holder.commit();
    assert_eq!(holder.change(marker()).unwrap(), Answer::Remote);
    assert_eq!(holder.write(OLD_FILE, 0, b"done"), Answer::Remote);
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
