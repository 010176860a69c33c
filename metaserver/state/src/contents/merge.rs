//! Applies extent merging: the chunk that the leader had built replaces many small extents.
//!
//! The state lists the files that may be fragmented, so merging depends on neither their writer nor a particular
//! leader.

use super::extents::Edit;
use super::{receipts, rewrites};
use crate::engine::txn::Txn;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{ExtentSource, Flags};
use crate::format::reply::Reply;
use crate::format::span::Span;
use quarry_common::Code;
use quarry_common::ids::{ChunkOffset, FileOffset, InodeId, SessionId, Version};
use quarry_common::token::Receipt;
use quarry_metaserver_store::Family;
use serde::{Deserialize, Serialize};

/// `Merge`: replaces the merged ranges that are still unchanged with the new chunk. The file's contents, versions and
/// times stay the same.
///
/// # Errors
/// `Changed` if all ranges were overwritten, `Stale`, `Invalid` for a bad range, and those of [`receipts::accept`].
pub fn merge(txn: &mut Txn<'_>, session: SessionId, merged: &Merged) -> OpResult<Reply> {
    let Merged {
        inode,
        until,
        runs,
        receipt,
    } = merged;
    let mut file = txn.inode(*inode)?;
    receipts::accept_own(txn, session, receipt)?;
    let mut base = 0u32;
    let mut has_replaced = false;
    let mut edit = Edit::new(txn, *inode, &mut file);
    for (offset, len) in runs {
        let span = Span::new(offset.0, u64::from(*len));
        let span = span.filter(|span| !span.is_empty() && !span.crosses_window());
        let end = base.checked_add(*len).filter(|end| *end <= receipt.len);
        let (Some(span), Some(end)) = (span, end) else {
            let text = format!("cannot merge {len} bytes at offset {offset}");
            return Err(OpError::refused(Code::Invalid, text));
        };
        let source = |at: ChunkOffset| ExtentSource::Chunk {
            pool: receipt.pool,
            chunk: receipt.chunk,
            offset: ChunkOffset(base + at.0),
        };
        has_replaced |= edit.merge(span, *until, source)?;
        base = end;
    }
    if !has_replaced {
        let text = format!("inode {inode} was overwritten while its extents were being merged");
        return Err(OpError::refused(Code::Changed, text));
    }
    let sources = edit.merged_chunks();
    edit.finish()?;
    rewrites::note_merge(txn, (receipt.pool, receipt.chunk), sources)?;
    // A merge changes none of the file's versions and times.
    txn.put(Family::Inodes, keys::inode(*inode), &file);
    Ok(Reply::Nothing)
}

/// `Whole`: unlists files that needed no merging at these data versions. A file that was written since stays listed.
pub fn whole(txn: &mut Txn<'_>, files: &[(InodeId, Version)]) -> OpResult<Reply> {
    for (inode, data_version) in files {
        let key = keys::system(SystemKey::Fragmented(*inode));
        let Some(mut file) = txn.find_inode(*inode)? else {
            continue;
        };
        if file.data_version == *data_version && file.flags.has(Flags::FRAGMENTED) {
            file.flags.set(Flags::FRAGMENTED, false);
            txn.delete(Family::System, key);
            txn.put(Family::Inodes, keys::inode(*inode), &file);
        }
    }
    Ok(Reply::Nothing)
}

/// Ranges of a file that were merged into one chunk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Merged {
    /// The file.
    pub inode: InodeId,
    /// The version of the state from which the bytes were read. Newer writes are preserved.
    pub until: Version,
    /// The file offset and length of each range, in their order in the chunk.
    pub runs: Vec<(FileOffset, u32)>,
    /// The proof that the chunk is durable.
    pub receipt: Receipt,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contents::chunks::miscounts;
    use crate::contents::extents::{Job, find};
    use crate::machine::command::Action;
    use crate::testing::consistency::faults;
    use crate::testing::data::commit;
    use crate::testing::{World, inline, on_both, root};
    use quarry_common::ids::{ChunkId, FileOffset};
    use quarry_common::version::FeatureLevel;
    use quarry_common::wire::data::MergePart;
    use quarry_common::wire::meta::{ExtentSource as Shown, NewExtent, Op, SetAttr, Source};

    const LATER: Version = Version(u64::MAX);

    /// Creates a file with `count` extents of ten bytes.
    fn of_many(world: &mut World, count: u64) -> InodeId {
        let file = world.put(InodeId::ROOT, "f", b"").inode;
        for at in 0..count {
            write(world, file, at * 10, &[at as u8; 10]);
        }
        file
    }

    fn write(world: &mut World, inode: InodeId, offset: u64, bytes: &[u8]) {
        let op = Op::CommitExtents {
            inode,
            extents: vec![inline(offset, bytes)],
            receipts: Vec::new(),
            size: None,
            mtime: None,
        };
        world.op(&root(), op).unwrap();
    }

    fn job(world: &World, inode: InodeId) -> Option<Job> {
        let found = find(&*world.kv, inode, &world.record(inode), 0, LATER);
        found.unwrap().job
    }

    fn len_of(job: &Job) -> u32 {
        job.parts.iter().map(MergePart::len).sum::<u64>() as u32
    }

    /// The command that the leader proposes once the dataservers have built a job's chunk.
    fn merged(world: &World, inode: InodeId, job: &Job, chunk: ChunkId) -> Action {
        let runs = job.runs.iter();
        let runs = runs.map(|run| (FileOffset(run.start), run.len() as u32));
        Action::Merge {
            session: world.session,
            merged: Merged {
                inode,
                until: job.until,
                runs: runs.collect(),
                receipt: world.receipt(chunk, len_of(job)),
            },
        }
    }

    fn is_listed(world: &World, inode: InodeId) -> bool {
        let key = keys::system(SystemKey::Fragmented(inode));
        world.kv.get(Family::System, &key).unwrap().is_some()
    }

    fn check(world: &World) {
        let mut wrong = miscounts(&*world.kv);
        wrong.extend(faults(&*world.kv));
        assert_eq!(wrong, Vec::<String>::new());
    }

    /// The offset and length of each extent, and whether it is in `chunk`.
    fn shown(world: &World, inode: InodeId, chunk: ChunkId) -> Vec<(u64, u64, bool)> {
        let is_in =
            |source: &Shown| matches!(source, Shown::Chunk { chunk: of, .. } if *of == chunk);
        let extents = world.extents(inode).extents.into_iter();
        extents
            .map(|extent| (extent.offset.0, extent.len, is_in(&extent.source)))
            .collect()
    }

    #[test]
    fn many_small_extents_become_one_without_a_visible_change() {
        on_both(|world| {
            world.add_disks(3);
            let chunk = world.grant(10).first;
            let inode = of_many(world, 255);
            assert!(!is_listed(world, inode));
            write(world, inode, 2_550, b"0123456789");
            assert!(is_listed(world, inode));
            assert_eq!(job(world, inode), None, "not so many yet");
            write(world, inode, 2_560, b"0123456789");
            let before = world.stat(inode).unwrap();
            let job = job(world, inode).unwrap();
            assert_eq!((job.parts.len(), len_of(&job)), (257, 2_570));
            let merge = merged(world, inode, &job, chunk);
            world.act(merge).unwrap();
            assert_eq!(shown(world, inode, chunk), [(0, 2_570, true)]);
            assert_eq!(world.stat(inode).unwrap(), before);
            check(world);
            world
                .act(Action::Whole(vec![(inode, before.data_version)]))
                .unwrap();
            assert!(!is_listed(world, inode));
            assert_eq!(world.stat(inode).unwrap(), before);
            check(world);
        });
    }

    #[test]
    fn concurrent_writes_truncations_and_holes_are_preserved() {
        on_both(|world| {
            world.add_disks(3);
            let chunk = world.grant(10).first;
            let inode = of_many(world, 300);
            let job = job(world, inode).unwrap();
            write(world, inode, 95, b"newer");
            let hole = NewExtent {
                offset: FileOffset(200),
                len: 50,
                source: Source::Hole,
            };
            let punch = Op::CommitExtents {
                inode,
                extents: vec![hole],
                receipts: Vec::new(),
                size: None,
                mtime: None,
            };
            world.op(&root(), punch).unwrap();
            for size in [1_000, 2_000] {
                let size = Some(size);
                let set = SetAttr {
                    size,
                    ..SetAttr::default()
                };
                world.op(&root(), Op::SetAttr { inode, set }).unwrap();
            }
            write(world, inode, 1_500, b"again");
            let before = world.stat(inode).unwrap();
            let merge = merged(world, inode, &job, chunk);
            world.act(merge.clone()).unwrap();
            let expected = [
                (0, 95, true),
                (95, 5, false),
                (100, 100, true),
                (250, 750, true),
                (1_500, 5, false),
            ];
            assert_eq!(shown(world, inode, chunk), expected);
            assert_eq!(world.stat(inode).unwrap(), before);
            check(world);
            // The purge removes only the truncated extents.
            while world.purge(Vec::new(), 100).1 {}
            assert_eq!(shown(world, inode, chunk), expected);
            check(world);
        });
    }

    #[test]
    fn of_two_leaders_that_merge_the_same_either_may_come_first() {
        let world = &mut World::in_memory();
        world.add_disks(3);
        let first = world.grant(10).first;
        let inode = of_many(world, 300);
        let old = job(world, inode).unwrap();
        write(world, inode, 0, b"newer");
        let new = job(world, inode).unwrap();
        let second = ChunkId(first.0 + 1);
        let (old, new) = (
            merged(world, inode, &old, first),
            merged(world, inode, &new, second),
        );
        world.act(new).unwrap();
        assert_eq!(shown(world, inode, second), [(0, 3_000, true)]);
        // Its bytes may be newer than those of the other merge.
        assert_eq!(world.act(old).unwrap_err().code, Code::Changed);
        assert_eq!(shown(world, inode, second), [(0, 3_000, true)]);
        check(world);
    }

    #[test]
    fn a_refused_merge_changes_nothing() {
        let world = &mut World::in_memory();
        world.add_disks(3);
        let chunk = world.grant(10).first;
        let inode = of_many(world, 300);
        let job = job(world, inode).unwrap();
        let before = world.extents(inode);
        let good = merged(world, inode, &job, chunk);
        let Action::Merge { merged, session } = good.clone() else {
            panic!();
        };
        let change = |change: &dyn Fn(&mut Merged)| {
            let mut merged = merged.clone();
            change(&mut merged);
            Action::Merge { merged, session }
        };
        for (bad, code) in [
            (change(&|it| it.runs[0].1 += 1), Code::Invalid),
            (change(&|it| it.runs[0].1 = 0), Code::Invalid),
            (change(&|it| it.runs[0].0.0 = (64 << 20) - 1), Code::Invalid),
            (change(&|it| it.receipt.crc.0 ^= 1), Code::BadReceipt),
            (change(&|it| it.until = Version(1)), Code::Changed),
            (change(&|it| it.inode = InodeId(99)), Code::Stale),
        ] {
            assert_eq!(world.act(bad).unwrap_err().code, code);
            assert_eq!(world.extents(inode), before);
            check(world);
        }
        // The session has ended.
        world
            .act(Action::EndSession {
                session,
                lost: false,
            })
            .unwrap();
        assert_eq!(world.act(good).unwrap_err().code, Code::SessionLost);
        assert_eq!(world.extents(inode), before);
    }

    #[test]
    fn a_file_written_since_the_scan_stays_listed_and_a_removed_one_does_not() {
        on_both(|world| {
            let inode = of_many(world, 256);
            let scanned_at = world.record(inode).data_version;
            write(world, inode, 0, b"x");
            world.act(Action::Whole(vec![(inode, scanned_at)])).unwrap();
            assert!(is_listed(world, inode));
            check(world);
            world.unlink(&root(), InodeId::ROOT, "f").unwrap();
            assert_eq!(world.purge(vec![inode], 10_000).0, [inode]);
            assert!(!is_listed(world, inode));
            check(world);
        });
    }

    /// Creates a file of one 16 MiB chunk at feature level 2, and returns it with an unused chunk id.
    fn of_one_chunk(world: &mut World) -> (InodeId, ChunkId) {
        let raise = Action::RaiseFeatureLevel(FeatureLevel::V2.0);
        world.add_disks(3);
        world.act(raise).unwrap();
        let chunk = world.grant(10).first;
        let inode = world.put(InodeId::ROOT, "f", b"").inode;
        let receipt = world.receipt(chunk, 16 << 20);
        let op = commit(inode, 0, 16 << 20, receipt);
        world.op(&root(), op).unwrap();
        (inode, ChunkId(chunk.0 + 1))
    }

    fn punch(world: &mut World, inode: InodeId, offset: u64, len: u64) {
        let hole = NewExtent {
            offset: FileOffset(offset),
            len,
            source: Source::Punch,
        };
        let op = Op::CommitExtents {
            inode,
            extents: vec![hole],
            receipts: Vec::new(),
            size: None,
            mtime: None,
        };
        world.op(&root(), op).unwrap();
    }

    #[test]
    fn the_rest_of_a_mostly_dead_chunk_is_moved_out() {
        on_both(|world| {
            let (inode, chunk) = of_one_chunk(world);
            punch(world, inode, 1 << 20, 7 << 20);
            assert!(!is_listed(world, inode));
            assert_eq!(job(world, inode), None);
            punch(world, inode, 8 << 20, 6 << 20);
            assert!(is_listed(world, inode));
            let found = job(world, inode).unwrap();
            let merge = merged(world, inode, &found, chunk);
            world.act(merge).unwrap();
            let expected = [(0, 1 << 20, true), (14 << 20, 2 << 20, true)];
            assert_eq!(shown(world, inode, chunk), expected);
            assert_eq!(job(world, inode), None);
            check(world);
        });
    }

    #[test]
    fn a_chunk_that_a_snapshot_needs_is_not_copied() {
        let world = &mut World::in_memory();
        let (inode, _) = of_one_chunk(world);
        let (dir, name) = (InodeId::ROOT, b"before".to_vec());
        world.op(&root(), Op::TakeSnapshot { dir, name }).unwrap();
        punch(world, inode, 1 << 20, 14 << 20);
        assert!(!is_listed(world, inode));
        assert_eq!(job(world, inode), None);
    }

    #[test]
    fn a_merged_extent_is_as_old_as_its_newest_bytes() {
        let world = &mut World::in_memory();
        world.add_disks(3);
        let chunk = world.grant(10).first;
        let inode = of_many(world, 300);
        let version = world.stat(inode).unwrap().data_version;
        let job = job(world, inode).unwrap();
        let merge = merged(world, inode, &job, chunk);
        world.act(merge).unwrap();
        let unchanged = Op::List {
            expectations: vec![quarry_common::wire::meta::Expectation::Range {
                inode,
                offset: FileOffset(0),
                len: 3_000,
                unchanged_since: version,
            }],
            ops: Vec::new(),
        };
        world.op(&root(), unchanged).unwrap();
        let receipt = world.receipt(ChunkId(chunk.0 + 1), 5);
        world.op(&root(), commit(inode, 7, 5, receipt)).unwrap();
        check(world);
    }
}
