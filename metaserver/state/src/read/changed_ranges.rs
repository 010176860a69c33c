//! Compares the extents of a file in two snapshots. Chunks are immutable, so bytes in the same place are equal.

use super::extents::EXTENTS_PER_PAGE;
use super::{Reader, in_view};
use crate::engine::extent_scan::{ScanBudget, visible};
use crate::format::access_mask::AccessMask;
use crate::format::records::{ExtentRecord, ExtentSource};
use crate::format::span::Span;
use crate::ops::files::contents::check_file;
use quarry_common::ids::{ChunkId, InodeId, PoolId, Version};
use quarry_common::wire::meta::mirror::ChangedRanges;
use quarry_common::wire::meta::{ReadReply, View};
use quarry_common::{Code, Error, Result};
use std::ops::Range;

type Placed = (u64, ExtentRecord);

impl Reader<'_> {
    pub(super) fn changed_ranges(
        &self,
        at: Version,
        inode: InodeId,
        start: u64,
    ) -> Result<ReadReply> {
        let Some(snapshot) = &self.snapshot else {
            return Err(Error::new(
                Code::Invalid,
                "only two snapshots of a file can be compared",
            ));
        };
        let (new, end) = self.extents_within(inode, start..self.inode(inode)?.size)?;
        let view = View::Snapshot {
            dir: snapshot.dir,
            at,
        };
        in_view(snapshot.state, self.caller, view, |other| {
            let (old, end) = other.extents_within(inode, start..end)?;
            Ok(ReadReply::ChangedRanges(compare(&old, &new, start..end)))
        })
    }

    /// A page of extents, and the offset up to which it describes the file.
    fn extents_within(
        &self,
        inode: InodeId,
        Range { start, end }: Range<u64>,
    ) -> Result<(Vec<Placed>, u64)> {
        let file = self.inode(inode)?;
        check_file(inode, &file)?;
        self.check(inode, &file, AccessMask::READ)?;
        let span = Span {
            start: start.min(end),
            end,
        };
        let mut budget = ScanBudget::ANY;
        let (found, more) = visible(
            self.state,
            inode,
            &file,
            span,
            EXTENTS_PER_PAGE,
            &mut budget,
        )??;
        let last = found.last().filter(|_| more);
        let end = last.map_or(end, |(offset, extent)| end.min(offset + extent.len));
        Ok((found, end))
    }
}

#[derive(PartialEq)]
enum Place<'a> {
    Hole,
    Inline(&'a [u8]),
    Chunk(PoolId, ChunkId, u64),
}

/// The place of a range that lies within one extent or hole.
fn place<'a>(extents: &'a [Placed], range: &Range<u64>) -> Place<'a> {
    let next = extents.partition_point(|(offset, extent)| offset + extent.len <= range.start);
    let Some((start, extent)) = extents
        .get(next)
        .filter(|(offset, _)| *offset <= range.start)
    else {
        return Place::Hole;
    };
    let (from, to) = (range.start - start, range.end - start);
    match &extent.source {
        ExtentSource::Inline(bytes) => Place::Inline(&bytes[from as usize..to as usize]),
        ExtentSource::Chunk {
            pool,
            chunk,
            offset,
        } => Place::Chunk(*pool, *chunk, u64::from(offset.0) + from),
    }
}

fn compare(old: &[Placed], new: &[Placed], within: Range<u64>) -> ChangedRanges {
    let ends = old
        .iter()
        .chain(new)
        .flat_map(|(offset, extent)| [*offset, offset + extent.len]);
    let mut cuts: Vec<u64> = ends
        .chain([within.start])
        .filter(|at| within.contains(at))
        .chain([within.end])
        .collect();
    cuts.sort_unstable();
    cuts.dedup();
    let mut changed = ChangedRanges {
        end: within.end,
        ..ChangedRanges::default()
    };
    for range in cuts.windows(2).map(|pair| pair[0]..pair[1]) {
        match (place(new, &range), changed.data.last_mut()) {
            (now, _) if now == place(old, &range) => {}
            (Place::Hole, _) => changed.holes.push(range),
            (_, Some(last)) if last.end == range.start => last.end = range.end,
            _ => changed.data.push(range),
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::ChunkOffset;

    fn extent(range: Range<u64>, chunk: u64, offset: u32) -> Placed {
        let source = ExtentSource::Chunk {
            pool: PoolId(1),
            chunk: ChunkId(chunk),
            offset: ChunkOffset(offset),
        };
        (
            range.start,
            ExtentRecord {
                len: range.end - range.start,
                source,
                modified_at: Version(1),
            },
        )
    }

    #[test]
    fn only_bytes_in_other_places_have_changed() {
        let old = [extent(0..100, 1, 0)];
        let new = [
            extent(0..10, 1, 0),
            extent(10..20, 2, 0),
            extent(20..30, 1, 0),
            extent(40..90, 1, 40),
            extent(120..200, 3, 0),
        ];
        let changed = compare(&old, &new, 5..150);
        assert_eq!(changed.data, [10..30, 120..150]);
        assert_eq!(changed.holes, [30..40, 90..100]);
    }
}
