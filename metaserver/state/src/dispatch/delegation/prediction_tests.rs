//! Compares [`quarry_common::predict`] with the state machine, over random changes by several users.

use super::tests::{batch, delegate, send, world};
use crate::testing::{World, inline, root, user};
use quarry_common::acl::{ACCESS, Acl, DEFAULT, Entry, Whose};
use quarry_common::ids::{Gid, InodeId, Uid};
use quarry_common::permissions::CAPABILITIES;
use quarry_common::predict::{Inode, New, check_name};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::delegation::BatchStep;
use quarry_common::wire::meta::{
    Attr, Caller, FileKind, NewMode, NodeKind, Op, Read, ReadReply, SetAttr, SetTime, View,
    XattrMode,
};
use quarry_common::{Code, Result};
use std::collections::HashSet;

const XATTRS: [&[u8]; 8] = [
    ACCESS,
    DEFAULT,
    CAPABILITIES,
    b"user.a",
    b"trusted.a",
    b"user.",
    b"other.a",
    ACCESS,
];

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 += 1;
        (xxhash_rust::xxh3::xxh3_64(&self.0.to_le_bytes()) % bound as u64) as usize
    }

    fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())].clone()
    }

    fn maybe<T: Clone>(&mut self, from: &[T]) -> Option<T> {
        (self.below(3) == 0).then(|| self.pick(from))
    }

    /// Mostly permissive, so that most changes succeed.
    fn mode(&mut self) -> u16 {
        self.below(0o10_000) as u16 | self.pick(&[0, 0o700, 0o707, 0o777])
    }

    fn acl(&mut self) -> Vec<u8> {
        let mut entries = Acl::of_mode(self.mode()).entries().to_vec();
        let named = [Whose::User(Uid(2)), Whose::NamedGroup(Gid(3)), Whose::Mask];
        match self.below(6) {
            0 => return Vec::new(),
            1 => return b"invalid".to_vec(),
            2 => {}
            _ => entries.extend(named.map(|whose| {
                let may = self.below(8) as u16;
                Entry { whose, may }
            })),
        }
        Acl::from_entries(entries).unwrap().to_bytes()
    }
}

/// The holder's view: each inode with the index of its directory and its name.
struct Holder {
    inodes: Vec<(Inode, usize, Vec<u8>)>,
    next: InodeId,
    random: Random,
}

impl Holder {
    /// Makes a random change to the inode at `at`. Returns the step that commits it, and the predicted result.
    fn change(&mut self, caller: &Caller, at: usize, time: Nanos) -> (BatchStep, Result<()>) {
        let random = &mut self.random;
        let target = &mut self.inodes[at].0;
        let (inode, kind, mut new_inode) = (target.attr.inode, target.attr.kind, None);
        let (op, result) = match random.below(10) {
            0..4 if kind == FileKind::Directory => {
                new_inode = Some(self.next);
                self.create(caller, at, time)
            }
            0 | 1 if kind == FileKind::File => {
                target.written(caller, target.attr.size + 1, time);
                let append = Op::Append {
                    inode,
                    extents: vec![inline(0, b"x")],
                    receipts: Vec::new(),
                    len: 1,
                };
                (append, Ok(()))
            }
            2 if target.attr.links > 0 => self.unlink(caller, at, time),
            0..7 => {
                let times = [SetTime::Now, SetTime::To(Nanos(5))];
                let modes = [random.mode()];
                let set = SetAttr {
                    mode: random.maybe(&modes),
                    uid: random.maybe(&[Uid(1), Uid(2)]),
                    gid: random.maybe(&[Gid(1), Gid(2), Gid(3)]),
                    size: random.maybe(&[0, 7, u64::MAX]),
                    mtime: random.maybe(&times),
                    atime: random.maybe(&times),
                };
                let result = target.set_attr(caller, &set, true, time);
                (Op::SetAttr { inode, set }, result)
            }
            7 => {
                let name = random.pick(&XATTRS).to_vec();
                let result = target.remove_xattr(caller, &name, time);
                (Op::RemoveXattr { inode, name }, result)
            }
            _ => {
                let (name, value) = (random.pick(&XATTRS).to_vec(), random.acl());
                let mode = random.pick(&[XattrMode::Set, XattrMode::Create, XattrMode::Replace]);
                let result = target.set_xattr(caller, &name, &value, mode, time);
                let op = Op::SetXattr {
                    inode,
                    name,
                    value,
                    mode,
                };
                (op, result)
            }
        };
        let step = BatchStep {
            time,
            new_inode,
            op,
        };
        (step, result)
    }

    fn create(&mut self, caller: &Caller, at: usize, time: Nanos) -> (Op, Result<()>) {
        let (id, parent) = (self.next, self.inodes[at].0.attr.inode);
        self.next.0 += 1;
        let name = id.to_string().into_bytes();
        let mode = NewMode {
            bits: self.random.mode(),
            umask: self.random.pick(&[0, 0o022, 0o077]),
        };
        let new = self.random.pick(&[
            New::File,
            New::File,
            New::Directory,
            New::Directory,
            New::Symlink(b"target"),
            New::Symlink(b""),
            New::Node(NodeKind::Fifo),
            New::Node(NodeKind::BlockDevice(7)),
        ]);
        let child = self.inodes[at].0.child(caller, id, new, mode, time);
        let result = child.map(|child| {
            self.inodes[at].0.entry_added(child.attr.kind, time);
            self.inodes.push((child, at, name.clone()));
        });
        let op = match new {
            New::File => Op::Create {
                parent,
                name,
                mode,
                exclusive: true,
            },
            New::Directory => Op::Mkdir { parent, name, mode },
            New::Symlink(target) => Op::Symlink {
                parent,
                name,
                target: target.to_vec(),
                mtime: None,
            },
            New::Node(kind) => Op::MakeNode {
                parent,
                name,
                mode,
                kind,
            },
        };
        (op, result)
    }

    fn unlink(&mut self, caller: &Caller, at: usize, time: Nanos) -> (Op, Result<()>) {
        let (victim, dir, name) = self.inodes[at].clone();
        let parent = self.inodes[dir].0.attr.inode;
        let result = self.inodes[dir].0.check_remove(caller, &victim);
        if result.is_ok() {
            self.inodes[dir].0.entry_removed(victim.attr.kind, time);
            self.inodes[at].0.unlinked(time);
        }
        (Op::Unlink { parent, name }, result)
    }
}

fn code<T>(result: Result<T>) -> Result<T, Code> {
    result.map_err(|error| error.code)
}

fn assert_same(world: &World, caller: &Caller, predicted: &Inode) {
    let (view, inode) = (View::Live, predicted.attr.inode);
    let real = world.stat(inode).unwrap();
    let expected = Attr {
        stored: real.stored,
        data_version: real.data_version,
        modified_at: real.modified_at,
        ..predicted.attr.clone()
    };
    assert_eq!(real, expected);
    let read = |read| code(world.read(caller, read));
    let names = ReadReply::Names(predicted.list_xattrs(caller));
    assert_eq!(read(Read::ListXattr { view, inode }), Ok(names));
    for name in XATTRS {
        let value = code(predicted.get_xattr(caller, name)).map(ReadReply::Bytes);
        let name = name.to_vec();
        assert_eq!(read(Read::GetXattr { view, inode, name }), value);
    }
    for want in 1..8 {
        let opened = read(Read::Open { view, inode, want }).map(drop);
        assert_eq!(opened, code(predicted.check(caller, want.into())));
    }
}

#[test]
fn the_holder_predicts_every_result_and_attribute() {
    let callers = [root(), user(1, &[1, 3]), user(2, &[2]), user(4, &[])];
    let mut results = HashSet::new();
    for seed in 0..12 {
        let (mut world, mut random) = (world(), Random(seed << 32));
        let inherited = Op::SetXattr {
            inode: InodeId::ROOT,
            name: DEFAULT.to_vec(),
            value: random.acl(),
            mode: XattrMode::Set,
        };
        let _may_be_invalid = world.op(&root(), inherited);
        let (attr, grant) = delegate(&mut world, InodeId::ROOT, "d");
        let (dir, born, grant) = (attr.inode, attr.btime, grant.unwrap());
        world.time_us += 1_000_000;
        let mut holder = Holder {
            inodes: vec![(Inode::root(attr, &grant).unwrap(), 0, Vec::new())],
            next: grant.inodes.first,
            random,
        };
        for round in 0..150 {
            let caller = holder.random.pick(&callers);
            let at = holder.random.below(holder.inodes.len());
            let (step, predicted) = holder.change(&caller, at, Nanos(born.0 + round));
            let real = code(send(&mut world, &caller, batch(dir, vec![step.clone()])).map(drop));
            assert_eq!(real, code(predicted), "seed {seed}, {caller:?}: {step:?}");
            results.insert(real);
            let reader = holder.random.pick(&callers);
            for at in [at, holder.inodes[at].1, holder.inodes.len() - 1] {
                assert_same(&world, &reader, &holder.inodes[at].0);
            }
        }
    }
    assert!(results.len() >= 8, "too few kinds of results: {results:?}");
}

#[test]
fn the_holder_refuses_the_same_names() {
    let (longest, too_long) = ([b'a'; 255], [b'a'; 256]);
    let names: [&[u8]; 9] = [
        b"",
        b".",
        b"..",
        b"...",
        b".snapshot",
        b"a/b",
        b"a\0",
        &longest,
        &too_long,
    ];
    for name in names {
        let real = crate::namespace::names::check_name(name);
        assert_eq!(code(check_name(name)), code(real));
    }
}
