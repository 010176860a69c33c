//! Finds the chunks that are due for conversion, by scanning a shard's inodes in the order of their ids.
//!
//! That order needs no stack of directories, so the cursor is two numbers and survives every rename. Chunks that only
//! snapshots or removed files refer to are not found.

use super::{PassRecord, PoliciesRecord, Rule, ancestors, find_inode};
use crate::contents::conversion::{self, Location};
use crate::engine::extent_scan::{ScanBudget, visible};
use crate::format::keys;
use crate::format::records::{ExtentRecord, ExtentSource, Flags, InodeRecord, Record};
use crate::format::span::Span;
use crate::sessions::session::OpenRanges;
use quarry_common::Result;
use quarry_common::erasure::Scheme;
use quarry_common::ids::{ChunkId, InodeId, PoolId, Version};
use quarry_common::limits::ERASURE_CHUNK_LEN_MIN;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::convert::RedundancyPolicy;
use quarry_metaserver_store::{Family, KvRead, try_scan};
use serde::{Deserialize, Serialize};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

/// The limits on the inodes and the extents that one page examines.
const PAGE_INODES: usize = if cfg!(test) { 4 } else { 1_024 };
const PAGE_EXTENTS: usize = if cfg!(test) { 3 } else { 4_096 };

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
        let (files, after_files) = self.files(state, from.inode)?;
        let mut scan = Scan {
            open: OpenRanges::of(state),
            seen: BTreeSet::new(),
            extents_left: PAGE_EXTENTS,
            limit,
            page: Page::default(),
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
            scan.page.next = scan.file(Position { inode, offset }, &file, goal)?;
            if scan.page.next.is_some() {
                return Ok(scan.page);
            }
        }
        scan.page.next = after_files.map(|inode| Position { inode, offset: 0 });
        Ok(scan.page)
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

    /// The named files among the next inodes that are large enough, and the first inode after those.
    fn files(&self, state: &dyn KvRead, from: InodeId) -> Result<(Vec<File>, Option<InodeId>)> {
        let stored_min = match self.converts_back {
            true => 1,
            false => u64::from(ERASURE_CHUNK_LEN_MIN),
        };
        let (mut files, mut scanned, mut next) = (Vec::new(), 0, None);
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
                if record.kind == FileKind::File && record.links > 0 && record.stored >= stored_min
                {
                    files.push((inode, record));
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        Ok((files, next))
    }
}

type File = (InodeId, InodeRecord);

/// A page that is being filled.
struct Scan<'a> {
    open: OpenRanges<'a>,
    seen: BTreeSet<(PoolId, ChunkId)>,
    extents_left: usize,
    limit: usize,
    page: Page,
}

impl Scan<'_> {
    /// Examines the extents of a file. Returns where to continue if the page has filled up.
    fn file(&mut self, from: Position, file: &InodeRecord, goal: Goal) -> Result<Option<Position>> {
        let rest = Span {
            start: from.offset,
            end: u64::MAX,
        };
        // One more than fits, which shows where to continue.
        let (wanted, mut budget) = (self.extents_left + 1, ScanBudget::ANY);
        let state = self.open.state();
        let (extents, _) = visible(state, from.inode, file, rest, wanted, &mut budget)??;
        for (offset, extent) in extents {
            let at = Position { offset, ..from };
            if self.extents_left == 0 || self.page.candidates.len() == self.limit {
                return Ok(Some(at));
            }
            self.extents_left -= 1;
            self.extent(at, file, &extent, goal)?;
        }
        Ok(None)
    }

    fn extent(
        &mut self,
        at: Position,
        file: &InodeRecord,
        extent: &ExtentRecord,
        goal: Goal,
    ) -> Result<()> {
        let ExtentSource::Chunk { pool, chunk, .. } = extent.source else {
            return Ok(());
        };
        let source = (pool, chunk);
        if self.seen.contains(&source) {
            return Ok(());
        }
        let Some(location) = conversion::locate(self.open.state(), source)? else {
            return Ok(());
        };
        let scheme = match goal {
            Goal::Replicas if location.is_coded => None,
            Goal::Erasure(scheme, cold)
                if !location.is_coded && location.len >= ERASURE_CHUNK_LEN_MIN =>
            {
                if extent.modified_at >= cold
                    || file.flags.has(Flags::FRAGMENTED)
                    || self.open.may_commit(pool, chunk)?
                {
                    self.page.waiting_bytes += extent.len;
                    return Ok(());
                }
                Some(scheme)
            }
            _ => return Ok(()),
        };
        self.seen.insert(source);
        self.page.candidates.push(Candidate {
            at,
            source,
            location,
            scheme,
        });
        Ok(())
    }
}
