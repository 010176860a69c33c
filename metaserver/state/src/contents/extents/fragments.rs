//! Selects fragmented ranges for extent merging, and replaces their extents with the merged ones.
//!
//! A merged range becomes part of one new chunk with the same bytes. Readers see no difference, so no version or
//! timestamp changes. A long extent is left alone, unless that would strand a few small ones next to it. This keeps the
//! work proportional to the data written, not to the size of the file.
//!
//! Merging also moves the live bytes out of mostly dead chunks, and avoids copying data that is shared with clones or
//! snapshots.

use super::chunk_use::{ChunkUse, ChunkUses};
use super::edit::{Edit, OVERWRITTEN_MAX};
use crate::contents::conversion::Resolver;
use crate::engine::extent_scan::{is_dead, span_of, stored};
use crate::engine::txn::load;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::OpResult;
use crate::format::records::{ExtentRecord, ExtentSource, InodeRecord, NumberRecord};
use crate::format::span::{Span, WINDOW_LEN, window_start};
use quarry_common::Result;
use quarry_common::ids::{ChunkOffset, InodeId, Version};
use quarry_common::limits::BLOCK_LEN;
use quarry_common::wire::data::MergePart;
use quarry_common::wire::meta::View;
use quarry_metaserver_store::{Family, KvRead};
use std::ops::ControlFlow;

/// A file is checked for fragmentation each time it gains this many extents.
pub const LISTED_EVERY: u64 = 256;

/// A window with more extents is fragmented.
const FRAGMENTED_OVER: usize = 256;

/// An extent of at least this length is long. A window with only long extents is not fragmented.
const LONG: u64 = WINDOW_LEN / FRAGMENTED_OVER as u64;

/// An extent of a shared chunk is never copied if it has this length. A small write thus duplicates less than this on
/// each side.
const SHARED_LONG: u64 = BLOCK_LEN as u64;

/// A window is rewritten if that frees this many dead bytes.
const RECLAIMED_MIN: u64 = 4 << 20;

/// A window with this many dead bytes is rewritten even while it is being written.
const BUSY_DEAD_MAX: u64 = 2 * WINDOW_LEN;

/// A merge must eliminate at least this many extents. Extents that are separated by holes cannot be combined.
const ELIMINATED_MIN: usize = FRAGMENTED_OVER / 4;

/// A window is merged only after this long without a write, in microseconds of versions.
pub const QUIET: u64 = 5_000_000;

/// A window with this many extents is merged even while it is being written. Concurrent writes are preserved.
const BUSY_MAX: usize = 16 * FRAGMENTED_OVER;

/// The limits on the extents of one merge and on their inline bytes. They fit in one message to a dataserver, and the
/// command takes a few milliseconds.
const MERGED_MAX: usize = 4_096;
const INLINE_MAX: u64 = 384 << 10;

/// The limit on the extents scanned in one window. The rest follow after these are merged.
const SCANNED_MAX: usize = OVERWRITTEN_MAX;

/// A part of a window that is to be merged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// The version of the state that was scanned. Newer writes are preserved.
    pub until: Version,
    /// Ranges of the file, each of which becomes one extent.
    pub runs: Vec<Span>,
    /// The bytes of the runs, in order. A part of a converted chunk names the chunk that stores it now.
    pub parts: Vec<MergePart>,
}

/// The result of scanning a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The first job of the first window that is due, at or after the requested offset.
    pub job: Option<Job>,
    /// Whether a skipped window needs merging once it is quiet.
    pub later: bool,
    /// The version of the contents.
    pub data_version: Version,
}

/// How soon a file's dead space must be freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// When there is enough of it, and preferably once the writers have paused.
    Background,
    /// Now, because writers would otherwise have to wait.
    Immediate,
}

/// The merges of the next window that needs any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The merge jobs, which cover different bytes and so can run concurrently. Empty at the end of the file.
    pub jobs: Vec<Job>,
    /// Whether a skipped window needs merging once it is quiet.
    pub later: bool,
    /// The offset at which the search continues.
    pub next: u64,
}

/// An extent with its file offset.
type Placed = (u64, ExtentRecord);

/// Finds the first window at or after offset `from` that is due for merging at `now`.
pub fn find(
    state: &dyn KvRead,
    inode: InodeId,
    file: &InodeRecord,
    from: u64,
    now: Version,
) -> Result<Found> {
    let Plan { jobs, later, .. } = plan(state, inode, file, from, now, Urgency::Background)?;
    Ok(Found {
        job: jobs.into_iter().next(),
        later,
        data_version: file.data_version,
    })
}

/// Like [`find`], but returns all jobs of the window.
pub fn plan(
    state: &dyn KvRead,
    inode: InodeId,
    file: &InodeRecord,
    from: u64,
    now: Version,
    urgency: Urgency,
) -> Result<Plan> {
    let until = last_version(state)?;
    let mut plan = Plan {
        next: window_start(from),
        ..Plan::default()
    };
    while plan.jobs.is_empty() {
        let window = next_window(state, inode, file, plan.next)?;
        let Some((first, _)) = window.first() else {
            return Ok(plan);
        };
        plan.next = window_start(*first).saturating_add(WINDOW_LEN);
        let uses = ChunkUses::of(state, &window)?;
        let runs = match (due(&window, &uses, now), urgency) {
            (Due::Now(runs), _) => runs,
            (_, Urgency::Immediate) => with_dead_space(&window, &uses, vec![false; window.len()]),
            (due, Urgency::Background) => {
                plan.later |= due == Due::Later;
                continue;
            }
        };
        plan.jobs = jobs(&window, runs, until);
    }
    let resolver = Resolver::new(state)?;
    for part in plan.jobs.iter_mut().flat_map(|job| &mut job.parts) {
        if let MergePart::Chunk { pool, chunk, .. } = part {
            (*pool, *chunk) = resolver.stored((*pool, *chunk))?;
        }
    }
    Ok(plan)
}

pub(crate) fn last_version(state: &dyn KvRead) -> Result<Version> {
    let last: Option<NumberRecord> =
        load(state, Family::System, &keys::system(SystemKey::LastVersion))?;
    Ok(Version(last.unwrap_or_default().0))
}

/// The merges that move the inline data of the window at `start` to chunks, and copy nothing else.
pub(super) fn inline_jobs(
    state: &dyn KvRead,
    inode: InodeId,
    file: &InodeRecord,
    start: u64,
) -> Result<Vec<Job>> {
    let end = start.saturating_add(WINDOW_LEN);
    let mut inline: Vec<Placed> = Vec::new();
    stored(state, inode, Span { start, end }, |offset, extent| {
        let is_inline = matches!(extent.source, ExtentSource::Inline(_));
        if is_inline && !is_dead(&file.trims, offset, extent.modified_at) {
            inline.push((offset, extent));
        }
        if inline.len() < SCANNED_MAX {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    let runs = runs(&inline, &vec![true; inline.len()]);
    Ok(jobs(&inline, runs, last_version(state)?))
}

/// Whether a window with these extents is merged once it is quiet, provided that its file is listed.
pub(crate) fn needs_merging(state: &dyn KvRead, window: &[Placed]) -> Result<bool> {
    let uses = ChunkUses::of(state, window)?;
    Ok(due(window, &uses, Version(u64::MAX)) != Due::Never)
}

/// Returns the visible extents of the first window at or after `from` that has any.
fn next_window(
    state: &dyn KvRead,
    inode: InodeId,
    file: &InodeRecord,
    from: u64,
) -> Result<Vec<Placed>> {
    let mut window: Vec<Placed> = Vec::new();
    let span = Span {
        start: from.min(file.size),
        end: file.size,
    };
    stored(state, inode, span, |offset, extent| {
        let first = window.first().map(|(offset, _)| window_start(*offset));
        if first.is_some_and(|first| first != window_start(offset)) || window.len() == SCANNED_MAX {
            return ControlFlow::Break(());
        }
        if !is_dead(&file.trims, offset, extent.modified_at) {
            window.push((offset, extent));
        }
        ControlFlow::Continue(())
    })?;
    Ok(window)
}

/// Adjacent extents that become one, as positions in their window's list.
type Run = std::ops::Range<usize>;

/// When a window is to be merged.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Due {
    Never,
    Later,
    Now(Vec<Run>),
}

fn due(window: &[Placed], uses: &ChunkUses, now: Version) -> Due {
    let mut chosen = fragments(window, uses);
    let eliminated: usize = runs(window, &chosen).iter().map(|run| run.len() - 1).sum();
    let is_fragmented = window.len() > FRAGMENTED_OVER && eliminated >= ELIMINATED_MIN;
    let dead_len = uses.dead_len();
    if !is_fragmented && dead_len < RECLAIMED_MIN {
        return Due::Never;
    }
    let newest = window.iter().map(|(_, extent)| extent.modified_at.0).max();
    let is_quiet = newest.is_none_or(|newest| newest.saturating_add(QUIET) <= now.0);
    let is_urgent = (is_fragmented && window.len() >= BUSY_MAX) || dead_len >= BUSY_DEAD_MAX;
    if !is_quiet && !is_urgent {
        return Due::Later;
    }
    if !is_fragmented {
        chosen.fill(false);
    }
    Due::Now(with_dead_space(window, uses, chosen))
}

/// Returns the runs of the chosen extents, and of those that keep mostly dead chunks on disk.
fn with_dead_space(window: &[Placed], uses: &ChunkUses, mut chosen: Vec<bool>) -> Vec<Run> {
    let pins_dead_space =
        |at: usize| matches!(uses.get(&window[at].1), Some(ChunkUse::MostlyDead(_)));
    for (at, is_chosen) in chosen.iter_mut().enumerate() {
        *is_chosen |= pins_dead_space(at);
    }
    let mut runs = runs(window, &chosen);
    runs.retain(|run| run.len() > 1 || pins_dead_space(run.start));
    runs
}

/// Returns whether the extent at position `at` ends where the next one starts.
fn touches_next(window: &[Placed], at: usize) -> bool {
    let end = span_of(window[at].0, &window[at].1).end;
    window.get(at + 1).is_some_and(|(next, _)| *next == end)
}

/// Marks the extents of a window that should be combined with their neighbours.
fn fragments(window: &[Placed], uses: &ChunkUses) -> Vec<bool> {
    let stays_shared = |at: usize| {
        let extent = &window[at].1;
        extent.len >= SHARED_LONG && uses.get(extent) == Some(ChunkUse::Shared)
    };
    let is_long = |at: usize| window[at].1.len >= LONG || stays_shared(at);
    let mut chosen = vec![false; window.len()];
    let mut at = 0;
    while at < window.len() {
        if is_long(at) {
            at += 1;
            continue;
        }
        let first = at;
        let mut len = window[at].1.len;
        while touches_next(window, at) && !is_long(at + 1) {
            at += 1;
            len += window[at].1.len;
        }
        chosen[first..=at].fill(true);
        if len < LONG {
            // Include the shorter neighbour, so that the result is long.
            let before = (first > 0 && touches_next(window, first - 1)).then(|| first - 1);
            let after = touches_next(window, at).then_some(at + 1);
            let neighbours = before.into_iter().chain(after);
            let neighbours = neighbours.filter(|at| !stays_shared(*at));
            if let Some(neighbour) = neighbours.min_by_key(|at| window[*at].1.len) {
                chosen[neighbour] = true;
            }
        }
        at += 1;
    }
    chosen
}

/// Groups the chosen extents of a window into runs without holes.
fn runs(window: &[Placed], chosen: &[bool]) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for at in (0..window.len()).filter(|at| chosen[*at]) {
        match runs.last_mut() {
            Some(run) if run.end == at && touches_next(window, at - 1) => run.end += 1,
            _ => runs.push(at..at + 1),
        }
    }
    runs
}

/// Divides a window's runs into jobs.
fn jobs(window: &[Placed], mut runs: Vec<Run>, until: Version) -> Vec<Job> {
    let mut jobs = Vec::new();
    while let Some(job) = job(window, runs.clone(), until) {
        let mut taken = job.parts.len();
        for run in &mut runs {
            let count = taken.min(run.end - run.start);
            run.start += count;
            taken -= count;
        }
        runs.retain(|run| run.start < run.end);
        jobs.push(job);
    }
    jobs
}

/// Builds a job from as many of a window's runs as one merge can take.
fn job(window: &[Placed], runs: Vec<Run>, until: Version) -> Option<Job> {
    let mut job = Job {
        until,
        runs: Vec::new(),
        parts: Vec::new(),
    };
    let mut inline_len = 0;
    for run in runs {
        let first = window[run.start].0;
        let count = run.len();
        let mut end = first;
        let before = job.parts.len();
        for (_, extent) in &window[run] {
            let part = part(extent);
            if let MergePart::Inline(bytes) = &part {
                inline_len += bytes.len() as u64;
            }
            if job.parts.len() == MERGED_MAX || inline_len > INLINE_MAX {
                break;
            }
            job.parts.push(part);
            end += extent.len;
        }
        if job.parts.len() - before < count.min(2) {
            // The job is full, and moving only the first extent of a run would gain nothing.
            job.parts.truncate(before);
            break;
        }
        job.runs.push(Span { start: first, end });
    }
    (!job.runs.is_empty()).then_some(job)
}

fn part(extent: &ExtentRecord) -> MergePart {
    match &extent.source {
        // Fits: no extent is longer than a chunk.
        ExtentSource::Chunk {
            pool,
            chunk,
            offset,
        } => MergePart::Chunk {
            pool: *pool,
            chunk: *chunk,
            offset: offset.0,
            len: extent.len as u32,
        },
        ExtentSource::Inline(bytes) => {
            let mut bytes = bytes.clone();
            bytes.resize(extent.len as usize, 0);
            MergePart::Inline(bytes.into())
        }
    }
}

impl Edit<'_, '_> {
    /// Points `span` at `source`, which has its bytes as of `until`. Later writes, truncations and holes are preserved,
    /// and the bytes keep their version. Returns whether anything was replaced.
    ///
    /// # Errors
    /// `TooBig` if there are too many extents.
    pub fn merge(
        &mut self,
        span: Span,
        until: Version,
        source: impl Fn(ChunkOffset) -> ExtentSource,
    ) -> OpResult<bool> {
        let (found, _) =
            self.txn
                .visible(View::Live, self.inode, self.file, span, OVERWRITTEN_MAX)?;
        let mut same: Vec<(Span, Version)> = Vec::new();
        for (offset, extent) in found {
            let common = span_of(offset, &extent).common(span);
            let Some(common) = common.filter(|_| extent.modified_at <= until) else {
                continue;
            };
            if let ExtentSource::Chunk { pool, chunk, .. } = extent.source {
                self.merged
                    .push(((pool, chunk), common.len(), extent.modified_at));
            }
            match same.last_mut() {
                Some((last, newest)) if last.end == common.start => {
                    last.end = common.end;
                    *newest = extent.modified_at.max(*newest);
                }
                _ => same.push((common, extent.modified_at)),
            }
        }
        let some = !same.is_empty();
        for (part, modified_at) in same {
            // A snapshot taken between the oldest and the newest piece keeps the original extents.
            self.remove_as_of(part, modified_at)?;
            // Fits: the span is no longer than a chunk.
            let offset = ChunkOffset((part.start - span.start) as u32);
            let extent = ExtentRecord {
                len: part.len(),
                source: source(offset),
                modified_at,
            };
            self.insert(part.start, &extent);
        }
        Ok(some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{ChunkId, PoolId};

    /// Builds a window from the length of the hole before each extent, and the extent's own length.
    fn window(extents: impl IntoIterator<Item = (u64, u64)>) -> Vec<Placed> {
        let mut at = 0;
        let of = |(number, (hole, len))| {
            let offset = at + hole;
            at = offset + len;
            let source = ExtentSource::Chunk {
                pool: PoolId(1),
                chunk: ChunkId(number),
                offset: ChunkOffset(0),
            };
            let extent = ExtentRecord {
                len,
                source,
                modified_at: Version(number),
            };
            (offset, extent)
        };
        (1u64..).zip(extents).map(of).collect()
    }

    /// Returns the runs of several extents in a window whose chunks are neither shared nor mostly dead.
    fn merged(window: &[Placed]) -> Vec<Run> {
        let mut all = runs(window, &fragments(window, &ChunkUses::default()));
        all.retain(|run| run.len() > 1);
        all
    }

    fn due_at(window: &[Placed], now: u64) -> Due {
        due(window, &ChunkUses::default(), Version(now))
    }

    /// Assigns `usage` to the chunks of the extents at these positions.
    fn uses(positions: impl IntoIterator<Item = u64>, usage: ChunkUse) -> ChunkUses {
        let chunk = |at: u64| ((PoolId(1), ChunkId(at + 1)), usage);
        ChunkUses(positions.into_iter().map(chunk).collect())
    }

    #[test]
    fn shared_data_is_copied_only_in_short_pieces() {
        let (shared, later) = (uses(0..600, ChunkUse::Shared), Version(u64::MAX));
        let pages = |gap| window((0..300).flat_map(move |_| [(0, gap), (0, 4_096)]));
        let all = Due::Now(vec![0..600; 1]);
        assert_eq!(due_at(&pages(SHARED_LONG), u64::MAX), all);
        assert_eq!(due(&pages(SHARED_LONG), &shared, later), Due::Never);
        assert_eq!(due(&pages(SHARED_LONG - 1), &shared, later), all);
    }

    #[test]
    fn dead_space_moves_only_the_extents_that_pin_it() {
        let some = window([(0, LONG), (0, 100), (0, 4 * LONG), (0, LONG)]);
        let (early, later) = (Version(0), Version(u64::MAX));
        let dead = |len| uses([2], ChunkUse::MostlyDead(len));
        let moved = Due::Now(vec![2..3; 1]);
        assert_eq!(due(&some, &dead(RECLAIMED_MIN - 1), later), Due::Never);
        assert_eq!(due(&some, &dead(RECLAIMED_MIN), early), Due::Later);
        assert_eq!(due(&some, &dead(RECLAIMED_MIN), later), moved);
        assert_eq!(due(&some, &dead(BUSY_DEAD_MAX), early), moved);
        let job = job(&some, vec![2..3; 1], later).unwrap();
        assert_eq!(job.runs, [Span::new(LONG + 100, 4 * LONG).unwrap()]);
    }

    #[test]
    fn small_extents_become_one_and_long_ones_stay() {
        // A log that was merged before, and has grown since.
        let log = [(0, LONG), (0, 2 * LONG)].into_iter();
        let log = window(log.chain([(0, LONG / 100); 200]));
        assert_eq!(merged(&log), vec![2..202; 1]);
        // The last records alone would stay small for ever.
        let tail = [(0, LONG), (0, 2 * LONG)].into_iter();
        let tail = window(tail.chain([(0, 100); 20]));
        assert_eq!(merged(&tail), vec![1..22; 1]);
    }

    #[test]
    fn overwritten_pages_are_merged_with_the_data_between_them() {
        let pages = (0..100).flat_map(|at| [(0, 10 * LONG + at), (0, 4_096)]);
        assert_eq!(merged(&window(pages)), vec![0..200; 1]);
        let few = [(0, 9 * LONG), (0, 4_096), (0, 8 * LONG), (0, 3 * LONG)];
        assert_eq!(merged(&window(few)), vec![1..3; 1]);
    }

    #[test]
    fn holes_stay_holes() {
        let islands = window([(4_096, 4_096); 1_000]);
        assert!(merged(&islands).is_empty());
        assert_eq!(due_at(&islands, u64::MAX), Due::Never);
        let pairs = [(4_096, 4_096), (0, 4_096)].into_iter().cycle().take(600);
        let pairs = window(pairs);
        assert_eq!(merged(&pairs).len(), 300);
        let job = job(&pairs, merged(&pairs), Version(7)).unwrap();
        assert_eq!((job.runs.len(), job.parts.len()), (300, 600));
        assert_eq!((job.runs[1].start, job.runs[1].end), (16_384, 24_576));
    }

    #[test]
    fn a_window_is_merged_when_it_is_quiet_or_has_very_many() {
        let some = window([(0, 100); FRAGMENTED_OVER + 1]);
        let newest = some.len() as u64;
        assert_eq!(due_at(&some, newest), Due::Later);
        assert!(matches!(due_at(&some, newest + QUIET), Due::Now(_)));
        let few = window([(0, 100); FRAGMENTED_OVER]);
        assert_eq!(due_at(&few, u64::MAX), Due::Never);
        let many = window([(0, 100); BUSY_MAX]);
        assert!(matches!(due_at(&many, 0), Due::Now(_)));
    }

    #[test]
    fn the_jobs_of_a_window_cover_it_once() {
        let all = window([(0, 100); 2 * MERGED_MAX + 5]);
        let jobs = jobs(&all, merged(&all), Version(7));
        let spans = jobs.iter().flat_map(|job| &job.runs);
        let spans: Vec<_> = spans.map(|span| (span.start, span.len())).collect();
        let full = 100 * MERGED_MAX as u64;
        assert_eq!(spans, [(0, full), (full, full), (2 * full, 500)]);
    }

    #[test]
    fn a_job_is_bounded() {
        let all = window([(0, 100); 3 * MERGED_MAX]);
        let some = job(&all, merged(&all), Version(7)).unwrap();
        assert_eq!(some.parts.len(), MERGED_MAX);
        assert_eq!(some.runs, [Span::new(0, 100 * MERGED_MAX as u64).unwrap()]);
        let inline = |(offset, extent): (u64, ExtentRecord)| {
            let source = ExtentSource::Inline(vec![7; extent.len as usize]);
            (offset, ExtentRecord { source, ..extent })
        };
        let all: Vec<Placed> = all.into_iter().map(inline).collect();
        let some = job(&all, merged(&all), Version(7)).unwrap();
        assert_eq!(some.parts.len() as u64, INLINE_MAX / 100);
    }
}
