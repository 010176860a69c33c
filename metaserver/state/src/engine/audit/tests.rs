//! Tests of what the state machine records.

use super::{Position, Records, Sink};
use crate::machine::command::Action;
use crate::testing::{World, inline, publish, root, user};
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{
    Caller, Destination, Op, OpReply, Removal, RenameMode, SetAttr, SnapshotChange, Staged, Step,
    Transaction, User,
};
use serde_json::Value;
use std::sync::{Arc, Mutex};

const ROOT: InodeId = InodeId::ROOT;

#[derive(Default)]
struct Collected {
    lines: Mutex<Vec<u8>>,
    resume_after: Mutex<Option<(Position, u32)>>,
}

impl Sink for Collected {
    fn resume_after(&self) -> Option<(Position, u32)> {
        *self.resume_after.lock().unwrap()
    }

    fn push(&self, records: Records<'_>) {
        let count = records.lines.iter().filter(|byte| **byte == b'\n').count();
        assert_eq!((count as u64, 0), (records.count, records.dropped));
        self.lines.lock().unwrap().extend(records.lines);
    }
}

impl Collected {
    fn take(&self) -> Vec<Value> {
        let text = String::from_utf8(std::mem::take(&mut *self.lines.lock().unwrap())).unwrap();
        let parse = |line: &str| serde_json::from_str(line).unwrap();
        text.lines().map(parse).collect()
    }

    /// The records since the last call, as `OP PATH [TO]`.
    fn changes(&self) -> Vec<String> {
        let show = |record: &Value| {
            let words = ["op", "path", "to"].map(|key| record[key].as_str());
            words.into_iter().flatten().collect::<Vec<_>>().join(" ")
        };
        self.take().iter().map(show).collect()
    }
}

fn audited() -> (World, Arc<Collected>) {
    let (mut world, log) = (World::in_memory(), Arc::new(Collected::default()));
    world
        .act(Action::RaiseFeatureLevel(FeatureLevel::V2.0))
        .unwrap();
    world.restart_with_audit(log.clone());
    (world, log)
}

fn mkdir(world: &mut World, parent: InodeId, name: &str) -> InodeId {
    world.mkdir(&root(), parent, name, 0o777).unwrap().inode
}

fn append(inode: InodeId) -> Op {
    Op::Append {
        inode,
        extents: vec![inline(0, b"x")],
        receipts: Vec::new(),
        len: 1,
    }
}

fn to(path: &str) -> Destination {
    Destination {
        path: path.into(),
        name_in_directory: None,
    }
}

#[test]
fn a_record_names_the_user_and_whom_they_act_for() {
    let (mut world, log) = audited();
    let dir = mkdir(&mut world, ROOT, "d");
    let create = |world: &mut World, caller: Caller, name: &str| {
        let inode = world.create(&caller, dir, name, 0o640).unwrap().inode;
        let record = log.take().pop().unwrap();
        assert_eq!(record["inode"], inode.to_string());
        assert_eq!(record["path"], format!("/d/{name}"));
        assert_eq!(
            (&record["user"], &record["mode"]),
            (&"ann".into(), &"0640".into())
        );
        assert_eq!(record["uid"], caller.uid.0);
        record["on_behalf_of"].as_str().map(str::to_owned)
    };
    assert_eq!(create(&mut world, user(1000, &[1000]), "own"), None);
    assert_eq!(create(&mut world, user(1001, &[1]), "a").unwrap(), "1001");
    let bob = User {
        name: "bob".to_owned(),
        uid: Uid(1001),
        gids: vec![Gid(1)],
        admin: false,
    };
    world.act(Action::AddUser(bob)).unwrap();
    let home = log.take().pop().unwrap();
    assert_eq!(home["path"], "/home/bob");
    assert_eq!(home.get("user"), Some(&Value::Null));
    assert_eq!(create(&mut world, user(1001, &[1]), "b").unwrap(), "bob");
}

#[test]
fn paths_follow_renames_of_directories_above() {
    let (mut world, log) = audited();
    let a = mkdir(&mut world, ROOT, "a");
    let b = mkdir(&mut world, a, "b");
    let file = world.put(b, "f", b"1").inode;
    mkdir(&mut world, ROOT, "x");
    for (to, mode) in [("x", RenameMode::Exchange), ("y", RenameMode::Replace)] {
        let from = if to == "x" { "a" } else { "x" };
        world
            .rename(&root(), (ROOT, from), (ROOT, to), mode)
            .unwrap();
        world.op(&root(), append(file)).unwrap();
    }
    world.unlink(&root(), b, "f").unwrap();
    world.op(&root(), append(file)).unwrap();
    let set = SetAttr {
        mode: Some(0o700),
        ..SetAttr::default()
    };
    world.op(&root(), Op::SetAttr { inode: ROOT, set }).unwrap();
    let expected = [
        "mkdir /a",
        "mkdir /a/b",
        "put /a/b/f",
        "mkdir /x",
        "exchange /a /x",
        "append /x/b/f",
        "rename /x /y",
        "append /y/b/f",
        "unlink /y/b/f",
        &format!("append {file}"),
        "setattr /",
    ];
    assert_eq!(log.changes(), expected);
}

#[test]
fn requests_that_change_nothing_are_not_recorded() {
    let (mut world, log) = audited();
    let dir = mkdir(&mut world, ROOT, "d");
    let put = world.mutation(&root(), publish(dir, b"f", b""));
    world.apply(vec![put.clone(), put]);
    world.unlink(&root(), dir, "missing").unwrap_err();
    world
        .rename(&root(), (dir, "f"), (dir, "f"), RenameMode::Replace)
        .unwrap();
    let (parent, mode) = (dir, 0o644.into());
    let staged = world.attr_of(&root(), Op::CreateUnnamed { parent, mode });
    world.op(&root(), append(staged.unwrap().inode)).unwrap();
    assert_eq!(log.changes(), ["mkdir /d", "put /d/f"]);
}

#[test]
fn a_transaction_has_a_record_per_step_or_none() {
    let (mut world, log) = audited();
    let dir = mkdir(&mut world, ROOT, "d");
    log.take();
    let steps = vec![
        Step::Rename {
            from: "/d".into(),
            to: to("/e"),
        },
        Step::Put {
            to: to("/e/f"),
            contents: Staged::Inline(Vec::new()),
            mode: 0o644.into(),
            mtime: None,
        },
    ];
    let failing = Step::Remove {
        path: "/missing".into(),
        what: Removal::File,
        force: false,
    };
    let run = |world: &mut World, steps, dry_run| {
        let transaction = Transaction {
            conditions: Vec::new(),
            steps,
            dry_run,
        };
        world.op(&root(), Op::Transact(transaction)).unwrap();
    };
    run(&mut world, steps.clone(), true);
    run(&mut world, [steps.clone(), vec![failing]].concat(), false);
    world.put(dir, "g", b"");
    assert_eq!(log.changes(), ["put /d/g"]);

    run(&mut world, steps, false);
    let records = log.take();
    let [rename, put] = &records[..] else {
        panic!("{records:?}");
    };
    assert_eq!(
        (&rename["to"], &put["path"]),
        (&"/e".into(), &"/e/f".into())
    );
    assert_eq!((&rename["step"], &put["step"]), (&0.into(), &1.into()));
    assert_eq!(rename["version"], put["version"]);
    assert_eq!(rename["request"], put["request"]);
}

#[test]
fn snapshots_and_removed_trees_are_recorded() {
    let (mut world, log) = audited();
    let dir = mkdir(&mut world, ROOT, "d");
    let sub = mkdir(&mut world, dir, "sub");
    let file = world.put(sub, "f", b"").inode;
    log.take();
    let name = b"s".to_vec();
    let Ok(OpReply::Snapshot(snapshot)) = world.op(&root(), Op::TakeSnapshot { dir, name }) else {
        panic!("no snapshot");
    };
    let (at, change) = (snapshot.at, SnapshotChange::Rename(b"t".to_vec()));
    world
        .op(&root(), Op::ChangeSnapshot { dir, at, change })
        .unwrap();
    let remove = Op::RemoveTree {
        parent: ROOT,
        name: b"d".to_vec(),
        snapshots: true,
    };
    world.op(&root(), remove).unwrap();
    world.op(&root(), append(file)).unwrap();
    let expected = [
        "snapshot_create /d",
        "snapshot_rename /d",
        "snapshot_delete /d",
        "remove_tree /d",
        &format!("append {dir}/sub/f"),
    ];
    assert_eq!(log.changes(), expected);
}

#[test]
fn a_long_path_is_bounded_and_does_not_depend_on_the_cache() {
    let (mut world, log) = audited();
    let name = "n".repeat(255);
    let deepest = (0..20).fold(ROOT, |parent, _| mkdir(&mut world, parent, &name));
    log.take();
    world.put(deepest, "f", b"");
    world.restart_with_audit(log.clone());
    world.put(deepest, "f", b"");
    let changes = log.changes();
    assert_eq!(changes[0], changes[1]);
    assert!(changes[0].starts_with("put i"), "{}", changes[0]);
    assert!(changes[0].ends_with(&format!("{}/f", format!("/{name}").repeat(3))));
}

#[test]
fn records_that_the_log_has_are_skipped() {
    let (mut world, log) = audited();
    world.time_us += 1_000;
    let next = Position {
        incarnation: 0,
        version: quarry_common::ids::Version(world.time_us + 10),
    };
    *log.resume_after.lock().unwrap() = Some((next, 0));
    let list = Op::List {
        expectations: Vec::new(),
        ops: vec![publish(ROOT, b"a", b""), publish(ROOT, b"b", b"")],
    };
    world.op(&root(), list).unwrap();
    assert_eq!(log.changes(), ["put /b"]);
}

#[test]
fn auditing_does_not_change_the_state() {
    let (mut with, log) = audited();
    let (mut without, _) = audited();
    without.restart();
    for world in [&mut with, &mut without] {
        let dir = mkdir(world, ROOT, "d");
        world.put(dir, "f", b"1");
        world.rmdir(&root(), ROOT, "d").unwrap_err();
    }
    assert_eq!(log.take().len(), 2);
    assert_eq!(with.dump(), without.dump());
}
