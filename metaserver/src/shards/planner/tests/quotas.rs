//! Tests of quotas whose trees span shards.

use super::{Cluster, ROOT, rename};
use crate::testing::{publish, refusal, root, user};
use quarry_common::Code;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::Op;
use quarry_common::wire::meta::quota::{LimitChange, QuotaChange};
use quarry_metaserver_state::machine::command::Action;

pub(super) fn limit(dir: InodeId, bytes: u64, files: u64) -> Op {
    let (bytes, files) = (LimitChange::Set(bytes), LimitChange::Set(files));
    let change = QuotaChange { bytes, files };
    Op::SetQuota { dir, change }
}

pub(super) fn raise_level(cluster: &Cluster) {
    for world in &mut cluster.shared().worlds {
        world.act(Action::RaiseFeatureLevel(3)).unwrap();
    }
}

/// `/q` with a limit on bytes that predates level 3, and a directory below it in each other shard.
fn spanning(bytes: u64) -> (Cluster, [InodeId; 3]) {
    let cluster = Cluster::new(3);
    let top = cluster.mkdir(ROOT, "q", 0);
    cluster.op(&root(), limit(top, bytes, 10_000)).unwrap();
    let dirs = [top, cluster.mkdir(top, "1", 1), cluster.mkdir(top, "2", 2)];
    raise_level(&cluster);
    (cluster, dirs)
}

fn file(dir: InodeId, name: &str, len: usize) -> Op {
    publish(dir, name.as_bytes(), &vec![7; len])
}

#[test]
fn a_user_gains_nothing_by_moving_files_in_from_another_shard() {
    let (cluster, ann) = (Cluster::new(3), user(7, &[7]));
    raise_level(&cluster);
    let (home, other) = (cluster.mkdir(ROOT, "q", 1), cluster.mkdir(ROOT, "o", 2));
    cluster.op(&root(), limit(home, 10, 100)).unwrap();
    for op in [file(home, "f", 6), file(other, "5", 5), file(other, "4", 4)] {
        cluster.op(&ann, op).unwrap();
    }
    let bring = |name, to| cluster.op(&ann, rename((other, name), (home, to)));
    assert_eq!(refusal(bring("5", "5")), Code::QuotaExceeded);
    bring("4", "4").unwrap();
    let error = cluster.op(&ann, file(home, "g", 1)).unwrap_err();
    assert_eq!(error.code, Code::QuotaExceeded);
    assert!(error.text.contains("'/q'"), "{error}");
    // Only the net effect counts, although it frees space in one shard and takes it in another.
    bring("5", "f").unwrap();
    cluster.op(&ann, file(home, "g", 1)).unwrap();
    cluster.settle();
    cluster.check();
}

#[test]
fn concurrent_writers_in_all_shards_fill_a_quota_exactly() {
    let (cluster, dirs) = spanning(100);
    let mut stored = 0;
    for round in 0..10 {
        let ops = (0..9).map(|at| file(dirs[at % 3], &format!("{round}.{at}"), 2));
        for answer in cluster.race(ops.collect()) {
            match answer {
                Ok(_) => stored += 2,
                Err(error) => assert_eq!(error.code, Code::QuotaExceeded, "{error}"),
            }
        }
    }
    assert_eq!(stored, 100);
    cluster.settle();
    cluster.check();
}

#[test]
fn a_division_notices_a_write_after_it_was_planned() {
    let (cluster, dirs) = spanning(100);
    cluster.op(&root(), file(dirs[1], "f", 1)).unwrap();
    let write = cluster.request(&root(), file(dirs[1], "g", 50));
    cluster.shared().interlude = Some(write);
    let late = cluster.op(&root(), file(dirs[2], "f", 90));
    assert_eq!(refusal(late), Code::QuotaExceeded);
}

#[test]
fn removing_the_directory_of_a_linked_file_makes_no_space() {
    let cluster = Cluster::new(1);
    raise_level(&cluster);
    let (top, run) = (cluster.mkdir(ROOT, "q", 0), |op| cluster.op(&root(), op));
    let sub = cluster.mkdir(top, "sub", 0);
    run(limit(top, 5, 100)).unwrap();
    let inode = cluster.attr_of(file(sub, "f", 5)).inode;
    run(Op::Link {
        inode,
        parent: top,
        name: "link".into(),
    })
    .unwrap();
    let ops = [
        Op::Unlink {
            parent: sub,
            name: "f".into(),
        },
        Op::Rmdir {
            parent: top,
            name: "sub".into(),
        },
        file(top, "more", 5),
    ];
    let list = |ops: &[Op]| Op::List {
        expectations: Vec::new(),
        ops: ops.to_vec(),
    };
    assert_eq!(refusal(run(list(&ops))), Code::QuotaExceeded);
    run(list(&ops[..2])).unwrap();
}

#[test]
fn a_lower_limit_revokes_the_shares() {
    let (cluster, dirs) = spanning(100);
    cluster.op(&root(), file(dirs[1], "f", 5)).unwrap();
    cluster.op(&root(), limit(dirs[0], 5, 100)).unwrap();
    for dir in dirs {
        let refused = cluster.op(&root(), file(dir, "g", 1));
        assert_eq!(refusal(refused), Code::QuotaExceeded);
    }
}

#[test]
fn a_shard_needs_the_others_only_beyond_its_share() {
    let (cluster, dirs) = spanning(100);
    cluster.op(&root(), file(dirs[1], "f", 1)).unwrap();
    cluster.shared().down = Some(ShardId(2));
    cluster.op(&root(), file(dirs[1], "g", 50)).unwrap();
    let request = cluster.request(&root(), file(dirs[1], "h", 49));
    let blocked = cluster.block_on(cluster.send(request.clone()));
    assert_eq!(refusal(blocked), Code::Overloaded);
    cluster.shared().down = None;
    cluster.block_on(cluster.send(request)).unwrap();
}
