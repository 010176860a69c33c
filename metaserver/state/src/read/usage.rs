//! Reports the usage of a directory or of the whole namespace, from stored counters.

use super::{Reader, Snapshot};
use crate::engine::history;
use crate::engine::txn::{load, shard_of};
use crate::format::keys::{self, SystemKey};
use crate::format::records::{NumberRecord, UsageRecord};
use crate::sessions::session;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::ReadReply;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, read_all};

impl Reader<'_> {
    /// The sums over this shard's inodes below a directory.
    pub(super) fn usage(&self, dir: InodeId) -> Result<ReadReply> {
        if let Some(Snapshot {
            state,
            dir: top,
            at,
        }) = self.snapshot
        {
            if dir == top {
                return Ok(usage_reply(history::find(state, dir, at)?.usage));
            }
            let text =
                "usage is not recorded for subdirectories of a snapshot: add up their contents";
            return Err(Error::new(Code::NotSupported, text));
        }
        Ok(usage_reply(stored(self.state, dir)?))
    }
}

fn usage_reply(usage: UsageRecord) -> ReadReply {
    ReadReply::Usage {
        bytes: shown(usage.bytes),
        files: usage.files,
        directories: usage.directories,
        removed: shown(usage.removed),
    }
}

fn stored(state: &dyn KvRead, dir: InodeId) -> Result<UsageRecord> {
    Ok(load(state, Family::Usage, &keys::inode(dir))?.unwrap_or_default())
}

/// Saturates the sum, because sparse files can overflow the reply's 64 bits.
fn shown(bytes: u128) -> u64 {
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// Counts of one shard, for the status page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Bytes of all files with a name.
    pub bytes: u64,
    /// Everything with a name but directories.
    pub files: u64,
    /// Directories. The first shard includes `/`.
    pub directories: u64,
    /// Sessions that are open.
    pub sessions: u64,
    /// Inodes without a name that await purging.
    pub orphans: u64,
    /// Chunks that lost their last reference and are not yet marked for deletion.
    pub unreferenced_chunks: u64,
}

/// All totals. Visits every session and orphan.
pub fn totals(state: &dyn KvRead) -> Result<Totals> {
    let orphans = read_all(state, Family::System, &keys::orphans(), |_, _| Ok(()))?;
    Ok(Totals {
        sessions: session::all(state)?.len() as u64,
        orphans: orphans.len() as u64,
        ..stored_totals(state)?
    })
}

/// The totals that have stored counters. `sessions` and `orphans` are 0.
#[doc(hidden)]
pub fn stored_totals(state: &dyn KvRead) -> Result<Totals> {
    let UsageRecord {
        bytes,
        files,
        directories,
        ..
    } = stored(state, InodeId::ROOT)?;
    let chunks: Option<NumberRecord> = load(
        state,
        Family::System,
        &keys::system(SystemKey::UnreferencedChunks),
    )?;
    Ok(Totals {
        bytes: shown(bytes),
        files,
        directories: directories + u64::from(shard_of(state)? == InodeId::ROOT.shard()),
        sessions: 0,
        orphans: 0,
        unreferenced_chunks: chunks.unwrap_or_default().0,
    })
}
