//! Lists the blocks of files with their nodes and tokens.
//!
//! A file's length includes everything that was acknowledged, so even a file that is being written is reported with
//! complete blocks. Readers then need not ask a DataNode for the length of the last one.

use super::nodes::Holder;
use super::{Access, BlockId, BlockToken, Nodes, set_opened_version};
use crate::call::Call;
use crate::error::{Class, Result};
use crate::namenode::paths::Found;
use crate::proto::{DatanodeInfo, LocatedBlock, LocatedBlocks, StorageType};
use quarry_client::{Client, HostShare};
use quarry_common::wire::meta::{Attr, FileKind, FileRange, Layout, View};
use std::ops::Range;

/// Blocks of one file in one answer: 4 TiB at the usual block size. It bounds the memory that a call takes.
const BLOCKS_MAX: u64 = 32_768;

/// A listing ends with the file that reaches this number of blocks.
const LISTED_BLOCKS: usize = 4_096;

/// Readers check that a block's stamp does not change.
const READ_STAMP: u64 = 1;

/// Returns a block with its nodes, and a token for the caller.
pub(crate) fn located_block(
    call: &Call,
    (block, len): (BlockId, u64),
    access: Access,
    locs: Vec<DatanodeInfo>,
) -> LocatedBlock {
    let stamp = match access {
        Access::Read { .. } => READ_STAMP,
        Access::Write { generation } => generation.0,
    };
    let storage_ids = locs.iter().map(|node| node.id.datanode_uuid.clone());
    LocatedBlock {
        b: block.to_message(len, stamp),
        offset: block.start,
        block_token: BlockToken::new(call.caller.uid, call.caller.real_user(), block, access)
            .sign(&call.gateway),
        is_cached: vec![false; locs.len()],
        storage_types: vec![StorageType::Disk as i32; locs.len()],
        storage_ids: storage_ids.collect(),
        locs,
        ..LocatedBlock::default()
    }
}

/// Returns the blocks that overlap a range of a regular file, and the file's last block.
pub(crate) async fn located_blocks(
    call: &Call,
    file: &Found,
    offset: u64,
    len: u64,
) -> Result<LocatedBlocks> {
    let client = &file.client;
    let attr = &file.attr;
    let block_size = file.layout.block_size;
    let selection = Selection::new(attr, block_size, offset, len);
    if selection.indices.end - selection.indices.start > BLOCKS_MAX {
        return Err(Class::Io.error(format!(
            "the range has more than {BLOCKS_MAX} blocks of {block_size} bytes: ask for a shorter \
             range, or copy the file with a larger block size"
        )));
    }
    let ranges = selection.ranges();
    let known = |range: &FileRange| {
        let (_, hosts) = file.blocks.iter().find(|(block, _)| block == range)?;
        Some(hosts.clone())
    };
    let known: Option<Vec<_>> = ranges.iter().map(known).collect();
    let hosts = match known {
        Some(hosts) => hosts,
        None => {
            let found = client.locations(&ranges).await?;
            found.into_iter().collect::<Result<Vec<_>, _>>()?
        }
    };
    if client.view() == View::Live {
        client.note_read(&client.begin_read(attr), None);
    }
    // `-setrep -w` asks for exactly the whole file until each block has as many nodes as the factor. Java's readers ask
    // for ten blocks at a time, and keep all nodes for failover.
    let mut nodes = Nodes::of(call);
    if (offset, len) == (0, attr.size) {
        nodes = nodes.exactly(file.layout.replication.into());
    }
    Ok(selection.describe(call, &nodes, client.view(), &hosts))
}

/// Returns the blocks of the first entries of a listing, at least of one, and `None` for those that are not files.
///
/// A file that the user may not read is listed without its hosts. Its tokens do not help to read it.
pub(crate) async fn located_listing(
    call: &Call,
    client: &Client,
    files: &[(&Attr, Layout)],
) -> Result<Vec<Option<LocatedBlocks>>> {
    let mut selections = Vec::new();
    let mut ranges = Vec::new();
    for &(attr, layout) in files {
        if ranges.len() >= LISTED_BLOCKS {
            break;
        }
        if attr.kind != FileKind::File {
            selections.push(None);
            continue;
        }
        // One oversized file must not make its directory unlistable.
        let selection = Selection::new(attr, layout.block_size, 0, BLOCKS_MAX * layout.block_size);
        let first = ranges.len();
        ranges.extend(selection.ranges());
        selections.push(Some((selection, first..ranges.len())));
    }
    let found = client.locations(&ranges).await?;
    let hosts: Vec<_> = found
        .into_iter()
        .map(|hosts| hosts.unwrap_or_default())
        .collect();
    let nodes = Nodes::of(call);
    let described = selections.into_iter().map(|selection| {
        let (selection, at) = selection?;
        Some(selection.describe(call, &nodes, client.view(), &hosts[at]))
    });
    Ok(described.collect())
}

/// Consecutive blocks of a file.
struct Selection<'a> {
    attr: &'a Attr,
    block_size: u64,
    indices: Range<u64>,
}

impl<'a> Selection<'a> {
    /// Selects the blocks that overlap a range. An empty range selects the block that it lies in.
    fn new(attr: &'a Attr, block_size: u64, offset: u64, len: u64) -> Selection<'a> {
        let end = offset.saturating_add(len.max(1)).min(attr.size);
        Selection {
            attr,
            block_size,
            indices: if offset < end {
                offset / block_size..end.div_ceil(block_size)
            } else {
                0..0
            },
        }
    }

    /// Returns the ranges of the selected blocks, followed by that of the file's last block if it is not among them.
    /// An empty file has one empty range, for which the metaserver still checks the permission.
    fn ranges(&self) -> Vec<FileRange> {
        let last = self.attr.size.saturating_sub(1) / self.block_size;
        let extra = (!self.indices.contains(&last)).then_some(last);
        let range = |index: u64| FileRange {
            inode: self.attr.inode,
            offset: index * self.block_size,
            len: self
                .block_size
                .min(self.attr.size - index * self.block_size),
        };
        self.indices.clone().chain(extra).map(range).collect()
    }

    /// `hosts` has an element for each of [`Selection::ranges`].
    fn describe(
        &self,
        call: &Call,
        nodes: &Nodes,
        view: View,
        hosts: &[Vec<HostShare>],
    ) -> LocatedBlocks {
        let inode = self.attr.inode;
        let block_size = self.block_size;
        let mut blocks = Vec::with_capacity(hosts.len());
        for (range, hosts) in self.ranges().into_iter().zip(hosts) {
            if range.len == 0 {
                continue;
            }
            let holders = hosts.iter().map(|share| Holder {
                host: &share.host,
                rack: &share.rack,
                bytes: share.bytes,
            });
            let locs = nodes.fit(nodes.for_reading(holders.collect()));
            let start = range.offset;
            let access = Access::Read { view, block_size };
            let block = (BlockId { inode, start }, range.len);
            let mut block = located_block(call, block, access, locs);
            set_opened_version(&mut block.block_token, self.attr.data_version);
            blocks.push(block);
        }
        let last_block = blocks.last().cloned();
        blocks.truncate((self.indices.end - self.indices.start) as usize);
        LocatedBlocks {
            file_length: self.attr.size,
            blocks,
            under_construction: false,
            last_block,
            is_last_block_complete: true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_selects_the_blocks_that_it_overlaps_and_the_last_one() {
        let select = |size, offset, len| {
            let attr = Attr {
                size,
                ..Attr::default()
            };
            let selection = Selection::new(&attr, 1_000, offset, len);
            let ranges = selection.ranges().into_iter();
            let ranges: Vec<_> = ranges.map(|range| (range.offset, range.len)).collect();
            (selection.indices, ranges)
        };
        let (first, second, last) = ((0, 1_000), (1_000, 1_000), (2_000, 500));
        assert_eq!(
            select(2_500, 0, u64::MAX),
            (0..3, vec![first, second, last])
        );
        assert_eq!(select(2_500, 999, 2), (0..2, vec![first, second, last]));
        assert_eq!(select(2_500, 0, 1_000), (0..1, vec![first, last]));
        assert_eq!(select(2_500, 1_000, 0), (1..2, vec![second, last]));
        assert_eq!(select(2_500, 2_500, 9), (0..0, vec![last]));
        assert_eq!(select(2_000, 1_999, 9), (1..2, vec![second]));
        assert_eq!(select(0, 0, 9), (0..0, vec![(0, 0)]));
    }
}
