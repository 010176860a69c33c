//! Finds the chunks that are due for conversion, by scanning a shard's inodes in the order of their ids.
//!
//! That order needs no stack of directories, so the cursor is two numbers and survives every rename. Chunks that only
//! snapshots or removed files refer to are not found.

use super::window::{self, Forms, Used, Verdict};
use super::{PassRecord, PoliciesRecord, Rule, ancestors, find_inode};
use crate::cluster::map_state;
use crate::contents::conversion::Location;
use crate::contents::extents::{Job, last_version, needs_merging};
use crate::engine::extent_scan::{ScanBudget, visible};
use crate::engine::history::Table;
use crate::format::keys;
use crate::format::records::{ExtentRecord, Flags, InodeRecord, Record};
use crate::format::span::{Span, window_start};
use crate::sessions::session::OpenRanges;
use quarry_common::Result;
use quarry_common::erasure::Scheme;
use quarry_common::ids::{ChunkId, InodeId, PoolId, Version};
use quarry_common::limits::ERASURE_CHUNK_LEN_MIN;
use quarry_common::map::Topology;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::convert::{RedundancyPolicy, Skipped};
use quarry_metaserver_store::{Family, KvRead, try_scan};
use serde::{Deserialize, Serialize};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

/// A page ends after this many inodes, or with the window in which it reaches this many extents.
const PAGE_INODES: usize = if cfg!(test) { 4 } else { 1_024 };
const PAGE_EXTENTS: usize = if cfg!(test) { 3 } else { 4_096 };

/// A window with more extents is examined in parts, each of which fits in one merge.
const WINDOW_EXTENTS: usize = 4_096;

/// A file that stores fewer bytes stays replicated, and its extents are not read.
const FILE_STORED_MIN: u64 = ERASURE_CHUNK_LEN_MIN as u64;

/// A point in the scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The next inode.
    pub inode: InodeId,
    /// The offset in it.
    pub offset: u64,
}

/// A chunk that is due.
#[derive(Debug)]
pub struct Candidate {
    /// The extent at which it was found.
    pub at: Position,
    /// The chunk that the extent names.
    pub source: (PoolId, ChunkId),
    /// Where its bytes are now.
    pub location: Location,
    /// The scheme that it gets, or `None` for replicas.
    pub scheme: Option<Scheme>,
}

/// The result of a part of the scan.
#[derive(Debug, Default)]
pub struct Page {
    /// The chunks that are due, each once.
    pub candidates: Vec<Candidate>,
    /// The bytes that will be due later.
    pub waiting_bytes: u64,
    /// Where the scan continues, or `None` at its end.
    pub next: Option<Position>,
}

/// Short chunks in one window of a file, which are due once they have been combined into one.
#[derive(Debug)]
pub struct Pack {
    /// The first extent that was examined in the window.
    pub at: Position,
    /// The bytes that the whole file stores.
    pub file_stored: u64,
    /// The merge.
    pub job: Job,
}

/// A [`Page`], with the data that cannot be converted as it is.
#[derive(Debug, Default)]
pub struct Survey {
    /// The chunks that are due, and where the scan continues.
    pub page: Page,
    /// The merges that are due.
    pub packs: Vec<Pack>,
    /// The data that stays replicated.
    pub skipped: Skipped,
}

impl Survey {
    /// The position of the first candidate or combined chunk.
    pub fn first_due(&self) -> Option<Position> {
        let candidate = self.page.candidates.first().map(|candidate| candidate.at);
        let both = candidate
            .into_iter()
            .chain(self.packs.first().map(|pack| pack.at));
        both.min_by_key(|at| (at.inode, at.offset))
    }

    /// The bytes of all candidates and combined chunks.
    pub fn due_bytes(&self) -> u64 {
        let chunks = self
            .page
            .candidates
            .iter()
            .map(|chunk| u64::from(chunk.location.len));
        let runs = self.packs.iter().flat_map(|pack| &pack.job.runs);
        chunks.chain(runs.map(|run| run.len())).sum()
    }
}

/// The parameters of [`Selector::survey`].
pub struct ScanOptions<'a> {
    /// The pools, for the size of replicas.
    pub topology: &'a Topology,
    /// Gives the version below which data has a given age.
    pub version_before: &'a dyn Fn(Duration) -> Version,
    /// Whether the scan has found enough.
    pub is_full: &'a dyn Fn(&Survey) -> bool,
    /// The windows up to the one at this position yield no combined chunks.
    pub packed_until: Option<Position>,
}

/// Decides which chunks are due.
///
/// While a tree has to be converted back, nothing else is due. Otherwise a chunk that the tree shares with a file under
/// an erasure policy would be converted in both directions for ever.
pub struct Selector<'a> {
    policies: &'a PoliciesRecord,
    pass: &'a PassRecord,
    converts_back: bool,
}

/// The form that the chunks of a file should get.
#[derive(Clone, Copy)]
enum Goal {
    Replicas,
    /// Extents below the version are old enough.
    Erasure(Scheme, Version),
}

impl<'a> Selector<'a> {
    /// A selector for the shard with this pass.
    pub fn new(policies: &'a PoliciesRecord, pass: &'a PassRecord) -> Selector<'a> {
        Selector {
            policies,
            pass,
            converts_back: policies.rules.values().any(|rule| rule.converts_back(pass)),
        }
    }

    /// Whether only chunks that are to be converted back are due.
    pub fn converts_back(&self) -> bool {
        self.converts_back
    }

    /// Whether the shard holds any directory whose files could be due. If not, it needs no scan.
    pub fn concerns(&self, state: &dyn KvRead) -> Result<bool> {
        for (dir, rule) in &self.policies.rules {
            let has_goal = self.goal(rule, &|_| Version(0)).is_some();
            if has_goal && find_inode(state, *dir)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Scans from `from` until it has `limit` candidates, or has examined a page's worth of records.
    /// `version_before` gives the version below which data has a given age.
    pub fn page(
        &self,
        state: &dyn KvRead,
        from: Position,
        limit: usize,
        version_before: &dyn Fn(Duration) -> Version,
    ) -> Result<Page> {
        let map = map_state::load(state)?;
        let options = ScanOptions {
            topology: &map.topology,
            version_before,
            is_full: &|survey| survey.page.candidates.len() >= limit,
            packed_until: None,
        };
        Ok(self.survey(state, from, &options)?.page)
    }

    /// Like [`Selector::page`], and also finds the chunks to combine and counts the skipped data.
    #[doc(hidden)]
    pub fn survey(
        &self,
        state: &dyn KvRead,
        from: Position,
        options: &ScanOptions<'_>,
    ) -> Result<Survey> {
        let (files, after_files) = Self::files(state, from.inode)?;
        let version_before = options.version_before;
        let mut scan = Scan {
            options,
            open: OpenRanges::of(state),
            snapshots: None,
            seen: BTreeSet::new(),
            extents_left: PAGE_EXTENTS,
            found: Survey::default(),
        };
        let mut goals = BTreeMap::new();
        for (inode, file) in files {
            let goal = match goals.entry(file.parent) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => {
                    let rule = self.policies.nearest(&ancestors(state, file.parent)?);
                    *new.insert(rule.and_then(|(_, rule)| self.goal(&rule, version_before)))
                }
            };
            let Some(goal) = goal else { continue };
            let offset = if inode == from.inode { from.offset } else { 0 };
            scan.found.page.next = scan.file(Position { inode, offset }, &file, goal)?;
            if scan.found.page.next.is_some() {
                return Ok(scan.found);
            }
        }
        scan.found.page.next = after_files.map(|inode| Position { inode, offset: 0 });
        Ok(scan.found)
    }

    fn goal(&self, rule: &Rule, version_before: &dyn Fn(Duration) -> Version) -> Option<Goal> {
        match rule.policy {
            _ if self.converts_back => rule.converts_back(self.pass).then_some(Goal::Replicas),
            RedundancyPolicy::Replicas => None,
            RedundancyPolicy::Erasure {
                scheme,
                after_seconds,
            } => {
                let age = Duration::from_secs(after_seconds.into());
                Some(Goal::Erasure(scheme, version_before(age)))
            }
        }
    }

    /// The named files among the next inodes that store any data, and the first inode after those.
    fn files(state: &dyn KvRead, from: InodeId) -> Result<(Vec<File>, Option<InodeId>)> {
        let mut files = Vec::new();
        let mut scanned = 0;
        let mut next = None;
        try_scan(
            state,
            Family::Inodes,
            &keys::inode(from),
            None,
            |key, value| {
                let inode = keys::parse_inode(key)?;
                if scanned == PAGE_INODES {
                    next = Some(inode);
                    return Ok(ControlFlow::Break(()));
                }
                scanned += 1;
                let record = InodeRecord::from_bytes(value)?;
                if record.kind == FileKind::File && record.links > 0 && record.stored > 0 {
                    files.push((inode, record));
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        Ok((files, next))
    }
}

type File = (InodeId, InodeRecord);

/// A survey that is being filled.
struct Scan<'a, 'o> {
    options: &'a ScanOptions<'o>,
    open: OpenRanges<'a>,
    /// Loaded for the first combined chunk.
    snapshots: Option<Table>,
    seen: BTreeSet<(PoolId, ChunkId)>,
    extents_left: usize,
    found: Survey,
}

impl Scan<'_, '_> {
    fn is_full(&self) -> bool {
        (self.options.is_full)(&self.found)
    }

    /// Examines the extents of a file. Returns where to continue if the page ends within it.
    fn file(&mut self, from: Position, file: &InodeRecord, goal: Goal) -> Result<Option<Position>> {
        if matches!(goal, Goal::Erasure(..)) && file.stored < FILE_STORED_MIN {
            self.found.skipped.small_files += file.stored;
            return Ok(None);
        }
        let rest = Span {
            start: from.offset,
            end: u64::MAX,
        };
        let state = self.open.state();
        let mut budget = ScanBudget::ANY;
        let (extents, more) = visible(state, from.inode, file, rest, WINDOW_EXTENTS, &mut budget)??;
        let mut examined = 0;
        for window in extents.chunk_by(|a, b| window_start(a.0) == window_start(b.0)) {
            let at = Position {
                offset: window[0].0,
                ..from
            };
            // The next page sees more of a window that was cut off, unless this one began with it.
            let is_cut_off = more && examined > 0 && examined + window.len() == extents.len();
            if is_cut_off || self.extents_left == 0 || self.is_full() {
                return Ok(Some(at));
            }
            examined += window.len();
            self.extents_left = self.extents_left.saturating_sub(window.len());
            if let Some(next) = self.window(at, file, window, goal)? {
                return Ok(Some(next));
            }
        }
        let last = extents.last().filter(|_| more);
        Ok(last.map(|(offset, extent)| Position {
            offset: offset + extent.len,
            ..from
        }))
    }

    /// Examines extents of one window. Returns where to continue if the page ends within them.
    fn window(
        &mut self,
        from: Position,
        file: &InodeRecord,
        extents: &[(u64, ExtentRecord)],
        goal: Goal,
    ) -> Result<Option<Position>> {
        let judged = self.judge(file, extents, goal)?;
        self.combine(from, file, extents, &judged)?;
        for (used, verdict) in judged {
            let at = Position {
                offset: used.offset,
                ..from
            };
            match verdict {
                Verdict::Convert if self.seen.contains(&used.source) => {}
                Verdict::Convert if self.is_full() => return Ok(Some(at)),
                Verdict::Convert => {
                    self.seen.insert(used.source);
                    self.found.page.candidates.push(Candidate {
                        at,
                        source: used.source,
                        location: used.location,
                        scheme: match goal {
                            Goal::Replicas => None,
                            Goal::Erasure(scheme, _) => Some(scheme),
                        },
                    });
                }
                Verdict::Combine => {}
                Verdict::Wait => self.found.page.waiting_bytes += used.len,
                Verdict::SkipShared => self.found.skipped.shared_chunks += used.len,
                Verdict::SkipIsolated => self.found.skipped.isolated_chunks += used.len,
            }
        }
        Ok(None)
    }

    /// Decides on those chunks of a window that are not in the wanted form.
    fn judge(
        &self,
        file: &InodeRecord,
        extents: &[(u64, ExtentRecord)],
        goal: Goal,
    ) -> Result<Vec<(Used, Verdict)>> {
        let state = self.open.state();
        let chunks = window::chunks(state, extents)?;
        let Goal::Erasure(scheme, cold) = goal else {
            let coded = chunks.into_iter().filter(|used| used.location.is_coded);
            return Ok(coded.map(|used| (used, Verdict::Convert)).collect());
        };
        // A log or a volume stays listed for as long as it is written, which must not hold up its cold windows.
        let awaits_merge = file.flags.has(Flags::FRAGMENTED) && needs_merging(state, extents)?;
        let mut replicated = Vec::new();
        for used in chunks.into_iter().filter(|used| !used.location.is_coded) {
            let waits = used.modified_at >= cold
                || awaits_merge
                || self.open.may_commit(used.source.0, used.source.1)?;
            replicated.push((used, waits));
        }
        // The first pool is the replicated one.
        let pool = self.options.topology.pools.values().next();
        let replicas = pool.map_or(0, |pool| pool.redundancy.members() as u64);
        Ok(Forms { scheme, replicas }.judge(replicated))
    }

    /// Adds the merge that combines a window's short chunks, if there is one.
    fn combine(
        &mut self,
        at: Position,
        file: &InodeRecord,
        extents: &[(u64, ExtentRecord)],
        judged: &[(Used, Verdict)],
    ) -> Result<()> {
        let sources = judged
            .iter()
            .filter(|(_, verdict)| *verdict == Verdict::Combine);
        let sources: Vec<&Used> = sources.map(|(used, _)| used).collect();
        let window_of = |at: Position| (at.inode, window_start(at.offset));
        if sources.is_empty() || self.options.packed_until.map(window_of) >= Some(window_of(at)) {
            return Ok(());
        }
        let state = self.open.state();
        let until = last_version(state)?;
        let snapshots = match self.snapshots.take() {
            Some(loaded) => loaded,
            None => Table::load(state, Version(0))?,
        };
        self.found.packs.push(Pack {
            at,
            file_stored: file.stored,
            job: window::job(extents, &sources, &snapshots, until),
        });
        self.snapshots = Some(snapshots);
        Ok(())
    }
}
