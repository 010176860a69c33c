use super::properties::left_by_op;
use super::*;
use crate::locks::LockMode;
use crate::wire::meta::delegation::{Batch, BatchStep, DelegationOp};
use crate::wire::meta::object::{ObjectOp, ObjectPath};
use crate::wire::meta::quota::QuotaChange;
use crate::wire::meta::{CallKey, LeaseOp, When};

/// The label and level of an operation, followed by each property that it has.
fn properties(op: &Op) -> String {
    let (name, logged) = op.label();
    let mut words = vec![format!("{name} v{}", op.level())];
    let inodes = [
        ("log", logged),
        ("main", op.main_inode()),
        ("names", op.named_inode()),
        ("snapshot", op.snapshot_dir()),
    ];
    for (property, inode) in inodes {
        words.extend(inode.map(|inode| format!("{property}={}", inode.0)));
    }
    words.extend(left_by_op(op).iter().map(|dir| format!("leaves={}", dir.0)));
    words.extend(op.ends_with_session().then(|| "session".to_owned()));
    words.extend((op.change_count() != 1).then(|| format!("changes={}", op.change_count())));
    words.join(" ")
}

#[test]
#[rustfmt::skip]
fn every_operation_keeps_its_properties() {
    let [parent, inode, dir, from, to] = [1, 2, 3, 4, 5].map(InodeId);
    let (mode, at, n) = (NewMode { bits: 0, umask: 0 }, Version(1), Vec::<u8>::new);
    let (kind, owner, offset) = (LockKind::Whole, LockOwner(1), FileOffset(0));
    let lock = Lock { kind, owner, start: 0, end: 1, mode: LockMode::Shared, pid: 0 };
    let contents = Contents::Unnamed(inode);
    let file = Publish { parent, name: n(), mode, mtime: None, replace: true, xattrs: vec![], contents };
    let range = CloneRange { view: View::Live, from, from_offset: offset, len: 1, to, to_offset: offset };
    let plan = Plan { when: When::Cron(String::new()), keep: String::new(), backup: None, keep_backups: None };
    let path = ObjectPath { base: dir, bucket: n(), key: n() };
    let ops = vec![
        Op::Unlink { parent, name: n() },
        Op::CreateUnnamed { parent, mode },
        Op::TakeSnapshot { dir, name: n() },
        Op::ReleaseUnnamed { inode },
    ];
    let steps = ops.iter().map(|op| BatchStep { time: Nanos(0), new_inode: None, op: op.clone() }).collect();
    let batch = Batch { root: dir, steps, open: vec![], is_last: false };
    let table = [
        (Op::Create { parent, name: n(), mode, exclusive: true }, "create v1 log=1 main=1"),
        (Op::Mkdir { parent, name: n(), mode }, "mkdir v1 log=1 main=1"),
        (Op::MakeNode { parent, name: n(), mode, kind: NodeKind::Fifo }, "mknod v1 log=1 main=1"),
        (Op::Symlink { parent, name: n(), target: n(), mtime: None }, "symlink v1 log=1 main=1"),
        (Op::Link { inode, parent, name: n() }, "link v1 log=1 main=1 names=2"),
        (Op::Unlink { parent, name: n() }, "unlink v1 log=1 main=1 leaves=1"),
        (Op::Rmdir { parent, name: n() }, "rmdir v1 log=1 main=1 leaves=1"),
        (Op::RemoveTree { parent, name: n(), snapshots: false }, "remove_tree v1 log=1 main=1 leaves=1"),
        (Op::Rename { from, from_name: n(), to, to_name: n(), mode: RenameMode::Replace }, "rename v1 log=4 main=4 leaves=4"),
        (Op::SetAttr { inode, set: SetAttr::default() }, "setattr v1 log=2 main=2"),
        (Op::SetXattr { inode, name: n(), value: n(), mode: XattrMode::Set }, "setxattr v1 log=2 main=2"),
        (Op::RemoveXattr { inode, name: n() }, "removexattr v1 log=2 main=2"),
        (Op::Publish(file.clone()), "put v1 log=1 main=1 names=2"),
        (Op::CreateUnnamed { parent, mode }, "create v1 log=1 main=1 session"),
        (Op::CommitExtents { inode, extents: vec![], receipts: vec![], size: None, mtime: None }, "write v1 log=2 main=2"),
        (Op::Append { inode, extents: vec![], receipts: vec![], len: 0 }, "append v1 log=2 main=2"),
        (Op::Clone(range), "clone v1 log=5 main=5"),
        (Op::GrantRange { pool: PoolId(1), count: 1 }, "grant_range v1 session"),
        (Op::List { expectations: vec![], ops: vec![] }, "batch v1 changes=0"),
        (Op::List { expectations: vec![], ops: ops.clone() }, "batch v2 main=1 leaves=1 session changes=4"),
        (Op::Lock { inode, lock, waits: false }, "lock v1 log=2 main=2 session"),
        (Op::Unlock { inode, kind, owner, start: 0, end: 1 }, "unlock v1 log=2 main=2"),
        (Op::TakeSnapshot { dir, name: n() }, "snapshot_create v1 log=3 main=3 snapshot=3"),
        (Op::ChangeSnapshot { dir, at, change: SnapshotChange::Delete }, "snapshot_change v1 log=3 main=3"),
        (Op::Undelete { dir, name: n(), at, to, to_name: n() }, "undelete v1 log=3 main=3"),
        (Op::SetUndelete { dir, seconds: None }, "other_write v1 main=3"),
        (Op::SetSchedule { dir, number: at, plan: Box::new(plan.clone()) }, "other_write v5 main=3"),
        (Op::AddSchedule { dir, plan }, "other_write v1 main=3"),
        (Op::ChangeSchedule { dir, number: at, change: ScheduleChange::Run }, "other_write v1 main=3"),
        (Op::ReleaseUnnamed { inode }, "other_write v2 main=2"),
        (Op::PurgeRemoved { dir, name: n(), at }, "other_write v2 main=3"),
        (Op::Transact(Transaction { conditions: vec![], steps: vec![], dry_run: false }), "transaction v2 changes=0"),
        (Op::Delegation(DelegationOp::Mkdir { parent, name: n(), mode, inodes: 1 }), "writeback v2 main=1"),
        (Op::Delegation(DelegationOp::Batch(batch)), "writeback v2 main=3 changes=4"),
        (Op::Lease(LeaseOp::Release { inode, generation: at }), "lease v2 main=2"),
        (Op::Once { key: CallKey(Default::default()), expectations: vec![], ops }, "batch v2 main=1 snapshot=3 leaves=1 changes=4"),
        (Op::PublishPath(file), "put v2 main=1 names=2"),
        (Op::Object(ObjectOp::Delete { path, expected: None }), "unlink v2 main=3"),
        (Op::MkdirInShard { parent, name: n(), mode, shard: ShardId(1) }, "mkdir v2 log=1 main=1"),
        (Op::SetQuota { dir, change: QuotaChange::REMOVE }, "other_write v2 main=3"),
    ];
    for (op, expected) in table {
        assert_eq!(properties(&op), expected, "{op:?}");
    }
}

#[test]
fn a_list_goes_to_its_first_operation_or_else_to_its_first_expectation() {
    let rename = Op::Rename {
        from: InodeId(5),
        from_name: b"a".to_vec(),
        to: InodeId(6),
        to_name: b"b".to_vec(),
        mode: RenameMode::Replace,
    };
    let list = |ops| Op::List {
        expectations: vec![Expectation::Data {
            inode: InodeId(7),
            data_version: Version(1),
        }],
        ops,
    };
    assert_eq!(list(vec![rename]).main_inode(), Some(InodeId(5)));
    assert_eq!(list(Vec::new()).main_inode(), Some(InodeId(7)));
}
