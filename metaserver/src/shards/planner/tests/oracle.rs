//! Applies random operations to three shards and to a single one. Both must answer alike and end with the same tree.

use super::quotas::limit;
use super::restores::raise_level;
use super::{Cluster, ROOT, chmod, delete_object, put_object, to};
use crate::testing::{World, publish, root, user};
use quarry_common::ids::{InodeId, ShardId, Version};
use quarry_common::wire::meta::object::ObjectOp;
use quarry_common::wire::meta::{
    Condition, Expectation, Expected, FileKind, Op, OpReply, Outcome, PLACEMENT_SPREAD,
    PLACEMENT_XATTR, Removal, RenameMode, Staged, Step, Transaction, XattrMode,
};
use quarry_common::{Code, Result};
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::records::{DentryRecord, InodeRecord, Record, UsageRecord};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::{Family, KvRead, read_all};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// One name in the tree.
struct Node {
    /// Empty for the root.
    path: String,
    inode: InodeId,
    record: InodeRecord,
    /// The names that can be undeleted here, sorted.
    removed: Vec<(Vec<u8>, Version)>,
}

fn tree(states: &[Box<dyn KvRead>]) -> Vec<Node> {
    let (mut nodes, mut next) = (Vec::new(), vec![(String::new(), ROOT)]);
    while let Some((path, inode)) = next.pop() {
        let (state, key) = (&*states[inode.shard().0 as usize], keys::inode(inode));
        let entries = read_all(state, Family::Dentries, &key, |key, value| {
            let name = String::from_utf8_lossy(keys::parse_dentry(key)?.1);
            Ok((
                format!("{path}/{name}"),
                DentryRecord::from_bytes(value)?.inode,
            ))
        });
        next.extend(entries.unwrap());
        let mut removed = Vec::new();
        for state in states {
            let found = read_all(&**state, Family::Removed, &key, |key, _| {
                keys::parse_removed(key).map(|(_, name, at)| (name.to_vec(), at))
            });
            removed.extend(found.unwrap());
        }
        removed.sort();
        nodes.push(Node {
            path,
            inode,
            record: load(state, Family::Inodes, &key).unwrap().unwrap(),
            removed,
        });
    }
    nodes
}

/// All that does not depend on ids and versions.
fn describe(states: &[Box<dyn KvRead>]) -> Vec<String> {
    let line = |node: &Node| {
        let InodeRecord {
            kind,
            mode,
            uid,
            gid,
            size,
            links,
            ..
        } = node.record;
        let removed = Vec::from_iter(node.removed.iter().map(|(name, _)| name));
        let rest = (node.record.xattr_names_len, node.record.undelete, removed);
        format!(
            "{} {kind:?} {mode:o} {uid}:{gid} {size} {links} {rest:?}",
            node.path
        )
    };
    let mut usage = (0, 0, 0);
    for state in states {
        let part = load::<UsageRecord>(&**state, Family::Usage, &keys::inode(ROOT));
        let part = part.unwrap().unwrap_or_default();
        usage = (
            usage.0 + part.bytes,
            usage.1 + part.files,
            usage.2 + part.directories,
        );
    }
    let lines = tree(states).into_iter().map(|node| line(&node));
    lines.chain([format!("usage {usage:?}")]).collect()
}

/// The code of a failure, or what a reply shows besides ids and versions.
fn gist(answer: &Result<OpReply>) -> (Option<Code>, String) {
    match answer {
        Err(error) => (Some(error.code), String::new()),
        Ok(OpReply::Transacted(Outcome::Aborted { at, error })) => {
            (Some(error.code), format!("{at:?}"))
        }
        Ok(OpReply::Transacted(Outcome::Committed { counters, .. })) => {
            (None, format!("{counters:?}"))
        }
        Ok(OpReply::Attr(attr) | OpReply::Made { attr, .. }) => {
            let shown = (attr.kind, attr.mode, attr.uid, attr.size, attr.links);
            (None, format!("{shown:?}"))
        }
        Ok(OpReply::Snapshot(taken)) => (
            None,
            format!("{:?}", (taken.bytes, taken.files, taken.directories)),
        ),
        Ok(OpReply::List(replies)) => (None, replies.len().to_string()),
        Ok(other) => (None, format!("{other:?}")),
    }
}

/// Makes the same operation for both trees from the same seed.
struct Generator {
    rng: StdRng,
    nodes: Vec<Node>,
    shards: u32,
}

impl Generator {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())]
    }

    fn node(&mut self, kind: Option<FileKind>) -> &Node {
        let fits = |at: &usize| kind.is_none_or(|kind| self.nodes[*at].record.kind == kind);
        let all: Vec<usize> = (0..self.nodes.len()).filter(fits).collect();
        let at = if all.is_empty() { 0 } else { self.pick(&all) };
        &self.nodes[at]
    }

    fn dir(&mut self) -> InodeId {
        self.node(Some(FileKind::Directory)).inode
    }

    /// A name that may be free.
    fn place(&mut self) -> (InodeId, Vec<u8>) {
        (self.dir(), self.pick(&NAMES).into())
    }

    /// A name that exists, unless the tree is empty.
    fn entry(&mut self) -> (InodeId, Vec<u8>) {
        let path = self.node(None).path.clone();
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", "a"));
        let parent = self.nodes.iter().find(|node| node.path == dir).unwrap();
        (parent.inode, name.into())
    }

    fn new_path(&mut self) -> String {
        let dir = self.node(Some(FileKind::Directory)).path.clone();
        format!("{dir}/{}", self.pick(&NAMES))
    }

    fn old_path(&mut self) -> String {
        match self.node(None).path.clone() {
            path if path.is_empty() => self.new_path(),
            path => path,
        }
    }

    /// An operation that may be in a list.
    fn single(&mut self) -> Op {
        let ((parent, name), (from, from_name)) = (self.place(), self.entry());
        let mode = self.pick(&[0o777, 0o777, 0o755, 0o1777, 0o2777]);
        match self.rng.random_range(0..16) {
            0..3 => Op::MkdirInShard {
                parent,
                name,
                mode: mode.into(),
                shard: ShardId(self.pick(&[0, 1, 2]) % self.shards),
            },
            3 => Op::Mkdir {
                parent,
                name,
                mode: mode.into(),
            },
            4 => Op::Create {
                parent,
                name,
                mode: 0o666.into(),
                exclusive: false,
            },
            5 | 6 => publish(parent, &name, b"12"),
            7..11 => {
                let modes = [
                    RenameMode::Replace,
                    RenameMode::Replace,
                    RenameMode::NoReplace,
                    RenameMode::Exchange,
                ];
                Op::Rename {
                    from,
                    from_name,
                    to: parent,
                    to_name: name,
                    mode: self.pick(&modes),
                }
            }
            11 => Op::Unlink {
                parent: from,
                name: from_name,
            },
            12 => Op::Rmdir {
                parent: from,
                name: from_name,
            },
            13 => Op::Link {
                inode: self.node(Some(FileKind::File)).inode,
                parent,
                name,
            },
            14 => chmod(self.node(None).inode, mode),
            _ => Op::SetXattr {
                inode: parent,
                name: PLACEMENT_XATTR.into(),
                value: PLACEMENT_SPREAD.into(),
                mode: XattrMode::Set,
            },
        }
    }

    fn step(&mut self) -> Step {
        let (new, old, mode) = (self.new_path(), self.old_path(), 0o777.into());
        match self.rng.random_range(0..7) {
            0 => Step::Put {
                to: to(&new),
                contents: Staged::Inline("7".into()),
                mode,
                mtime: None,
            },
            1 => Step::Mkdir {
                path: format!("{new}/b/c").into(),
                mode,
                parents: true,
            },
            2 | 3 => Step::Rename {
                from: old.into(),
                to: to(&new),
            },
            4 => Step::Remove {
                path: old.into(),
                what: self.pick(&[Removal::Tree, Removal::FileOrEmptyDirectory]),
                force: true,
            },
            5 => Step::Symlink {
                target: old.into(),
                to: to(&new),
                force: false,
            },
            _ => Step::Add {
                path: new.into(),
                amount: 5,
                mode,
            },
        }
    }

    fn transaction(&mut self) -> Op {
        let (path, expected) = (
            self.new_path().into(),
            self.pick(&[Expected::Absent, Expected::Exists]),
        );
        let has_condition = self.rng.random_range(0..4) == 0;
        Op::Transact(Transaction {
            conditions: Vec::from_iter(has_condition.then_some(Condition { path, expected })),
            steps: (0..self.pick(&[1, 2, 4])).map(|_| self.step()).collect(),
            dry_run: self.rng.random_range(0..10) == 0,
        })
    }

    fn list(&mut self) -> Op {
        let node = self.node(None);
        let (inode, modified_at) = (node.inode, node.record.modified_at);
        Op::List {
            expectations: vec![Expectation::Inode { inode, modified_at }],
            ops: (0..self.pick(&[2, 3])).map(|_| self.single()).collect(),
        }
    }

    /// Restores a name that was removed only once, because the order of removals within a transaction may differ.
    fn undelete(&mut self) -> Op {
        let mut candidates = Vec::new();
        for node in &self.nodes {
            for same in node.removed.chunk_by(|one, other| one.0 == other.0) {
                if let [(name, at)] = same {
                    candidates.push((node.inode, name.clone(), *at));
                }
            }
        }
        if candidates.is_empty() {
            return self.single();
        }
        let (dir, name, at) = candidates.swap_remove(self.rng.random_range(0..candidates.len()));
        let (to, to_name) = self.place();
        Op::Undelete {
            dir,
            name,
            at,
            to,
            to_name,
        }
    }

    fn op(&mut self) -> Op {
        match self.rng.random_range(0..40) {
            0..20 => self.single(),
            20..26 => self.transaction(),
            26..30 => self.list(),
            30..33 => self.undelete(),
            33 | 34 => put_object(&format!("{}/a", &self.new_path()[1..])),
            35 | 36 => delete_object(&self.old_path()[1..]),
            37 => Op::TakeSnapshot {
                dir: self.dir(),
                name: self.pick(&NAMES).into(),
            },
            38 => Op::SetUndelete {
                dir: self.dir(),
                seconds: Some(self.pick(&[0, 100_000, 100_000])),
            },
            _ => {
                let (parent, name) = self.entry();
                Op::RemoveTree {
                    parent,
                    name,
                    snapshots: self.pick(&[false, true]),
                }
            }
        }
    }
}

pub(super) fn generate(seed: u64, states: &[Box<dyn KvRead>]) -> Op {
    let mut generator = Generator {
        rng: StdRng::seed_from_u64(seed),
        nodes: tree(states),
        shards: states.len() as u32,
    };
    generator.op()
}

/// Whether an operation may prune an empty directory. At level 3, one that was placed in another shard stays.
fn may_prune(op: &Op, states: &[Box<dyn KvRead>]) -> bool {
    let Op::Object(ObjectOp::Put(put)) = op else {
        return matches!(op, Op::Object(_));
    };
    let path = format!("/{}", String::from_utf8_lossy(&put.path.key));
    let nodes = tree(states);
    nodes
        .iter()
        .any(|node| node.path == path && node.record.is_directory())
}

/// Returns how many operations changed the log of more than one shard, and how many a quota refused.
fn run(seed: u64, level: u32, has_quota: bool) -> (usize, usize) {
    let (cluster, mut oracle) = (Cluster::new(3), World::in_memory());
    raise_level(&cluster, level);
    oracle.act(Action::RaiseFeatureLevel(level)).unwrap();
    let seconds = Some(100_000);
    for op in [chmod(ROOT, 0o777), Op::SetUndelete { dir: ROOT, seconds }] {
        cluster.op(&root(), op.clone()).unwrap();
        oracle.op(&root(), op).unwrap();
    }
    if has_quota {
        let op = limit(ROOT, 6 + seed % 10, 15 + seed % 20);
        cluster.op(&root(), op.clone()).unwrap();
        oracle.op(&root(), op).unwrap();
    }
    let (mut rng, mut crossing, mut exceeding) = (StdRng::seed_from_u64(seed), 0, 0);
    for at in 0..150 {
        let caller = if rng.random_range(0..4) == 0 { user(7, &[7]) } else { root() };
        let op_seed = rng.random();
        let op = generate(op_seed, &cluster.views());
        if level >= 3 && may_prune(&op, &cluster.views()) {
            continue;
        }
        let context = format!("seed {seed}, operation {at} by {}: {op:?}", caller.uid);
        cluster.pass(Duration::from_millis(100));
        cluster.shared().entries.clear();
        let answer = cluster.op(&caller, op);
        let entries = std::mem::take(&mut cluster.shared().entries);
        crossing += usize::from(entries.iter().any(|shard| *shard != entries[0]));
        exceeding += usize::from(gist(&answer).0.is_some_and(Code::is_quota));
        // Hard links across shards are refused by design. Below level 4, so is removing a tree that spans them.
        let code = gist(&answer).0;
        if code != Some(Code::CrossDevice) && (level >= 4 || code != Some(Code::NotSupported)) {
            let same = generate(op_seed, &[oracle.kv.view()]);
            let expected = oracle.op(&caller, same);
            assert_eq!(
                gist(&answer),
                gist(&expected),
                "{context}: {answer:?}, expected {expected:?}"
            );
        }
        assert_eq!(
            describe(&cluster.views()),
            describe(&[oracle.kv.view()]),
            "{context}"
        );
        if at % 30 == 29 {
            cluster.settle();
            cluster.check();
        }
    }
    (crossing, exceeding)
}

#[test]
fn three_shards_enforce_a_quota_like_one() {
    let seeds = crate::testing::trees::seeds(20);
    let exceeding: usize = (0..seeds)
        .map(|seed| run(seed, [3, 4][seed as usize % 2], true).1)
        .sum();
    assert!(exceeding as u64 >= 5 * seeds, "only {exceeding} refusals");
}

#[test]
fn three_shards_answer_like_one() {
    let seeds = crate::testing::trees::seeds(20);
    let crossing: usize = (0..seeds)
        .map(|seed| run(seed, [2, 4][seed as usize % 2], false).0)
        .sum();
    assert!(
        crossing as u64 >= 10 * seeds,
        "only {crossing} operations spanned shards"
    );
}
