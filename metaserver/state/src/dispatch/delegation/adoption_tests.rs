//! Tests of delegations of existing directories, and of their allowances.

use super::tests::{
    batch, chmod, create, give_back, recalled_by, rename, send, step, switch_session, unlink,
};
use super::*;
use crate::engine::delegations::Table;
use crate::engine::tracked::Tracked;
use crate::machine::command::Action;
use crate::testing::consistency::faults;
use crate::testing::{World, refusal, root, user};
use quarry_common::wire::meta::SetAttr;
use quarry_common::wire::meta::delegation::{Adoption, Allowance};
use quarry_common::wire::meta::quota::{LimitChange, QuotaChange};
use quarry_metaserver_store::KvRead;

const ROOT: InodeId = InodeId::ROOT;

fn world() -> World {
    let mut world = World::in_memory();
    for level in 2..=FeatureLevel::V5.0 {
        world.act(Action::RaiseFeatureLevel(level)).unwrap();
    }
    world
}

fn directory(world: &mut World, parent: InodeId, name: &str) -> InodeId {
    world.mkdir(&root(), parent, name, 0o777).unwrap().inode
}

fn request(dir: InodeId, join: &[InodeId]) -> Op {
    let (join, inodes) = (join.to_vec(), 100);
    Op::Delegation(DelegationOp::Adopt { dir, join, inodes })
}

fn adopt(world: &mut World, dir: InodeId, join: &[InodeId]) -> Adoption {
    match world.op(&root(), request(dir, join)).unwrap() {
        OpReply::Delegation(DelegationReply::Adopted(adoption)) => *adoption,
        other => panic!("{other:?}"),
    }
}

fn resize(inode: InodeId, size: u64) -> Op {
    let set = SetAttr {
        size: Some(size),
        ..SetAttr::default()
    };
    Op::SetAttr { inode, set }
}

fn rmdir(parent: InodeId, name: &str) -> Op {
    let name = name.into();
    Op::Rmdir { parent, name }
}

fn limit(world: &mut World, dir: InodeId, bytes: u64) {
    let (bytes, files) = (LimitChange::Set(bytes), LimitChange::Keep);
    let change = QuotaChange { bytes, files };
    world.op(&root(), Op::SetQuota { dir, change }).unwrap();
}

#[test]
fn others_recall_an_adopted_directory_and_its_files_but_work_freely_below_it() {
    let mut world = world();
    let above = directory(&mut world, ROOT, "above");
    let dir = directory(&mut world, above, "dir");
    let below = directory(&mut world, dir, "below");
    let file = world.put(dir, "file", b"old").inode;
    let held = adopt(&mut world, dir, &[]).root;
    world.op(&root(), chmod(file)).unwrap();
    assert_eq!(recalled_by(&mut world, chmod(dir)), [held]);

    world.restart();
    switch_session(&mut world);
    for op in [
        create(dir, "new"),
        unlink(dir, "missing"),
        resize(file, 0),
        rename((ROOT, "above"), (ROOT, "moved")),
        rename((above, "dir"), (above, "moved")),
    ] {
        assert_eq!(recalled_by(&mut world, op), [held]);
    }
    world.op(&root(), create(below, "new")).unwrap();
    world.op(&root(), create(above, "new")).unwrap();
    for (inode, expected) in [(file, &[held][..]), (dir, &[held]), (below, &[])] {
        let mut view = Tracked::new(world.kv.view());
        view.track(Arc::new(Table::load(&*world.kv).unwrap()));
        let key = crate::format::keys::inode(inode);
        view.get(Family::Inodes, &key).unwrap();
        assert_eq!(view.finish(), expected);
    }
}

#[test]
fn a_batch_changes_names_but_gains_no_rights_and_moves_no_old_directory() {
    let mut world = world();
    let dir = directory(&mut world, ROOT, "dir");
    let [empty, _] = ["empty", "foreign"].map(|name| directory(&mut world, dir, name));
    let file = world.put(empty, "file", b"old").inode;
    let held = adopt(&mut world, dir, &[]).root;
    assert_eq!(adopt(&mut world, empty, &[held]).root, held);
    for op in [
        rename((dir, "empty"), (dir, "moved")),
        rmdir(dir, "foreign"),
        resize(file, 0),
        chmod(dir),
    ] {
        let refused = send(&mut world, &root(), batch(held, vec![step(None, op)]));
        assert_eq!(refusal(refused), Code::Invalid);
    }
    let mut opening = batch(held, Vec::new());
    opening.open = vec![(file, 6)];
    assert_eq!(refusal(send(&mut world, &root(), opening)), Code::Invalid);

    let steps = [rename((empty, "file"), (dir, "moved")), rmdir(dir, "empty")];
    let steps = steps.map(|op| step(None, op)).into();
    send(&mut world, &user(7, &[7]), batch(held, steps)).unwrap();
    world.op(&root(), give_back(held)).unwrap();
    assert_eq!(world.names(dir), ["foreign", "moved"]);
    assert!(
        !world
            .dump()
            .iter()
            .any(|(_, key, _)| key.starts_with(b"adoption/"))
    );
    assert_eq!(faults(&*world.kv), [""; 0]);
}

#[test]
fn a_directory_whose_changes_could_be_refused_is_not_adopted() {
    let mut world = world();
    let [linked, kept, taken] = ["a", "b", "c"].map(|name| directory(&mut world, ROOT, name));
    let file = world.put(ROOT, "file", b"").inode;
    world.link(&root(), file, linked, "link").unwrap();
    let (dir, name) = (kept, "s".into());
    world.op(&root(), Op::TakeSnapshot { dir, name }).unwrap();
    let sticky = world.mkdir(&root(), ROOT, "d", 0o1777).unwrap().inode;
    let closed = world.mkdir(&root(), ROOT, "e", 0o733).unwrap().inode;
    adopt(&mut world, taken, &[]);
    for dir in [ROOT, linked, kept, taken, sticky, closed] {
        let refused = world.op(&user(7, &[7]), request(dir, &[]));
        assert_eq!(refusal(refused), Code::Changed, "{dir}");
    }
}

#[test]
fn allowances_keep_a_quota_exact() {
    let mut world = world();
    let home = directory(&mut world, ROOT, "team");
    let [one, two, nested] = ["a", "b", "c"].map(|name| directory(&mut world, home, name));
    let outside = world.put(home, "outside", &[0; 20]).inode;
    let own = world.put(one, "own", b"").inode;
    limit(&mut world, home, 100);
    limit(&mut world, nested, 1_000);
    let first = adopt(&mut world, one, &[]);
    let (held, (ids, allowance)) = (first.root, first.start.unwrap());
    assert_eq!(
        allowance,
        Allowance {
            bytes: 40,
            ..Allowance::UNLIMITED
        }
    );
    assert_eq!(adopt(&mut world, two, &[held]).start, None);
    let other = adopt(&mut world, nested, &[held]);
    assert_eq!(other.start.unwrap().1.bytes, 20);

    world.op(&root(), resize(outside, 40)).unwrap();
    for op in [resize(outside, 41), resize(own, 1)] {
        assert_eq!(recalled_by(&mut world, op), [held, other.root]);
    }
    let grow = |size| batch(held, vec![step(None, resize(ids.first, size))]);
    let made = batch(held, vec![step(ids.first, create(two, "new"))]);
    for accepted in [made, grow(30), grow(0), grow(10)] {
        send(&mut world, &root(), accepted).unwrap();
    }
    assert_eq!(
        refusal(send(&mut world, &root(), grow(11))),
        Code::QuotaExceeded
    );

    for held in [held, other.root] {
        world.op(&root(), give_back(held)).unwrap();
    }
    world.op(&root(), resize(outside, 90)).unwrap();
    assert_eq!(
        refusal(world.op(&root(), resize(outside, 91))),
        Code::QuotaExceeded
    );
    assert_eq!(faults(&*world.kv), [""; 0]);
}
