//! Limits the depth of directories, because each change updates the usage of every ancestor ([`crate::engine::usage`]).
//!
//! Moving a directory can push its descendants beyond the limit. They can still be read, moved up and removed.

use crate::engine::txn::Txn;
use crate::engine::usage::parent_of;
use crate::format::op_error::OpResult;
use crate::format::refusal::Refusal;
use quarry_common::ids::InodeId;
use quarry_common::limits::DIRECTORY_DEPTH_MAX;

/// Fails with `NameTooLong` if a directory is too deep for writes to its files, or for a new name `levels` below it (1
/// for a directory, 0 for a file).
pub fn check(txn: &mut Txn<'_>, directory: InodeId, levels: usize) -> OpResult<()> {
    let depth = match txn.depths.get(&directory) {
        Some(depth) => *depth,
        None => {
            let depth = measure(txn, directory)?;
            txn.see_names(depth as u64);
            txn.depths.insert(directory, depth);
            depth
        }
    };
    if depth.saturating_add(levels) <= DIRECTORY_DEPTH_MAX {
        return Ok(());
    }
    Err(Refusal::TooDeep { dir: directory }.into())
}

/// The number of a directory's ancestors, capped at one above the limit.
fn measure(txn: &Txn<'_>, directory: InodeId) -> OpResult<usize> {
    let mut depth = 0;
    let mut at = directory;
    while depth <= DIRECTORY_DEPTH_MAX
        && let Some(parent) = parent_of(txn, at)?
    {
        (depth, at) = (depth + 1, parent);
    }
    Ok(depth)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::consistency::faults;
    use crate::testing::{World, publish, refusal, root};
    use quarry_common::Code;
    use quarry_common::ids::FileOffset;
    use quarry_common::wire::meta::{NewExtent, Op, RenameMode, SetAttr, Source};

    const ROOT: InodeId = InodeId::ROOT;

    /// Nested directories named 'd' below `/`. Building them from the deepest up is faster.
    fn chain(world: &mut World, levels: usize) -> Vec<InodeId> {
        let mut way = vec![world.mkdir(&root(), ROOT, "d", 0o755).unwrap().inode];
        for _ in 1..levels {
            way.push(world.mkdir(&root(), ROOT, "up", 0o755).unwrap().inode);
            let up = *way.last().unwrap();
            let mut moved = |from, to| {
                let moved = world.rename(&root(), from, to, RenameMode::Replace);
                moved.unwrap();
            };
            moved((ROOT, "d"), (up, "d"));
            moved((ROOT, "up"), (ROOT, "d"));
        }
        way.push(ROOT);
        way.reverse();
        way
    }

    #[test]
    fn entries_beyond_the_depth_limit_can_only_be_moved_up_or_removed() {
        let mut world = World::in_memory();
        let way = chain(&mut world, DIRECTORY_DEPTH_MAX);
        let deepest = *way.last().unwrap();
        let refused = world.mkdir(&root(), deepest, "d", 0o755);
        assert_eq!(refusal(refused), Code::NameTooLong);
        let file = world.put(deepest, "f", b"x");

        // Move the whole chain one level down.
        let above = world.mkdir(&root(), ROOT, "above", 0o755).unwrap().inode;
        world
            .rename(&root(), (ROOT, "d"), (above, "d"), RenameMode::Replace)
            .unwrap();
        let refused = world.create(&root(), deepest, "g", 0o644);
        assert_eq!(refusal(refused), Code::NameTooLong);
        for name in ["f", "g"] {
            let put = publish(deepest, name.as_bytes(), b"y");
            assert_eq!(refusal(world.op(&root(), put)), Code::NameTooLong);
        }
        let write = Op::CommitExtents {
            inode: file.inode,
            extents: vec![NewExtent {
                offset: FileOffset(0),
                len: 1,
                source: Source::Inline(vec![7]),
            }],
            receipts: Vec::new(),
            size: None,
            mtime: None,
        };
        assert_eq!(refusal(world.op(&root(), write)), Code::NameTooLong);
        let grow = Op::SetAttr {
            inode: file.inode,
            set: SetAttr {
                size: Some(100),
                ..SetAttr::default()
            },
        };
        assert_eq!(refusal(world.op(&root(), grow)), Code::NameTooLong);
        let link = Op::Link {
            inode: file.inode,
            parent: deepest,
            name: b"g".to_vec(),
        };
        assert_eq!(refusal(world.op(&root(), link)), Code::NameTooLong);
        let other = world.put(ROOT, "other", b"");
        for mode in [RenameMode::Replace, RenameMode::Exchange] {
            let moved = world.rename(&root(), (ROOT, "other"), (deepest, "f"), mode);
            assert_eq!(refusal(moved), Code::NameTooLong);
        }
        let into = world.rename(
            &root(),
            (deepest, "f"),
            (ROOT, "other"),
            RenameMode::Exchange,
        );
        assert_eq!(refusal(into), Code::NameTooLong);
        assert_eq!(world.stat(other.inode).unwrap().links, 1);

        // Existing entries can still be moved up and removed.
        assert_eq!(world.stat(file.inode).unwrap().size, 1);
        let up = world.rename(&root(), (deepest, "f"), (ROOT, "f"), RenameMode::Replace);
        up.unwrap();
        let rmdir = Op::Rmdir {
            parent: way[DIRECTORY_DEPTH_MAX - 1],
            name: b"d".to_vec(),
        };
        world.op(&root(), rmdir).unwrap();
        let tree = Op::RemoveTree {
            snapshots: false,
            parent: above,
            name: b"d".to_vec(),
        };
        world.op(&root(), tree).unwrap();
        while world.purge(Vec::new(), 1_000).1 {}
        assert_eq!(world.names(above), Vec::<String>::new());
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
    }

    #[test]
    fn a_directory_that_was_moved_up_is_used_in_the_same_command() {
        let mut world = World::in_memory();
        let way = chain(&mut world, DIRECTORY_DEPTH_MAX);
        let deepest = *way.last().unwrap();
        let make = |parent| Op::Mkdir {
            parent,
            name: b"below".to_vec(),
            mode: 0o755.into(),
        };
        let list = |ops| Op::List {
            expectations: vec![],
            ops,
        };
        let up = Op::Rename {
            from: way[DIRECTORY_DEPTH_MAX - 1],
            from_name: b"d".to_vec(),
            to: ROOT,
            to_name: b"up".to_vec(),
            mode: RenameMode::Replace,
        };
        let file = Op::Create {
            parent: deepest,
            name: b"f".to_vec(),
            mode: 0o644.into(),
            exclusive: true,
        };
        let refused = world.op(&root(), list(vec![file.clone(), make(deepest)]));
        assert_eq!(refusal(refused), Code::NameTooLong);
        // After a rollback, later commands of the same log entry see the old depth.
        let vain = Op::Unlink {
            parent: ROOT,
            name: b"not there".to_vec(),
        };
        let taken_back = list(vec![up.clone(), file.clone(), vain]);
        let actions = [taken_back, make(deepest)].map(|op| world.mutation(&root(), op));
        let answers = world.apply(actions.into());
        let codes = answers.into_iter().map(|answer| answer.unwrap_err().code);
        let codes: Vec<Code> = codes.collect();
        assert_eq!(codes, [Code::NotFound, Code::NameTooLong]);
        world
            .op(&root(), list(vec![file, up, make(deepest)]))
            .unwrap();
    }
}
