//! Answers the reads of gateways.

use super::Reader;
use super::path::Walk;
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
use quarry_common::wire::meta::{
    FileRange, GatewayAnswer, GatewayRead, LAYOUT_XATTR, Layout, ReadReply, SAMPLED_EXTENTS_MAX,
};
use quarry_metaserver_store::Family;

impl Reader<'_> {
    pub(super) fn gateway(&self, read: &GatewayRead) -> Result<ReadReply> {
        Ok(ReadReply::Gateway(match read {
            GatewayRead::Lease(inode) => {
                self.inode(*inode)?;
                GatewayAnswer::Lease(leases::of(self.state, *inode)?)
            }
            GatewayRead::LeaseForBlock { inode, default_len } => {
                let (file, lease) = (self.inode(*inode)?, leases::of(self.state, *inode)?);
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
            GatewayRead::Keys(query) => {
                return self.list_keys(Walk::new(query.base, &query.path), query);
            }
        }))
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
