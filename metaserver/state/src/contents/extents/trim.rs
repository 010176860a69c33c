//! Truncation in bounded steps: the size changes at once, and the extents are removed incrementally.

use super::edit::Edit;
use crate::engine::extent_scan::{is_dead, span_of, stored};
use crate::format::data_records::Present;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{ExtentRecord, Trim};
use crate::format::span::Span;
use quarry_common::Code;
use quarry_common::ids::{FileOffset, Version};
use quarry_metaserver_store::Family;
use std::ops::ControlFlow;

/// The number of extents that a truncation removes itself. The purge removes the rest. It is small in tests, so that
/// small files exercise the purge too.
pub const PURGED_AT_ONCE: usize = if cfg!(test) { 2 } else { 1_000 };

/// The limit on pending truncations of one file. A file has more than one only if it is truncated to a slightly larger
/// size each time, cutting off thousands of extents each time.
pub const TRIMS_MAX: usize = 16;

/// Extents with their offsets, and the offset of the next one.
type Batch = (Vec<(u64, ExtentRecord)>, Option<u64>);

impl Edit<'_, '_> {
    /// Sets the length of the file, by dropping its tail or by extending it with zeros.
    ///
    /// # Errors
    /// `Overloaded` if too many earlier truncations wait for their extents to be removed.
    pub fn truncate(&mut self, size: u64) -> OpResult<()> {
        let old = self.file.size;
        self.set_size(size)?;
        if size >= old {
            return Ok(());
        }
        let version = self.txn.version();
        self.file.holes_at = version;
        self.cut_at(size)?;
        let snapshots = self.txn.snapshots()?;
        let trims = &mut self.file.trims;
        let waited = !trims.is_empty();
        // An earlier truncation is still needed if a snapshot was taken after it.
        trims.retain(|trim| trim.from.0 < size || snapshots.any_between(trim.at, version));
        trims.push(Trim {
            from: FileOffset(size),
            at: version,
        });
        trims.sort_by_key(|trim| (trim.from, trim.at));
        self.purge_trims(PURGED_AT_ONCE)?;
        if self.file.trims.len() > TRIMS_MAX {
            let text = "the file has too many truncations whose old contents are still being purged: try again";
            return Err(OpError::refused(Code::Overloaded, text));
        }
        let key = keys::system(SystemKey::Trimmed(self.inode));
        if self.file.trims.is_empty() {
            if waited {
                self.txn.delete(Family::System, key);
            }
        } else {
            self.txn.put(Family::System, key, &Present);
            // Later writes of the same command must be newer than the truncation.
            self.txn.go_on(Version(version.0.saturating_add(1)));
        }
        Ok(())
    }

    /// Cuts the extent that has bytes on both sides of `size`.
    fn cut_at(&mut self, size: u64) -> OpResult<()> {
        let mut across = None;
        stored(
            self.txn.state(),
            self.inode,
            Span {
                start: size,
                end: size.saturating_add(1),
            },
            |offset, extent| {
                across = (offset < size).then(|| span_of(offset, &extent));
                ControlFlow::Break(())
            },
        )
        .map_err(OpError::Broken)?;
        if let Some(across) = across {
            self.remove(Span {
                start: size,
                end: across.end,
            })?;
        }
        Ok(())
    }

    /// Reads up to `records` stored extents from `start` on.
    fn scan(&self, start: u64, records: usize) -> OpResult<Batch> {
        let mut found = Vec::new();
        let mut next = None;
        let rest = Span {
            start,
            end: u64::MAX,
        };
        stored(self.txn.state(), self.inode, rest, |offset, extent| {
            if found.len() == records {
                next = Some(offset);
                return ControlFlow::Break(());
            }
            found.push((offset, extent));
            ControlFlow::Continue(())
        })
        .map_err(OpError::Broken)?;
        Ok((found, next))
    }

    /// Scans up to `records` extents beyond truncations, and removes the truncated ones. Returns the number scanned.
    pub fn purge_trims(&mut self, records: usize) -> OpResult<usize> {
        let Some(first) = self.file.trims.first() else {
            return Ok(0);
        };
        let (seen, next) = self.scan(first.from.0, records)?;
        for (offset, extent) in &seen {
            if is_dead(&self.file.trims, *offset, extent.modified_at) {
                self.delete_dead(*offset, extent)?;
            }
        }
        match next {
            Some(next) => self.advance_trims(next)?,
            None => self.file.trims.clear(),
        }
        Ok(seen.len())
    }

    /// Advances the trims to `next`, before which no truncated extent is left. Of several at one offset only the newest
    /// stays, unless a snapshot between them shows the data that the newer one cut off.
    fn advance_trims(&mut self, next: u64) -> OpResult<()> {
        let snapshots = self.txn.snapshots()?;
        let trims = &mut self.file.trims;
        trims
            .iter_mut()
            .for_each(|trim| trim.from.0 = trim.from.0.max(next));
        trims.sort_by_key(|trim| (trim.from, trim.at));
        trims.reverse();
        trims.dedup_by(|older, newer| {
            older.from == newer.from && !snapshots.any_between(older.at, newer.at)
        });
        trims.reverse();
        Ok(())
    }

    /// Removes up to `records` extents of an orphan, and returns their number.
    pub fn purge_all(&mut self, records: usize) -> OpResult<usize> {
        let (found, _) = self.scan(0, records)?;
        for (offset, extent) in &found {
            if is_dead(&self.file.trims, *offset, extent.modified_at) {
                self.delete_dead(*offset, extent)?
            } else {
                self.delete(*offset, extent);
                self.keep(*offset, extent, self.txn.version())?;
            }
        }
        Ok(found.len())
    }
}
