//! Lists the extents of a file that are visible to readers.

use crate::format::keys;
use crate::format::records::{ExtentRecord, ExtentSource, InodeRecord, Record, Trim};
use crate::format::refusal::Refusal;
use crate::format::span::{Span, window_start};
use quarry_common::ids::{FileOffset, InodeId, Version};
use quarry_common::limits::INLINE_LEN_MAX;
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use std::ops::{Bound, ControlFlow};

/// Visits the stored extents of an inode that overlap `span`, in ascending order, including truncated ones that await
/// removal.
pub(crate) fn stored(
    state: &dyn KvRead,
    inode: InodeId,
    span: Span,
    mut visit: impl FnMut(u64, ExtentRecord) -> ControlFlow<()>,
) -> Result<()> {
    if span.is_empty() {
        return Ok(());
    }
    let low = keys::extent(inode, FileOffset(window_start(span.start)));
    let high = keys::extent(inode, FileOffset(span.start));
    let mut from = high.clone();
    if let Some((key, _)) = state.last_before(Family::Extents, &low, Bound::Included(&high))? {
        from = key.to_vec();
    }
    let end = match span.end {
        u64::MAX => after_prefix(&keys::inode(inode)),
        end => Some(keys::extent(inode, FileOffset(end))),
    };
    try_scan(
        state,
        Family::Extents,
        &from,
        end.as_deref(),
        |key, value| {
            let (_, offset) = keys::parse_extent(key)?;
            let extent = ExtentRecord::from_bytes(value)?;
            // The first one may end before the span.
            Ok(if span_of(offset.0, &extent).end <= span.start {
                ControlFlow::Continue(())
            } else {
                visit(offset.0, extent)
            })
        },
    )
}

/// How many more stored extents an operation may scan. Every scanned record counts, including extents hidden from
/// readers and the history of snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanBudget(usize);

impl ScanBudget {
    /// The budget of one command, which keeps its apply time within tens of milliseconds.
    pub const OF_A_COMMAND: ScanBudget = ScanBudget(65_536);

    /// An unlimited budget, for reads, which do not block other requests.
    pub const ANY: ScanBudget = ScanBudget(usize::MAX);

    /// The remaining number of extents.
    pub fn left(self) -> usize {
        self.0
    }

    /// Consumes `count` extents. Returns false, and empties the budget, if fewer remain.
    pub fn take(&mut self, count: usize) -> bool {
        let left = self.0.checked_sub(count);
        self.0 = left.unwrap_or(0);
        left.is_some()
    }
}

/// A scan exceeded its budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooMany;

impl From<TooMany> for Error {
    fn from(_: TooMany) -> Error {
        let limit = ScanBudget::OF_A_COMMAND.0;
        Refusal::ScansTooMany { limit }.into()
    }
}

/// Extents with their offsets, and whether there are more.
pub type Found = (Vec<(u64, ExtentRecord)>, bool);

/// A staged extent counts as several, so that a limit on extents also bounds their bytes. Any other counts as one.
pub(crate) fn weight(extent: &ExtentRecord) -> usize {
    match &extent.source {
        ExtentSource::Inline(bytes) => bytes.len().div_ceil(INLINE_LEN_MAX).max(1),
        ExtentSource::Chunk { .. } => 1,
    }
}

/// The visible extents that touch `span`, in ascending order, and whether there are more. There are at most `limit`,
/// and fewer if some are staged.
pub fn visible(
    state: &dyn KvRead,
    inode: InodeId,
    file: &InodeRecord,
    span: Span,
    limit: usize,
    budget: &mut ScanBudget,
) -> Result<Result<Found, TooMany>> {
    let mut found = Vec::new();
    let mut more = false;
    let mut found_weight = 0;
    let Some(span) = span.common(Span {
        start: 0,
        end: file.size,
    }) else {
        return Ok(Ok((found, more)));
    };
    let mut enough = true;
    stored(state, inode, span, |offset, extent| {
        enough = budget.take(weight(&extent));
        if !enough {
            return ControlFlow::Break(());
        }
        if is_dead(&file.trims, offset, extent.modified_at) {
            return ControlFlow::Continue(());
        }
        if found_weight >= limit {
            more = true;
            return ControlFlow::Break(());
        }
        found_weight += weight(&extent);
        found.push((offset, extent));
        ControlFlow::Continue(())
    })?;
    Ok(enough.then_some((found, more)).ok_or(TooMany))
}

/// The extent that holds all of a file, if there is one. Most small files have one, and a point read finds it at a
/// fraction of the cost of a scan.
pub fn sole(
    state: &dyn KvRead,
    inode: InodeId,
    file: &InodeRecord,
) -> Result<Option<ExtentRecord>> {
    if file.extents != 1 {
        return Ok(None);
    }
    let first = state.get(Family::Extents, &keys::extent(inode, FileOffset(0)))?;
    let first = first
        .map(|value| ExtentRecord::from_bytes(&value))
        .transpose()?;
    Ok(first
        .filter(|extent| extent.len == file.size && !is_dead(&file.trims, 0, extent.modified_at)))
}

/// Whether the contents of `span` are certainly unchanged since `version`: no extent in it is newer, and no range of
/// the file has become a hole since.
pub fn unchanged_since(
    state: &dyn KvRead,
    inode: InodeId,
    file: &InodeRecord,
    span: Span,
    version: Version,
    budget: &mut ScanBudget,
) -> Result<Result<bool, TooMany>> {
    let mut unchanged = file.holes_at <= version;
    let mut enough = true;
    if unchanged {
        stored(state, inode, span, |_, extent| {
            enough = budget.take(1);
            unchanged = extent.modified_at <= version;
            if enough && unchanged {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
    }
    Ok(enough.then_some(unchanged).ok_or(TooMany))
}

/// Whether an extent was cut off by a truncation and only waits to be removed.
pub(crate) fn is_dead(trims: &[Trim], offset: u64, modified_at: Version) -> bool {
    dead_since(trims, offset, modified_at).is_some()
}

/// The version of the earliest truncation that cut off an extent, if any.
pub(crate) fn dead_since(trims: &[Trim], offset: u64, modified_at: Version) -> Option<Version> {
    let cut = trims
        .iter()
        .filter(|trim| offset >= trim.from.0 && modified_at <= trim.at);
    cut.map(|trim| trim.at).min()
}

/// The bytes of a file that an extent covers.
pub(crate) fn span_of(offset: u64, extent: &ExtentRecord) -> Span {
    Span {
        start: offset,
        end: offset.saturating_add(extent.len),
    }
}
