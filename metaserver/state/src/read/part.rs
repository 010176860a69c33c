//! One shard's part of the reads that cover several shards.
//!
//! Each shard that shadows a directory has some of the inodes below it, with their usage, history and removed names.
//! The directory's own shard checks the caller's permissions, because a shadow has none.

use super::{Reader, in_view};
use crate::engine::history;
use crate::engine::sharding::{crossing, shard_table};
use crate::engine::txn::shard_of;
use quarry_common::ids::ShardId;
use quarry_common::wire::meta::{Caller, GatewayRead, Read, ReadReply, View};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::KvRead;

pub use super::removed::PAGE as REMOVED_PAGE;
pub use super::snapshots::check_settled;

/// The first byte of a `Touched` cursor that points into another shard. A local cursor begins with a version, whose
/// first byte is far smaller.
const IN_OTHER_SHARD: u8 = 0xff;

/// The other shards that have a part of the answer to a read, in ascending order.
pub fn other_shards(state: &dyn KvRead, read: &Read) -> Result<Vec<ShardId>> {
    match read {
        Read::Usage { dir, .. }
        | Read::Snapshots { dir, .. }
        | Read::Touched { dir, .. }
        | Read::SnapshotUsage { dir }
        | Read::Removed { dir, .. }
        | Read::Settled { dir } => Ok(crossing::shadowing_shards(state, *dir)?.iter().collect()),
        Read::Schedules { dir: None }
        | Read::AllQuotas { .. }
        | Read::Gateway {
            read: GatewayRead::Applied(_),
            ..
        } => {
            let own = shard_of(state)?;
            Ok(shard_table::all(state)?
                .filter(|shard| *shard != own)
                .collect())
        }
        _ => Ok(Vec::new()),
    }
}

/// This shard's part of a read that another shard has admitted. `None` means that it does not have the snapshot that
/// the read is about: it came later, or the snapshot was deleted.
pub fn answer(state: &dyn KvRead, caller: &Caller, read: &Read) -> Result<Option<ReadReply>> {
    if let View::Snapshot { dir, at } = snapshot_of(read) {
        match history::find(state, dir, at) {
            Err(error) if error.code == Code::Stale => return Ok(None),
            found => found?,
        };
    }
    in_view(state, caller, read.view(), |reader| reader.part(read)).map(Some)
}

/// The snapshot that decides which shards take part in a read. A shard that has a snapshot also has all later ones.
pub fn snapshot_of(read: &Read) -> View {
    match read {
        Read::Touched { dir, older, .. } => View::Snapshot {
            dir: *dir,
            at: *older,
        },
        _ => read.view(),
    }
}

/// The cursor of a page of `Touched` in another shard. `after` is that shard's own cursor.
pub fn cursor_in(shard: ShardId, after: Option<&[u8]>) -> Vec<u8> {
    let shard = shard.0.to_be_bytes();
    let after = after.unwrap_or_default();
    [&[IN_OTHER_SHARD][..], &shard[..], after].concat()
}

/// Reads [`cursor_in`]. Returns `None` for any other cursor.
pub fn parse_cursor(cursor: &[u8]) -> Option<(ShardId, Option<&[u8]>)> {
    let (shard, after) = cursor
        .strip_prefix(&[IN_OTHER_SHARD])?
        .split_first_chunk::<4>()?;
    let after = (!after.is_empty()).then_some(after);
    Some((ShardId(u32::from_be_bytes(*shard)), after))
}

impl Reader<'_> {
    /// Answers from this shard's records, without checking the caller's access to the directory.
    pub(super) fn part(&self, read: &Read) -> Result<ReadReply> {
        match read {
            Read::Usage { dir, .. } => self.usage(*dir),
            Read::Snapshots { dir, after } => self.snapshots(*dir, *after),
            Read::Touched {
                dir,
                older,
                newer,
                after,
            } => self.touched(*dir, (*older, *newer), after.as_deref()),
            Read::SnapshotUsage { dir } => self.snapshot_usage(*dir),
            Read::Removed { dir, after } => self.removed(*dir, after.as_ref()),
            Read::Settled { dir } => self.settled(*dir),
            Read::Schedules { dir } => self.schedules(*dir),
            Read::AllQuotas { after } => self.all_quotas(*after),
            Read::Stat { inodes, .. } => self.stat(inodes).map(ReadReply::Attrs),
            Read::Gateway { read, .. } => self.gateway(read),
            _ => Err(Error::new(
                Code::Invalid,
                "this read has no parts in other shards",
            )),
        }
    }
}
