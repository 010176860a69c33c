//! Tests of quotas in one shard and across shards.

use crate::format::reply::Reply;
use crate::machine::command::Action;
use crate::testing::consistency::faults;
use crate::testing::{World, inline, publish, refusal, root, user};
use quarry_common::Code;
use quarry_common::ids::{FileOffset, InodeId};
use quarry_common::wire::meta::delegation::{DelegationOp, DelegationReply};
use quarry_common::wire::meta::quota::{
    LimitChange, QUOTAS_PER_REPLY_MAX, Quota, QuotaChange, QuotaStatus,
};
use quarry_common::wire::meta::{
    CloneRange, Op, OpReply, Outcome, Position, Read, ReadReply, RenameMode, SetAttr, Step,
    Transaction, View,
};

const ROOT: InodeId = InodeId::ROOT;

fn limit(dir: InodeId, bytes: u64, files: u64) -> Op {
    let (bytes, files) = (LimitChange::Set(bytes), LimitChange::Set(files));
    let change = QuotaChange { bytes, files };
    Op::SetQuota { dir, change }
}

fn unlimit(dir: InodeId) -> Op {
    let change = QuotaChange::REMOVE;
    Op::SetQuota { dir, change }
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

fn unlink(parent: InodeId, name: &str) -> Op {
    let name = name.into();
    Op::Unlink { parent, name }
}

fn resize(inode: InodeId, size: u64) -> Op {
    let set = SetAttr {
        size: Some(size),
        ..SetAttr::default()
    };
    Op::SetAttr { inode, set }
}

fn list(ops: Vec<Op>) -> Op {
    let expectations = Vec::new();
    Op::List { expectations, ops }
}

impl World {
    /// A shard at level 2 with the directory `/q`, which has these limits.
    fn with_quota(bytes: u64, files: u64) -> (World, InodeId) {
        let mut world = World::in_memory();
        world.act(Action::RaiseFeatureLevel(2)).unwrap();
        let dir = world.subdirectory(ROOT, "q");
        world.must_accept(limit(dir, bytes, files));
        (world, dir)
    }

    fn subdirectory(&mut self, parent: InodeId, name: &str) -> InodeId {
        self.mkdir(&root(), parent, name, 0o755).unwrap().inode
    }

    fn must_accept(&mut self, op: Op) {
        self.op(&root(), op).unwrap();
        assert_eq!(faults(&*self.kv), Vec::<String>::new());
    }

    fn must_refuse(&mut self, op: Op, code: Code) {
        assert_eq!(refusal(self.op(&root(), op.clone())), code, "{op:?}");
        assert_eq!(faults(&*self.kv), Vec::<String>::new());
    }

    fn quota_statuses(&self, read: Read) -> Vec<QuotaStatus> {
        match self.read(&root(), read).unwrap() {
            ReadReply::Quotas(quotas) => quotas,
            other => panic!("{other:?}"),
        }
    }

    /// The bytes and files that count against the nearest quota.
    fn quota_usage(&self, dir: InodeId) -> (u64, u64) {
        let nearest = self.quota_statuses(Read::Quotas { dir }).remove(0);
        (nearest.bytes, nearest.files)
    }
}

#[test]
fn every_way_to_add_bytes_stops_at_the_limit() {
    let (mut world, dir) = World::with_quota(10, 100);
    let file = world.put(dir, "f", b"123456789").inode;
    let outside = world.subdirectory(ROOT, "outside");
    let other = world.put(outside, "two", b"12").inode;
    let append = |bytes: &[u8]| Op::Append {
        inode: file,
        extents: vec![inline(0, bytes)],
        receipts: Vec::new(),
        len: bytes.len() as u64,
    };
    let write = |offset| Op::CommitExtents {
        inode: file,
        extents: vec![inline(offset, b"ab")],
        receipts: Vec::new(),
        size: None,
        mtime: None,
    };
    let clone = Op::Clone(CloneRange {
        view: View::Live,
        from: other,
        from_offset: FileOffset(0),
        len: 2,
        to: file,
        to_offset: FileOffset(9),
    });
    for op in [
        append(b"ab"),
        write(9),
        clone,
        resize(file, 11),
        publish(dir, b"g", b"ab"),
        publish(dir, b"f", b"12345678901"),
        rename((outside, "two"), (dir, "two")),
        rename((ROOT, "outside"), (dir, "outside")),
    ] {
        world.must_refuse(op, Code::QuotaExceeded);
        assert_eq!(world.quota_usage(dir), (9, 1));
    }
    world.must_accept(append(b"a"));
    world.must_accept(write(8));
    world.must_accept(publish(dir, b"f", b"0123456789"));
    assert_eq!(world.quota_usage(dir), (10, 1));
}

#[test]
fn files_and_directories_count_and_the_error_names_the_directory() {
    let (mut world, dir) = World::with_quota(100, 2);
    let sub = world.subdirectory(dir, "sub");
    let file = world.put(sub, "f", b"").inode;
    let error = world.create(&root(), sub, "g", 0o644).unwrap_err();
    assert_eq!(error.code, Code::FileQuotaExceeded);
    assert!(error.text.contains("'/q'"), "{error}");
    let refused = world.mkdir(&root(), dir, "d", 0o755);
    assert_eq!(refusal(refused), Code::FileQuotaExceeded);
    world.link(&root(), file, dir, "second name").unwrap();
    world.must_accept(rename((sub, "f"), (dir, "f")));
    world.must_accept(unlimit(dir));
    world.put(sub, "g", b"");
}

#[test]
fn each_of_several_nested_quotas_holds() {
    let (mut world, outer) = World::with_quota(6, 100);
    let inner = world.subdirectory(outer, "inner");
    world.must_accept(limit(inner, 4, 100));
    world.put(outer, "f", b"12345");
    world.must_refuse(publish(inner, b"g", b"12"), Code::QuotaExceeded);
    world.must_refuse(rename((outer, "f"), (inner, "f")), Code::QuotaExceeded);
    world.put(inner, "g", b"1");
    let shown = world.quota_statuses(Read::Quotas { dir: inner });
    let shown: Vec<_> = shown.iter().map(|it| (&it.path[..], it.bytes)).collect();
    assert_eq!(shown, [(&b"/q/inner"[..], 1), (&b"/q"[..], 6)]);
}

#[test]
fn commands_of_one_entry_see_each_other() {
    let (mut world, dir) = World::with_quota(10, 100);
    let outside = world.subdirectory(ROOT, "outside");
    let ops = [
        publish(outside, b"f", b"123456"),
        publish(dir, b"a", b"123456"),
        publish(dir, b"b", b"123456"),
        rename((ROOT, "outside"), (dir, "moved")),
        unlink(dir, "a"),
        rename((ROOT, "outside"), (dir, "moved")),
    ];
    let actions = ops.map(|op| world.mutation(&root(), op));
    let answers = world.apply(actions.into());
    let accepted: Vec<bool> = answers.iter().map(Result::is_ok).collect();
    assert_eq!(accepted, [true, true, false, false, true, true]);
    world.restart();
    world.must_refuse(publish(dir, b"b", b"123456"), Code::QuotaExceeded);
}

#[test]
fn a_directory_over_its_quota_can_only_shrink() {
    let (mut world, dir) = World::with_quota(100, 100);
    let sub = world.subdirectory(dir, "sub");
    let file = world.put(dir, "f", b"12345").inode;
    world.put(dir, "g", b"12345");
    world.must_accept(limit(dir, 1, 1));
    world.must_refuse(resize(file, 6), Code::QuotaExceeded);
    world.must_accept(resize(file, 4));
    world.must_accept(rename((dir, "f"), (sub, "f")));
    world.must_accept(list(vec![publish(dir, b"h", b"123"), unlink(dir, "g")]));
    world.must_accept(Op::RemoveTree {
        parent: dir,
        name: "sub".into(),
        snapshots: false,
    });
    assert_eq!(world.quota_usage(dir), (3, 1));
}

#[test]
fn hard_links_stay_within_a_quota_and_never_block_a_deletion() {
    let (mut world, dir) = World::with_quota(1, 100);
    let outside = world.subdirectory(ROOT, "outside");
    let file = world.put(outside, "f", b"12345").inode;
    let refused = world.link(&root(), file, dir, "f");
    assert_eq!(refusal(refused), Code::CrossDevice);
    world.link(&root(), file, outside, "g").unwrap();
    world.must_refuse(rename((outside, "g"), (dir, "g")), Code::CrossDevice);

    world.must_accept(unlimit(dir));
    world.must_accept(rename((outside, "g"), (dir, "g")));
    world.must_accept(limit(dir, 1, 100));
    world.must_accept(unlink(outside, "f"));
    assert_eq!(world.quota_usage(dir), (5, 1));
}

#[test]
fn deleted_files_count_again_only_when_they_are_restored() {
    let (mut world, dir) = World::with_quota(5, 100);
    let seconds = Some(3_600);
    world.must_accept(Op::SetUndelete { dir, seconds });
    world.put(dir, "f", b"12345");
    world.must_accept(unlink(dir, "f"));
    world.put(dir, "g", b"1");
    let Ok(ReadReply::Removed(removed)) = world.read(&root(), Read::Removed { dir, after: None })
    else {
        panic!("the directory has no list of deleted files");
    };
    let undelete = Op::Undelete {
        dir,
        name: "f".into(),
        at: removed[0].at,
        to: dir,
        to_name: "f".into(),
    };
    world.must_refuse(undelete.clone(), Code::QuotaExceeded);
    world.must_accept(unlink(dir, "g"));
    world.must_accept(undelete);
}

#[test]
fn a_transaction_and_its_dry_run_are_aborted() {
    let (mut world, dir) = World::with_quota(100, 1);
    let mkdir = |path: &str| Step::Mkdir {
        path: path.into(),
        mode: 0o755.into(),
        parents: false,
    };
    for dry_run in [true, false] {
        let transaction = Transaction {
            steps: vec![mkdir("/q/a"), mkdir("/q/b")],
            dry_run,
            ..Transaction::default()
        };
        let reply = world.op(&root(), Op::Transact(transaction)).unwrap();
        let OpReply::Transacted(Outcome::Aborted { at, error }) = reply else {
            panic!("{reply:?}");
        };
        assert_eq!(
            (at, error.code),
            (Position::Step(1), Code::FileQuotaExceeded)
        );
        assert_eq!(world.quota_usage(dir), (0, 0));
    }
}

#[test]
fn a_new_directory_below_a_quota_comes_without_a_delegation() {
    let (mut world, dir) = World::with_quota(100, 100);
    let other = world.subdirectory(ROOT, "other");
    let mut delegate = |parent| {
        let op = Op::Delegation(DelegationOp::Mkdir {
            parent,
            name: "new".into(),
            mode: 0o777.into(),
            inodes: 16,
        });
        match world.op(&root(), op).unwrap() {
            OpReply::Delegation(DelegationReply::Made { attr, grant }) => grant.map(|_| attr.inode),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(delegate(dir), None);
    let delegated = delegate(other).unwrap();
    let action = world.mutation(&root(), limit(other, 1, 1));
    assert_eq!(world.act(action), Ok(Reply::Recall(vec![delegated])));
    assert_eq!(world.record(other).quota(), Quota::NONE);
}

#[test]
fn only_a_superuser_changes_and_lists_quotas() {
    let (mut world, dir) = World::with_quota(100, 100);
    let (ann, after) = (user(1000, &[1000]), InodeId(0));
    assert_eq!(refusal(world.op(&ann, unlimit(dir))), Code::NotPermitted);
    let all = world.read(&ann, Read::AllQuotas { after });
    assert_eq!(refusal(all), Code::NotPermitted);
    world.read(&ann, Read::Quotas { dir }).unwrap();
    let file = world.put(dir, "f", b"").inode;
    world.must_refuse(limit(file, 1, 1), Code::NotDirectory);
}

#[test]
fn the_list_has_full_pages_and_omits_removed_directories() {
    let (mut world, first) = World::with_quota(1, 1);
    for number in 0..=QUOTAS_PER_REPLY_MAX {
        let dir = world.subdirectory(ROOT, &number.to_string());
        world.op(&root(), limit(dir, 1, 1)).unwrap();
    }
    world.rmdir(&root(), ROOT, "q").unwrap();
    let page = world.quota_statuses(Read::AllQuotas { after: InodeId(0) });
    assert_eq!(
        (page.len(), &page[0].path[..]),
        (QUOTAS_PER_REPLY_MAX, &b"/0"[..])
    );
    let after = page.last().unwrap().dir;
    assert_eq!(world.quota_statuses(Read::AllQuotas { after }).len(), 1);

    world.purge(vec![first], 100);
    let indexed = super::indexed_after(&*world.kv, InodeId(0), 1).unwrap();
    assert_eq!(indexed, [page[0].dir]);
}

/// A shard at level 3 with undelete. `/q` has a quota of 5 bytes, and has one such file as `a/f`, `b/f` and `c/f`.
fn linked_thrice() -> (World, InodeId, [InodeId; 3], InodeId) {
    let (mut world, dir) = World::with_quota(5, 10_000);
    world.act(Action::RaiseFeatureLevel(3)).unwrap();
    let seconds = Some(3_600);
    world.must_accept(Op::SetUndelete { dir, seconds });
    let trees = ["a", "b", "c"].map(|name| world.subdirectory(dir, name));
    let file = world.put(trees[0], "f", b"12345").inode;
    for tree in &trees[1..] {
        world.link(&root(), file, *tree, "f").unwrap();
    }
    (world, dir, trees, file)
}

fn remove_tree(parent: InodeId, name: &str) -> Op {
    Op::RemoveTree {
        parent,
        name: name.into(),
        snapshots: false,
    }
}

/// Undeletes the last deleted name of a directory.
fn undelete_last(world: &World, dir: InodeId) -> Op {
    let read = world.read(&root(), Read::Removed { dir, after: None });
    let Ok(ReadReply::Removed(mut removed)) = read else {
        panic!("{read:?}");
    };
    let last = removed.pop().unwrap();
    Op::Undelete {
        dir,
        name: last.name.clone(),
        at: last.at,
        to: dir,
        to_name: last.name,
    }
}

#[test]
fn a_linked_file_counts_while_any_of_its_trees_is_live() {
    let (mut world, dir, _, file) = linked_thrice();
    let name = b"s".to_vec();
    world.must_accept(Op::TakeSnapshot { dir, name });
    for name in ["a", "c"] {
        world.must_accept(remove_tree(dir, name));
        assert_eq!(world.quota_usage(dir).0, 5);
        world.must_refuse(resize(file, 6), Code::QuotaExceeded);
    }
    world.must_accept(remove_tree(dir, "b"));
    assert_eq!(world.quota_usage(dir), (0, 0));
    let undelete = undelete_last(&world, dir);
    world.put(dir, "other", b"1");
    world.must_refuse(undelete.clone(), Code::QuotaExceeded);
    world.must_accept(unlink(dir, "other"));
    world.must_accept(undelete);
    assert_eq!(world.quota_usage(dir), (5, 2));
}

#[test]
fn a_name_in_a_removed_tree_is_primary_only_if_there_is_no_other() {
    let (mut world, dir, [a, b, c], _) = linked_thrice();
    world.must_accept(remove_tree(dir, "b"));
    let mut bytes_after = |op| {
        world.must_accept(op);
        world.quota_usage(dir).0
    };
    assert_eq!(bytes_after(unlink(a, "f")), 5);
    assert_eq!(bytes_after(rename((c, "f"), (b, "g"))), 0);
    assert_eq!(bytes_after(rename((b, "f"), (c, "f"))), 5);
    assert_eq!(bytes_after(unlink(c, "f")), 0);
    let undelete = undelete_last(&world, a);
    world.must_accept(undelete);
    assert_eq!(world.quota_usage(dir).0, 5);
}

#[test]
fn the_links_of_a_large_tree_are_found_in_bounded_commands() {
    let (mut world, dir, [a, ..], _) = linked_thrice();
    let sub = world.subdirectory(a, "before f");
    for number in 0..600 {
        world.put(sub, &number.to_string(), b"");
    }
    world.must_accept(remove_tree(dir, "a"));
    world.restart();
    let commands = (1..100).find(|_| !world.purge(Vec::new(), 20).1);
    assert!(commands > Some(2), "{commands:?}");
    assert_eq!(world.quota_usage(dir), (5, 3));
    assert_eq!(faults(&*world.kv), Vec::<String>::new());
}
