use super::calls::REMEMBERED_FOR;
use crate::machine::command::Action;
use crate::testing::{World, refusal, root, user};
use quarry_common::ids::{FileOffset, InodeId};
use quarry_common::wire::meta::*;
use quarry_common::{Code, Result};

const ROOT: InodeId = InodeId::ROOT;

fn key(number: u8) -> CallKey {
    CallKey([number; 20])
}

/// Returns a world and a world-writable directory.
fn world() -> (World, InodeId) {
    let mut world = World::in_memory();
    world.act(Action::RaiseFeatureLevel(2)).unwrap();
    let mkdir = Op::Mkdir {
        parent: ROOT,
        name: b"d".to_vec(),
        mode: 0o777.into(),
    };
    let dir = world.attr_of(&root(), mkdir).unwrap().inode;
    (world, dir)
}

fn leased(world: &mut World, caller: &Caller, op: LeaseOp) -> Result<(InodeId, WriteLease)> {
    match world.op(caller, Op::Lease(op))? {
        OpReply::Leased { attr, lease } => Ok((attr.inode, *lease)),
        other => panic!("{other:?}"),
    }
}

fn create(parent: InodeId, mode: u16, replace: bool, call: u8) -> LeaseOp {
    LeaseOp::Create {
        parent,
        name: b"f".to_vec(),
        mode: mode.into(),
        replace,
        layout: Some(Layout {
            block_size: 1024,
            replication: 2,
        }),
        holder: "first".to_owned(),
        call: key(call),
    }
}

fn write(inode: InodeId, lease: &WriteLease, offset: u64, len: u64) -> Op {
    let source = Source::Inline(vec![7; len as usize]);
    Op::Lease(LeaseOp::Write {
        inode,
        generation: lease.generation,
        extents: vec![NewExtent {
            offset: FileOffset(offset),
            len,
            source,
        }],
        receipts: Vec::new(),
    })
}

#[test]
fn a_revoked_lease_commits_nothing() {
    let ((mut world, dir), anna) = (world(), user(5, &[5]));
    let (inode, first) = leased(&mut world, &anna, create(dir, 0o644, false, 1)).unwrap();
    world.op(&anna, write(inode, &first, 0, 4)).unwrap();
    let acquire = || LeaseOp::Acquire {
        inode,
        holder: "second".to_owned(),
        call: key(2),
    };
    assert_eq!(
        leased(&mut world, &anna, acquire()).unwrap_err().code,
        Code::Busy
    );

    let revoke = || {
        Op::Lease(LeaseOp::Revoke {
            inode,
            generation: None,
        })
    };
    assert_eq!(
        refusal(world.op(&user(6, &[6]), revoke())),
        Code::AccessDenied
    );
    assert_eq!(
        refusal(world.op(&user(6, &[6]), write(inode, &first, 4, 1))),
        Code::Stale
    );
    assert_eq!(world.attr_of(&anna, revoke()).unwrap().size, 4);
    assert_eq!(
        refusal(world.op(&anna, write(inode, &first, 4, 1))),
        Code::Stale
    );

    let (_, second) = leased(&mut world, &anna, acquire()).unwrap();
    assert!(second.generation > first.generation);
    let late = LeaseOp::Revoke {
        inode,
        generation: Some(first.generation),
    };
    world.op(&anna, Op::Lease(late)).unwrap();
    assert_eq!(
        refusal(world.op(&anna, write(inode, &first, 4, 1))),
        Code::Stale
    );
    assert_eq!(
        world
            .attr_of(&anna, write(inode, &second, 4, 1))
            .unwrap()
            .size,
        5
    );
}

#[test]
fn leased_writes_may_repeat_but_leave_no_hole_and_overwrite_no_other_writer() {
    let ((mut world, dir), anna) = (world(), user(5, &[5]));
    let (inode, lease) = leased(&mut world, &anna, create(dir, 0o444, false, 1)).unwrap();
    world.op(&anna, write(inode, &lease, 0, 4)).unwrap();
    assert_eq!(
        world
            .attr_of(&anna, write(inode, &lease, 2, 4))
            .unwrap()
            .size,
        6
    );
    assert_eq!(
        refusal(world.op(&anna, write(inode, &lease, 7, 1))),
        Code::Invalid
    );
    let set = SetAttr {
        size: Some(9),
        ..SetAttr::default()
    };
    world.op(&root(), Op::SetAttr { inode, set }).unwrap();
    assert_eq!(
        refusal(world.op(&anna, write(inode, &lease, 6, 1))),
        Code::Busy
    );
}

#[test]
fn a_repeated_create_returns_the_same_file_and_a_new_one_fences_it() {
    let ((mut world, dir), anna) = (world(), user(5, &[5]));
    let first = leased(&mut world, &anna, create(dir, 0o644, true, 1)).unwrap();
    assert_eq!(
        leased(&mut world, &anna, create(dir, 0o644, true, 1)).unwrap(),
        first
    );
    let exists = leased(&mut world, &anna, create(dir, 0o644, false, 2));
    assert_eq!(exists.unwrap_err().code, Code::Exists);
    let (second, _) = leased(&mut world, &anna, create(dir, 0o644, true, 3)).unwrap();
    assert_eq!(
        refusal(world.op(&anna, write(first.0, &first.1, 0, 1))),
        Code::Stale
    );

    let read = GatewayRead::Layouts(vec![second, dir]);
    let layouts = world.read(
        &anna,
        Read::Gateway {
            view: View::Live,
            read,
        },
    );
    let layout = Layout {
        block_size: 1024,
        replication: 2,
    };
    assert_eq!(
        layouts.unwrap(),
        ReadReply::Gateway(GatewayAnswer::Layouts(vec![Some(layout), None]))
    );
}

#[test]
fn a_call_is_applied_once_per_user_until_it_expires() {
    let ((mut world, dir), anna) = (world(), user(5, &[5]));
    let remove = |call: u8| Op::Once {
        key: key(call),
        expectations: Vec::new(),
        ops: vec![Op::Unlink {
            parent: dir,
            name: b"f".to_vec(),
        }],
    };
    assert_eq!(refusal(world.op(&anna, remove(1))), Code::NotFound);
    for (caller, call, is_applied) in [
        (&anna, 1, true),
        (&anna, 1, false),
        (&root(), 1, true),
        (&anna, 2, true),
    ] {
        world.put(dir, "f", b"");
        world.op(caller, remove(call)).unwrap();
        assert_eq!(world.names(dir).is_empty(), is_applied);
    }
    world.time_us += 2 * REMEMBERED_FOR.as_micros() as u64;
    for call in [3, 1] {
        world.put(dir, "f", b"");
        world.op(&anna, remove(call)).unwrap();
        assert!(world.names(dir).is_empty());
    }
}
