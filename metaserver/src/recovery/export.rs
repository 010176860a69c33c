//! Turns a view of the state into the frames of a checkpoint, one bounded step at a time.
//!
//! These are the uncompressed frames, shard after shard, which all releases read. `rounds` makes the compressed ones.

use super::format::{Frame, Header};
use bytes::Bytes;
use quarry_common::identity::Authority;
use quarry_common::ids::{ServerId, ShardId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::recovery::ExportCursor;
use quarry_common::{Result, codec};
use quarry_metaserver_state::cluster::{map_state, recovery};
use quarry_metaserver_state::engine::level;
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::keys::{self, SystemKey};
use quarry_metaserver_state::format::records::NumberRecord;
use quarry_metaserver_store::{Block, Family, KvRead};
use std::ops::ControlFlow;

/// A block ends before it would exceed this many bytes, unless it has only one record.
const BLOCK_LEN_MAX: usize = 1 << 20;

/// The keys in `system` that belong to one Raft group. A restore starts another.
pub(super) const RAFT_KEYS: &[u8] = b"raft/";

/// The header for the `state` of shard 0 on metaserver `server` at the time `now`.
pub(crate) fn header(
    state: &dyn KvRead,
    server: ServerId,
    authority: &Authority,
    settings: Vec<(String, u64)>,
    now: Nanos,
) -> Result<Header> {
    let map = map_state::load(state)?;
    Ok(Header {
        cluster: map.topology.cluster,
        level: level::load(state)?,
        taken_at: now,
        version: last_version(state)?,
        epoch: map.epoch,
        incarnation: recovery::last_restore(state)?.map(|restore| restore.incarnation),
        server,
        metaservers: map.topology.metaservers,
        settings,
        authority: authority.to_pem(),
        shards: shard_table::count(state)?,
    })
}

/// The version of the last command in `state`.
pub(crate) fn last_version(state: &dyn KvRead) -> Result<Version> {
    let key = keys::system(SystemKey::LastVersion);
    let NumberRecord(version) = load(state, Family::System, &key)?.unwrap_or_default();
    Ok(Version(version))
}

/// The position of the first block of the export with this number, in a cluster of so many `shards`.
fn start(export: u64, shards: u32) -> ExportCursor {
    ExportCursor {
        export,
        shard: ShardId::FIRST,
        shards,
        family: 0,
        key: Bytes::new(),
        records: 0,
    }
}

/// The payload of the first frame, and the position of the second.
pub(crate) fn first_frame(header: Header, export: u64) -> (Bytes, ExportCursor) {
    let next = start(export, header.shards);
    (codec::encode(&Frame::Header(Box::new(header))).into(), next)
}

/// The payload of the last frame, if `at` is its position. It needs no view.
pub(crate) fn last_frame(at: &ExportCursor) -> Option<Bytes> {
    let is_last = usize::from(at.family) >= Family::COUNT && following(at).is_none();
    is_last.then(|| codec::encode(&Frame::End(at.records)).into())
}

/// The shard after that of `at`, if there is one.
fn following(at: &ExportCursor) -> Option<ShardId> {
    let next = at.shard.0.saturating_add(1);
    (next < at.shards).then_some(ShardId(next))
}

/// The payload of the frame at `at`, and the position of the next one. `state` is that of the shard of `at`.
pub(crate) fn frame(
    state: &dyn KvRead,
    at: &ExportCursor,
) -> Result<(Bytes, Option<ExportCursor>)> {
    let mut next = at.clone();
    let frame = match (next_block(state, &mut next, BLOCK_LEN_MAX)?, following(at)) {
        (Some(block), _) => {
            let copy = Bytes::copy_from_slice;
            let records = block.records().map(|(key, value)| (copy(key), copy(value)));
            Frame::Block(block.family.name().into(), records.collect())
        }
        (None, Some(shard)) => {
            (next.shard, next.family) = (shard, 0);
            Frame::Shard(shard)
        }
        (None, None) => return Ok((codec::encode(&Frame::End(at.records)).into(), None)),
    };
    Ok((codec::encode(&frame).into(), Some(next)))
}

/// Reads the block at `at`, which may be empty, and advances `at`. Returns `None` after the last family.
pub(super) fn next_block(
    state: &dyn KvRead,
    at: &mut ExportCursor,
    len_max: usize,
) -> Result<Option<Block>> {
    let Some(family) = Family::ALL.get(usize::from(at.family)).copied() else {
        return Ok(None);
    };
    let mut block = Block::new(family);
    let mut len = 0;
    let mut rest = None;
    state.scan(family, &at.key, None, &mut |key, value| {
        len += key.len() + value.len();
        if len > len_max && block.count() > 0 {
            rest = Some(Bytes::copy_from_slice(key));
            return ControlFlow::Break(());
        }
        if family != Family::System || !key.starts_with(RAFT_KEYS) {
            block.push(key, value);
        }
        ControlFlow::Continue(())
    })?;
    at.records = at.records.saturating_add(block.count());
    at.family += u8::from(rest.is_none());
    at.key = rest.unwrap_or_default();
    Ok(Some(block))
}
