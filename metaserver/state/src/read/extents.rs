//! Lists the extents of a file, which locate its contents.

use super::Reader;
use crate::engine::extent_scan::{ScanBudget, sole, visible};
use crate::engine::txn::load;
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::records::{self, ChunkRecord, InodeRecord};
use crate::format::span::Span;
use crate::ops::files::contents::check_file;
use quarry_common::ids::{ChunkId, FileOffset, InodeId, PoolId};
use quarry_common::token::{Capability, OpenFileToken};
use quarry_common::wire::meta::{Extent, ExtentPage, ExtentSource};
use quarry_common::{Error, Result};
use quarry_metaserver_store::Family;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// The limit on extents per page.
pub const EXTENTS_PER_PAGE: usize = 4_096;

impl Reader<'_> {
    /// A page of the extents that overlap `len` bytes at `offset`, without truncated ones.
    pub(super) fn extents(
        &self,
        inode: InodeId,
        offset: FileOffset,
        len: u64,
        capability: &dyn Fn(PoolId, ChunkId) -> Capability,
    ) -> Result<ExtentPage> {
        let file = self.inode(inode)?;
        check_file(inode, &file)?;
        if !self.caller.has_open(inode, OpenFileToken::READ) {
            self.check(inode, &file, AccessMask::READ)?;
        }
        let span = Span {
            start: offset.0,
            end: offset.0.saturating_add(len),
        };
        self.page(inode, &file, (span, EXTENTS_PER_PAGE), capability)
    }

    /// Up to `limit` extents that touch `span`. The caller has checked the permission to read the file.
    ///
    /// An extent of a converted chunk names the chunk that stores the bytes now.
    pub(super) fn page(
        &self,
        inode: InodeId,
        file: &InodeRecord,
        (span, limit): (Span, usize),
        capability: &dyn Fn(PoolId, ChunkId) -> Capability,
    ) -> Result<ExtentPage> {
        let touches_contents = span.start < span.end.min(file.size);
        let (found, more) = match sole(self.state, inode, file)? {
            Some(extent) if touches_contents => (vec![(0, extent)], false),
            _ => visible(self.state, inode, file, span, limit, &mut {
                ScanBudget::ANY
            })??,
        };
        let mut chunks = BTreeMap::new();
        let mut extents = Vec::with_capacity(found.len());
        for (offset, extent) in found {
            let source = match extent.source {
                records::ExtentSource::Inline(bytes) => ExtentSource::Inline(bytes),
                records::ExtentSource::Chunk {
                    pool,
                    chunk,
                    offset,
                } => {
                    let (record, capability) = match chunks.entry((pool, chunk)) {
                        Entry::Occupied(known) => known.into_mut(),
                        Entry::Vacant(new) => {
                            let record = self.chunk(pool, chunk)?;
                            let stored = record.forwarded_to().unwrap_or((pool, chunk));
                            new.insert((record, capability(stored.0, stored.1)))
                        }
                    };
                    let (pool, chunk) = record.forwarded_to().unwrap_or((pool, chunk));
                    ExtentSource::Chunk {
                        pool,
                        chunk,
                        offset,
                        chunk_len: record.len,
                        chunk_crc: record.crc,
                        capability: capability.clone(),
                    }
                }
            };
            extents.push(Extent {
                offset: FileOffset(offset),
                len: extent.len,
                source,
            });
        }
        Ok(ExtentPage {
            size: file.size,
            data_version: file.data_version,
            extents,
            more,
        })
    }

    fn chunk(&self, pool: PoolId, chunk: ChunkId) -> Result<ChunkRecord> {
        let missing = || {
            Error::bug(format!(
                "chunk {chunk} of pool {pool} is referenced but has no record"
            ))
        };
        load(self.state, Family::Chunks, &keys::chunk(pool, chunk))?.ok_or_else(missing)
    }
}
