//! A read-only view of the state as of a snapshot.

use crate::engine::extent_scan::TooMany;
use crate::engine::txn::load;
use crate::format::history_records::{CoverRecord, HistoryRecord};
use crate::format::keys::{self, CoverKey};
use crate::format::records::{
    DentryRecord, ExtentRecord, InodeRecord, NameRecord, Record, XattrRecord,
};
use bytes::Bytes;
use quarry_common::Result;
use quarry_common::ids::{InodeId, Version};
use quarry_metaserver_store::{Family, KvRead, Visit, after_prefix, try_scan};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::atomic::{AtomicUsize, Ordering};

/// The batch size of a scan, for live records and for history records each.
const READ_AT_ONCE: usize = if cfg!(test) { 3 } else { 1_024 };

/// Up to this many keys are found by seeking backwards from the last one. The rest are read in one scan.
const SEEKS_MAX: usize = if cfg!(test) { 2 } else { 64 };

/// The number of records that a scan reads in the time of one seek.
const RECORDS_PER_SEEK: usize = 16;

/// A batch of records, by key.
type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// The state at the version of a snapshot, behind the key-value trait. Inodes, names, extents and extended attributes
/// are historical, access times are absent, and everything else is current.
pub struct AtSnapshot<'a> {
    state: &'a dyn KvRead,
    at: Version,
    /// The number of records scanned so far, and its limit.
    scanned: AtomicUsize,
    scanned_max: usize,
}

impl<'a> AtSnapshot<'a> {
    /// The state as of the snapshot at version `at`.
    pub fn new(state: &'a dyn KvRead, at: Version) -> AtSnapshot<'a> {
        AtSnapshot::within(state, at, usize::MAX)
    }

    /// A view with a scan limit, for commands, which block all others while they are applied. A scan beyond
    /// `scanned_max` records fails with `TooBig`. [`AtSnapshot::looked`] then exceeds the limit, which distinguishes
    /// this from a store error.
    pub fn within(state: &'a dyn KvRead, at: Version, scanned_max: usize) -> AtSnapshot<'a> {
        AtSnapshot {
            state,
            at,
            scanned: AtomicUsize::new(0),
            scanned_max,
        }
    }

    /// The number of records scanned, whether or not they are visible in the snapshot. It is the same on every
    /// metaserver.
    pub fn looked(&self) -> usize {
        self.scanned.load(Ordering::Relaxed)
    }

    fn charge(&self, count: usize) -> Result<()> {
        let scanned = self.scanned.fetch_add(count, Ordering::Relaxed) + count;
        if scanned <= self.scanned_max { Ok(()) } else { Err(TooMany.into()) }
    }

    /// Whether a live record was written at or before the snapshot's version.
    fn shows(&self, family: Family, value: &[u8]) -> Result<bool> {
        let modified_at = match family {
            Family::Inodes => InodeRecord::from_bytes(value)?.modified_at,
            Family::Dentries => DentryRecord::from_bytes(value)?.modified_at,
            Family::Extents => ExtentRecord::from_bytes(value)?.modified_at,
            Family::Xattrs => XattrRecord::from_bytes(value)?.modified_at,
            _ => Version(0),
        };
        Ok(modified_at <= self.at)
    }

    /// The history record with the value that a key had in the snapshot, if that value was replaced or removed since.
    fn older(&self, family: Family, key: &[u8]) -> Result<Option<HistoryRecord>> {
        let from = keys::history(family, key, Version(self.at.0.saturating_add(1)));
        let to = keys::history(family, key, Version(u64::MAX));
        let mut found = None;
        self.state
            .scan(Family::History, &from, Some(&to), &mut |_, value| {
                found = Some(HistoryRecord::from_bytes(value));
                ControlFlow::Break(())
            })?;
        let found = found.transpose()?;
        Ok(found.filter(|record| record.modified_at <= self.at))
    }

    /// One batch of records starting at `from`, and the key at which the next batch starts.
    fn batch(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<(Records, Option<Vec<u8>>)> {
        let mut found = BTreeMap::new();
        let mut next = None;
        let mut failed = None;
        let mut read = 0;
        self.state.scan(family, from, to, &mut |key, value| {
            if read == READ_AT_ONCE {
                next = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            read += 1;
            match self.charge(1).and_then(|()| self.shows(family, value)) {
                Ok(true) => drop(found.insert(key.to_vec(), value.to_vec())),
                Ok(false) => {}
                Err(error) => failed = Some(error),
            }
            match failed {
                None => ControlFlow::Continue(()),
                Some(_) => ControlFlow::Break(()),
            }
        })?;
        let begin = keys::history_of(family, from).unwrap_or_default();
        let end = keys::history_of(family, &[]).and_then(|prefix| after_prefix(&prefix));
        read = 0;
        let state = self.state;
        let end = end.as_deref();
        try_scan(state, Family::History, &begin, end, |key, value| {
            self.charge(1)?;
            let (_, key, until) = keys::parse_history(key)?;
            let record = HistoryRecord::from_bytes(value)?;
            if key < from {
                return Ok(ControlFlow::Continue(()));
            }
            let end = next.as_deref().or(to);
            if end.is_some_and(|end| key >= end) {
                return Ok(ControlFlow::Break(()));
            }
            if record.modified_at <= self.at
                && self.at < until
                && let Some(value) = record.value
            {
                if read == READ_AT_ONCE {
                    next = Some(key.to_vec());
                    return Ok(ControlFlow::Break(()));
                }
                read += 1;
                found.insert(key.to_vec(), value);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        if let Some(error) = failed {
            return Err(error);
        }
        if let Some(next) = &next {
            found.split_off(next);
        }
        Ok((found, next))
    }

    /// The greatest key within the bounds that has a history record.
    fn last_kept(
        &self,
        family: Family,
        low: &[u8],
        high: &Bound<Vec<u8>>,
    ) -> Result<Option<Bytes>> {
        let history = |key: &[u8], until| keys::history(family, key, Version(until));
        let high = match high {
            Bound::Included(high) => Some(history(high, u64::MAX)),
            Bound::Excluded(high) => Some(history(high, 0)),
            Bound::Unbounded => keys::history_of(family, &[]).and_then(|all| after_prefix(&all)),
        };
        let high = high.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let low = keys::history_of(family, low).unwrap_or_default();
        let found = self.state.last_before(Family::History, &low, high)?;
        found
            .map(|(key, _)| Ok(Bytes::copy_from_slice(keys::parse_history(&key)?.1)))
            .transpose()
    }
}

impl KvRead for AtSnapshot<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        if family == Family::Atimes {
            return Ok(None);
        }
        let present = self.state.get(family, key)?;
        if keys::history_of(family, key).is_none() {
            return Ok(present);
        }
        if let Some(value) = present
            && self.shows(family, &value)?
        {
            return Ok(Some(value));
        }
        let older = self.older(family, key)?;
        Ok(older.and_then(|record| record.value).map(Bytes::from))
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        if keys::history_of(family, from).is_none() {
            return self.state.scan(family, from, to, visit);
        }
        let mut from = from.to_vec();
        while to.is_none_or(|to| from.as_slice() < to) {
            let (found, next) = self.batch(family, &from, to)?;
            for (key, value) in &found {
                if visit(key, value).is_break() {
                    return Ok(());
                }
            }
            match next {
                Some(next) => from = next,
                None => return Ok(()),
            }
        }
        Ok(())
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        if keys::history_of(family, low).is_none() {
            return self.state.last_before(family, low, high);
        }
        let mut high = high.map(<[u8]>::to_vec);
        for _ in 0..SEEKS_MAX {
            self.charge(RECORDS_PER_SEEK)?;
            let present = self
                .state
                .last_before(family, low, high.as_ref().map(Vec::as_slice))?
                .map(|(key, _)| key);
            let Some(key) = present.max(self.last_kept(family, low, &high)?) else {
                return Ok(None);
            };
            if let Some(value) = self.get(family, &key)? {
                return Ok(Some((key, value)));
            }
            high = Bound::Excluded(key.to_vec());
        }
        let to = match high {
            Bound::Included(high) => Some([&high[..], &[0]].concat()),
            Bound::Excluded(high) => Some(high),
            Bound::Unbounded => None,
        };
        let mut last = None;
        self.scan(family, low, to.as_deref(), &mut |key, value| {
            last = Some((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })?;
        Ok(last.map(|(key, value)| (key.into(), value.into())))
    }
}

/// Whether a snapshot of a directory holds an inode. History is kept only for held inodes, so no other inode can be
/// read at that version. Adds the links and directories that it examines to `seen_count`.
pub fn is_held(
    state: &dyn KvRead,
    (dir, at): (InodeId, Version),
    inode: InodeId,
    seen_count: &mut u64,
) -> Result<bool> {
    let mut seen = BTreeSet::new();
    let mut waiting = vec![inode];
    while let Some(inode) = waiting.pop() {
        *seen_count += 1;
        if inode == dir {
            return Ok(true);
        }
        if !seen.insert(inode) {
            continue;
        }
        let key = keys::inode(inode);
        let Some(record) = load::<InodeRecord>(state, Family::Inodes, &key)? else {
            let Some(old) = AtSnapshot::new(state, at).older(Family::Inodes, &key)? else {
                continue;
            };
            let cover = keys::cover(CoverKey::Record(old.cover));
            let cover: Option<CoverRecord> = load(state, Family::Covers, &cover)?;
            let is_in = cover.is_some_and(|cover| cover.snapshots.contains(&at));
            if is_in && old.since <= at {
                return Ok(true);
            }
            continue;
        };
        if record.past_ranges().any(|range| range.contains(dir, at)) {
            return Ok(true);
        }
        match record.links {
            0 => {}
            1 if record.linked_at < at => waiting.push(record.parent),
            1 => {}
            links => {
                *seen_count += u64::from(links);
                names(state, inode, at, &mut waiting)?;
            }
        }
    }
    Ok(false)
}

/// Collects the parent directories of a hard-linked inode's names that were linked before `before`.
fn names(
    state: &dyn KvRead,
    inode: InodeId,
    before: Version,
    found: &mut Vec<InodeId>,
) -> Result<()> {
    let prefix = keys::inode(inode);
    let to = after_prefix(&prefix);
    try_scan(
        state,
        Family::Names,
        &prefix,
        to.as_deref(),
        |key, value| {
            let parent = keys::parse_name(key)?.1;
            if NameRecord::from_bytes(value)?.linked_at < before {
                found.push(parent);
            }
            Ok(ControlFlow::Continue(()))
        },
    )
}
