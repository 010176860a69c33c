//! Streams a chunk, or a range of it, as frames on a QUIC stream or a TCP connection.

use super::Readable;
use super::sink::{Frame, Sink};
use crate::disk::ChunkData;
use crate::node::Node;
use crate::node::caller::Caller;
use quarry_common::checksum::Crc;
use quarry_common::limits::{BLOCK_LEN, FRAME_LEN_MAX};
use quarry_common::net::BulkWriter;
use quarry_common::wire::data::fragment::ReadHeader;
use quarry_common::wire::data::{ReadChunk, ReadReply};
use quarry_common::{Code, Error, Result, trace};
use tokio::sync::SemaphorePermit;

/// Serves one QUIC stream on which a chunk is read, after its header.
pub async fn serve(node: &Node, caller: Caller, wanted: ReadChunk, writer: BulkWriter) {
    serve_header(node, caller, wanted.into(), writer).await;
}

/// Like [`serve`], for a header that may name a fragment.
pub(crate) async fn serve_header(
    node: &Node,
    caller: Caller,
    header: ReadHeader,
    mut writer: BulkWriter,
) {
    let answered = answer(node, caller, &header, Sink::Quic(&mut writer)).await;
    if let Err(error) = answered.and_then(|()| writer.finish()) {
        tracing::debug!("a read of chunk {} ended early: {error}", header.read.chunk);
        trace::fail(error.code);
        // A normal close would look like a complete read.
        writer.reset(false);
    }
}

/// Sends the reply and its frames. A refusal is sent as the reply; after an error the sink is unusable.
pub(super) async fn answer(
    node: &Node,
    caller: Caller,
    header: &ReadHeader,
    mut sink: Sink<'_>,
) -> Result<()> {
    let wanted = &header.read;
    trace::describe_read_stream(wanted);
    let _busy = node.budgets.read(caller, wanted.disk, wanted.len);
    let in_place = sink.takes_files();
    let begun = async {
        let permits = (slot(node, caller)?, node.queues.read_stream(caller).await?);
        Ok::<_, Error>((permits, begin(node, caller, header, in_place).await?))
    };
    let (_permits, (readable, mut now, end)) = match begun.await {
        Ok(begun) => begun,
        Err(error) => {
            trace::fail(error.code);
            return sink.reply(&ReadReply::Failed(error)).await;
        }
    };
    let reply = ReadReply::Data {
        start: block_start(wanted.offset),
        end,
        chunk_len: now.chunk_len(),
    };
    sink.reply(&reply).await?;
    while now.end() < end {
        // The next frame is read while this one is sent.
        let from = now.end();
        let len = (end - from).min(FRAME_LEN_MAX as u32);
        let ahead = next_frame(&readable, from, len, in_place);
        let (sent, next) = tokio::join!(sink.send(&readable, &now), ahead);
        sent?;
        now = next?;
    }
    sink.send(&readable, &now).await
}

/// Takes one of the server's slots for streaming reads. Repair has its own, so that it cannot keep clients from reading.
fn slot(node: &Node, caller: Caller) -> Result<SemaphorePermit<'_>> {
    let slots = match caller {
        Caller::Dataserver(..) => &node.repair_streams,
        Caller::Client(_) | Caller::Metaserver(_) => &node.read_streams,
    };
    slots.try_acquire().map_err(|_| {
        let text = "this dataserver has reached its limit of concurrent chunk reads";
        Error::new(Code::Overloaded, text)
    })
}

fn block_start(offset: u32) -> u32 {
    offset - offset % BLOCK_LEN as u32
}

/// Checks the request and loads the first frame. Also returns the end of the last frame.
async fn begin<'a>(
    node: &'a Node,
    caller: Caller,
    header: &ReadHeader,
    in_place: bool,
) -> Result<(Readable<'a>, Frame, u32)> {
    let wanted = &header.read;
    let fragment = header.fragment;
    let end = wanted.offset.checked_add(wanted.len);
    let Some(wanted_end) = end.filter(|_| wanted.len > 0) else {
        return Err(Error::malformed(format!(
            "invalid chunk read: {} bytes at offset {}",
            wanted.len, wanted.offset
        )));
    };
    let name = (wanted.pool, wanted.chunk);
    let readable = Readable::admit(
        node,
        caller,
        wanted.disk,
        name,
        fragment,
        &wanted.capability,
    )?;
    let start = block_start(wanted.offset);
    let first_len = (wanted_end - start).min(FRAME_LEN_MAX as u32);
    let first = Frame::load(&readable, start, first_len, in_place).await?;
    let chunk_len = first.chunk_len();
    if wanted_end > chunk_len {
        let text = format!(
            "chunk {} has {chunk_len} bytes on disk {}, but bytes up to {wanted_end} were requested",
            wanted.chunk, wanted.disk
        );
        return Err(readable.lacking(wanted_end, text));
    }
    let end = wanted_end.next_multiple_of(BLOCK_LEN as u32);
    Ok((readable, first, end.min(chunk_len)))
}

/// Loads exactly `len` bytes.
async fn next_frame(readable: &Readable<'_>, from: u32, len: u32, in_place: bool) -> Result<Frame> {
    let data = match Frame::load(readable, from, len, in_place).await? {
        Frame::Memory(data) => data,
        frame if frame.end() == from + len => return Ok(frame),
        // The chunk has grown, and only a frame in memory can be truncated.
        Frame::File(_) => readable.read(from, len).await?,
    };
    cut(data, len).map(Frame::Memory)
}

/// Truncates a frame to `len` bytes, because an open chunk may have grown since the stream began.
///
/// # Errors
/// `ChecksumMismatch` if the last block does not match its stored CRC. It is verified first, so that the new CRC of the
/// truncated block cannot hide corruption.
fn cut(mut frame: ChunkData, len: u32) -> Result<ChunkData> {
    let len = len as usize;
    if frame.data.len() <= len {
        return Ok(frame);
    }
    let last = (len - 1) / BLOCK_LEN;
    let from = last * BLOCK_LEN;
    let to = frame.data.len().min((last + 1) * BLOCK_LEN);
    if frame.crcs.get(last) != Some(&Crc::of(&frame.data[from..to])) {
        return Err(Error::new(
            Code::ChecksumMismatch,
            format!("block {last} of a frame does not match its stored checksum"),
        ));
    }
    frame.data.truncate(len);
    frame.crcs.truncate(last + 1);
    frame.crcs[last] = Crc::of(&frame.data[from..]);
    Ok(frame)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use quarry_common::checksum;

    #[test]
    fn a_frame_of_a_chunk_that_grew_is_verified_and_truncated() {
        let data: Vec<u8> = (0..100_000u32).map(|i| (i % 251) as u8).collect();
        let frame = |crcs| ChunkData {
            offset: 0,
            data: Bytes::from(data.clone()),
            crcs,
            chunk_len: 100_000,
        };
        let crcs = checksum::blocks(&data);
        let same = cut(frame(crcs.clone()), 100_000).unwrap();
        assert_eq!(same.crcs, crcs);
        let shorter = cut(frame(crcs.clone()), 70_000).unwrap();
        assert_eq!(&shorter.data[..], &data[..70_000]);
        assert_eq!(shorter.crcs, checksum::blocks(&data[..70_000]));
        let error = cut(frame(vec![crcs[0], Crc(1)]), 70_000).unwrap_err();
        assert_eq!(error.code, Code::ChecksumMismatch);
    }
}
