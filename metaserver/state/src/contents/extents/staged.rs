//! Counts staged extents: those with more inline data than may stay in the metadata.
//!
//! They exist from feature level 3 on. The state holds their bytes per window of a file, which is the leader's work
//! list, and per shard, which is its budget. The history of snapshots is not counted.

use super::fragments::{Job, inline_jobs};
use crate::engine::txn::{Txn, load};
use crate::format::keys;
use crate::format::op_error::OpResult;
use crate::format::records::{InodeRecord, NumberRecord, Record};
use quarry_common::Result;
use quarry_common::ids::{FileOffset, InodeId};
use quarry_metaserver_store::{Family, KvRead, read_all};

const TOTAL: &[u8] = b"staged_len";
const WINDOWS: &[u8] = b"staged/";

/// A window of a file that has staged extents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StagedWindow {
    /// The file.
    pub inode: InodeId,
    /// The offset of the window.
    pub start: u64,
    /// The bytes in its staged extents.
    pub len: u64,
}

/// Adds `change` bytes to the counts of the window at `start` and of the shard.
pub(super) fn count(txn: &mut Txn<'_>, inode: InodeId, start: u64, change: i64) -> OpResult<()> {
    let window = [WINDOWS, &keys::extent(inode, FileOffset(start))[..]].concat();
    for key in [window, TOTAL.to_vec()] {
        let before: NumberRecord = txn.get(Family::System, &key)?.unwrap_or_default();
        match before.0.saturating_add_signed(change) {
            0 => txn.delete(Family::System, key),
            len => txn.put(Family::System, key, &NumberRecord(len)),
        }
    }
    Ok(())
}

/// The bytes in all staged extents of a shard.
pub fn total(state: &dyn KvRead) -> Result<u64> {
    let record: Option<NumberRecord> = load(state, Family::System, TOTAL)?;
    Ok(record.unwrap_or_default().0)
}

/// All windows with staged extents.
pub fn windows(state: &dyn KvRead) -> Result<Vec<StagedWindow>> {
    read_all(state, Family::System, WINDOWS, |key, value| {
        let (inode, FileOffset(start)) = keys::parse_extent(&key[WINDOWS.len()..])?;
        let len = NumberRecord::from_bytes(value)?.0;
        Ok(StagedWindow { inode, start, len })
    })
}

impl StagedWindow {
    /// The merges that move the window's inline data to chunks.
    pub fn jobs(&self, state: &dyn KvRead, file: &InodeRecord) -> Result<Vec<Job>> {
        inline_jobs(state, self.inode, file, self.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contents::merge::Merged;
    use crate::machine::command::Action;
    use crate::testing::consistency::faults;
    use crate::testing::{World, inline, root};
    use quarry_common::Code;
    use quarry_common::ids::ChunkId;
    use quarry_common::limits::STAGED_LEN_MAX;
    use quarry_common::wire::meta::{Op, SetAttr};

    const PAGE: u64 = 4_096;

    fn file_at_level(level: u32) -> (World, InodeId) {
        let mut world = World::in_memory();
        world.add_disks(3);
        world.act(Action::RaiseFeatureLevel(level)).unwrap();
        let inode = world.put(InodeId::ROOT, "f", b"").inode;
        (world, inode)
    }

    fn write(world: &mut World, inode: InodeId, offset: u64, len: u64) -> Result<()> {
        let op = Op::CommitExtents {
            inode,
            extents: vec![inline(offset, &vec![7; len as usize])],
            receipts: Vec::new(),
            size: None,
            mtime: None,
        };
        world.op(&root(), op).map(drop)
    }

    fn counts(world: &World) -> Vec<u64> {
        assert_eq!(faults(&*world.kv), Vec::<String>::new());
        let lens: Vec<u64> = windows(&*world.kv)
            .unwrap()
            .iter()
            .map(|it| it.len)
            .collect();
        assert_eq!(total(&*world.kv).unwrap(), lens.iter().sum::<u64>());
        lens
    }

    #[test]
    fn staging_needs_level_3_and_has_a_limit() {
        for (level, most) in [(2, 256), (3, STAGED_LEN_MAX as u64)] {
            let (mut world, inode) = file_at_level(level);
            write(&mut world, inode, 0, most).unwrap();
            let refused = write(&mut world, inode, 0, most + 1).unwrap_err();
            assert_eq!(refused.code, Code::Invalid);
        }
    }

    #[test]
    fn the_counts_follow_overwrites_truncation_and_deletion() {
        let (mut world, inode) = file_at_level(3);
        write(&mut world, inode, 0, PAGE).unwrap();
        write(&mut world, inode, 64 << 20, 1_000).unwrap();
        write(&mut world, inode, 100, PAGE).unwrap();
        assert_eq!(counts(&world), [PAGE, 1_000]);
        let set = SetAttr {
            size: Some(600),
            ..SetAttr::default()
        };
        world.op(&root(), Op::SetAttr { inode, set }).unwrap();
        assert_eq!(counts(&world), [500]);
        world.unlink(&root(), InodeId::ROOT, "f").unwrap();
        world.purge(vec![inode], 100);
        assert!(counts(&world).is_empty());
    }

    #[test]
    fn pages_stay_short_and_merges_move_everything_but_newer_writes() {
        let (mut world, inode) = file_at_level(3);
        for page in (0..300).chain([400, 500]) {
            write(&mut world, inode, page * PAGE, PAGE).unwrap();
        }
        let page = world.extents(inode);
        assert_eq!((page.extents.len(), page.more), (256, true));

        let window = windows(&*world.kv).unwrap()[0];
        let jobs = window.jobs(&*world.kv, &world.record(inode)).unwrap();
        write(&mut world, inode, 0, 1_000).unwrap();
        for (chunk, job) in (world.grant(10).first.0..).zip(jobs) {
            let runs = job
                .runs
                .iter()
                .map(|run| (FileOffset(run.start), run.len() as u32));
            let merged = Merged {
                inode,
                until: job.until,
                receipt: world.receipt(ChunkId(chunk), runs.clone().map(|run| run.1).sum()),
                runs: runs.collect(),
            };
            let session = world.session;
            world.act(Action::Merge { session, merged }).unwrap();
        }
        assert_eq!(counts(&world), [1_000]);
    }
}
