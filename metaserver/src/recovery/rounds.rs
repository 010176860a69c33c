//! Exports a compressed checkpoint in rounds. In each, all shards compress their next block at once, and the blocks
//! become one frame.
//!
//! The cursor that the client sends back holds the position in every shard, so a repeated request gets the same frame.

use super::export::next_block;
use super::format::{COMPRESSED, Frame};
use bytes::Bytes;
use quarry_common::ids::ShardId;
use quarry_common::limits::SHARDS_MAX;
use quarry_common::wire::meta::recovery::ExportCursor;
use quarry_common::{Error, Result, codec};
use quarry_metaserver_store::KvRead;

/// The `family` of a cursor whose `key` holds the cursors of the unfinished shards.
const ALL_SHARDS: u8 = u8::MAX;

/// The bytes of records that a round reads from one shard, and from all together.
const BLOCK_LEN_MAX: usize = 2 << 20;
const ROUND_LEN_MAX: usize = 8 << 20;

/// A frame must fit into a message. If the blocks compress badly, those beyond this length are read again later.
const FRAME_LEN_MAX: usize = 3 << 20;

/// A shard's compressed block and the position after it, or `None` at the shard's end.
pub(crate) type Part = Option<(Bytes, ExportCursor)>;

/// The position of the first round, from that of the first uncompressed block.
pub(crate) fn start(first: &ExportCursor) -> ExportCursor {
    let shards = (0..first.shards).map(ShardId);
    let all: Vec<_> = shards
        .map(|shard| ExportCursor {
            shard,
            ..first.clone()
        })
        .collect();
    ExportCursor {
        family: ALL_SHARDS,
        key: codec::encode(&all).into(),
        ..first.clone()
    }
}

/// The positions that the round at `at` reads. `None` if the checkpoint is not compressed.
pub(crate) fn positions(at: &ExportCursor) -> Result<Option<Vec<ExportCursor>>> {
    if at.family != ALL_SHARDS {
        return Ok(None);
    }
    let all: Vec<ExportCursor> = codec::decode("the position in a checkpoint", &at.key)?;
    if all.len() > SHARDS_MAX as usize {
        return Err(Error::malformed(
            "the position in a checkpoint has too many shards",
        ));
    }
    Ok(Some(all))
}

/// Reads and compresses the records at `at`. Blocks.
pub(crate) fn part(state: &dyn KvRead, mut at: ExportCursor) -> Result<Part> {
    let len_max = BLOCK_LEN_MAX.min(ROUND_LEN_MAX / at.shards.max(1) as usize);
    while let Some(block) = next_block(state, &mut at, len_max)? {
        if block.count() > 0 {
            return Ok(Some((block.pack()?.into(), at)));
        }
    }
    Ok(None)
}

/// The payload of the round at `at`, from the part at each of its [`positions`], and the position of the next round.
pub(crate) fn frame(
    mut at: ExportCursor,
    parts: Vec<(ExportCursor, Part)>,
) -> (Bytes, Option<ExportCursor>) {
    if parts.is_empty() {
        return (codec::encode(&Frame::End(at.records)).into(), None);
    }
    let mut blocks = Vec::new();
    let mut unfinished = Vec::new();
    let mut len = 0;
    for (position, part) in parts {
        match part {
            None => at.records = at.records.saturating_add(position.records),
            Some((block, _)) if len > 0 && len + block.len() > FRAME_LEN_MAX => {
                unfinished.push(position)
            }
            Some((block, next)) => {
                len += block.len();
                blocks.push((codec::encode(&position.shard).into(), block));
                unfinished.push(next);
            }
        }
    }
    at.key = codec::encode(&unfinished).into();
    (
        codec::encode(&Frame::Block(COMPRESSED.into(), blocks)).into(),
        Some(at),
    )
}
