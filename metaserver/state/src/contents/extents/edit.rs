//! Applies one operation's changes to the extents of one file.

use super::chunk_use::is_mostly_dead;
use super::fragments::LISTED_EVERY;
use super::{cut, staged};
use crate::contents::chunks;
use crate::contents::rewrites::Moved;
use crate::engine::extent_scan::{dead_since, is_dead, span_of, stored, weight};
use crate::engine::history::{self, Holders, Old};
use crate::engine::txn::Txn;
use crate::engine::usage::{self, UsageChange};
use crate::format::data_records::Present;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{ExtentRecord, ExtentSource, Flags, InodeRecord, Record};
use crate::format::refusal::Refusal;
use crate::format::span::{Span, window_start};
use quarry_common::ids::{ChunkId, FileOffset, InodeId, PoolId, Version};
use quarry_common::version::FeatureLevel;
use quarry_metaserver_store::Family;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The limit on the extents that one operation overwrites, which keeps commands short.
pub const OVERWRITTEN_MAX: usize = 65_536;

/// An edit of a file's extents. The caller writes the file's record, and [`Edit::finish`] writes the chunks' counts.
pub struct Edit<'t, 'a> {
    pub(super) txn: &'t mut Txn<'a>,
    pub(crate) inode: InodeId,
    pub(crate) file: &'t mut InodeRecord,
    /// Per chunk: the changes in references and in referenced bytes.
    references: BTreeMap<(PoolId, ChunkId), (i64, i64)>,
    /// Per window: the change in staged bytes.
    staged: BTreeMap<u64, i64>,
    overwritten: usize,
    /// The file's extent count before the edit.
    before: u64,
    /// The snapshots that hold the file, looked up on first use.
    holders: Option<Holders>,
    /// The chunk, length and version of each piece that [`Edit::merge`] has replaced.
    pub(super) merged: Vec<((PoolId, ChunkId), u64, Version)>,
}

impl<'t, 'a> Edit<'t, 'a> {
    /// Begins an edit of `inode`, whose record is `file`.
    pub fn new(txn: &'t mut Txn<'a>, inode: InodeId, file: &'t mut InodeRecord) -> Edit<'t, 'a> {
        Edit {
            before: file.extents,
            txn,
            inode,
            file,
            references: BTreeMap::new(),
            staged: BTreeMap::new(),
            overwritten: 0,
            holders: None,
            merged: Vec::new(),
        }
    }

    /// The file's record.
    pub fn file(&mut self) -> &mut InodeRecord {
        self.file
    }

    /// Overwrites `span` with an extent, which must not cross a multiple of 64 MiB.
    ///
    /// # Errors
    /// `TooBig` if too many extents would be overwritten.
    pub fn write(&mut self, span: Span, source: ExtentSource) -> OpResult<()> {
        self.txn.require(
            !span.is_empty() && !span.crosses_window(),
            "an extent has bytes, all in one window",
        )?;
        self.remove(span)?;
        let extent = ExtentRecord {
            len: span.len(),
            source,
            modified_at: self.txn.version(),
        };
        self.insert(span.start, &extent);
        Ok(())
    }

    /// Makes `span` a hole.
    ///
    /// # Errors
    /// `TooBig` if too many extents would be overwritten.
    pub fn clear(&mut self, span: Span) -> OpResult<()> {
        if self.remove(span)? {
            self.file.holes_at = self.txn.version();
        }
        Ok(())
    }

    /// Removes the bytes of `span`, and returns whether there were any. The rest of a cut extent keeps its version.
    pub(super) fn remove(&mut self, span: Span) -> OpResult<bool> {
        self.remove_as_of(span, self.txn.version())
    }

    /// Like [`Edit::remove`], but history records the bytes as replaced at `until`.
    pub(super) fn remove_as_of(&mut self, span: Span, until: Version) -> OpResult<bool> {
        // Usually a new file. Even an empty scan would double the cost of writing a small one.
        if self.file.extents == 0 {
            return Ok(false);
        }
        let mut touched = Vec::new();
        let budget = OVERWRITTEN_MAX - self.overwritten;
        let mut full = false;
        stored(self.txn.state(), self.inode, span, |offset, extent| {
            full = touched.len() == budget;
            if full {
                return ControlFlow::Break(());
            }
            touched.push((offset, extent));
            ControlFlow::Continue(())
        })
        .map_err(OpError::Broken)?;
        if full {
            let limit = OVERWRITTEN_MAX;
            return Err(Refusal::OverwritesTooMany { limit }.into());
        }
        self.overwritten += touched.len();
        let mut removed = false;
        for (offset, extent) in touched {
            if is_dead(&self.file.trims, offset, extent.modified_at) {
                self.delete_dead(offset, &extent)?;
                continue;
            }
            self.delete(offset, &extent);
            removed = true;
            let whole = span_of(offset, &extent);
            for piece in whole.without(span).into_iter().flatten() {
                self.insert(piece.start, &cut(offset, &extent, piece));
            }
            if let Some(piece) = whole.common(span) {
                self.keep(piece.start, &cut(offset, &extent, piece), until)?;
            }
        }
        Ok(removed)
    }

    pub(super) fn insert(&mut self, offset: u64, extent: &ExtentRecord) {
        self.txn.put(
            Family::Extents,
            keys::extent(self.inode, FileOffset(offset)),
            extent,
        );
        self.count(offset, extent, 1);
    }

    pub(super) fn delete(&mut self, offset: u64, extent: &ExtentRecord) {
        self.txn.delete(
            Family::Extents,
            keys::extent(self.inode, FileOffset(offset)),
        );
        self.count(offset, extent, -1);
    }

    /// Removes an extent that a truncation cut off.
    pub(super) fn delete_dead(&mut self, offset: u64, extent: &ExtentRecord) -> OpResult<()> {
        let cut_at = dead_since(&self.file.trims, offset, extent.modified_at);
        self.delete(offset, extent);
        self.keep(offset, extent, cut_at.unwrap_or(self.txn.version()))
    }

    /// Copies an extent that was replaced at `until` to history, if a snapshot needs it.
    pub(super) fn keep(
        &mut self,
        offset: u64,
        extent: &ExtentRecord,
        until: Version,
    ) -> OpResult<()> {
        let newest = self.txn.snapshots()?.newest();
        if newest.is_none_or(|newest| newest < extent.modified_at) {
            return Ok(());
        }
        let holders = match &self.holders {
            Some(known) => known.clone(),
            None => {
                let found = Holders::of(self.txn, self.inode, self.file)?;
                self.holders.insert(found).clone()
            }
        };
        let old = Old {
            family: Family::Extents,
            key: &keys::extent(self.inode, FileOffset(offset)),
            modified_at: extent.modified_at,
            until,
            value: extent.to_bytes_at(self.txn.level()).into(),
            bytes: extent.len,
        };
        if history::keep(self.txn, &holders, old)? {
            self.refer(extent, 1);
        }
        Ok(())
    }

    fn count(&mut self, offset: u64, extent: &ExtentRecord, sign: i64) {
        // No extent is longer than 64 MiB, and no file longer than 2^63.
        let bytes = sign * extent.len as i64;
        self.file.extents = self.file.extents.saturating_add_signed(sign);
        self.file.stored = self.file.stored.saturating_add_signed(bytes);
        if weight(extent) > 1 {
            *self.staged.entry(window_start(offset)).or_default() += bytes;
        }
        self.refer(extent, sign);
    }

    fn refer(&mut self, extent: &ExtentRecord, sign: i64) {
        let bytes = sign * extent.len as i64;
        if let ExtentSource::Chunk { pool, chunk, .. } = extent.source {
            let counts = self.references.entry((pool, chunk)).or_default();
            counts.0 += sign;
            counts.1 += bytes;
        }
    }

    /// Sets the length of the file without touching extents.
    pub(super) fn set_size(&mut self, size: u64) -> OpResult<()> {
        let change = i128::from(size) - i128::from(self.file.size);
        if self.file.links > 0 {
            let parent = self.file.parent;
            self.txn.usage().note(
                parent,
                UsageChange {
                    bytes: change,
                    ..UsageChange::default()
                },
            );
        } else if let Some(key) = self.file.removed_name() {
            usage::grow_and_note(self.txn, key, change)?;
        }
        self.file.size = size;
        Ok(())
    }

    /// Extends the file with zeros to at least `size` bytes.
    pub fn extend(&mut self, size: u64) -> OpResult<()> {
        if size > self.file.size {
            self.set_size(size)?;
        }
        Ok(())
    }

    /// Marks the contents as changed by this operation.
    pub fn touch(&mut self) {
        let version = self.txn.version();
        let time = self.txn.time();
        self.file.data_version = version;
        (self.file.mtime, self.file.ctime) = (time, time);
    }

    /// The data that [`Edit::merge`] has moved out of each chunk.
    pub(crate) fn merged_chunks(&self) -> BTreeMap<(PoolId, ChunkId), Moved> {
        // Removing an extent has looked up the holders if any snapshot could show it.
        let holders = self.holders.as_ref().filter(|holders| !holders.is_empty());
        let newest = holders.and_then(|holders| holders.list().last().copied());
        let mut all: BTreeMap<_, Moved> = BTreeMap::new();
        for &(chunk, len, modified_at) in &self.merged {
            let moved = all.entry(chunk).or_default();
            moved.len += len;
            moved.is_in_snapshot |= newest >= Some(modified_at);
        }
        all
    }

    /// Lists the file for the leader to examine. Deciding here whether it needs merging would take a scan per write.
    fn list_fragmented(&mut self) {
        if !self.file.flags.has(Flags::FRAGMENTED) {
            self.file.flags.set(Flags::FRAGMENTED, true);
            let key = keys::system(SystemKey::Fragmented(self.inode));
            self.txn.put(Family::System, key, &Present);
        }
    }

    /// Writes the counts of the chunks, and lists the file for merging if it has gained many extents or has left a
    /// chunk mostly dead.
    pub fn finish(mut self) -> OpResult<()> {
        if self.file.extents / LISTED_EVERY > self.before / LISTED_EVERY {
            self.list_fragmented();
        }
        for (start, change) in &self.staged {
            if *change != 0 {
                staged::count(self.txn, self.inode, *start, *change)?;
            }
        }
        let lists_dead = self.txn.level() >= FeatureLevel::V2 && self.file.links > 0;
        for ((pool, chunk), (references, bytes)) in std::mem::take(&mut self.references) {
            chunks::refer(self.txn, pool, chunk, references, bytes)?;
            if lists_dead
                && bytes < 0
                && !self.file.flags.has(Flags::FRAGMENTED)
                && chunks::find(self.txn, pool, chunk)?.is_some_and(|it| is_mostly_dead(&it))
            {
                self.list_fragmented();
            }
        }
        Ok(())
    }
}
