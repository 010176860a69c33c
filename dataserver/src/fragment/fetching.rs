//! Reads one fragment from one disk, which may belong to this dataserver.

use super::{STALL_TIMEOUT, in_time, name_of, read_frame};
use crate::node::Node;
use crate::read;
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::erasure::Fetched;
use quarry_common::identity::PeerName;
use quarry_common::map::ClusterMap;
use quarry_common::net::{BulkReader, BulkWriter, Peer, StreamType};
use quarry_common::task;
use quarry_common::wire::data::fragment::{FragmentRequest, FragmentTarget, ReadHeader};
use quarry_common::wire::data::{
    DataReply, DataRequest, ReadChunk, ReadReply, SMALL_READ_LEN_MAX, frame,
};
use quarry_common::{Code, Error, Result, codec};

/// Reads a range of a fragment, and verifies it against the stored block CRCs. The range starts at a block, ends at a
/// block or at the end of the fragment, and fits in one frame.
///
/// # Errors
/// `ChecksumMismatch`, after which the disk verifies its fragment; those of the disk and of the connection.
pub async fn fetch(
    node: &Node,
    map: &ClusterMap,
    target: &FragmentTarget,
    offset: u32,
    len: u32,
) -> Result<Fetched> {
    let fetched = match &node.disks.find(target.disk) {
        Ok(disk) => {
            let reading = read::own_fragment(node, map, disk, target, offset, len);
            let found = reading.await?;
            verified(found.offset, found.chunk_len, &found.crcs, found.data)
        }
        Err(_) => fetch_remote(node, map, target, offset, len).await,
    };
    let (disk, index) = (target.disk, target.index);
    match fetched {
        Ok((start, fetched)) if (start, len_of(&fetched)) == (offset, len as usize) => Ok(fetched),
        Ok(_) => Err(Error::malformed(format!(
            "disk {disk} did not return the {len} bytes at offset {offset} of fragment {index}"
        ))),
        Err(error) if error.code == Code::DamagedOnTheWay => {
            report(node, map, target.clone());
            let text = format!("fragment {index} on disk {disk} is corrupt: {error}");
            Err(Error::new(Code::ChecksumMismatch, text))
        }
        Err(error) => Err(error),
    }
}

fn len_of(fetched: &Fetched) -> usize {
    fetched.pieces.iter().map(Bytes::len).sum()
}

/// Verifies blocks that arrived in one piece, and returns them with their offset.
fn verified(start: u32, fragment_len: u32, crcs: &[Crc], data: Bytes) -> Result<(u32, Fetched)> {
    let pieces = vec![data];
    frame::check_crcs(start, &pieces, crcs)?;
    let fetched = Fetched {
        fragment_len,
        pieces,
    };
    Ok((start, fetched))
}

async fn fetch_remote(
    node: &Node,
    map: &ClusterMap,
    target: &FragmentTarget,
    offset: u32,
    len: u32,
) -> Result<(u32, Fetched)> {
    let (disk, server) = map.disk(target.disk)?;
    let read = ReadChunk {
        disk: target.disk,
        pool: target.pool,
        chunk: target.chunk,
        capability: target.capability.clone(),
        offset,
        len,
    };
    if len <= SMALL_READ_LEN_MAX {
        let request = DataRequest::Fragment(FragmentRequest::Read(read, target.index));
        return match node.call(disk.server, &server.address, &request).await? {
            DataReply::Data {
                start,
                chunk_len,
                crcs,
                data,
            } => verified(start, chunk_len, &crcs, data),
            _ => Err(Error::malformed("unexpected reply type")),
        };
    }
    let fragment = Some(target.index);
    let header = ReadHeader { read, fragment };
    let peer = node.dataserver(disk.server, &server.address).await?;
    let streaming = Box::pin(peer.while_alive(DataRequest::ping(), stream(&peer, &header)));
    in_time(STALL_TIMEOUT, streaming).await
}

async fn stream(peer: &Peer, header: &ReadHeader) -> Result<(u32, Fetched)> {
    let (send, recv) = peer.connection.open(StreamType::ReadChunk).await?;
    let mut writer = BulkWriter::new(send);
    let mut reader = BulkReader::new(recv);
    writer.write_message(header).await?;
    writer.finish()?;
    let ended = || Error::new(Code::Disconnected, "the source closed its stream");
    let reply = reader.read_message("the source's reply").await?;
    let fragment_len = match reply.ok_or_else(ended)? {
        ReadReply::Data { chunk_len, .. } => chunk_len,
        ReadReply::Failed(error) => return Err(error),
    };
    let ReadChunk { offset, len, .. } = header.read;
    let mut pieces = Vec::with_capacity(1);
    let mut received = 0;
    while received < len {
        let (data, _) = read_frame(&mut reader, offset + received, len - received).await?;
        received += data.len() as u32;
        pieces.push(data);
    }
    // Otherwise dropping the reader would stop the stream, which the source counts as a failed read.
    reader.read_end().await?;
    let fetched = Fetched {
        fragment_len,
        pieces,
    };
    Ok((offset, fetched))
}

/// Asks a disk that has returned wrong bytes to verify its fragment. If the request is lost, a scrub finds the damage.
pub(super) fn report(node: &Node, map: &ClusterMap, target: FragmentTarget) {
    let id = target.disk;
    if node.disks.find(id).is_ok() {
        if let Ok(name) = name_of(map, (target.pool, target.chunk), target.index) {
            node.suspects.put(id, name.pool, name.chunk);
        }
        return;
    }
    let Ok((disk, _)) = map.disk(id) else {
        return;
    };
    let name = PeerName::dataserver(node.cluster, disk.server);
    let Some(peer) = node.dial.connected(&name) else {
        return;
    };
    let request = codec::encode(&DataRequest::Fragment(FragmentRequest::Verify(target)));
    task::spawn(async move {
        if let Err(error) = peer.requests.call(request.into(), STALL_TIMEOUT).await {
            tracing::debug!("cannot report a bad fragment to disk {id}: {error}");
        }
    });
}
