use crate::machine::command::Action;
use crate::testing::consistency::faults;
use crate::testing::{World, refusal, root, user};
use quarry_common::Code;
use quarry_common::ids::{Gid, InodeId};
use quarry_common::limits::TRANSACTION_STEPS_MAX;
use quarry_common::wire::meta::{
    Caller, Condition, Destination, Expected, FileVersion, Op, OpReply, Outcome, Position, Removal,
    SetAttr, Staged, Step, Transaction,
};

const ROOT: InodeId = InodeId::ROOT;

fn world() -> World {
    let mut world = World::in_memory();
    world.act(Action::RaiseFeatureLevel(2)).unwrap();
    world
}

fn to(path: &str) -> Destination {
    Destination {
        path: path.into(),
        name_in_directory: None,
    }
}

fn put(path: &str, contents: &str) -> Step {
    Step::Put {
        to: to(path),
        contents: Staged::Inline(contents.into()),
        mode: 0o644.into(),
        mtime: None,
    }
}

fn mkdir_all(path: &str) -> Step {
    Step::Mkdir {
        path: path.into(),
        mode: 0o755.into(),
        parents: true,
    }
}

fn rename(from: &str, path: &str) -> Step {
    Step::Rename {
        from: from.into(),
        to: to(path),
    }
}

fn remove_tree(path: &str) -> Step {
    Step::Remove {
        path: path.into(),
        what: Removal::Tree,
        force: false,
    }
}

fn add(path: &str, amount: i64) -> Step {
    Step::Add {
        path: path.into(),
        amount,
        mode: 0o644.into(),
    }
}

fn transaction(conditions: &[(&str, Expected)], steps: &[Step]) -> Transaction {
    let condition = |&(path, expected): &(&str, Expected)| Condition {
        path: path.into(),
        expected,
    };
    Transaction {
        conditions: conditions.iter().map(condition).collect(),
        steps: steps.to_vec(),
        dry_run: false,
    }
}

/// The new values of the counters, or what failed. The state must stay consistent.
fn apply(
    world: &mut World,
    caller: &Caller,
    transaction: Transaction,
) -> Result<Vec<i64>, (Position, Code)> {
    let reply = world.op(caller, Op::Transact(transaction)).unwrap();
    assert_eq!(faults(&*world.kv), Vec::<String>::new());
    match reply {
        OpReply::Transacted(Outcome::Committed { counters, .. }) => Ok(counters),
        OpReply::Transacted(Outcome::Aborted { at, error }) => Err((at, error.code)),
        other => panic!("{other:?}"),
    }
}

fn run(world: &mut World, steps: &[Step]) -> Result<Vec<i64>, (Position, Code)> {
    apply(world, &root(), transaction(&[], steps))
}

#[test]
fn steps_see_earlier_ones_and_a_failure_or_a_dry_run_undoes_them() {
    let mut world = world();
    let steps = [
        mkdir_all("/a/b"),
        put("/a/b/f", "old"),
        put("/a/b/f", "41\n"),
        rename("/a", "/c"),
        add("/c/b/f", 1),
    ];
    let before = world.record(ROOT);
    let failing = [&steps[..], &[rename("/a", "/d")]].concat();
    assert_eq!(
        run(&mut world, &failing),
        Err((Position::Step(5), Code::NotFound))
    );
    let dry_run = Transaction {
        dry_run: true,
        ..transaction(&[], &steps)
    };
    assert_eq!(apply(&mut world, &root(), dry_run), Ok(vec![42]));
    assert_eq!(world.record(ROOT), before);

    assert_eq!(run(&mut world, &steps), Ok(vec![42]));
    assert_eq!(world.names(ROOT), ["c", "home"]);
    let take = Op::TakeSnapshot {
        dir: ROOT,
        name: b"s".to_vec(),
    };
    world.op(&root(), take).unwrap();
    let again = [add("/c/b/f", 100), add("/c/b/f", -140), remove_tree("/c")];
    let again = [&again[..], &steps, &[remove_tree("/c")]].concat();
    assert_eq!(run(&mut world, &again), Ok(vec![142, 2, 42]));
    assert_eq!(world.names(ROOT), ["home"]);
}

#[test]
fn a_file_of_the_same_age_does_not_pass_for_the_one_that_it_replaced() {
    let mut world = world();
    run(&mut world, &[put("/a", "1"), put("/b", "2")]).unwrap();
    let [a, b] = ["a", "b"].map(|name| world.lookup(ROOT, name).unwrap());
    assert_eq!(a.data_version, b.data_version);
    let conditions = [
        ("/none/none", Expected::Absent),
        ("/a", Expected::Unchanged(FileVersion::of(&a))),
    ];
    let replace = transaction(&conditions, &[rename("/b", "/a")]);
    assert_eq!(apply(&mut world, &root(), replace.clone()), Ok(vec![]));
    let refused = apply(&mut world, &root(), replace);
    assert_eq!(refused, Err((Position::Condition(1), Code::Changed)));
}

#[test]
fn a_repeated_addition_gets_its_first_reply() {
    let mut world = world();
    let action = world.mutation(&root(), Op::Transact(transaction(&[], &[add("/c", 5)])));
    let answers = world.apply(vec![action.clone(), action.clone()]);
    assert_eq!(
        (&answers[0], &world.act(action)),
        (&answers[1], &answers[1])
    );
    assert_eq!(run(&mut world, &[add("/c", 0)]), Ok(vec![5]));
}

#[test]
fn every_step_and_condition_is_subject_to_permissions() {
    let mut world = world();
    let ann = user(1000, &[1000]);
    let hidden = world.mkdir(&root(), ROOT, "hidden", 0o700).unwrap().inode;
    world.put(hidden, "f", b"");
    run(
        &mut world,
        &[
            add("/c", 1),
            mkdir_all("/home/ann/d/e"),
            put("/home/ann/d/e/f", ""),
        ],
    )
    .unwrap();
    for step in [
        add("/c", 1),
        add("/new", 1),
        put("/c", ""),
        remove_tree("/home/ann/d"),
    ] {
        let refused = apply(&mut world, &ann, transaction(&[], &[step]));
        assert_eq!(refused, Err((Position::Step(0), Code::AccessDenied)));
    }
    let peek = transaction(&[("/hidden/f", Expected::Exists)], &[]);
    let refused = apply(&mut world, &ann, peek);
    assert_eq!(refused, Err((Position::Condition(0), Code::AccessDenied)));
}

#[test]
fn a_pending_file_gets_the_group_of_its_final_directory() {
    let mut world = world();
    let shared = world.mkdir(&root(), ROOT, "shared", 0o777).unwrap().inode;
    let set = SetAttr {
        mode: Some(0o2777),
        gid: Some(Gid(77)),
        ..SetAttr::default()
    };
    world
        .op(&root(), Op::SetAttr { inode: shared, set })
        .unwrap();
    let (parent, mode) = (ROOT, 0o600.into());
    let pending = world.attr_of(&root(), Op::CreateUnnamed { parent, mode });
    let put = Step::Put {
        to: to("/shared/f"),
        contents: Staged::Unnamed(pending.unwrap().inode),
        mode,
        mtime: None,
    };
    run(&mut world, &[put]).unwrap();
    assert_eq!(world.lookup(shared, "f").unwrap().gid, Gid(77));
}

#[test]
fn a_transaction_is_bounded_and_stands_alone() {
    let mut world = world();
    let long = transaction(&[], &vec![add("/c", 1); TRANSACTION_STEPS_MAX + 1]);
    assert_eq!(refusal(world.op(&root(), Op::Transact(long))), Code::TooBig);
    let list = Op::List {
        expectations: Vec::new(),
        ops: vec![Op::Transact(Transaction::default())],
    };
    assert_eq!(refusal(world.op(&root(), list)), Code::Invalid);
}
