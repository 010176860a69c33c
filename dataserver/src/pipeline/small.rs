//! Writes a chunk of at most 64 KiB with one request and one reply per member.

use super::admit::{self, Admitted, Next};
use super::rotation::Forwarded;
use crate::node::caller::Caller;
use crate::node::io_limiter;
use crate::node::{Node, call_peer};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, DiskId};
use quarry_common::limits::SMALL_CHUNK_LEN_MAX;
use quarry_common::token::MemberMac;
use quarry_common::token::receipt::Durable;
use quarry_common::trace::{self, Phase};
use quarry_common::wire::data::{DataReply, DataRequest, WriteTarget};
use quarry_common::{Code, Error, Result};

/// Writes a small chunk here and on all later members concurrently, and returns the MACs of all of them.
///
/// # Errors
/// Those of [`admit::admit`]; `DamagedOnTheWay`; those of the local disk and of the downstream members, with the failed
/// disk named in the text.
pub async fn write(
    node: &Node,
    caller: Caller,
    target: WriteTarget,
    data: Bytes,
    crc: Crc,
) -> Result<Vec<MemberMac>> {
    write_rotated(node, caller, None, target, data, crc).await
}

/// Like [`write()`], with the head that a forwarded request names.
pub(crate) async fn write_rotated(
    node: &Node,
    caller: Caller,
    head: Option<DiskId>,
    target: WriteTarget,
    data: Bytes,
    crc: Crc,
) -> Result<Vec<MemberMac>> {
    if data.is_empty() || data.len() > SMALL_CHUNK_LEN_MAX {
        return Err(Error::malformed(format!(
            "invalid length for a small chunk: {} bytes",
            data.len()
        )));
    }
    check_crc(target.chunk, &data, crc)?;
    let len = data.len() as u32;
    let _permit = node
        .queues
        .small_write(caller, target.disk, data.len())
        .await?;
    let (admitted, head) = admit::admit_rotated(node, caller, head, &target, len).await?;
    node.pace.note_client();
    let _busy = node.budgets.request(target.disk);
    let place = &admitted.place;
    let (pool, chunk) = (place.pool, place.chunk);
    let write = admitted.disk.write_small(pool, chunk, data.clone(), crc);
    let write = io_limiter::wait_for(place.disk, write);
    let (written, passed_on) = tokio::join!(
        write,
        pass_on(node, &admitted, head, &target, data.clone(), crc)
    );
    written.map_err(|error| error.context(format_args!("disk {}", place.disk)))?;
    node.metrics.written_bytes.add(len.into());
    node.note_small_write(place.disk);
    let words = passed_on?;
    // The chunk is durable here and downstream. Recheck the lease and the epoch before signing: if the members have
    // changed, a backfill may already have listed this disk without the chunk.
    let key = node
        .membership
        .standing(place.pool, place.chunk, place.epoch)?;
    let durable = Durable {
        pool: place.pool,
        chunk: place.chunk,
        epoch: place.epoch,
        len,
        crc,
    };
    let mut macs = vec![durable.sign(&key, place.disk)];
    macs.extend(words);
    Ok(macs)
}

/// Checks a received chunk against the client's CRC.
pub(super) fn check_crc(chunk: ChunkId, data: &[u8], crc: Crc) -> Result<()> {
    if Crc::of(data) != crc {
        let text = format!("chunk {chunk} does not match its checksum");
        return Err(Error::new(Code::DamagedOnTheWay, text));
    }
    Ok(())
}

/// Forwards the chunk, and returns the MACs of the later members.
async fn pass_on(
    node: &Node,
    admitted: &Admitted,
    head: Option<DiskId>,
    target: &WriteTarget,
    data: Bytes,
    crc: Crc,
) -> Result<Vec<MemberMac>> {
    let Some(next) = &admitted.next else {
        return Ok(Vec::new());
    };
    let named = |error: Error| {
        let Next { disk, server, .. } = next;
        error.context(format_args!("disk {disk} of dataserver {server}"))
    };
    let request = DataRequest::WriteSmall {
        target: admitted.target_of(next, target),
        data,
        crc,
    };
    let _timer = trace::phase(Phase::Replica);
    let peer = node
        .dataserver(next.server, &next.address)
        .await
        .map_err(named)?;
    let request = Forwarded::new(head, peer.connection.revision(), request).map_err(named)?;
    let reply = call_peer(&peer, &request).await.map_err(named)?;
    let after = admitted.place.after.iter().copied();
    match reply {
        DataReply::Written { macs } if macs.iter().map(|word| word.disk).eq(after) => Ok(macs),
        _ => Err(named(Error::malformed("unexpected reply type"))),
    }
}
