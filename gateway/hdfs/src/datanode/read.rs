//! Sends a range of a block.

use super::Connection;
use super::failure::Result;
use super::packet::{Crcs, encode_head};
use super::source::Source;
use super::wire::{read_message, within};
use crate::proto::{BlockOpResponse, ClientReadStatus, OpReadBlock, ReadOpChecksumInfo};
use bytes::Buf;
use tokio::io::AsyncWriteExt;

/// Data in a packet. Readers verify a whole packet before they return its first byte.
const PACKET_DATA_LEN: usize = 128 << 10;

/// Serves a read. The connection is ready for another operation afterwards.
///
/// CRCs are sent even if the client wants none: not all clients can read without them.
pub(super) async fn read_block(connection: &mut Connection, op: OpReadBlock) -> Result<()> {
    let crcs = Crcs::DEFAULT;
    let mut offset = op.offset - op.offset % crcs.piece_len as u64;
    let range = offset..op.offset.saturating_add(op.len);
    let mut source = Source::open(connection, &op.header.base_header, range).await?;
    // Only a failure before the response reaches the client with its cause.
    let mut next = source.next().await?;
    let response = BlockOpResponse {
        read_op_checksum_info: Some(ReadOpChecksumInfo {
            checksum: crcs.to_message(),
            chunk_offset: offset,
        }),
        ..BlockOpResponse::default()
    };
    connection.respond(response).await?;

    // A program may well pause between two reads of its stream.
    let timeout = connection.gateway.config.limits.idle_timeout;
    let (output, mut seqno) = (&mut connection.output, 0);
    while let Some(unit) = next {
        for data in unit.data.chunks(PACKET_DATA_LEN) {
            let head = encode_head(offset, seqno, data, crcs);
            let mut packet = Buf::chain(&head[..], data);
            within(timeout, output.write_all_buf(&mut packet)).await?;
            offset += data.len() as u64;
            seqno += 1;
        }
        let sent = unit.data.len() as u64;
        connection.gateway.metrics.read_bytes.add(sent);
        drop(unit);
        next = source.next().await?;
    }
    drop(source);
    let last = encode_head(offset, seqno, &[], crcs);
    within(timeout, output.write_all(&last)).await?;
    let _status: ClientReadStatus = within(timeout, read_message(&mut connection.input)).await?;
    Ok(())
}
