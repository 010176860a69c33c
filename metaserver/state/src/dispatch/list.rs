//! Applies a list of operations atomically, if all of its expectations hold.

use crate::engine::txn::{Actor, Txn};
use crate::format::access_mask::AccessMask;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::InodeRecord;
use crate::format::refusal::{Name, Refusal, in_list};
use crate::format::span::Span;
use crate::namespace::{access, acls};
use quarry_common::Code;
use quarry_common::ids::InodeId;
use quarry_common::limits::{LINKS_MAX, LIST_NAMES_MAX, LIST_OPS_MAX};
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::op::InList;
use quarry_common::wire::meta::{Expectation, Op, OpReply};

/// The limit on the records that a list changes, not counting its last operation. Applying that many takes a few
/// milliseconds. Creating a thousand files needs a third of it, but a small request could otherwise change a million
/// records by cloning a file with many extents.
const CHANGES_MAX: usize = 16_384;

/// The limit on changed records for a list that only moves and removes names. Each operation changes about ten records,
/// or thirty if snapshots keep their history.
const NAMES_CHANGES_MAX: usize = 32 * LIST_NAMES_MAX;

/// The limit on the hard links and ancestor directories that a list examines ([`Txn::see_names`]), not counting its
/// last operation. A single operation may examine all names of its files.
const NAMES_MAX: u64 = 4 * LINKS_MAX as u64;

/// Applies a list. Each operation sees the effects of the earlier ones. They share one version and time, unless a
/// truncation or the removal of a name created in the list advances the version.
pub fn list(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    expectations: &[Expectation],
    ops: &[Op],
) -> OpResult<OpReply> {
    let contains = |kind| ops.iter().any(|op| op.in_list() == kind);
    let is_name = |op: &Op| op.in_list() == InList::Name;
    let (ops_max, changes_max) = if ops.iter().all(is_name) {
        (LIST_NAMES_MAX, NAMES_CHANGES_MAX)
    } else {
        (LIST_OPS_MAX, CHANGES_MAX)
    };
    if ops.len() > ops_max || expectations.len() > ops_max {
        let refusal = Refusal::ListTooLong {
            ops: ops.len(),
            expectations: expectations.len(),
            limit: ops_max,
        };
        return Err(refusal.into());
    }
    if contains(InList::List) {
        return Err(Refusal::ListNested.into());
    }
    for expectation in expectations {
        check(txn, actor, expectation)?;
    }
    if contains(InList::Transaction) {
        let text = "a list cannot contain a transaction: send it on its own";
        return Err(OpError::refused(Code::Invalid, text));
    }
    if contains(InList::Delegation) {
        let text = "a list cannot contain an operation on a delegation: send it on its own";
        return Err(OpError::refused(Code::Invalid, text));
    }
    if contains(InList::Standalone) {
        return Err(Refusal::NotAllowedInList.into());
    }
    let before = txn.mark();
    let mut replies = Vec::with_capacity(ops.len());
    for (at, op) in ops.iter().enumerate() {
        if txn.names_seen() > NAMES_MAX {
            let ops = at;
            let limit = NAMES_MAX;
            return Err(Refusal::ListExaminesTooMany { ops, limit }.into());
        }
        let reply = super::run(txn, actor, op).map_err(|stop| match stop {
            OpError::Refused(error) => OpError::Refused(in_list(error, at + 1)),
            OpError::Broken(error) => OpError::Broken(error),
        })?;
        replies.push(reply);
        if txn.changes_since(before) > changes_max {
            let ops = at + 1;
            let limit = changes_max;
            return Err(Refusal::ListChangesTooMany { ops, limit }.into());
        }
    }
    Ok(OpReply::List(replies))
}

/// Fails with `Changed` if the expectation does not hold. An expectation on contents fails with `AccessDenied` unless
/// the caller may read the file or has it open.
fn check(txn: &mut Txn<'_>, actor: &Actor<'_>, expectation: &Expectation) -> OpResult<()> {
    let changed = |refusal: Refusal| Err(refusal.into());
    match expectation {
        Expectation::Inode { inode, modified_at } => match txn.find_inode(*inode)? {
            Some(record) if record.modified_at == *modified_at => Ok(()),
            _ => changed(Refusal::InodeChanged { inode: *inode }),
        },
        Expectation::Data {
            inode,
            data_version,
        } => match readable(txn, actor, *inode)? {
            Some(file) if file.data_version == *data_version => Ok(()),
            _ => changed(Refusal::ContentsChanged { inode: *inode }),
        },
        Expectation::Dentry {
            parent,
            name,
            inode,
        } => {
            let found = txn.dentry(*parent, name)?.map(|dentry| dentry.inode);
            if found == *inode {
                Ok(())
            } else {
                changed(Refusal::NameChanged {
                    name: Name::of(name),
                    dir: *parent,
                })
            }
        }
        Expectation::Range {
            inode,
            offset,
            len,
            unchanged_since,
        } => {
            let span = Span {
                start: offset.0,
                end: offset.0.saturating_add(*len),
            };
            let holds = match readable(txn, actor, *inode)? {
                Some(file) => txn.unchanged_since(*inode, &file, span, *unchanged_since)?,
                None => false,
            };
            if holds {
                Ok(())
            } else {
                changed(Refusal::RangeChanged {
                    inode: *inode,
                    offset: *offset,
                })
            }
        }
    }
}

/// Reads an inode, if it exists, and checks that the caller may read its contents or has it open for writing.
fn readable(txn: &Txn<'_>, actor: &Actor<'_>, inode: InodeId) -> OpResult<Option<InodeRecord>> {
    let record = txn.find_inode(inode)?;
    if let Some(record) = &record
        && !access::owns(actor.caller, record)
        && !actor.caller.has_open(inode, OpenFileToken::WRITE)
    {
        acls::check(txn, actor, inode, record, AccessMask::READ)?;
    }
    Ok(record)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, on_both, refusal, root, user};
    use quarry_common::ids::{FileOffset, Version};
    use quarry_common::wire::meta::{CloneRange, NewExtent, SetAttr, Source, View};

    const ROOT: InodeId = InodeId::ROOT;

    fn mkdir(parent: InodeId, name: &[u8]) -> Op {
        Op::Mkdir {
            parent,
            name: name.to_vec(),
            mode: 0o755.into(),
        }
    }

    #[test]
    fn a_list_changes_a_bounded_number_of_records() {
        on_both(|world| {
            let file = world.put(ROOT, "f", b"x");
            let extent = |at: u64| NewExtent {
                offset: FileOffset(at * 100),
                len: 1,
                source: Source::Inline(vec![7]),
            };
            let write = Op::CommitExtents {
                inode: file.inode,
                extents: (0..500).map(extent).collect(),
                receipts: Vec::new(),
                size: None,
                mtime: None,
            };
            world.op(&root(), write).unwrap();
            let clone = |at: u64| {
                Op::Clone(CloneRange {
                    view: View::Live,
                    from: file.inode,
                    from_offset: FileOffset(0),
                    to: file.inode,
                    to_offset: FileOffset(at << 20),
                    len: 50_000,
                })
            };
            let list = |count| Op::List {
                expectations: vec![],
                ops: (1..=count).map(clone).collect(),
            };
            let before = world.record(file.inode);
            let refused = world.op(&root(), list(200)).unwrap_err();
            assert_eq!(refused.code, Code::TooBig, "{refused}");
            assert_eq!(world.record(file.inode), before);
            world.op(&root(), list(20)).unwrap();
        });
    }

    /// A file of `extents` extents.
    fn of_many(world: &mut World, name: &str, extents: u64) -> InodeId {
        let inode = world.put(ROOT, name, b"").inode;
        write_many(world, inode, extents);
        inode
    }

    fn write_many(world: &mut World, inode: InodeId, extents: u64) {
        let extent = |at: u64| NewExtent {
            offset: FileOffset(at * 2),
            len: 1,
            source: Source::Inline(vec![7]),
        };
        for some in (0..extents).collect::<Vec<_>>().chunks(1_000) {
            let write = Op::CommitExtents {
                inode,
                extents: some.iter().copied().map(extent).collect(),
                receipts: Vec::new(),
                size: None,
                mtime: None,
            };
            world.op(&root(), write).unwrap();
        }
    }

    fn take_snapshot(world: &mut World) -> View {
        let take = Op::TakeSnapshot {
            dir: ROOT,
            name: b"s".to_vec(),
        };
        match world.op(&root(), take).unwrap() {
            OpReply::Snapshot(taken) => View::Snapshot {
                dir: ROOT,
                at: taken.at,
            },
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_list_scans_a_bounded_number_of_extents() {
        let mut world = World::in_memory();
        let inode = of_many(&mut world, "f", 10_000);
        let expectation = Expectation::Range {
            inode,
            offset: FileOffset(0),
            len: u64::MAX,
            unchanged_since: Version(u64::MAX),
        };
        let list = |count| Op::List {
            expectations: vec![expectation.clone(); count],
            ops: vec![mkdir(ROOT, b"a")],
        };
        let (visited, reply) = world.visits(list(6));
        reply.unwrap();
        assert!(visited >= 60_000, "{visited} were counted");
        let (visited, reply) = world.visits(list(1_000));
        assert_eq!(reply.unwrap_err().code, Code::TooBig);
        assert!(visited < 70_000, "{visited} were visited");
        // Each command of an entry has its own budget.
        let both = [b"b", b"c"].map(|name| Op::List {
            expectations: vec![expectation.clone(); 6],
            ops: vec![mkdir(ROOT, name)],
        });
        let actions = both.map(|op| world.mutation(&root(), op));
        for answer in world.apply(actions.into()) {
            answer.unwrap();
        }

        // Truncated extents are invisible, but count towards the budget until they are removed.
        let cut = |size| Op::SetAttr {
            inode,
            set: SetAttr {
                size: Some(size),
                ..SetAttr::default()
            },
        };
        world.op(&root(), cut(0)).unwrap();
        world.op(&root(), cut(20_000)).unwrap();
        assert!(world.record(inode).extents > 9_000);
        let to = world.put(ROOT, "to", b"").inode;
        let clone = Op::Clone(CloneRange {
            view: View::Live,
            from: inode,
            from_offset: FileOffset(0),
            to,
            to_offset: FileOffset(0),
            len: 20_000,
        });
        let list = |count| Op::List {
            expectations: vec![],
            ops: vec![clone.clone(); count],
        };
        let (_, reply) = world.visits(list(6));
        reply.unwrap();
        let (visited, reply) = world.visits(list(1_000));
        assert_eq!(reply.unwrap_err().code, Code::TooBig);
        assert!(visited < 70_000, "{visited} were visited");

        // A truncation advances the version, but does not reset the budget.
        let cut = Op::SetAttr {
            inode: of_many(&mut world, "other", 10),
            set: SetAttr {
                size: Some(0),
                ..SetAttr::default()
            },
        };
        let mut ops = vec![clone; 8];
        ops.insert(4, cut);
        let expectations = vec![];
        let (_, reply) = world.visits(Op::List { expectations, ops });
        assert_eq!(reply.unwrap_err().code, Code::TooBig);
    }

    #[test]
    fn a_list_scans_a_bounded_amount_of_history() {
        let mut world = World::in_memory();
        let (rewritten, filled) = (
            of_many(&mut world, "rewritten", 10_000),
            world.put(ROOT, "filled", b"").inode,
        );
        let longer = SetAttr {
            size: Some(20_000),
            ..SetAttr::default()
        };
        let set = Op::SetAttr {
            inode: filled,
            set: longer,
        };
        world.op(&root(), set).unwrap();
        let to = world.put(ROOT, "to", b"").inode;
        let view = take_snapshot(&mut world);
        for inode in [rewritten, filled] {
            write_many(&mut world, inode, 10_000);
        }
        // The last byte in each.
        let clones = |from, count| {
            let clone = Op::Clone(CloneRange {
                view,
                from,
                from_offset: FileOffset(19_998),
                to,
                to_offset: FileOffset(0),
                len: 1,
            });
            Op::List {
                expectations: vec![],
                ops: vec![clone; count],
            }
        };
        let (visited, reply) = world.visits(clones(rewritten, 1_000));
        reply.unwrap();
        assert!(visited < 20_000, "{visited} were visited");
        // Where the snapshot has a hole, the search scans all records before it.
        let (_, reply) = world.visits(clones(filled, 3));
        reply.unwrap();
        let (visited, reply) = world.visits(clones(filled, 1_000));
        assert_eq!(reply.unwrap_err().code, Code::TooBig);
        // Every fourth record is visited twice, because scan batches are small in tests.
        assert!(visited < 100_000, "{visited} were visited");
    }

    #[test]
    fn a_list_examines_a_bounded_number_of_links() {
        const LINKS: u64 = 2_000;
        let mut world = World::in_memory();
        let inode = of_many(&mut world, "f", 1_000);
        for name in 1..LINKS {
            let name = name.to_string();
            world.link(&root(), inode, ROOT, &name).unwrap();
        }
        let view = take_snapshot(&mut world);
        let write = |at: u64| Op::CommitExtents {
            inode,
            extents: vec![NewExtent {
                offset: FileOffset(at * 2),
                len: 1,
                source: Source::Inline(vec![8]),
            }],
            receipts: Vec::new(),
            size: None,
            mtime: None,
        };
        let list = |ops| Op::List {
            expectations: vec![],
            ops,
        };
        let most = (NAMES_MAX + 3 * LINKS) as usize;
        let (visited, reply) = world.visits(list((0..1_000).map(write).collect()));
        let refused = reply.unwrap_err();
        assert!(refused.text.contains("names and directories"), "{refused}");
        assert!(visited < most, "{visited} were visited");
        world
            .op(&root(), list((0..50).map(write).collect()))
            .unwrap();
        let to = world.put(ROOT, "to", b"").inode;
        let clone = Op::Clone(CloneRange {
            view,
            from: inode,
            from_offset: FileOffset(0),
            to,
            to_offset: FileOffset(0),
            len: 1,
        });
        let (visited, reply) = world.visits(list(vec![clone.clone(); 1_000]));
        let refused = reply.unwrap_err();
        assert!(refused.text.contains("names and directories"), "{refused}");
        assert!(visited < most, "{visited} were visited");
        world.op(&root(), clone).unwrap();
    }

    #[test]
    fn an_expectation_on_contents_requires_read_access() {
        on_both(|world| {
            let file = world.put(ROOT, "f", b"contents");
            let hide = Op::SetAttr {
                inode: file.inode,
                set: SetAttr {
                    mode: Some(0o600),
                    ..SetAttr::default()
                },
            };
            world.op(&root(), hide).unwrap();
            let list = |expectation| Op::List {
                expectations: vec![expectation],
                ops: vec![],
            };
            for expectation in [
                Expectation::Data {
                    inode: file.inode,
                    data_version: file.data_version,
                },
                Expectation::Range {
                    inode: file.inode,
                    offset: FileOffset(0),
                    len: 1,
                    unchanged_since: file.data_version,
                },
            ] {
                world.op(&root(), list(expectation.clone())).unwrap();
                let refused = world.op(&user(5, &[5]), list(expectation));
                assert_eq!(refusal(refused), Code::AccessDenied);
            }
        });
    }

    #[test]
    fn a_list_is_applied_atomically_at_one_version() {
        on_both(|world| {
            let ops = vec![mkdir(ROOT, b"a"), mkdir(ROOT, b"b"), mkdir(ROOT, b"a")];
            let before = world.record(ROOT);
            let error = world
                .op(
                    &root(),
                    Op::List {
                        expectations: vec![],
                        ops,
                    },
                )
                .unwrap_err();
            assert_eq!(error.code, Code::Exists);
            assert!(
                error.text.starts_with("operation 3 of the list: "),
                "{}",
                error.text
            );
            assert_eq!(world.record(ROOT), before);
            assert_eq!(
                crate::testing::consistency::faults(&*world.kv),
                Vec::<String>::new()
            );

            let ops = vec![mkdir(ROOT, b"a"), mkdir(ROOT, b"b")];
            let OpReply::List(replies) = world
                .op(
                    &root(),
                    Op::List {
                        expectations: vec![],
                        ops,
                    },
                )
                .unwrap()
            else {
                panic!("no list")
            };
            let [OpReply::Attr(a), OpReply::Attr(b)] = &replies[..] else {
                panic!("{replies:?}")
            };
            assert_eq!((a.modified_at, a.mtime), (b.modified_at, b.mtime));
            assert_eq!(world.names(ROOT), ["a", "b", "home"]);
        });
    }

    #[test]
    fn an_expectation_that_does_not_hold_refuses_the_list() {
        on_both(|world| {
            let file = world.put(ROOT, "f", b"contents");
            let name = b"f".to_vec();
            let (offset, len) = (FileOffset(2), 3);
            let hold = vec![
                Expectation::Inode {
                    inode: file.inode,
                    modified_at: file.modified_at,
                },
                Expectation::Data {
                    inode: file.inode,
                    data_version: file.data_version,
                },
                Expectation::Dentry {
                    parent: ROOT,
                    name: name.clone(),
                    inode: Some(file.inode),
                },
                Expectation::Dentry {
                    parent: ROOT,
                    name: b"none".to_vec(),
                    inode: None,
                },
                Expectation::Range {
                    inode: file.inode,
                    offset,
                    len,
                    unchanged_since: file.data_version,
                },
            ];
            let ops = vec![mkdir(ROOT, b"a")];
            world
                .op(
                    &root(),
                    Op::List {
                        expectations: hold,
                        ops,
                    },
                )
                .unwrap();
            let earlier = Version(file.data_version.0 - 1);
            for fails in [
                Expectation::Inode {
                    inode: file.inode,
                    modified_at: earlier,
                },
                Expectation::Inode {
                    inode: InodeId(999),
                    modified_at: earlier,
                },
                Expectation::Data {
                    inode: file.inode,
                    data_version: earlier,
                },
                Expectation::Dentry {
                    parent: ROOT,
                    name: name.clone(),
                    inode: None,
                },
                Expectation::Dentry {
                    parent: ROOT,
                    name: name.clone(),
                    inode: Some(ROOT),
                },
                Expectation::Range {
                    inode: file.inode,
                    offset,
                    len,
                    unchanged_since: earlier,
                },
            ] {
                let ops = vec![mkdir(ROOT, b"b")];
                let refused = world.op(
                    &root(),
                    Op::List {
                        expectations: vec![fails],
                        ops,
                    },
                );
                assert_eq!(refusal(refused), Code::Changed);
            }
            assert_eq!(world.names(ROOT), ["a", "f", "home"]);
        });
    }

    #[test]
    fn a_list_is_bounded_and_flat() {
        let mut world = crate::testing::World::in_memory();
        let many = vec![mkdir(ROOT, b"a"); LIST_OPS_MAX + 1];
        assert_eq!(
            refusal(world.op(
                &root(),
                Op::List {
                    expectations: vec![],
                    ops: many
                }
            )),
            Code::TooBig
        );
        let inner = Op::List {
            expectations: vec![],
            ops: vec![],
        };
        let nested = Op::List {
            expectations: vec![],
            ops: vec![inner],
        };
        assert_eq!(refusal(world.op(&root(), nested)), Code::Invalid);
    }
}
