//! Stores a new fragment on its member, which signs for it once it is durable.
//!
//! A member makes the same checks as for a replica, before the write and after the sync. The fragment is written like a
//! repaired replica: it is invisible until it is complete, synced and read back.

use super::{STALL_TIMEOUT, in_time, name_of, read_frame};
use crate::disk::{CopyWriter, Disk, Reservation};
use crate::node::Node;
use crate::node::caller::Caller;
use crate::node::membership::check_epoch;
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::erasure::{CELL_LEN, Fragment};
use quarry_common::ids::DiskId;
use quarry_common::limits::{BLOCK_LEN, FRAME_LEN_MAX};
use quarry_common::net::{BulkReader, BulkWriter, Peer, StreamType};
use quarry_common::token::{DurableFragment, MemberMac};
use quarry_common::wire::data::fragment::WriteFragment;
use quarry_common::wire::data::{DataRequest, WriteReply, frame};
use quarry_common::{Code, Error, Result, trace};
use std::time::Duration;

/// How long a member may take to sync a fragment and read it back.
const SEAL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a sender whose stream broke waits for the member's reason.
const REASON_TIMEOUT: Duration = Duration::from_secs(2);

const BLOCKS_PER_FRAME: usize = FRAME_LEN_MAX / BLOCK_LEN;

/// Stores `fragment` on `disk`, which may belong to this dataserver, and returns the disk's MAC over `durable`. Storing
/// the same bytes again is harmless.
///
/// # Errors
/// `OldMap` if the group's epoch has changed; `NotMember` unless the disk has the fragment's position; `ChunkUsed` if
/// it has other bytes under this name; `NoLease`; those of the disk and of the connection.
pub async fn store(
    node: &Node,
    disk: DiskId,
    durable: DurableFragment,
    fragment: &Fragment,
) -> Result<MemberMac> {
    let header = WriteFragment {
        disk,
        fragment: durable,
    };
    let storing = async {
        if node.disks.find(disk).is_ok() {
            let _busy = node.budgets.transfer(disk, durable.len);
            let (mut writer, _reservation) = begin(node, &header).await?;
            for (pieces, crcs) in frames(fragment) {
                in_time(STALL_TIMEOUT, writer.append(pieces.to_vec(), crcs)).await?;
            }
            return finish(node, &header, writer).await;
        }
        let map = node.membership.map();
        let (found, server) = map.disk(disk)?;
        let peer = node.dataserver(found.server, &server.address).await?;
        let sending = send(&peer, &header, fragment);
        peer.while_alive(DataRequest::ping(), sending).await
    };
    let context =
        |error: Error| error.context(format_args!("fragment {} on disk {disk}", durable.index));
    Box::pin(storing).await.map_err(context)
}

/// The blocks of each frame of a fragment, and their CRCs.
fn frames(fragment: &Fragment) -> impl Iterator<Item = (&[Bytes], &[Crc])> {
    let crcs = fragment.block_crcs.chunks(BLOCKS_PER_FRAME);
    fragment.pieces.chunks(BLOCKS_PER_FRAME).zip(crcs)
}

async fn send(peer: &Peer, header: &WriteFragment, fragment: &Fragment) -> Result<MemberMac> {
    let opening = peer.connection.open(StreamType::WriteFragment);
    let (send, recv) = in_time(STALL_TIMEOUT, opening).await?;
    let mut writer = BulkWriter::new(send);
    let mut reader = BulkReader::new(recv);
    let sent = send_frames(&mut writer, header, fragment).await;
    // A member that refuses the fragment stops the stream, and its reply says why.
    let timeout = match sent {
        Ok(()) => SEAL_TIMEOUT,
        Err(_) => REASON_TIMEOUT,
    };
    let reply = in_time(
        timeout,
        reader.read_message::<WriteReply>("a member's reply"),
    )
    .await;
    if let Ok(Some(WriteReply::Failed { error, .. })) = reply {
        return Err(error);
    }
    sent?;
    match reply? {
        Some(WriteReply::Ack { mut macs, .. }) if macs.len() == 1 => Ok(macs.remove(0)),
        _ => Err(Error::malformed("the member did not sign the fragment")),
    }
}

async fn send_frames(
    writer: &mut BulkWriter,
    header: &WriteFragment,
    fragment: &Fragment,
) -> Result<()> {
    in_time(STALL_TIMEOUT, writer.write_message(header)).await?;
    let mut offset = 0;
    for (pieces, crcs) in frames(fragment) {
        let len = pieces.iter().map(Bytes::len).sum::<usize>() as u32;
        let mut parts = vec![frame::data_prefix(offset, len, crcs)];
        parts.extend_from_slice(pieces);
        in_time(STALL_TIMEOUT, writer.write_pieces(&mut parts)).await?;
        offset += len;
    }
    writer.finish()
}

/// Serves a `WriteFragment` stream after its header, and returns the reply.
///
/// # Errors
/// `WrongRole` unless the caller is a dataserver; `Overloaded`; `Malformed` or `DamagedOnTheWay` unless the announced
/// bytes arrive; those of [`store`].
pub async fn receive(
    node: &Node,
    caller: Caller,
    header: &WriteFragment,
    reader: &mut BulkReader,
) -> Result<WriteReply> {
    trace::describe_fragment_stream(header);
    if !matches!(caller, Caller::Dataserver(..)) {
        let text = "only a dataserver may write a fragment";
        return Err(Error::new(Code::WrongRole, text));
    }
    let busy = |_| Error::new(Code::Overloaded, "too many chunks are being written");
    let _permit = node.write_streams.try_acquire().map_err(busy)?;
    let _busy = node.budgets.transfer(header.disk, header.fragment.len);
    let (mut writer, _reservation) = begin(node, header).await?;
    let DurableFragment { len, crc, .. } = header.fragment;
    let mut offset = 0;
    while offset < len {
        let (data, crcs) = in_time(STALL_TIMEOUT, read_frame(reader, offset, len - offset)).await?;
        offset += data.len() as u32;
        in_time(STALL_TIMEOUT, writer.append(vec![data], &crcs)).await?;
    }
    in_time(STALL_TIMEOUT, reader.read_end()).await?;
    Ok(WriteReply::Ack {
        len,
        crc,
        sealed: true,
        macs: vec![finish(node, header, writer).await?],
    })
}

/// Checks the epoch and the disk's position, and creates the file.
async fn begin(node: &Node, header: &WriteFragment) -> Result<(CopyWriter, Reservation)> {
    let DurableFragment {
        pool,
        chunk,
        epoch,
        index,
        len,
        crc,
    } = header.fragment;
    let id = header.disk;
    let disk = &node.disks.find(id)?;
    if len <= CELL_LEN {
        let text = format!("invalid length for a fragment: {len} bytes");
        return Err(Error::malformed(text));
    }
    node.membership.check_lease()?;
    let map = node.membership.map_of(pool, chunk, epoch).await?;
    let name = name_of(&map, (pool, chunk), index)?;
    let (_, row) = map.locate(pool, chunk)?;
    check_epoch(row, epoch, chunk)?;
    let member = row.members.get(index.position()).copied().flatten();
    if member.is_none_or(|member| member.disk != id) {
        let text = format!("{name} does not belong on disk {id} in epoch {epoch}");
        return Err(Error::new(Code::NotMember, text));
    }
    let create = move |disk: &Disk| {
        let reservation = disk.reserve_for_background(len)?;
        // The writer holds the name from here on, so no other fragment can appear after the check.
        let writer = disk.create_copy(name.pool, name.chunk, len)?;
        match disk.stat(name.pool, name.chunk)? {
            Some(old) if old.len > 0 && (old.len, old.crc) != (len, crc) => {
                let text =
                    format!("{name} already exists with other contents: use another chunk id");
                Err(Error::new(Code::ChunkUsed, text))
            }
            _ => Ok((writer, reservation)),
        }
    };
    node.turns.take(disk, create).await
}

/// Makes the fragment durable and signs it.
async fn finish(node: &Node, header: &WriteFragment, writer: CopyWriter) -> Result<MemberMac> {
    let durable = &header.fragment;
    in_time(SEAL_TIMEOUT, writer.seal(durable.len, durable.crc)).await?;
    // Recheck the lease and the epoch after the sync. If the members have changed, a backfill may already have passed
    // this chunk, so this disk must not sign for it.
    let key = node
        .membership
        .standing(durable.pool, durable.chunk, durable.epoch)?;
    Ok(durable.sign(&key, header.disk))
}
