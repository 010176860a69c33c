//! Decides how the chunks in one 64 MiB window of a file become erasure-coded.
//!
//! Fragments consist of whole stripes, so padding eats up the saving on a short chunk. Short chunks are therefore
//! *combined* into one by extent merging first, unless that would duplicate data that something else refers to.

use crate::contents::conversion::{self, Location};
use crate::contents::extents::Job;
use crate::engine::extent_scan::span_of;
use crate::engine::history::Table;
use crate::format::records::{ExtentRecord, ExtentSource};
use crate::format::span::Span;
use quarry_common::Result;
use quarry_common::erasure::Scheme;
use quarry_common::ids::{ChunkId, PoolId, Version};
use quarry_common::limits::ERASURE_CHUNK_LEN_MIN;
use quarry_common::wire::data::MergePart;
use quarry_metaserver_store::KvRead;
use std::collections::BTreeMap;

/// A chunk of this length is not worth a rewrite if padding adds at most an eighth.
const STANDALONE_LEN_MIN: u32 = 2 << 20;

/// An allowance for the header of a fragment's file, and for its last file system block.
const FRAGMENT_OVERHEAD: u64 = 8 << 10;

/// A chunk, and the window's extents that refer to it.
pub(super) struct Used {
    pub source: (PoolId, ChunkId),
    pub location: Location,
    /// The file offset of the first extent.
    pub offset: u64,
    /// The bytes of all the extents.
    pub len: u64,
    /// The version of the newest.
    pub modified_at: Version,
}

impl Used {
    /// Whether a copy of the extents frees the chunk, and is no longer than it. A snapshot adds no reference to an
    /// extent that the file still has.
    fn is_exclusive(&self) -> bool {
        self.location.referenced == self.len && self.len <= u64::from(self.location.len)
    }
}

/// The chunks of a window, in the order of their first extents.
pub(super) fn chunks(state: &dyn KvRead, window: &[(u64, ExtentRecord)]) -> Result<Vec<Used>> {
    let mut found: BTreeMap<(PoolId, ChunkId), Used> = BTreeMap::new();
    for (offset, extent) in window {
        let ExtentSource::Chunk { pool, chunk, .. } = extent.source else {
            continue;
        };
        let source = (pool, chunk);
        if let Some(used) = found.get_mut(&source) {
            used.len += extent.len;
            used.modified_at = used.modified_at.max(extent.modified_at);
        } else if let Some(location) = conversion::locate(state, source)? {
            let used = Used {
                source,
                location,
                offset: *offset,
                len: extent.len,
                modified_at: extent.modified_at,
            };
            found.insert(source, used);
        }
    }
    let mut chunks: Vec<Used> = found.into_values().collect();
    chunks.sort_by_key(|used| used.offset);
    Ok(chunks)
}

/// The decision for a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Convert,
    Combine,
    Wait,
    SkipShared,
    SkipIsolated,
}

/// The two forms whose sizes are compared.
#[derive(Clone, Copy)]
pub(super) struct Forms {
    pub scheme: Scheme,
    pub replicas: u64,
}

impl Forms {
    fn is_long(self, len: u32) -> bool {
        let padding = len.next_multiple_of(self.scheme.stripe_len()) - len;
        len >= ERASURE_CHUNK_LEN_MIN || (len >= STANDALONE_LEN_MIN && padding <= len / 8)
    }

    fn is_convertible(self, len: u32) -> bool {
        let overhead = self.scheme.fragments() as u64 * FRAGMENT_OVERHEAD;
        self.is_long(len) || self.scheme.stored_len(len) + overhead < self.replicas * u64::from(len)
    }

    /// Decides on the replicated chunks of a window. Each comes with whether it is too young or in use.
    pub fn judge(self, chunks: Vec<(Used, bool)>) -> Vec<(Used, Verdict)> {
        let is_combinable = |used: &Used| used.is_exclusive() && !self.is_long(used.location.len);
        let mut count = 0;
        let mut combined_len = 0;
        let mut more_will_come = false;
        for (used, waits) in chunks.iter().filter(|(used, _)| is_combinable(used)) {
            more_will_come |= *waits;
            if !*waits {
                count += 1;
                // Fits: the extents lie in one window.
                combined_len += used.len as u32;
            }
        }
        let together = if more_will_come && !self.is_long(combined_len) {
            // Otherwise a growing log would be converted in the shortest pieces that save anything.
            Some(Verdict::Wait)
        } else {
            (count > 1 && self.is_convertible(combined_len)).then_some(Verdict::Combine)
        };
        let judged = |(used, waits): (Used, bool)| {
            let verdict = match together {
                _ if waits => Verdict::Wait,
                Some(verdict) if is_combinable(&used) => verdict,
                _ if self.is_convertible(used.location.len) => Verdict::Convert,
                _ if used.is_exclusive() => Verdict::SkipIsolated,
                _ => Verdict::SkipShared,
            };
            (used, verdict)
        };
        chunks.into_iter().map(judged).collect()
    }
}

/// The merge that moves the window's extents of `sources` into one chunk. `until` is the version of the state.
///
/// Adjacent extents become one, unless a snapshot was taken between them. That snapshot would keep the older extent,
/// and with it the old chunk.
pub(super) fn job(
    window: &[(u64, ExtentRecord)],
    sources: &[&Used],
    snapshots: &Table,
    until: Version,
) -> Job {
    let stored = sources
        .iter()
        .map(|used| (used.source, used.location.stored));
    let stored: BTreeMap<_, _> = stored.collect();
    let mut runs = Vec::<Span>::new();
    let mut parts = Vec::new();
    let mut previous = Version(0);
    for (at, extent) in window {
        let ExtentSource::Chunk {
            pool,
            chunk,
            offset,
        } = extent.source
        else {
            continue;
        };
        let Some(&(pool, chunk)) = stored.get(&(pool, chunk)) else {
            continue;
        };
        let offset = offset.0;
        let len = extent.len as u32;
        parts.push(MergePart::Chunk {
            pool,
            chunk,
            offset,
            len,
        });
        let span = span_of(*at, extent);
        let version = extent.modified_at;
        let before_both = Version(previous.min(version).0.saturating_sub(1));
        let is_divided = snapshots.any_between(before_both, previous.max(version));
        match runs.last_mut() {
            Some(run) if run.end == span.start && !is_divided => run.end = span.end,
            _ => runs.push(span),
        }
        previous = version;
    }
    Job { until, runs, parts }
}
