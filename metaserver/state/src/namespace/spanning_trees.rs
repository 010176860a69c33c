//! The records of removed trees that span shards, from feature level 4 on.
//!
//! The top of such a tree and its shadows each lie in a hidden directory of their own shard. Once it cannot be undeleted,
//! the top is *condemned*: `Purge` skips it, and transactions take it apart until each piece lies in one shard.

use super::retired_directories::is_retired;
use crate::engine::txn::{Txn, load, shard_of};
use crate::format::hidden::{hidden_directory, is_hidden, is_kept};
use crate::format::keys;
use crate::format::records::{DentryRecord, InodeRecord, NumberRecord, Record};
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use std::ops::ControlFlow;

/// The first byte of a condemned directory's name. It sorts after all other names in the hidden directory.
const CONDEMNED: u8 = 0xff;

/// The prefix in `system` of the bytes that a kept tree had in other shards at its removal.
const BYTES_ELSEWHERE: &[u8] = b"spanning_tree/";

/// The name in the hidden directory under which a directory waits to be purged.
pub(crate) fn hidden_name(dir: InodeId, spans_shards: bool) -> Vec<u8> {
    if spans_shards {
        [&[CONDEMNED][..], &dir.0.to_be_bytes()].concat()
    } else {
        dir.to_string().into_bytes()
    }
}

/// Whether a name in the hidden directory is that of a condemned directory.
pub(crate) fn is_condemned_name(name: &[u8]) -> bool {
    name.first() == Some(&CONDEMNED)
}

/// Whether a directory or shadow is condemned.
pub(crate) fn is_condemned(record: &InodeRecord) -> bool {
    is_hidden(record.parent) && !is_kept(record.parent) && is_condemned_name(&record.name)
}

/// This shard's first condemned directory whose id is at least `from`.
pub fn next_condemned(state: &dyn KvRead, from: InodeId) -> Result<Option<InodeId>> {
    let hidden = hidden_directory(shard_of(state)?);
    let from = keys::dentry(hidden, &hidden_name(from, true));
    let to = after_prefix(&keys::inode(hidden));
    let mut found = None;
    try_scan(state, Family::Dentries, &from, to.as_deref(), |_, value| {
        found = Some(DentryRecord::from_bytes(value)?.inode);
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}

fn bytes_key(top: InodeId) -> Vec<u8> {
    [BYTES_ELSEWHERE, &top.0.to_be_bytes()].concat()
}

/// The bytes that an early purge of a kept tree would release in other shards: none once it is retired. `None` unless
/// `top` is the top of a kept tree that spans shards.
pub fn bytes_elsewhere(state: &dyn KvRead, top: InodeId) -> Result<Option<u64>> {
    let Some(NumberRecord(bytes)) = load(state, Family::System, &bytes_key(top))? else {
        return Ok(None);
    };
    Ok(Some(if is_retired(state, top)? { 0 } else { bytes }))
}

/// Stores or deletes [`bytes_elsewhere`].
pub(crate) fn set_bytes_elsewhere(txn: &mut Txn<'_>, top: InodeId, bytes: Option<u64>) {
    match bytes {
        Some(bytes) => txn.put(Family::System, bytes_key(top), &NumberRecord(bytes)),
        None => txn.delete(Family::System, bytes_key(top)),
    }
}
