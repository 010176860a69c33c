//! Builds a replica block by block, when every disk's replica is damaged somewhere.

use super::{BUSY_WAIT, ExpectedChunk, Frame, check, create};
use crate::disk::Disk;
use crate::node::Node;
use quarry_common::checksum::Crc;
use quarry_common::ids::DiskId;
use quarry_common::limits::BLOCK_LEN;
use quarry_common::token::Capability;
use quarry_common::wire::data::{DataReply, DataRequest, ReadChunk};
use quarry_common::{Error, Result};

/// Stores a chunk if each of its blocks is intact on one of `sources`, which may include `disk` itself. This also gives
/// a replica with intact data a new header and footer. Returns whether it did.
///
/// It writes only after a first reading has shown that the blocks add up to the expected CRC.
///
/// # Errors
/// Those of `disk`, and of a source that fails between the two readings.
pub async fn assemble(
    node: &Node,
    disk: &Disk,
    wanted: ExpectedChunk,
    sources: &[DiskId],
) -> Result<bool> {
    let mut plan = Vec::new();
    let mut crc = Crc::default();
    for at in (0..wanted.len).step_by(BLOCK_LEN) {
        let Some((source, block)) = find_block(node, wanted, sources, at).await else {
            return Ok(false);
        };
        crc = crc.then(block, u64::from(block_len(wanted, at)));
        plan.push((at, source));
    }
    if crc != wanted.crc {
        return Ok(false);
    }
    let mut writer = create(node, disk, wanted, BUSY_WAIT).await?;
    for (at, source) in plan {
        let frame = read_block(node, wanted, source, at).await?;
        writer.append(frame.pieces, &frame.crcs).await?;
    }
    // The seal checks the CRC again, syncs and reads back before it replaces anything.
    writer.seal(wanted.len, wanted.crc).await?;
    node.tally.add_copied(disk.identity().disk, wanted.len);
    Ok(true)
}

fn block_len(wanted: ExpectedChunk, at: u32) -> u32 {
    (wanted.len - at).min(BLOCK_LEN as u32)
}

/// The first source on which a block is intact, and the block's CRC.
async fn find_block(
    node: &Node,
    wanted: ExpectedChunk,
    sources: &[DiskId],
    at: u32,
) -> Option<(DiskId, Crc)> {
    for source in sources {
        if let Ok(frame) = read_block(node, wanted, *source, at).await
            && let [crc] = frame.crcs[..]
        {
            return Some((*source, crc));
        }
    }
    None
}

/// Reads and verifies one block, from a quarantined replica as well.
async fn read_block(node: &Node, wanted: ExpectedChunk, source: DiskId, at: u32) -> Result<Frame> {
    let ExpectedChunk { pool, chunk, .. } = wanted;
    let len = block_len(wanted, at);
    let (offset, data, crcs) = match &node.disks.find(source) {
        Ok(own) => {
            let read = move |disk: &Disk| {
                let read = disk.read(pool, chunk, at, len);
                read.or_else(|_| disk.read_quarantined(pool, chunk, at, len))
            };
            let read = node.turns.take(own, read).await?;
            (read.offset, read.data, read.crcs)
        }
        Err(_) => {
            let map = node.membership.map();
            let (found, server) = map.disk(source)?;
            let request = DataRequest::Read(ReadChunk {
                disk: source,
                pool,
                chunk,
                capability: Capability::none(pool, chunk),
                offset: at,
                len,
            });
            match node.call(found.server, &server.address, &request).await? {
                DataReply::Data {
                    start, data, crcs, ..
                } => (start, data, crcs),
                _ => return Err(Error::malformed("unexpected reply type")),
            }
        }
    };
    let frame = Frame {
        offset,
        pieces: vec![data],
        crcs,
    };
    node.pace.take(len as usize).await;
    check(frame, at, wanted.len)
}
