//! The list of removed directories that wait for a transaction to drop their shadows.
//!
//! A shadowed directory neither expires nor becomes an orphan, because other shards may still keep names that were
//! removed from it. It is listed here instead, and continues on its way once its shadows are gone.

use crate::engine::txn::{Txn, load};
use crate::format::data_records::Present;
use crate::format::keys;
use crate::format::records::InodeRecord;
use crate::format::shard_set::ShardSet;
use crate::format::step::{DirectoryChange, Step, Target, TreeChange};
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use std::ops::ControlFlow;

const PREFIX: &[u8] = b"retired_directory/";

fn key(dir: InodeId) -> Vec<u8> {
    [PREFIX, &dir.0.to_be_bytes()].concat()
}

/// Lists a removed directory that would be purged next if it had no shadows.
pub fn retire(txn: &mut Txn<'_>, dir: InodeId) {
    txn.put(Family::System, key(dir), &Present);
}

/// Takes a directory off the list, because it is restored or has no shadows any more.
pub(crate) fn unlist(txn: &mut Txn<'_>, dir: InodeId) {
    txn.delete(Family::System, key(dir));
}

/// Whether a directory is listed.
pub fn is_retired(state: &dyn KvRead, dir: InodeId) -> Result<bool> {
    Ok(state.get(Family::System, &key(dir))?.is_some())
}

/// For at most `max` listed directories after `after`, the step that drops its shadows, or that condemns it if it
/// is a whole tree. Each is a whole transaction.
pub fn retired(state: &dyn KvRead, after: Option<InodeId>, max: usize) -> Result<Vec<Step>> {
    let from = key(after.map_or(InodeId(0), |dir| InodeId(dir.0.saturating_add(1))));
    let to = after_prefix(PREFIX);
    let mut dirs = Vec::new();
    try_scan(state, Family::System, &from, to.as_deref(), |key, _| {
        if dirs.len() == max {
            return Ok(ControlFlow::Break(()));
        }
        dirs.push(keys::parse_inode(&key[PREFIX.len()..])?);
        Ok(ControlFlow::Continue(()))
    })?;
    let step = |dir| {
        Ok(
            match load::<InodeRecord>(state, Family::Inodes, &keys::inode(dir))? {
                Some(record) if record.links > 0 => Step::Tree {
                    target: Target::of(dir, &record),
                    change: TreeChange::Expire,
                },
                record => Step::Shadowed {
                    dir,
                    shadows: record.map_or(ShardSet::EMPTY, |record| record.shadowed_by()),
                    change: DirectoryChange::DropShadows,
                },
            },
        )
    };
    dirs.into_iter().map(step).collect()
}
