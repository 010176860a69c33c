//! Answers the reads of gateways.

use super::Reader;
use super::border::Reached;
use super::path::{Last, Walk};
use crate::contents::conversion::Resolver;
use crate::engine::extent_scan::{ScanBudget, visible};
use crate::engine::txn::load;
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::records::{ExtentSource, XattrRecord};
use crate::format::span::Span;
use crate::ops::files::contents::check_file;
use crate::ops::gateway::{calls, leases};
use quarry_common::Result;
use quarry_common::ids::{ChunkId, InodeId, PoolId};
use quarry_common::limits::CHUNK_LEN_MAX;
use quarry_common::limits::PATH_LEN_MAX;
use quarry_common::wire::meta::border::Goal;
use quarry_common::wire::meta::gateway::{Description, Detail, Listing};
use quarry_common::wire::meta::{
    Attr, FileKind, FileRange, GatewayAnswer, GatewayRead, LAYOUT_XATTR, Layout, PathEntry,
    ReadReply, SAMPLED_EXTENTS_MAX,
};
use quarry_metaserver_store::Family;

/// A description lists the blocks of a file that has at most this many.
const DESCRIBED_BLOCKS_MAX: u64 = 16;

impl Reader<'_> {
    pub(super) fn gateway(&self, read: &GatewayRead) -> Result<ReadReply> {
        Ok(ReadReply::Gateway(match read {
            GatewayRead::Lease(inode) => {
                self.inode(*inode)?;
                GatewayAnswer::Lease(leases::of(self.state, *inode)?)
            }
            GatewayRead::LeaseForBlock { inode, default_len } => {
                let file = self.inode(*inode)?;
                let lease = leases::of(self.state, *inode)?;
                let is_holder = lease
                    .as_ref()
                    .is_some_and(|lease| lease.uid == self.caller.uid);
                if is_holder && crate::namespace::quota::any(self.state)? {
                    let layout = self.layout(*inode)?;
                    let len = layout.map_or(*default_len, |layout| layout.block_size);
                    self.check_block_fits(file.parent, len)?;
                }
                GatewayAnswer::Lease(lease)
            }
            GatewayRead::Leases { after } => {
                GatewayAnswer::Leases(leases::page(self.state, *after)?)
            }
            GatewayRead::Entries { dir, path } => {
                GatewayAnswer::Entries(self.path_entries(*dir, path)?)
            }
            GatewayRead::Applied(key) => {
                GatewayAnswer::Applied(calls::is_applied(self.state, self.caller.uid, *key)?)
            }
            GatewayRead::Layouts(inodes) => GatewayAnswer::Layouts(
                inodes
                    .iter()
                    .map(|inode| self.layout(*inode))
                    .collect::<Result<_>>()?,
            ),
            GatewayRead::Chunks(ranges) => {
                GatewayAnswer::Chunks(ranges.iter().map(|range| self.chunks_of(range)).collect())
            }
            GatewayRead::Describe { base, path, detail } => {
                return self.description(Walk::new(*base, path), *detail);
            }
            GatewayRead::Listing {
                base,
                path,
                after,
                limit,
            } => {
                return self.listing(Walk::new(*base, path), after.as_deref(), *limit);
            }
            GatewayRead::Keys(query) => {
                return self.list_keys(Walk::new(query.base, &query.path), query);
            }
        }))
    }

    fn path_entries(&self, mut dir: InodeId, path: &[u8]) -> Result<Vec<PathEntry>> {
        let mut entries = Vec::new();
        let mut record = self.directory(dir)?;
        for name in path.split(|byte| *byte == b'/').take(PATH_LEN_MAX / 2) {
            let Some(dentry) = self.dentry(dir, &record, name)? else {
                break;
            };
            let is_directory = dentry.kind == FileKind::Directory;
            entries.push(PathEntry {
                dir: record.attr(dir, None),
                inode: dentry.inode,
                is_directory,
                named_at: dentry.modified_at,
                mover: dentry.mover(),
            });
            if !is_directory || dentry.inode.shard() != dir.shard() {
                break;
            }
            (dir, record) = (dentry.inode, self.found(dentry.inode)?);
        }
        Ok(entries)
    }

    pub(super) fn description(&self, walk: Walk<'_>, detail: Detail) -> Result<ReadReply> {
        let reached = self.walk(walk, Last::existing(detail != Detail::Entry))?;
        let reached = reached.then(|| Goal::Describe(detail), |end| Ok(Reached::Here(end.at)))?;
        reached.reply(|at| {
            let attr = self.attr(at.inode, &at.record)?;
            let layout = if attr.has_xattrs { self.layout(at.inode)? } else { None };
            let mut blocks = Vec::new();
            if detail == Detail::Blocks {
                // Without a block, the gateway asks for it separately, and learns the reason.
                let with_chunks = |range| Some((range, self.chunks_of(&range).ok()?));
                blocks.extend(few_blocks(&attr, layout).map_while(with_chunks));
            }
            let found = Description {
                attr,
                layout,
                blocks,
            };
            Ok(ReadReply::Gateway(GatewayAnswer::Describe(Box::new(found))))
        })
    }

    fn listing(&self, walk: Walk<'_>, after: Option<&[u8]>, limit: u32) -> Result<ReadReply> {
        let described = self.description(walk, Detail::Target)?;
        let ReadReply::Gateway(GatewayAnswer::Describe(found)) = &described else {
            return Ok(described);
        };
        let dir = &found.attr;
        if dir.kind != FileKind::Directory || !self.found(dir.inode)?.shadowed_by().is_empty() {
            return Ok(described);
        }
        let ReadReply::Page(page) = self.list(dir.inode, after, limit, true)? else {
            return Ok(described);
        };
        let mut layouts = Vec::new();
        for attr in page.entries.iter().filter_map(|entry| entry.attr.as_ref()) {
            if attr.kind == FileKind::File && attr.has_xattrs {
                layouts.extend(self.layout(attr.inode)?.map(|layout| (attr.inode, layout)));
            }
        }
        let listed = Box::new((dir.clone(), Listing { page, layouts }));
        Ok(ReadReply::Gateway(GatewayAnswer::Listing(listed)))
    }

    fn layout(&self, inode: InodeId) -> Result<Option<Layout>> {
        let found = load::<XattrRecord>(
            self.state,
            Family::Xattrs,
            &keys::xattr(inode, LAYOUT_XATTR),
        )?;
        Ok(found.and_then(|record| Layout::parse(&record.value)))
    }

    fn chunks_of(&self, range: &FileRange) -> Result<Vec<(PoolId, ChunkId, u64)>> {
        let file = self.inode(range.inode)?;
        check_file(range.inode, &file)?;
        self.check(range.inode, &file, AccessMask::READ)?;
        let span = Span {
            start: range.offset,
            end: range.offset.saturating_add(range.len),
        };
        let mut budget = ScanBudget::ANY;
        let (extents, _) = visible(
            self.state,
            range.inode,
            &file,
            span,
            SAMPLED_EXTENTS_MAX,
            &mut budget,
        )??;
        let resolver = Resolver::new(self.state)?;
        let mut chunks = Vec::with_capacity(extents.len());
        for (offset, extent) in extents {
            let len = (offset + extent.len)
                .min(span.end)
                .saturating_sub(offset.max(span.start));
            if let ExtentSource::Chunk { pool, chunk, .. } = extent.source {
                let (pool, chunk) = resolver.stored((pool, chunk))?;
                chunks.push((pool, chunk, len));
            }
        }
        Ok(chunks)
    }
}

/// The blocks of a file, or none if there are too many.
fn few_blocks(attr: &Attr, layout: Option<Layout>) -> impl Iterator<Item = FileRange> {
    let len = layout.map_or(CHUNK_LEN_MAX.into(), |layout| layout.block_size.max(1));
    let count = Some(attr.size.div_ceil(len).max(1)).filter(|count| *count <= DESCRIBED_BLOCKS_MAX);
    (0..count.unwrap_or(0)).map(move |index| FileRange {
        inode: attr.inode,
        offset: index * len,
        len: len.min(attr.size - index * len),
    })
}
