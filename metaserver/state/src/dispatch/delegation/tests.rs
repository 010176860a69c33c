//! Tests of grants, batches and the changes that must wait for a recall.

use super::*;
use crate::engine::delegations::Table;
use crate::format::reply::Reply;
use crate::machine::command::Action;
use crate::testing::consistency::faults;
use crate::testing::data::commit;
use crate::testing::{World, inline, publish, refusal, root, user};
use quarry_common::ids::FileOffset;
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::delegation::{Batch, BatchStep};
use quarry_common::wire::meta::{Attr, Caller, CloneRange, Expectation, RenameMode, SetAttr, View};

pub(super) fn world() -> World {
    let mut world = World::in_memory();
    let raise = Action::RaiseFeatureLevel(FeatureLevel::V2.0);
    world.act(raise).unwrap();
    world
}

fn request(parent: InodeId, name: &str) -> Op {
    Op::Delegation(DelegationOp::Mkdir {
        parent,
        name: name.into(),
        mode: 0o777.into(),
        inodes: 4_096,
    })
}

pub(super) fn delegate(world: &mut World, parent: InodeId, name: &str) -> (Attr, Option<Grant>) {
    match world.op(&root(), request(parent, name)).unwrap() {
        OpReply::Delegation(DelegationReply::Made { attr, grant }) => (attr, grant.map(|it| *it)),
        other => panic!("{other:?}"),
    }
}

/// The root of a new delegation, and a function that returns its nth id.
fn tree(
    world: &mut World,
    parent: InodeId,
    name: &str,
) -> (InodeId, impl Fn(u64) -> InodeId + use<>) {
    let (attr, grant) = delegate(world, parent, name);
    let first = grant.unwrap().inodes.first;
    (attr.inode, move |nth| InodeId(first.0 + nth))
}

pub(super) fn batch(root: InodeId, steps: Vec<BatchStep>) -> Batch {
    Batch {
        root,
        steps,
        open: Vec::new(),
        is_last: false,
    }
}

pub(super) fn send(world: &mut World, caller: &Caller, batch: Batch) -> Result<OpReply> {
    world.op(caller, Op::Delegation(DelegationOp::Batch(batch)))
}

pub(super) fn step(new_inode: impl Into<Option<InodeId>>, op: Op) -> BatchStep {
    BatchStep {
        time: Nanos(0),
        new_inode: new_inode.into(),
        op,
    }
}

pub(super) fn create(parent: InodeId, name: &str) -> Op {
    Op::Create {
        parent,
        name: name.into(),
        mode: 0o644.into(),
        exclusive: false,
    }
}

pub(super) fn unlink(parent: InodeId, name: &str) -> Op {
    let name = name.into();
    Op::Unlink { parent, name }
}

pub(super) fn rename((from, from_name): (InodeId, &str), (to, to_name): (InodeId, &str)) -> Op {
    Op::Rename {
        from,
        from_name: from_name.into(),
        to,
        to_name: to_name.into(),
        mode: RenameMode::Replace,
    }
}

pub(super) fn chmod(inode: InodeId) -> Op {
    let set = SetAttr {
        mode: Some(0o700),
        ..SetAttr::default()
    };
    Op::SetAttr { inode, set }
}

pub(super) fn give_back(root: InodeId) -> Op {
    Op::Delegation(DelegationOp::Return { roots: vec![root] })
}

/// Continues in a new session, and returns the previous one.
pub(super) fn switch_session(world: &mut World) -> SessionId {
    let open = Action::OpenSession {
        user: "ann".into(),
        certificate: [6; 32],
    };
    let Ok(Reply::Session(session)) = world.act(open) else {
        panic!("no session");
    };
    std::mem::replace(&mut world.session, session)
}

fn namespace(world: &World) -> Vec<(Family, Vec<u8>, Vec<u8>)> {
    let mut all = world.dump();
    all.retain(|(family, key, _)| *family != Family::Sessions && key != b"last_version");
    all
}

/// The delegations for which an operation must wait. It must not have changed anything.
pub(super) fn recalled_by(world: &mut World, op: Op) -> Vec<InodeId> {
    let (before, action) = (namespace(world), world.mutation(&root(), op.clone()));
    match world.act(action) {
        Ok(Reply::Recall(roots)) => {
            assert_eq!(namespace(world), before, "{op:?}");
            roots
        }
        other => panic!("{op:?} was answered with {other:?}"),
    }
}

#[test]
fn a_batch_commits_files_with_the_holders_ids_and_times() {
    let mut world = world();
    world.add_disks(3);
    let chunk = world.grant(1).first;
    let (dir, id) = tree(&mut world, InodeId::ROOT, "d");
    let born = world.stat(dir).unwrap().btime;
    world.time_us += 1_000_000;
    let shown = Nanos(born.0 + 123);
    let at = |time, step| BatchStep { time, ..step };
    let steps = vec![
        at(shown, step(id(0), create(dir, "a"))),
        at(
            shown,
            step(None, commit(id(0), 0, 9, world.receipt(chunk, 9))),
        ),
        at(Nanos(0), step(id(2), create(dir, "early"))),
        at(Nanos(i64::MAX), step(id(3), create(dir, "late"))),
        step(id(4), create(dir, "unlinked")),
        step(None, unlink(dir, "unlinked")),
    ];
    let mut batch = batch(dir, steps);
    batch.open = vec![(id(4), 7)];
    let reply = send(&mut world, &user(7, &[7]), batch).unwrap();
    let OpReply::Delegation(DelegationReply::Applied { openings }) = reply else {
        panic!("{reply:?}");
    };
    assert_eq!((openings[0].inode, openings[0].may), (id(4), 6));

    let file = world.lookup(dir, "a").unwrap();
    assert_eq!((file.inode, file.size, file.uid.0), (id(0), 9, 7));
    assert_eq!([file.btime, file.mtime, file.ctime], [shown; 3]);
    assert_eq!(world.stat(id(2)).unwrap().btime, born);
    let outside = world.create(&root(), InodeId::ROOT, "b", 0o644).unwrap();
    assert!((shown..outside.btime).contains(&world.stat(id(3)).unwrap().btime));
    assert!(outside.inode > id(4_095), "the range is never given out");
    assert_eq!(faults(&*world.kv), [""; 0]);
}

#[test]
fn a_refused_batch_changes_nothing_and_keeps_the_delegation() {
    let mut world = world();
    let outside = world.put(InodeId::ROOT, "outside", b"x").inode;
    let (dir, id) = tree(&mut world, InodeId::ROOT, "d");
    let (other, other_id) = tree(&mut world, InodeId::ROOT, "other");
    let purged = vec![step(id(5), create(dir, "x")), step(None, unlink(dir, "x"))];
    send(&mut world, &root(), batch(dir, purged)).unwrap();
    assert_eq!(world.purge(vec![id(5)], 100).0, [id(5)]);
    let reused = batch(dir, vec![step(id(5), create(dir, "x"))]);
    assert_eq!(refusal(send(&mut world, &root(), reused)), Code::Invalid);

    let link = Op::Link {
        inode: outside,
        parent: dir,
        name: "b".into(),
    };
    let snapshot = Op::TakeSnapshot {
        dir,
        name: "s".into(),
    };
    let before = namespace(&world);
    for (bad, code) in [
        (step(id(6), create(dir, "b")), Code::Invalid),
        (step(dir, create(dir, "b")), Code::Invalid),
        (step(id(4_096), create(dir, "b")), Code::Invalid),
        (step(other_id(0), create(dir, "b")), Code::Invalid),
        (step(None, create(dir, "b")), Code::Invalid),
        (step(id(7), create(other, "b")), Code::Invalid),
        (step(id(7), create(dir, "a")), Code::Exists),
        (step(id(7), unlink(dir, "a")), Code::Invalid),
        (step(None, unlink(dir, "missing")), Code::NotFound),
        (step(None, chmod(dir)), Code::NotPermitted),
        (step(None, chmod(outside)), Code::Invalid),
        (step(None, link), Code::Invalid),
        (step(None, rename((dir, "a"), (other, "a"))), Code::Invalid),
        (step(None, snapshot), Code::Invalid),
        (step(None, give_back(dir)), Code::Invalid),
    ] {
        let mut batch = batch(dir, vec![step(id(6), create(dir, "a")), bad.clone()]);
        batch.is_last = true;
        let sent = send(&mut world, &user(7, &[7]), batch);
        assert_eq!(refusal(sent), code, "{bad:?}");
        assert_eq!(namespace(&world), before, "{bad:?}");
    }
    let mut foreign_token = batch(dir, Vec::new());
    foreign_token.open = vec![(outside, 6)];
    let sent = send(&mut world, &root(), foreign_token);
    assert_eq!(refusal(sent), Code::Invalid);

    let mut last = batch(dir, vec![step(id(6), create(dir, "a"))]);
    last.is_last = true;
    send(&mut world, &root(), last).unwrap();
    let late = send(&mut world, &root(), batch(dir, Vec::new()));
    assert_eq!(refusal(late), Code::Stale);
    world.create(&root(), dir, "ordinary", 0o644).unwrap();
}

#[test]
fn other_changes_in_and_around_a_tree_wait_for_its_recall() {
    let mut world = world();
    let top = world.mkdir(&root(), InodeId::ROOT, "top", 0o777).unwrap();
    let mid = world.mkdir(&root(), top.inode, "mid", 0o777).unwrap().inode;
    let outside = world.put(InodeId::ROOT, "outside", b"x").inode;
    let (dir, id) = tree(&mut world, mid, "d");
    let (sibling, _) = tree(&mut world, top.inode, "sibling");
    let steps = vec![step(id(0), publish(dir, b"a", b"text"))];
    send(&mut world, &root(), batch(dir, steps)).unwrap();
    switch_session(&mut world);
    // The table is rebuilt from the state, as after a failover.
    world.restart();

    let copy = Op::Clone(CloneRange {
        view: View::Live,
        from: id(0),
        from_offset: FileOffset(0),
        len: 4,
        to: outside,
        to_offset: FileOffset(0),
    });
    let expecting = Op::List {
        expectations: vec![Expectation::Dentry {
            parent: dir,
            name: "b".into(),
            inode: None,
        }],
        ops: vec![chmod(outside)],
    };
    let rmdir = Op::Rmdir {
        parent: mid,
        name: "d".into(),
    };
    for op in [
        create(dir, "b"),
        unlink(dir, "queued"),
        chmod(dir),
        chmod(id(0)),
        chmod(id(1)),
        copy,
        expecting,
        rmdir,
        request(dir, "nested"),
        rename((InodeId::ROOT, "outside"), (dir, "b")),
        rename((mid, "d"), (mid, "final")),
        rename((top.inode, "mid"), (top.inode, "final")),
    ] {
        assert_eq!(recalled_by(&mut world, op), [dir]);
    }
    let remove = Op::RemoveTree {
        parent: InodeId::ROOT,
        name: "top".into(),
        snapshots: false,
    };
    assert_eq!(recalled_by(&mut world, remove), [dir, sibling]);

    // Only the holder can use or return it.
    let stolen = send(&mut world, &root(), batch(dir, Vec::new()));
    assert_eq!(refusal(stolen), Code::Stale);
    world.op(&root(), give_back(dir)).unwrap();
    assert_eq!(recalled_by(&mut world, chmod(dir)), [dir]);

    let snapshot = Op::TakeSnapshot {
        dir: top.inode,
        name: "s".into(),
    };
    for op in [create(mid, "beside"), chmod(mid), snapshot] {
        world.op(&root(), op).unwrap();
    }
    assert_eq!(refusal(world.mkdir(&root(), mid, "d", 0)), Code::Exists);
    assert_eq!(faults(&*world.kv), [""; 0]);
}

#[test]
fn a_blocked_request_runs_once_the_holder_returns_the_tree_or_its_session_ends() {
    for is_lost in [false, true] {
        let mut world = world();
        let (dir, id) = tree(&mut world, InodeId::ROOT, "d");
        let steps = vec![step(id(0), create(dir, "queued"))];
        let flush = Op::Delegation(DelegationOp::Batch(batch(dir, steps)));
        let flush = world.mutation(&root(), flush);
        let back = world.mutation(&root(), give_back(dir));
        let session = switch_session(&mut world);
        let blocked = world.mutation(&root(), unlink(dir, "queued"));
        let lost = true;
        let end = Action::EndSession { session, lost };
        // In one entry, whose commands must see each other's delegations.
        let actions = if is_lost {
            vec![blocked.clone(), end, flush, blocked]
        } else {
            vec![blocked.clone(), flush, back, blocked]
        };
        let mut answers = world.apply(actions);
        assert_eq!(answers[0], Ok(Reply::Recall(vec![dir])));
        if is_lost {
            assert_eq!(refusal(answers.remove(3)), Code::NotFound);
            assert_eq!(refusal(answers.remove(2)), Code::SessionLost);
        } else {
            assert_eq!(answers[3], Ok(Reply::Op(OpReply::Nothing)));
        }
        assert!(Table::load(&*world.kv).unwrap().is_empty());
    }
}

#[test]
fn the_holder_changes_files_outside_a_batch_but_not_names() {
    let mut world = world();
    let (dir, id) = tree(&mut world, InodeId::ROOT, "d");
    let steps = vec![step(id(0), create(dir, "a"))];
    send(&mut world, &root(), batch(dir, steps)).unwrap();
    let append = Op::Append {
        inode: id(0),
        extents: vec![inline(0, b"x")],
        receipts: Vec::new(),
        len: 1,
    };
    let list = |ops| Op::List {
        expectations: Vec::new(),
        ops,
    };
    world.op(&root(), list(vec![append, chmod(id(0))])).unwrap();
    assert_eq!(world.stat(id(0)).unwrap().size, 1);
    let mixed = list(vec![chmod(id(0)), unlink(dir, "a")]);
    assert_eq!(recalled_by(&mut world, mixed), [dir]);
    let listed = world.op(&root(), list(vec![give_back(dir)]));
    assert_eq!(refusal(listed), Code::Invalid);
}

#[test]
fn ranges_and_delegations_are_bounded() {
    let mut world = world();
    let (dir, _) = tree(&mut world, InodeId::ROOT, "d");
    let reserve = |inodes| Op::Delegation(DelegationOp::Reserve { root: dir, inodes });
    for count in [0, DELEGATED_INODES_MAX + 1] {
        assert_eq!(refusal(world.op(&root(), reserve(count))), Code::Invalid);
    }
    for nth in 1..DELEGATED_RANGES_MAX {
        let reply = world.op(&root(), reserve(1)).unwrap();
        let OpReply::Delegation(DelegationReply::Reserved(range)) = reply else {
            panic!("{reply:?}");
        };
        let steps = vec![step(range.first, create(dir, &nth.to_string()))];
        send(&mut world, &root(), batch(dir, steps)).unwrap();
    }
    assert_eq!(refusal(world.op(&root(), reserve(1))), Code::TooBig);
    for nth in 1..=DELEGATIONS_PER_SESSION_MAX {
        let (_, grant) = delegate(&mut world, InodeId::ROOT, &nth.to_string());
        assert_eq!(grant.is_some(), nth < DELEGATIONS_PER_SESSION_MAX);
    }
}

#[test]
fn nothing_is_delegated_in_a_removed_or_very_deep_tree() {
    let mut world = world();
    let removed = world.mkdir(&root(), InodeId::ROOT, "old", 0o777).unwrap();
    let remove = Op::RemoveTree {
        parent: InodeId::ROOT,
        name: "old".into(),
        snapshots: false,
    };
    world.op(&root(), remove).unwrap();
    assert_eq!(delegate(&mut world, removed.inode, "d").1, None);

    let mut dir = InodeId::ROOT;
    for _ in 1..DELEGATED_DEPTH_MAX {
        dir = world.mkdir(&root(), dir, "deep", 0o777).unwrap().inode;
    }
    let grant = delegate(&mut world, dir, "d").1.unwrap();
    assert_eq!(grant.depth as usize, DELEGATED_DEPTH_MAX);
    dir = world.mkdir(&root(), dir, "deep", 0o777).unwrap().inode;
    assert_eq!(delegate(&mut world, dir, "d").1, None);
}

#[test]
fn a_full_batch_of_new_files_fits_one_command_below_a_snapshot() {
    let mut world = world();
    let (dir, id) = tree(&mut world, InodeId::ROOT, "d");
    let snapshot = Op::TakeSnapshot {
        dir: InodeId::ROOT,
        name: "s".into(),
    };
    world.op(&root(), snapshot).unwrap();
    let file = |nth: u64| step(id(nth), publish(dir, nth.to_string().as_bytes(), b"x"));
    let steps = (0..1_000).map(file).collect();
    send(&mut world, &root(), batch(dir, steps)).unwrap();
    assert_eq!(world.names(dir).len(), 1_000);
    assert_eq!(faults(&*world.kv), [""; 0]);
}
