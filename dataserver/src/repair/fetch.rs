//! Copies a whole chunk from another disk, verifies it, syncs it and reads it back.

mod assemble;

pub use assemble::assemble;

use crate::disk::{ChunkName, CopyWriter, Disk};
use crate::node::Node;
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::limits::{BLOCK_LEN, FRAME_LEN_MAX};
use quarry_common::map::{ClusterMap, DiskState};
use quarry_common::net::{BulkReader, BulkWriter, StreamType};
use quarry_common::token::Capability;
use quarry_common::wire::data::frame::{self, Head};
use quarry_common::wire::data::{
    DataReply, DataRequest, ReadChunk, ReadReply, ReplicaInfo, ReplicaState, SMALL_READ_LEN_MAX,
};
use quarry_common::{Code, Error, Kind, Result};
use std::time::{Duration, Instant};

/// The stall timeout for a source.
const SOURCE_WAIT: Duration = Duration::from_secs(20);

/// How long to wait for an earlier attempt to end.
pub(super) const BUSY_WAIT: Duration = Duration::from_secs(1);

/// The chunk to fetch, with its expected length and checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpectedChunk {
    /// The pool.
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The number of bytes to fetch, from the start of the chunk.
    pub len: u32,
    /// The CRC of the first `len` bytes.
    pub crc: Crc,
}

/// The result of an attempt to copy a chunk.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The local disk has the chunk.
    Stored,
    /// No source can supply the chunk, or it is pending delete. Sources that are out and unresponsive are disregarded.
    Nobody,
    /// Retry later: a source is unreachable, or the local disk cannot store the chunk.
    Later(Error),
}

/// Why a copy from one source failed.
enum Failure {
    /// The source's replica is missing or corrupt.
    CanNot(Error),
    /// The source failed, but may have a good replica.
    Unknown(Error),
    /// The local disk failed to store the chunk.
    Own(Error),
}

/// Whether a copy yields to clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Throttled to the repair rate.
    Paced,
    /// Not throttled.
    Now,
}

/// Copies a chunk to `disk` from the first of `sources` that can supply it. A longer, quarantined replica on `disk` is
/// rewritten from its own intact prefix if possible, because a writer may yet commit more than is wanted now.
pub async fn fetch(
    node: &Node,
    disk: &Disk,
    wanted: ExpectedChunk,
    sources: &[DiskId],
    priority: Priority,
) -> Outcome {
    if node.doomed.contains(wanted.pool, wanted.chunk) {
        return Outcome::Nobody;
    }
    let look = move |disk: &Disk| {
        let (pool, chunk) = (wanted.pool, wanted.chunk);
        let is_held = has(disk, wanted)?;
        let intact = disk.intact_prefix(ChunkName { pool, chunk }, wanted.len, wanted.crc)?;
        Ok((is_held, intact))
    };
    let own = disk.identity().disk;
    let local = match node.turns.take(disk, look).await {
        // It was written or copied meanwhile.
        Ok((true, _)) => return Outcome::Stored,
        Ok((_, intact)) => intact.map(|(len, crc)| (&own, ExpectedChunk { len, crc, ..wanted })),
        Err(error) => return Outcome::Later(error),
    };
    let map = node.membership.map();
    let mut later = None;
    let others = sources.iter().filter(|source| **source != own);
    let attempts = local
        .into_iter()
        .chain(others.zip(std::iter::repeat(wanted)));
    for (attempt, (source, wanted)) in attempts.enumerate() {
        // After a failed attempt, wait for its aborted copy to release the chunk. On the first attempt, a busy chunk
        // belongs to another operation, which may take long.
        let busy_timeout = if attempt == 0 { Duration::ZERO } else { BUSY_WAIT };
        match copy(node, &map, disk, wanted, *source, (priority, busy_timeout)).await {
            Ok(()) => return Outcome::Stored,
            Err(Failure::Own(error)) => return Outcome::Later(error),
            Err(Failure::CanNot(error)) => {
                tracing::debug!(
                    "cannot fetch chunk {} from disk {source}: {error}",
                    wanted.chunk
                );
            }
            // Do not wait for a disk that is out and unresponsive. If it ever returns, its replica returns with it.
            Err(Failure::Unknown(error)) if is_out(&map, *source) => {
                tracing::debug!("disk {source} is out and not responding: {error}");
            }
            // The stream of a quarantined replica may break off at an unreadable block, so a retry would not help.
            Err(Failure::Unknown(error)) if is_bad_there(node, &map, *source, wanted).await => {
                tracing::debug!(
                    "cannot fetch chunk {} from disk {source}: {error}",
                    wanted.chunk
                );
            }
            Err(Failure::Unknown(error)) => later = Some(error),
        }
    }
    later.map_or(Outcome::Nobody, Outcome::Later)
}

async fn is_bad_there(
    node: &Node,
    map: &ClusterMap,
    source: DiskId,
    wanted: ExpectedChunk,
) -> bool {
    let found = stat(node, map, source, (wanted.pool, wanted.chunk)).await;
    matches!(found, Ok(Some(found)) if found.state == ReplicaState::SetAside)
}

/// Whether the first `wanted.len` bytes of a chunk are durable on a disk with the expected CRC. Any tail is ignored.
///
/// # Errors
/// Those of the index; `Overloaded` if the disk does not answer in time.
pub async fn is_held(node: &Node, disk: &Disk, wanted: ExpectedChunk) -> Result<bool> {
    let look = move |disk: &Disk| has(disk, wanted);
    node.turns.take(disk, look).await
}

/// Like `is_held`, but without taking an IO slot. Blocks.
///
/// # Errors
/// Those of the index.
pub fn has(disk: &Disk, wanted: ExpectedChunk) -> Result<bool> {
    let ExpectedChunk {
        pool,
        chunk,
        len,
        crc,
    } = wanted;
    match disk.prefix_crc(pool, chunk, len) {
        Ok(found) => Ok(found == Some(crc)),
        // The block in which the prefix ends is corrupt, so verify the whole replica.
        Err(error) if error.kind() == Kind::Corrupt => disk.verify(pool, chunk).map(|_| false),
        Err(error) => Err(error),
    }
}

/// Whether a disk is out, or no longer in the map.
pub fn is_out(map: &ClusterMap, disk: DiskId) -> bool {
    let disk = map.topology.disks.get(&disk);
    disk.is_none_or(|disk| disk.state == DiskState::Out)
}

/// Returns the length, CRC and state of a source's replica, if it has one.
///
/// # Errors
/// The source's error, or a connection failure.
pub async fn stat(
    node: &Node,
    map: &ClusterMap,
    source: DiskId,
    (pool, chunk): (PoolId, ChunkId),
) -> Result<Option<ReplicaInfo>> {
    if let Ok(own) = &node.disks.find(source) {
        let look = move |disk: &Disk| disk.stat(pool, chunk);
        let found = node.turns.take(own, look).await?;
        return Ok(found.map(crate::read::replica_info));
    }
    let (found, server) = map.disk(source)?;
    let request = DataRequest::Stat {
        disk: source,
        pool,
        chunk,
        capability: Capability::none(pool, chunk),
    };
    match node.call(found.server, &server.address, &request).await? {
        DataReply::Chunk(found) => Ok(found),
        _ => Err(Error::malformed("unexpected reply type")),
    }
}

/// The source of the data.
enum Feed {
    /// Another disk of this dataserver.
    Own(Disk),
    /// The whole chunk, from a single reply.
    Whole(Frame),
    /// A stream.
    Stream(BulkReader),
}

struct Frame {
    offset: u32,
    pieces: Vec<Bytes>,
    crcs: Vec<Crc>,
}

async fn copy(
    node: &Node,
    map: &ClusterMap,
    disk: &Disk,
    wanted: ExpectedChunk,
    source: DiskId,
    (priority, busy_timeout): (Priority, Duration),
) -> Result<(), Failure> {
    // A source on another dataserver is charged there.
    let _busy = [disk.identity().disk, source].map(|id| node.budgets.transfer(id, wanted.len));
    let mut feed = open(node, map, wanted, source).await.map_err(of_source)?;
    let mut writer = create(node, disk, wanted, busy_timeout)
        .await
        .map_err(Failure::Own)?;
    let copied = take_all(node, disk, &mut feed, wanted, &mut writer, priority).await;
    if let Err(Failure::CanNot(error)) = &copied
        && matches!(error.code, Code::DamagedOnTheWay | Code::ChecksumMismatch)
    {
        report(node, map, source, wanted).await;
    }
    copied?;
    if node.doomed.contains(wanted.pool, wanted.chunk) {
        let text = "the metaservers marked the chunk for deletion in the meantime";
        return Err(Failure::CanNot(Error::new(Code::ChunkMissing, text)));
    }
    // The seal syncs the copy and reads it back before it replaces the old replica.
    let sealed = writer.seal(wanted.len, wanted.crc).await;
    sealed.map_err(Failure::Own)?;
    node.tally.add_copied(disk.identity().disk, wanted.len);
    Ok(())
}

/// Begins a copy. Waits up to `busy_timeout` for another write, copy or deletion of the chunk to end.
pub(super) async fn create(
    node: &Node,
    disk: &Disk,
    wanted: ExpectedChunk,
    busy_timeout: Duration,
) -> Result<CopyWriter> {
    let ExpectedChunk {
        pool, chunk, len, ..
    } = wanted;
    let began = Instant::now();
    loop {
        let create = move |disk: &Disk| disk.create_copy(pool, chunk, len);
        match node.turns.take(disk, create).await {
            Err(error) if error.code == Code::Busy && began.elapsed() < busy_timeout => {
                tokio::time::sleep(BUSY_WAIT / 100).await;
            }
            settled => return settled,
        }
    }
}

fn of_source(error: Error) -> Failure {
    match error.code {
        // A backfilling member may get the chunk later, but only from sources that this disk also tries.
        Code::ChunkMissing | Code::NotYet => Failure::CanNot(error),
        Code::ChecksumMismatch | Code::DamagedOnTheWay => Failure::CanNot(error),
        _ => Failure::Unknown(error),
    }
}

/// Asks a source for the chunk.
async fn open(
    node: &Node,
    map: &ClusterMap,
    wanted: ExpectedChunk,
    source: DiskId,
) -> Result<Feed> {
    if let Ok(own) = &node.disks.find(source) {
        return Ok(Feed::Own(own.clone()));
    }
    let (found, server) = map.disk(source)?;
    let request = ReadChunk {
        disk: source,
        pool: wanted.pool,
        chunk: wanted.chunk,
        capability: Capability::none(wanted.pool, wanted.chunk),
        offset: 0,
        len: wanted.len,
    };
    // The reply contains whole blocks.
    if wanted.len.next_multiple_of(BLOCK_LEN as u32) <= SMALL_READ_LEN_MAX {
        let request = DataRequest::Read(request);
        return match node.call(found.server, &server.address, &request).await? {
            DataReply::Data {
                start: 0,
                crcs,
                data,
                ..
            } => Ok(Feed::Whole(Frame {
                offset: 0,
                pieces: vec![data],
                crcs,
            })),
            _ => Err(Error::malformed("unexpected reply type")),
        };
    }
    let opening = async {
        let peer = node.dataserver(found.server, &server.address).await?;
        let (send, recv) = peer.connection.open(StreamType::ReadChunk).await?;
        let mut writer = BulkWriter::new(send);
        let mut reader = BulkReader::new(recv);
        writer.write_message(&request).await?;
        writer.finish()?;
        let ended = || Error::new(Code::Disconnected, "the source closed its stream");
        let reply = reader.read_message("the source's reply").await?;
        match reply.ok_or_else(ended)? {
            ReadReply::Data { start: 0, .. } => Ok(Feed::Stream(reader)),
            ReadReply::Data { .. } => Err(Error::malformed("chunk data arrived out of order")),
            ReadReply::Failed(error) => Err(error),
        }
    };
    in_time(opening).await
}

async fn in_time<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let late = |_| {
        let text = format!("the source sent nothing for {} s", SOURCE_WAIT.as_secs());
        Err(Error::new(Code::Disconnected, text))
    };
    let done = tokio::time::timeout(SOURCE_WAIT, work).await;
    done.unwrap_or_else(late)
}

/// Receives the chunk, verifies the CRC of each block and of the whole, and appends the data to `writer`.
async fn take_all(
    node: &Node,
    disk: &Disk,
    feed: &mut Feed,
    wanted: ExpectedChunk,
    writer: &mut CopyWriter,
    priority: Priority,
) -> Result<(), Failure> {
    let mut at = 0;
    let mut crc = Crc::default();
    while at < wanted.len {
        let frame = next(node, feed, wanted, at).await.map_err(of_source)?;
        let frame = check(frame, at, wanted.len).map_err(of_source)?;
        let len: usize = frame.pieces.iter().map(Bytes::len).sum();
        for (part_len, part) in frame::parts(at, len as u32).zip(&frame.crcs) {
            crc = crc.then(*part, part_len as u64);
        }
        at += len as u32;
        if at == wanted.len && crc != wanted.crc {
            let text = "the data does not match the listing";
            return Err(Failure::CanNot(Error::new(Code::ChecksumMismatch, text)));
        }
        if priority == Priority::Paced {
            node.pace.take_for(disk.identity().disk, len).await;
        }
        let taken = writer.append(frame.pieces, &frame.crcs).await;
        taken.map_err(Failure::Own)?;
    }
    Ok(())
}

/// The frame at `at`.
async fn next(node: &Node, feed: &mut Feed, wanted: ExpectedChunk, at: u32) -> Result<Frame> {
    match feed {
        Feed::Own(disk) => {
            let len = (wanted.len - at).min(FRAME_LEN_MAX as u32);
            let ExpectedChunk { pool, chunk, .. } = wanted;
            let read = move |disk: &Disk| {
                let read = disk.read(pool, chunk, at, len);
                // The intact blocks of a quarantined replica may cover the wanted range.
                read.or_else(|error| {
                    disk.read_quarantined(pool, chunk, at, len)
                        .map_err(|_| error)
                })
            };
            let data = node.turns.take(disk, read).await?;
            Ok(Frame {
                offset: data.offset,
                pieces: vec![data.data],
                crcs: data.crcs,
            })
        }
        Feed::Whole(frame) => Ok(Frame {
            offset: frame.offset,
            pieces: std::mem::take(&mut frame.pieces),
            crcs: std::mem::take(&mut frame.crcs),
        }),
        Feed::Stream(reader) => {
            let reading = async {
                let mut head = [0; frame::HEAD_LEN];
                head.copy_from_slice(&reader.read_small(frame::HEAD_LEN).await?);
                let Head::Data { offset, len } = Head::decode(&head)? else {
                    return Err(Error::malformed(
                        "the source sent an unexpected message instead of data",
                    ));
                };
                let crcs = reader.read_small(4 * frame::crcs_of(offset, len)).await?;
                Ok(Frame {
                    offset,
                    crcs: frame::decode_crcs(&crcs),
                    pieces: reader.read_exact_pieces(len as usize).await?,
                })
            };
            in_time(reading).await
        }
    }
}

/// Verifies a frame and truncates it at `wanted_len`. The source sends whole blocks, and its replica may be longer.
fn check(mut frame: Frame, at: u32, wanted_len: u32) -> Result<Frame> {
    let len: usize = frame.pieces.iter().map(Bytes::len).sum();
    if frame.offset != at || len == 0 {
        return Err(Error::malformed("chunk data arrived out of order"));
    }
    frame::check_crcs(frame.offset, &frame.pieces, &frame.crcs)?;
    let mut left = (wanted_len - at) as usize;
    if len > left {
        for piece in &mut frame.pieces {
            piece.truncate(left);
            left -= piece.len();
        }
        frame.crcs = frame::compute_crcs(at, &frame.pieces);
    }
    Ok(frame)
}

/// Asks a source that returned corrupt data to verify its replica.
async fn report(node: &Node, map: &ClusterMap, source: DiskId, wanted: ExpectedChunk) {
    let ExpectedChunk { pool, chunk, .. } = wanted;
    if node.disks.find(source).is_ok() {
        node.suspects.put(source, pool, chunk);
        return;
    }
    let request = DataRequest::Verify {
        disk: source,
        pool,
        chunk,
        capability: Capability::none(pool, chunk),
    };
    let told = match map.disk(source) {
        Ok((found, server)) => node.call(found.server, &server.address, &request).await,
        Err(error) => Err(error),
    };
    if let Err(error) = told {
        tracing::debug!("cannot report a bad copy to disk {source}: {error}");
    }
}

#[allow(deprecated)]
pub use crate::deprecated::{Haste, Wanted};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_verified_and_truncated_to_the_wanted_length() {
        let data: Vec<u8> = (0..200_000u32).map(|i| (i % 251) as u8).collect();
        let pieces = vec![
            Bytes::copy_from_slice(&data[..70_000]),
            Bytes::copy_from_slice(&data[70_000..]),
        ];
        let frame = |offset, change: usize| {
            let mut crcs = frame::compute_crcs(0, &pieces);
            crcs[1].0 ^= change as u32;
            Frame {
                offset,
                pieces: pieces.clone(),
                crcs,
            }
        };
        for len in [1, 65_536, 65_537, 69_999, 70_001, 200_000] {
            let cut = check(frame(0, 0), 0, len).unwrap();
            let bytes: Vec<u8> = cut.pieces.concat();
            assert_eq!(bytes, data[..len as usize]);
            assert_eq!(cut.crcs, frame::compute_crcs(0, &[Bytes::from(bytes)]));
        }
        let code = |frame, at| check(frame, at, 200_000).map(drop).unwrap_err().code;
        assert_eq!(code(frame(0, 1), 0), Code::DamagedOnTheWay);
        assert_eq!(code(frame(65_536, 0), 0), Code::Malformed);
        let empty = Frame {
            offset: 0,
            pieces: vec![],
            crcs: vec![],
        };
        assert_eq!(code(empty, 0), Code::Malformed);
    }
}
