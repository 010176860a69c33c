//! Holds back the reads that would show something that a prepared transaction changes.
//!
//! Another shard may already have applied the transaction. A client that has seen it there must not see the old state
//! here. The locks are part of the state, so a reader finds them in the same view as the data.

use crate::engine::sharding::footprint::inode_of;
use crate::engine::sharding::locks::{self, Change, LockSetRecord, Resource};
use bytes::Bytes;
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Read, ReadReply, Shown, View, shown_by_read};
use quarry_metaserver_store::{Family, KvRead, Visit};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};

/// Calls `answer`, which answers `read` from `state`. Returns `None` if the reply or the error depends on something
/// that is changing: the caller then waits, and tries again with a newer view.
pub fn read(
    state: &dyn KvRead,
    read: &Read,
    answer: impl FnOnce(&dyn KvRead) -> Result<ReadReply>,
) -> Result<Option<ReadReply>> {
    if !locks::any(state)? {
        return answer(state).map(Some);
    }
    let is_live = read.view() == View::Live;
    let Some(reply) = Watcher::run(state, is_live, answer)? else {
        return Ok(None);
    };
    // A path may pass through a directory whose entries change, but its size and times must not be shown.
    let mut shown = shown_by_read(read, Ok(&reply));
    if let (true, ReadReply::Resolved(resolved)) = (is_live, &reply) {
        let attr = resolved.attr.as_ref();
        shown.extend(attr.map(|attr| Shown::Inode(attr.inode, Some(attr))));
    }
    for shown in shown {
        if let Shown::Inode(inode, Some(_)) = shown
            && change_of(state, inode)?.is_some_and(|change| change.has(Family::Inodes))
        {
            return Ok(None);
        }
    }
    Ok(Some(reply))
}

/// Like [`read`], for any reader of the live tree. It does not wait for the size and times of a directory.
pub fn unless_changing<T>(
    state: &dyn KvRead,
    read: impl FnOnce(&dyn KvRead) -> Result<T>,
) -> Result<Option<T>> {
    if locks::any(state)? {
        Watcher::run(state, true, read)
    } else {
        read(state).map(Some)
    }
}

/// Whether a prepared transaction changes an inode in any way, including the entries of a directory.
pub fn is_changing(state: &dyn KvRead, inode: InodeId) -> Result<bool> {
    Ok(change_of(state, inode)?.is_some())
}

fn change_of(state: &dyn KvRead, inode: InodeId) -> Result<Option<Change>> {
    Ok(LockSetRecord::of(state, Resource::Inode(inode))?.writer)
}

/// A state that notes whether a read meets a change.
struct Watcher<'a> {
    state: &'a dyn KvRead,
    /// Whether the live tree is read. Of a snapshot, only its existence can change.
    is_live: bool,
    has_met_change: AtomicBool,
}

impl Watcher<'_> {
    fn run<T>(
        state: &dyn KvRead,
        is_live: bool,
        read: impl FnOnce(&dyn KvRead) -> Result<T>,
    ) -> Result<Option<T>> {
        let watcher = Watcher {
            state,
            is_live,
            has_met_change: AtomicBool::new(false),
        };
        let result = read(&watcher);
        if watcher.has_met_change.into_inner() { Ok(None) } else { result.map(Some) }
    }

    /// Notes a read of one key, or of a range of the inode's keys.
    fn note(&self, family: Family, key: &[u8], is_range: bool) -> Result<()> {
        if (self.is_live || family == Family::Snapshots)
            && let Some((inode, rest)) = inode_of(family, key)
            && let Some(change) = change_of(self.state, inode)?
        {
            let is_changing = match family {
                Family::Inodes => change.moves,
                Family::Dentries if !is_range => change.has_name(rest),
                _ => change.has(family),
            };
            self.has_met_change.fetch_or(is_changing, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl KvRead for Watcher<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.note(family, key, false)?;
        self.state.get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.note(family, from, true)?;
        self.state.scan(family, from, to, visit)
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        self.note(family, low, true)?;
        self.state.last_before(family, low, high)
    }
}
