//! Applies the whole log of a stopped metaserver to its state, for the restore of a lost quorum.

use super::check_ends;
use crate::log::{Growth, LogStore, StoredLog};
use crate::machine::StateMachine;
use crate::snapshot::Snapshots;
use crate::types::Fatal;
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Apply, Kv, Recent};
use std::path::Path;
use std::sync::Arc;

/// The position of a state after [`replay`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replayed {
    /// The metaserver to which the log belongs.
    pub server: ServerId,
    /// The shard that the state belongs to.
    pub shard: ShardId,
    /// The term of the last entry.
    pub term: u64,
    /// The index of the last entry.
    pub index: u64,
    /// The number of entries that were applied now.
    pub entries: u64,
}

/// Applies every entry of the log in `dir` that `kv` lacks, whether it is committed or not, and flushes `kv`. Blocks.
///
/// `dir` must be a scratch copy: its log and snapshots are opened for writing.
///
/// # Errors
/// `ChecksumMismatch` if the log is damaged or does not continue the state; `NotFound` if it is empty.
pub fn replay(dir: &Path, kv: Arc<dyn Kv>, apply: Arc<dyn Apply>) -> Result<Replayed> {
    let path = dir.join("log");
    let empty = || Error::new(Code::NotFound, "the metaserver's Raft log is empty");
    let owner = StoredLog::read(&path)?.owner.ok_or_else(empty)?;
    // Every failure is also returned.
    let fatal: Fatal = Arc::new(|_| {});
    let growth = Arc::new(Growth::new(u64::MAX));
    let (open, _) = tokio::sync::mpsc::channel(1);
    let machine = StateMachine::open(
        Arc::new(Recent::new(kv)),
        apply,
        Snapshots::open(&dir.join("snapshots"))?,
        Arc::default(),
        Arc::clone(&growth),
        Arc::clone(&fatal),
        open.clone(),
    )?;
    let log = LogStore::open(&path, owner, Arc::default(), growth, fatal, open)?;
    let mut applied = machine.applied()?;
    check_ends((log.purged(), log.last()), applied, machine.snapshot_end())?;
    let mut entries = 0;
    while applied < log.last() {
        let batch = log.entries_from(applied.map_or(0, |applied| applied.index + 1))?;
        if batch.is_empty() {
            let text = "the Raft log does not continue the state";
            return Err(Error::new(Code::ChecksumMismatch, text));
        }
        applied = batch.last().map(|entry| entry.log_id);
        entries += batch.len() as u64;
        machine.apply_entries(&batch)?;
    }
    machine.flush()?;
    let last = applied.ok_or_else(empty)?;
    Ok(Replayed {
        server: owner.0,
        shard: owner.1,
        term: last.leader_id.term,
        index: last.index,
        entries,
    })
}
