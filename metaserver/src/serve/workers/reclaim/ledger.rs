//! Counts the replaced data of each file that is being overwritten. This module performs no IO and reads no clock.

use super::Chunks;
use quarry_common::ids::{ChunkId, InodeId, PoolId};
use quarry_common::limits::CHUNK_LEN_MAX;
use quarry_metaserver_state::contents::extents::Overwritten;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A smaller file is treated as if it had this many bytes, since a round of reclaiming takes about a second at least.
const LIVE_MIN: u64 = CHUNK_LEN_MAX as u64;

/// Writers wait once this many steps of overwritten data are unreclaimed.
const STEPS_MAX: u64 = 2;

/// A file's chunks are collected when this many are listed, whatever their length.
const FILE_CHUNKS_MAX: usize = 32_768;

/// Limits on the whole ledger, about 100 MB. Unlisted chunks keep the usual grace period.
const FILES_MAX: usize = 65_536;
const CHUNKS_MAX: usize = 2 << 20;

/// The accounts of one shard's files.
#[derive(Debug, Default)]
pub struct Ledger {
    accounts: HashMap<InodeId, Account>,
    chunk_count: usize,
}

#[derive(Debug)]
struct Account {
    step: u64,
    /// Bytes that clients have overwritten, and that no round of merging and collecting has dealt with.
    debt: u64,
    /// Bytes that clients and merges have replaced since the last collection, and the chunks that held them.
    replaced: u64,
    chunks: Chunks,
    /// How many of them an earlier collection had to retain.
    deferred: usize,
    changed_at: Instant,
}

impl Account {
    fn due_debt(&self) -> Option<u64> {
        (self.debt >= self.step).then_some(self.debt)
    }

    fn needs_collection(&self) -> bool {
        self.replaced >= self.step || self.chunks.len() >= FILE_CHUNKS_MAX + self.deferred
    }
}

/// The replaced bytes after which a file with `live` bytes is reclaimed: a quarter, or less if space is short.
pub fn step(live: u64, is_space_short: bool) -> u64 {
    live.max(LIVE_MIN) / if is_space_short { 16 } else { 4 }
}

impl Ledger {
    /// Records that a client has overwritten data.
    pub fn handle_overwritten(&mut self, old: Overwritten, step: u64, now: Instant) {
        let (inode, len) = (old.inode, old.len);
        self.handle_merged(old, step, now);
        if let Some(account) = self.accounts.get_mut(&inode) {
            account.debt += len;
        }
    }

    /// Records that a merge has moved data to a new chunk.
    pub fn handle_merged(&mut self, old: Overwritten, step: u64, now: Instant) {
        if self.accounts.len() >= FILES_MAX && !self.accounts.contains_key(&old.inode) {
            return;
        }
        let account = self.accounts.entry(old.inode).or_insert(Account {
            step,
            debt: 0,
            replaced: 0,
            chunks: Chunks::new(),
            deferred: 0,
            changed_at: now,
        });
        (account.step, account.changed_at) = (step, now);
        account.replaced += old.len;
        self.list(old.inode, old.chunks);
    }

    /// Adds chunks to the file's next collection.
    pub fn list(&mut self, inode: InodeId, chunks: Vec<(PoolId, ChunkId)>) {
        if let Some(account) = self.accounts.get_mut(&inode) {
            for chunk in chunks.into_iter().take(CHUNKS_MAX - self.chunk_count) {
                self.chunk_count += usize::from(account.chunks.insert(chunk));
            }
        }
    }

    /// Like [`Ledger::list`], but these chunks do not make a collection due.
    pub fn defer(&mut self, inode: InodeId, chunks: Chunks) {
        if let Some(account) = self.accounts.get_mut(&inode) {
            account.deferred += chunks.len();
        }
        self.list(inode, Vec::from_iter(chunks));
    }

    /// Begins a collection. Returns the file's step and the chunks to examine.
    pub fn take_chunks(&mut self, inode: InodeId) -> Option<(u64, Chunks)> {
        let account = self.accounts.get_mut(&inode)?;
        (account.replaced, account.deferred) = (0, 0);
        self.chunk_count -= account.chunks.len();
        Some((account.step, std::mem::take(&mut account.chunks)))
    }

    /// Records that `len` overwritten bytes have been dealt with.
    pub fn settle(&mut self, inode: InodeId, len: u64) {
        if let Some(account) = self.accounts.get_mut(&inode) {
            account.debt = account.debt.saturating_sub(len);
        }
    }

    /// The file's overwritten bytes, if they call for a round of merging.
    pub fn due_debt(&self, inode: InodeId) -> Option<u64> {
        self.accounts.get(&inode)?.due_debt()
    }

    /// The sum of [`Ledger::due_debt`] over all files.
    pub fn due_len(&self) -> u64 {
        self.accounts.values().filter_map(Account::due_debt).sum()
    }

    /// Whether the file's replaced chunks should be deleted now.
    pub fn needs_collection(&self, inode: InodeId) -> bool {
        self.accounts
            .get(&inode)
            .is_some_and(Account::needs_collection)
    }

    /// Whether the file's writers are too far ahead of reclaiming.
    pub fn must_wait(&self, inode: InodeId) -> bool {
        let account = self.accounts.get(&inode);
        account.is_some_and(|account| account.debt >= STEPS_MAX * account.step)
    }

    /// Returns the files that need merging or a collection, and forgets others that have been idle for `grace`.
    pub fn due(&mut self, grace: Duration, now: Instant) -> Vec<InodeId> {
        let mut due = Vec::new();
        self.accounts.retain(|inode, account| {
            if account.due_debt().is_some() || account.needs_collection() {
                due.push(*inode);
            } else if now.saturating_duration_since(account.changed_at) > grace {
                self.chunk_count -= account.chunks.len();
                return false;
            }
            true
        });
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(7);
    const GRACE: Duration = Duration::from_secs(300);

    fn old(len: u64) -> Overwritten {
        Overwritten {
            inode: FILE,
            live: 400,
            len,
            chunks: vec![(PoolId(1), ChunkId(len)); 2],
        }
    }

    #[test]
    fn reclaiming_begins_before_writers_wait() {
        let (mut ledger, now) = (Ledger::default(), Instant::now());
        ledger.handle_overwritten(old(99), 100, now);
        assert!(ledger.due(GRACE, now).is_empty());
        ledger.handle_overwritten(old(1), 100, now);
        assert_eq!(ledger.due(GRACE, now), [FILE]);
        assert!(!ledger.must_wait(FILE));
        ledger.handle_overwritten(old(100), 100, now);
        assert!(ledger.must_wait(FILE));
        ledger.settle(FILE, 100);
        assert!(!ledger.must_wait(FILE));
    }

    #[test]
    fn merges_are_collected_but_cause_no_further_merges() {
        let (mut ledger, now) = (Ledger::default(), Instant::now());
        ledger.handle_merged(old(400), 100, now);
        assert!(ledger.needs_collection(FILE) && ledger.due_debt(FILE).is_none());
        assert_eq!(ledger.take_chunks(FILE).unwrap().1.len(), 1);
        ledger.handle_merged(old(1), 100, now);
        assert!(ledger.due(GRACE, now + 2 * GRACE).is_empty());
        assert_eq!((ledger.accounts.len(), ledger.chunk_count), (0, 0));
    }
}
