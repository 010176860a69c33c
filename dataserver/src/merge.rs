//! Extent merging: builds one chunk from parts of others, so that data written in many small pieces
//! can be read in one.
//!
//! The leader chooses the parts and sends the request to the head of the new chunk's placement
//! group. The other members copy the chunk from there when they are asked to
//! [confirm](crate::repair::confirm) it. Chunks are immutable, so concurrent changes to the file do
//! not matter here.

use crate::disk::Disk;
use crate::node::Node;
use crate::node::caller::Caller;
use crate::node::membership::check_epoch;
use bytes::{Bytes, BytesMut};
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::limits::{BLOCK_LEN, CHUNK_LEN_MAX, FRAME_LEN_MAX};
use quarry_common::map::ClusterMap;
use quarry_common::token::Capability;
use quarry_common::token::receipt::Durable;
use quarry_common::wire::data::frame;
use quarry_common::wire::data::{
    DataReply, DataRequest, MergeChunk, MergePart, ReadChunk, SMALL_READ_LEN_MAX,
};
use quarry_common::{Code, Error, Result};
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::task::JoinSet;

/// Limit on concurrent reads of parts.
const READS_AT_ONCE: usize = 16;

/// The bytes that are gathered at once, a multiple of the frame length. A small chunk with writes from all over this
/// range is read once, not once per frame.
const BATCH_LEN: usize = if cfg!(test) { 2 } else { 16 } * FRAME_LEN_MAX;

/// Parts of one chunk at most this far apart are read together, since reads cover whole blocks
/// anyway.
const GAP_MAX: u32 = BLOCK_LEN as u32;

/// The longest read that fits in one message after rounding to whole blocks.
const READ_LEN_MAX: u32 = SMALL_READ_LEN_MAX - 2 * BLOCK_LEN as u32;

/// Answers a [`DataRequest::Merge`] once the new chunk is durable and readable on the local disk.
///
/// # Errors
/// `WrongRole` unless the caller is a metaserver; `OldMap` if the group's epoch has changed; `NotMember`; `NoLease`;
/// `Overloaded`; `Malformed` for invalid parts; the last source's error if a part cannot be read; those of the disk.
pub async fn answer(node: &Arc<Node>, caller: Caller, wanted: MergeChunk) -> Result<DataReply> {
    if !matches!(caller, Caller::Metaserver(_)) {
        let text = "only a metaserver may request extent merging";
        return Err(Error::new(Code::WrongRole, text));
    }
    let len = checked_len(&wanted.parts)?;
    let MergeChunk {
        disk,
        pool,
        chunk,
        epoch,
        capabilities,
        parts,
    } = wanted;
    let own = node.disks.find(disk)?;
    let map = node.membership.map_of(pool, chunk, epoch).await?;
    let (_, row) = map.locate(pool, chunk)?;
    check_epoch(row, epoch, chunk)?;
    if row.next_after(disk).is_err() {
        let text = format!("disk {disk} is not a member of the placement group of chunk {chunk}");
        return Err(Error::new(Code::NotMember, text));
    }
    let busy = |_| Error::new(Code::Overloaded, "too many chunks are being confirmed");
    let _permit = node.confirms.try_acquire().map_err(busy)?;
    let _busy = node.budgets.transfer(disk, len);
    let inline_len = parts
        .iter()
        .map(|part| match part {
            MergePart::Inline(bytes) => bytes.len() as u64,
            MergePart::Chunk { .. } => 0,
        })
        .sum();
    let create = move |disk: &Disk| disk.create_merged(pool, chunk, len, inline_len);
    let mut writer = node.turns.take(&own, create).await?;
    let capabilities: Arc<[Capability]> = capabilities.into();
    let mut parts = VecDeque::from(parts);
    let mut at = 0;
    let mut crc = Crc::default();
    let mut batch = Bytes::new();
    while at < len {
        if batch.is_empty() {
            batch = gather(node, &next_batch(&mut parts), &capabilities).await?;
        }
        let data = batch.split_to(batch.len().min(FRAME_LEN_MAX));
        // Merging is background work, and shares the rate of repair.
        node.pace.take_for(disk, data.len()).await;
        let data_len = data.len() as u32;
        let pieces = vec![data];
        let crcs = frame::compute_crcs(at, &pieces);
        for (part_len, part) in frame::parts(at, data_len).zip(&crcs) {
            crc = crc.then(*part, part_len as u64);
        }
        at += data_len;
        writer.append(pieces, &crcs).await?;
    }
    // The seal syncs the chunk and reads it back, so it is durable before this disk signs for it.
    writer.seal(len, crc).await?;
    let durable = Durable {
        pool,
        chunk,
        epoch,
        len,
        crc,
    };
    let key = node.membership.standing(pool, chunk, epoch)?;
    let word = durable.sign(&key, disk);
    Ok(DataReply::Merged { len, crc, word })
}

/// Validates the parts, and returns their total length.
pub fn checked_len(parts: &[MergePart]) -> Result<u32> {
    let fits = |part: &MergePart| match part {
        MergePart::Chunk { offset, len, .. } => {
            *len > 0
                && offset
                    .checked_add(*len)
                    .is_some_and(|end| end <= CHUNK_LEN_MAX)
        }
        MergePart::Inline(bytes) => !bytes.is_empty(),
    };
    // The sum cannot overflow, because the message size limits the number of parts.
    let len: u64 = parts.iter().map(MergePart::len).sum();
    match u32::try_from(len) {
        Ok(len) if len > 0 && len <= CHUNK_LEN_MAX && parts.iter().all(fits) => Ok(len),
        _ => Err(Error::malformed(format!(
            "invalid merge request: {} parts with {len} bytes",
            parts.len()
        ))),
    }
}

/// Takes the parts of the next batch from the front.
fn next_batch(parts: &mut VecDeque<MergePart>) -> Vec<MergePart> {
    let mut batch = Vec::new();
    let mut space = BATCH_LEN as u32;
    while space > 0
        && let Some(part) = parts.pop_front()
    {
        let taken = part.len().min(u64::from(space)) as u32;
        space -= taken;
        let (first, rest) = split(part, taken);
        batch.push(first);
        if !rest.is_empty() {
            parts.push_front(rest);
        }
    }
    batch
}

/// Splits a part after its first `at` bytes.
fn split(part: MergePart, at: u32) -> (MergePart, MergePart) {
    match part {
        MergePart::Inline(mut bytes) => {
            let rest = bytes.split_off(at as usize);
            (MergePart::Inline(bytes), MergePart::Inline(rest))
        }
        MergePart::Chunk {
            pool,
            chunk,
            offset,
            len,
        } => {
            let range = |offset, len| MergePart::Chunk {
                pool,
                chunk,
                offset,
                len,
            };
            (range(offset, at), range(offset + at, len - at))
        }
    }
}

/// A range to read from a source chunk, and where its bytes go.
#[derive(Debug, PartialEq, Eq)]
struct SourceRead {
    pool: PoolId,
    chunk: ChunkId,
    offset: u32,
    len: u32,
    pieces: Vec<Piece>,
}

/// A slice of a source read, and its offset in the batch.
#[derive(Debug, PartialEq, Eq)]
struct Piece {
    from: u32,
    len: u32,
    to: u32,
}

/// Plans the reads for a batch. Parts that are close together in a chunk share one read.
fn reads(batch: &[MergePart]) -> Vec<SourceRead> {
    let mut ranges = Vec::new();
    let mut to = 0;
    for part in batch {
        if let MergePart::Chunk {
            pool,
            chunk,
            offset,
            len,
        } = *part
        {
            for skipped in (0..len).step_by(READ_LEN_MAX as usize) {
                let len = READ_LEN_MAX.min(len - skipped);
                ranges.push((pool, chunk, offset + skipped, len, to + skipped));
            }
        }
        to += part.len() as u32;
    }
    ranges.sort_unstable();
    let mut reads: Vec<SourceRead> = Vec::new();
    for (pool, chunk, offset, len, to) in ranges {
        let end = offset + len;
        let near = reads.last_mut().filter(|last| {
            (last.pool, last.chunk) == (pool, chunk)
                && offset <= last.offset + last.len + GAP_MAX
                && end - last.offset <= READ_LEN_MAX
        });
        match near {
            Some(last) => {
                last.len = last.len.max(end - last.offset);
                let from = offset - last.offset;
                last.pieces.push(Piece { from, len, to });
            }
            None => reads.push(SourceRead {
                pool,
                chunk,
                offset,
                len,
                pieces: vec![Piece { from: 0, len, to }],
            }),
        }
    }
    reads
}

/// Reads and concatenates the parts, and checks the CRC of every block.
pub async fn gather(
    node: &Arc<Node>,
    batch: &[MergePart],
    capabilities: &Arc<[Capability]>,
) -> Result<Bytes> {
    let len: u64 = batch.iter().map(MergePart::len).sum();
    let mut data = BytesMut::zeroed(len as usize);
    let mut at = 0;
    for part in batch {
        if let MergePart::Inline(bytes) = part {
            data[at..at + bytes.len()].copy_from_slice(bytes);
        }
        at += part.len() as usize;
    }
    let mut rest = reads(batch).into_iter();
    let mut under_way = JoinSet::new();
    loop {
        while under_way.len() < READS_AT_ONCE
            && let Some(wanted) = rest.next()
        {
            let node = Arc::clone(node);
            let capabilities = Arc::clone(capabilities);
            under_way.spawn(async move {
                let found = read(&node, &wanted, &capabilities).await;
                (wanted, found)
            });
        }
        match under_way.join_next().await {
            None => return Ok(data.freeze()),
            Some(Ok((wanted, found))) => {
                let found = found?;
                for Piece { from, len, to } in wanted.pieces {
                    let from = from as usize;
                    let to = to as usize;
                    let len = len as usize;
                    data[to..to + len].copy_from_slice(&found[from..from + len]);
                }
            }
            Some(Err(error)) => return Err(Error::bug(format!("a read task failed: {error}"))),
        }
    }
}

/// Whether a pool is erasure-coded. A disk has only a fragment of such a chunk, and its server decodes the rest.
fn is_coded(map: &ClusterMap, pool: PoolId) -> bool {
    map.pool(pool)
        .is_ok_and(|pool| pool.redundancy.scheme().is_some())
}

/// Reads a range from any disk that has it, preferring local replicas.
async fn read(node: &Node, wanted: &SourceRead, capabilities: &[Capability]) -> Result<Bytes> {
    let map = node.membership.map();
    let (_, row) = map.locate(wanted.pool, wanted.chunk)?;
    let capability = capabilities.iter().find(|of| of.pool == wanted.pool);
    let none = || Capability::none(wanted.pool, wanted.chunk);
    let capability = capability.cloned().unwrap_or_else(none);
    let mut sources = row.sources();
    let is_coded = is_coded(&map, wanted.pool);
    sources.sort_by_key(|disk| node.disks.find(*disk).is_ok() == is_coded);
    let mut failed = None;
    for source in sources {
        match read_from(node, &map, source, wanted, &capability).await {
            Ok(data) => return Ok(data),
            Err(error) => {
                tracing::debug!(
                    "cannot read chunk {} from disk {source}: {error}",
                    wanted.chunk
                );
                failed = Some(error);
            }
        }
    }
    let nobody = || {
        let text = format!("no disk has chunk {} of pool {}", wanted.chunk, wanted.pool);
        Error::new(Code::ChunkMissing, text)
    };
    Err(failed.unwrap_or_else(nobody))
}

async fn read_from(
    node: &Node,
    map: &ClusterMap,
    source: DiskId,
    wanted: &SourceRead,
    capability: &Capability,
) -> Result<Bytes> {
    let SourceRead {
        pool,
        chunk,
        offset,
        len,
        ..
    } = *wanted;
    let is_coded = is_coded(map, pool);
    let (start, crcs, data) = match node.disks.find(source) {
        Ok(own) if !is_coded => {
            let _busy = node.budgets.transfer(source, len);
            let read = move |disk: &Disk| disk.read(pool, chunk, offset, len);
            let found = node.turns.take(&own, read).await?;
            (found.offset, found.crcs, found.data)
        }
        _ => {
            let (found, server) = map.disk(source)?;
            let request = DataRequest::Read(ReadChunk {
                disk: source,
                pool,
                chunk,
                capability: capability.clone(),
                offset,
                len,
            });
            match node.call(found.server, &server.address, &request).await? {
                DataReply::Data {
                    start, crcs, data, ..
                } => (start, crcs, data),
                _ => return Err(Error::malformed("unexpected reply type")),
            }
        }
    };
    if let Err(error) = frame::check_crcs(start, std::slice::from_ref(&data), &crcs) {
        if !is_coded {
            report(node, map, source, wanted, capability).await;
        }
        return Err(error);
    }
    let from = offset.checked_sub(start).map(|from| from as usize);
    let found = from.filter(|from| data.len() >= from + len as usize);
    let found =
        found.ok_or_else(|| Error::malformed("the reply does not cover the requested range"))?;
    Ok(data.slice(found..found + len as usize))
}

/// Asks a disk that returned corrupt data to verify its replica.
async fn report(
    node: &Node,
    map: &ClusterMap,
    source: DiskId,
    wanted: &SourceRead,
    capability: &Capability,
) {
    let (pool, chunk) = (wanted.pool, wanted.chunk);
    if node.disks.find(source).is_ok() {
        node.suspects.put(source, pool, chunk);
        return;
    }
    let request = DataRequest::Verify {
        disk: source,
        pool,
        chunk,
        capability: capability.clone(),
    };
    let told = match map.disk(source) {
        Ok((found, server)) => node.call(found.server, &server.address, &request).await,
        Err(error) => Err(error),
    };
    if let Err(error) = told {
        tracing::debug!("cannot report a bad copy to disk {source}: {error}");
    }
}

const _: () = assert!(READ_LEN_MAX > GAP_MAX);

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn chunk(number: u64, offset: u32, len: u32) -> MergePart {
        MergePart::Chunk {
            pool: PoolId(1),
            chunk: ChunkId(number),
            offset,
            len,
        }
    }

    /// The byte of a chunk at an offset.
    fn byte(number: u64, offset: u32) -> u8 {
        (number * 31 + u64::from(offset) * 7 + u64::from(offset >> 8)) as u8
    }

    /// The expected contents of the parts.
    fn bytes(parts: &[MergePart]) -> Vec<u8> {
        let of = |part: &MergePart| match part {
            MergePart::Inline(bytes) => bytes.to_vec(),
            MergePart::Chunk {
                chunk, offset, len, ..
            } => (*offset..offset + len)
                .map(|at| byte(chunk.0, at))
                .collect(),
        };
        parts.iter().flat_map(of).collect()
    }

    /// The contents as assembled from batches and reads, and the number of reads.
    fn gathered(parts: Vec<MergePart>) -> (Vec<u8>, usize) {
        let (mut all, mut count) = (Vec::new(), 0);
        let mut parts = VecDeque::from(parts);
        while !parts.is_empty() {
            let batch = next_batch(&mut parts);
            let mut data = bytes(&batch);
            assert!(data.len() == BATCH_LEN || parts.is_empty());
            let mut at = 0;
            for part in &batch {
                let len = part.len() as usize;
                if matches!(part, MergePart::Chunk { .. }) {
                    data[at..at + len].fill(0);
                }
                at += len;
            }
            for read in reads(&batch) {
                assert!(read.len <= READ_LEN_MAX);
                count += 1;
                for piece in read.pieces {
                    assert!(piece.from + piece.len <= read.len);
                    for at in 0..piece.len {
                        let from = read.offset + piece.from + at;
                        data[(piece.to + at) as usize] = byte(read.chunk.0, from);
                    }
                }
            }
            all.extend(data);
        }
        (all, count)
    }

    #[test]
    fn a_chunk_with_many_small_overwrites_needs_few_reads() {
        // A 4 MiB chunk in which the first 4 KiB of every 64 KiB were overwritten.
        let mut parts = Vec::new();
        for page in 0..64 {
            parts.push(chunk(100 + u64::from(page), 0, 4 << 10));
            parts.push(chunk(1, (page << 16) + (4 << 10), 60 << 10));
        }
        let expected = bytes(&parts);
        let (found, count) = gathered(parts);
        assert!(found == expected);
        assert_eq!(count, 64 + 32);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn each_byte_is_gathered_at_its_offset(
            parts in proptest::collection::vec((0u64..4, 0u32..700_000, 1u32..500_000), 1..12)
        ) {
            let of = |(kind, offset, len): (u64, u32, u32)| match kind {
                0 => MergePart::Inline(vec![offset as u8; len as usize % 256 + 1].into()),
                number => chunk(number, offset, len),
            };
            let parts: Vec<MergePart> = parts.into_iter().map(of).collect();
            let expected = bytes(&parts);
            prop_assert_eq!(checked_len(&parts).unwrap() as usize, expected.len());
            prop_assert!(gathered(parts).0 == expected);
        }
    }

    #[test]
    fn invalid_parts_are_refused() {
        let most = CHUNK_LEN_MAX;
        assert_eq!(checked_len(&[chunk(1, 0, most)]).unwrap(), most);
        for parts in [
            vec![],
            vec![chunk(1, 0, 0)],
            vec![chunk(1, most, 1)],
            vec![chunk(1, u32::MAX, 2)],
            vec![chunk(1, 0, most), chunk(2, 0, 1)],
            vec![chunk(1, 0, 1), MergePart::Inline(Bytes::new())],
        ] {
            let refused = checked_len(&parts).unwrap_err();
            assert_eq!(refused.code, Code::Malformed, "{parts:?}");
        }
    }
}
