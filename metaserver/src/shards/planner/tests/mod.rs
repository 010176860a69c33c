//! Tests of what only a transaction across shards has: round trips, races, retries and shards that are down.

mod oracle;
mod quotas;
mod restores;
mod snapshots;
mod trees;

use super::testing::Cluster;
use crate::testing::{inline, publish, refusal, root, user};
use quarry_common::Code;
use quarry_common::ids::{Gid, InodeId, ShardId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::object::{
    OBJECT_XATTR, ObjectOp, ObjectPath, ObjectPut, stamped_digest,
};
use quarry_common::wire::meta::quota::{LimitChange, QuotaChange};
use quarry_common::wire::meta::{
    CallKey, Contents, Destination, Expectation, LeaseOp, Op, OpReply, Outcome, Plan, Removal,
    RenameMode, SetAttr, Staged, Step, Transaction, When,
};
use quarry_metaserver_state::engine::history;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::format::step::Run;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::ops::gateway::leases;
use quarry_metaserver_state::read::object::xattr_or_empty;

const ROOT: InodeId = InodeId::ROOT;

/// Three shards, with `/one` in shard 1 and `/two` in shard 2.
fn cluster() -> (Cluster, InodeId, InodeId) {
    let cluster = Cluster::new(3);
    let (one, two) = (cluster.mkdir(ROOT, "one", 1), cluster.mkdir(ROOT, "two", 2));
    (cluster, one, two)
}

fn put(cluster: &Cluster, parent: InodeId, name: &str) -> InodeId {
    cluster
        .attr_of(publish(parent, name.as_bytes(), b"12345"))
        .inode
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

fn chmod(inode: InodeId, mode: u16) -> Op {
    let set = SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    };
    Op::SetAttr { inode, set }
}

fn transact(steps: Vec<Step>) -> Op {
    Op::Transact(Transaction {
        steps,
        ..Transaction::default()
    })
}

fn to(path: &str) -> Destination {
    Destination {
        path: path.into(),
        name_in_directory: None,
    }
}

fn object(key: &str) -> ObjectPath {
    ObjectPath {
        base: ROOT,
        bucket: "/".into(),
        key: key.into(),
    }
}

fn put_object(key: &str) -> Op {
    Op::from(ObjectPut {
        path: object(key),
        expected: None,
        umask: 0,
        digest: "digest".into(),
        metadata: "metadata".into(),
        tags: Vec::new(),
        contents: Contents::Extents {
            size: 3,
            extents: vec![inline(0, b"abc")],
            receipts: Vec::new(),
        },
    })
}

fn delete_object(key: &str) -> Op {
    let (path, expected) = (object(key), None);
    Op::Object(ObjectOp::Delete { path, expected })
}

fn is_committed(reply: &OpReply) -> bool {
    matches!(reply, OpReply::Transacted(Outcome::Committed { .. }))
}

/// Runs `interlude` after the next transaction is planned, and before it is prepared.
fn disturb(cluster: &Cluster, interlude: Op) {
    let request = cluster.request(&root(), interlude);
    cluster.shared().interlude = Some(request);
}

#[test]
fn a_rename_reads_each_shard_once_and_leaves_the_log_of_the_first_alone() {
    let (cluster, one, two) = cluster();
    let file = put(&cluster, one, "f");
    cluster.shared().reads.clear();
    cluster.shared().entries.clear();
    cluster.op(&root(), rename((one, "f"), (two, "g"))).unwrap();
    assert_eq!(cluster.shared().reads, [ShardId(0), ShardId(2)]);
    assert!(!cluster.shared().entries.contains(&ShardId(0)));
    assert_eq!(cluster.lookup(one, "f"), None);
    assert_eq!(cluster.lookup(two, "g"), Some(file));
    cluster.check();
}

#[test]
fn a_large_transaction_needs_few_round_trips() {
    let (cluster, one, _) = cluster();
    put(&cluster, one, "0");
    let moves = (0..100).map(|at| Step::Rename {
        from: format!("/one/{at}").into(),
        to: to(&format!("/one/{}", at + 1)),
    });
    let tree = cluster.mkdir(one, "tree", 1);
    for at in 0..30 {
        put(&cluster, cluster.mkdir(tree, &at.to_string(), at % 3), "f");
    }
    let remove = Step::Remove {
        path: "/one/tree".into(),
        what: Removal::Tree,
        force: false,
    };
    cluster.shared().reads.clear();
    let reply = cluster.op(&root(), transact(moves.chain([remove]).collect()));
    assert!(is_committed(&reply.unwrap()));
    let reads = cluster.shared().reads.len();
    assert!(reads <= 20, "{reads} reads");
    assert!(cluster.lookup(one, "100").is_some());
    assert_eq!(cluster.record(one).entries, 1);
    cluster.check();
}

#[test]
fn a_resent_request_gets_its_first_answer() {
    let (cluster, one, two) = cluster();
    put(&cluster, one, "f");
    let moved = cluster.request(&root(), rename((one, "f"), (two, "f")));
    let refused = cluster.request(&root(), rename((one, "g"), (two, "g")));
    for _ in 0..2 {
        let answer = cluster.block_on(cluster.send(moved.clone()));
        assert_eq!(answer, Ok(OpReply::Nothing));
        let answer = cluster.block_on(cluster.send(refused.clone()));
        assert_eq!(refusal(answer), Code::NotFound);
        put(&cluster, one, "f");
        put(&cluster, one, "g");
        cluster.settle();
    }
    assert_eq!(
        (cluster.record(one).entries, cluster.record(two).entries),
        (2, 1)
    );
    // Not even a shard that is down makes the leader report that nothing has happened.
    cluster.shared().down = Some(ShardId(2));
    assert_eq!(cluster.block_on(cluster.send(moved)), Ok(OpReply::Nothing));
}

#[test]
fn a_shard_that_is_down_fails_a_request_before_anything_is_locked() {
    let (cluster, one, two) = cluster();
    let file = put(&cluster, one, "f");
    cluster.shared().down = Some(ShardId(2));
    let request = cluster.request(&root(), rename((one, "f"), (two, "f")));
    let answer = cluster.block_on(cluster.send(request.clone()));
    assert_eq!(refusal(answer), Code::Overloaded);
    cluster.check();
    cluster.shared().down = None;
    cluster.block_on(cluster.send(request)).unwrap();
    assert_eq!(cluster.lookup(two, "f"), Some(file));
}

#[test]
fn a_directory_of_a_shard_that_does_not_exist_is_stale() {
    let (cluster, one, _) = cluster();
    put(&cluster, one, "f");
    for shard in [3, 4_000] {
        let nowhere = InodeId::new(ShardId(shard).slot(), 16);
        let answer = cluster.op(&root(), rename((one, "f"), (nowhere, "f")));
        assert_eq!(refusal(answer), Code::Stale);
    }
}

#[test]
fn a_permission_that_is_revoked_after_planning_is_enforced() {
    let (cluster, one, two) = cluster();
    put(&cluster, one, "f");
    disturb(&cluster, chmod(two, 0o755));
    let answer = cluster.op(&user(7, &[7]), rename((one, "f"), (two, "f")));
    assert_eq!(refusal(answer), Code::AccessDenied);
    cluster.check();
}

#[test]
fn an_expectation_is_checked_again_after_planning() {
    let (cluster, one, two) = cluster();
    let (inode, _) = (put(&cluster, two, "guard"), put(&cluster, one, "f"));
    let modified_at = cluster.record(inode).modified_at;
    let set = SetAttr {
        size: Some(1),
        ..SetAttr::default()
    };
    disturb(&cluster, Op::SetAttr { inode, set });
    let list = Op::List {
        expectations: vec![Expectation::Inode { inode, modified_at }],
        ops: vec![rename((one, "f"), (one, "g"))],
    };
    assert_eq!(refusal(cluster.op(&root(), list)), Code::Changed);
    assert!(cluster.lookup(one, "f").is_some());
}

#[test]
fn a_new_file_in_the_destination_does_not_cost_another_plan() {
    let (cluster, one, two) = cluster();
    put(&cluster, one, "f");
    disturb(&cluster, publish(two, b"other", b"x"));
    cluster.shared().reads.clear();
    cluster.op(&root(), rename((one, "f"), (two, "f"))).unwrap();
    assert_eq!(cluster.shared().reads.len(), 2);
    assert_eq!(cluster.record(two).entries, 2);
}

#[test]
fn of_two_renames_that_would_form_a_loop_one_is_refused() {
    let (cluster, one, two) = cluster();
    let (a, b) = (cluster.mkdir(one, "a", 1), cluster.mkdir(two, "b", 2));
    let answers = cluster.race(vec![
        rename((one, "a"), (b, "a")),
        rename((two, "b"), (a, "b")),
    ]);
    let refusals = answers.into_iter().filter_map(Result::err);
    let codes: Vec<Code> = refusals.map(|error| error.code).collect();
    assert_eq!(codes, [Code::Invalid]);
    cluster.check();
}

#[test]
fn concurrent_additions_to_a_counter_get_distinct_values() {
    let (cluster, ..) = cluster();
    let add = Step::Add {
        path: "/one/counter".into(),
        amount: 1,
        mode: 0o644.into(),
    };
    let mut values = Vec::new();
    for answer in cluster.race(vec![transact(vec![add]); 6]) {
        match answer {
            Ok(OpReply::Transacted(Outcome::Committed { counters, .. })) => values.extend(counters),
            other => panic!("{other:?}"),
        }
    }
    values.sort_unstable();
    assert_eq!(values, [1, 2, 3, 4, 5, 6]);
    cluster.check();
}

#[test]
fn the_last_of_concurrent_deletes_removes_the_implicit_directory() {
    let (cluster, one, _) = cluster();
    let keys = ["one/d/a", "one/d/b", "one/d/c"];
    for key in keys {
        let attr = cluster.attr_of(put_object(key));
        assert_eq!(attr, cluster.record(attr.inode).attr(attr.inode, None));
        let stamp = xattr_or_empty(&*cluster.views()[1], attr.inode, OBJECT_XATTR).unwrap();
        assert_eq!(stamped_digest(&attr, &stamp), Some(&b"digest"[..]));
    }
    for answer in cluster.race(keys.map(delete_object).into()) {
        answer.unwrap();
    }
    assert_eq!(cluster.lookup(one, "d"), None);
    cluster.check();
}

#[test]
fn a_transaction_names_the_unnamed_files_of_its_user_in_other_shards() {
    let (cluster, one, two) = cluster();
    let set = SetAttr {
        mode: Some(0o2777),
        gid: Some(Gid(9)),
        ..SetAttr::default()
    };
    let stage = |parent| {
        let mode = 0o600.into();
        cluster.attr_of(Op::CreateUnnamed { parent, mode }).inode
    };
    let files = [stage(one), stage(two), stage(two), stage(two)];
    cluster.attr_of(Op::SetAttr { inode: two, set });
    let step = |path, inode| Step::Put {
        to: to(path),
        contents: Staged::Unnamed(inode),
        mode: 0o640.into(),
        mtime: None,
    };
    let steps = vec![
        step("/one/a", files[0]),
        step("/two/b", files[1]),
        step("/one/c", files[2]),
    ];
    assert!(is_committed(&cluster.op(&root(), transact(steps)).unwrap()));
    let named =
        [(one, "a"), (two, "b"), (one, "c")].map(|(dir, name)| cluster.lookup(dir, name).unwrap());
    assert_eq!(named, files[..3]);
    assert_eq!(cluster.record(files[1]).gid, Gid(9));
    cluster.check();

    let (user, certificate) = ("bob".to_owned(), [6; 32]);
    let opened = cluster.shared().worlds[1].act(Action::OpenSession { user, certificate });
    let Ok(Reply::Session(other)) = opened else {
        panic!("{opened:?}");
    };
    cluster.shared().worlds[1].session = other;
    let link = Op::Link {
        inode: files[3],
        parent: one,
        name: "d".into(),
    };
    assert!(cluster.op(&root(), link).is_err());
    assert_eq!(cluster.record(files[3]).links, 0);
}

#[test]
fn a_list_that_spans_shards_writes_no_data() {
    let (cluster, one, two) = cluster();
    let inode = put(&cluster, one, "f");
    let append = Op::Append {
        inode,
        extents: vec![inline(0, b"x")],
        receipts: Vec::new(),
        len: 1,
    };
    let list = Op::List {
        expectations: Vec::new(),
        ops: vec![append, rename((one, "f"), (two, "f"))],
    };
    assert_eq!(refusal(cluster.op(&root(), list)), Code::CrossDevice);
    assert_eq!(cluster.record(inode).size, 5);
}

#[test]
fn a_gateway_call_is_applied_once_and_its_lease_is_the_stored_one() {
    let (cluster, one, two) = cluster();
    let once = Op::Once {
        key: CallKey([1; 20]),
        expectations: Vec::new(),
        ops: vec![rename((one, "f"), (two, "f"))],
    };
    for reply in [OpReply::List(vec![OpReply::Nothing]), OpReply::Nothing] {
        put(&cluster, one, "f");
        assert_eq!(cluster.op(&root(), once.clone()), Ok(reply));
    }
    assert!(cluster.lookup(one, "f").is_some());

    let create = Op::Lease(LeaseOp::Create {
        parent: two,
        name: "f".into(),
        mode: 0o644.into(),
        replace: true,
        layout: None,
        holder: "writer".into(),
        call: CallKey([2; 20]),
    });
    let Ok(OpReply::Leased { attr, lease }) = cluster.op(&root(), create) else {
        panic!("the remote file was not replaced");
    };
    assert_eq!(
        leases::of(&*cluster.views()[2], attr.inode),
        Ok(Some(*lease))
    );
    cluster.check();
}

#[test]
fn a_schedule_takes_its_snapshot_in_every_shard() {
    let (cluster, ..) = cluster();
    let plan = Plan {
        when: When::Every(60),
        keep: "1h".into(),
        backup: None,
        keep_backups: None,
    };
    let Ok(OpReply::Schedule(schedule)) = cluster.op(&root(), Op::AddSchedule { dir: ROOT, plan })
    else {
        panic!("the schedule was not added");
    };
    let run = Run {
        ran_for: Nanos(0),
        name: "auto".into(),
        drop: Vec::new(),
    };
    let ran = Box::pin(
        cluster
            .leader(ShardId(0))
            .run_schedule(ROOT, schedule.number, run),
    );
    cluster.block_on(ran).unwrap();
    let taken = |shard: usize| {
        let all = history::list(&*cluster.views()[shard], ROOT, Version(0), 9).unwrap();
        Vec::from_iter(all.into_iter().map(|(at, _)| at))
    };
    assert_eq!(taken(0).len(), 1);
    assert_eq!([taken(1), taken(2)], [taken(0), taken(0)]);
}

#[test]
fn the_shadows_of_a_removed_directory_are_dropped() {
    let (cluster, one, _) = cluster();
    let dir = cluster.mkdir(one, "d", 1);
    cluster.mkdir(dir, "far", 2);
    for (parent, name) in [(dir, "far"), (one, "d")] {
        let name = name.into();
        cluster.op(&root(), Op::Rmdir { parent, name }).unwrap();
    }
    let drop_shadows = || cluster.block_on(Box::pin(cluster.leader(ShardId(1)).drop_shadows()));
    assert_eq!((drop_shadows(), drop_shadows()), (Ok(1), Ok(0)));
    assert!(cluster.record(dir).shadowed_by().is_empty());
    cluster.check();
}

#[test]
fn at_level_2_every_shard_enforces_the_whole_quota_on_its_own_part() {
    let cluster = Cluster::new(3);
    let run = |op| cluster.op(&root(), op);
    let dir = cluster.mkdir(ROOT, "q", 0);
    let older = cluster.mkdir(dir, "older", 1);
    let (bytes, files) = (LimitChange::Set(5), LimitChange::Set(100));
    let change = QuotaChange { bytes, files };
    run(Op::SetQuota { dir, change }).unwrap();
    let outside = cluster.mkdir(ROOT, "outside", 2);
    run(publish(outside, b"large", b"123456")).unwrap();
    // This would create the shadow of the directory in shard 2.
    let moved = run(rename((outside, "large"), (dir, "large")));
    assert_eq!(refusal(moved), Code::QuotaExceeded);
    let newer = cluster.mkdir(dir, "newer", 2);
    for parent in [dir, older, newer] {
        run(publish(parent, b"f", b"12345")).unwrap();
        assert_eq!(
            refusal(run(publish(parent, b"g", b"1"))),
            Code::QuotaExceeded
        );
    }
    let change = QuotaChange::REMOVE;
    run(Op::SetQuota { dir, change }).unwrap();
    for parent in [dir, older, newer] {
        run(publish(parent, b"g", b"1")).unwrap();
    }
    cluster.settle();
    cluster.check();
}
