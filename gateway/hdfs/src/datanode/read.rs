//! Sends a range of a block.

use super::Connection;
use super::failure::Result;
use super::packet::{Crcs, encode_head};
use super::source::Source;
use super::wire::{read_message, within, write_pieces};
use crate::proto::{BlockOpResponse, ClientReadStatus, OpReadBlock, ReadOpChecksumInfo};
use prost::Message;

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
    let mut buffer = source.next().await?;
    let response = BlockOpResponse {
        read_op_checksum_info: Some(ReadOpChecksumInfo {
            checksum: crcs.to_message(),
            chunk_offset: offset,
        }),
        ..BlockOpResponse::default()
    };
    connection.has_responded = true;
    let mut pieces = vec![response.encode_length_delimited_to_vec().into()];

    // A program may well pause between two reads of its stream.
    let timeout = connection.gateway.config.limits.idle_timeout;
    let mut seqno = 0;
    // One write per buffer, so a short read wakes its client once.
    loop {
        let mut rest = buffer
            .as_ref()
            .map(|buffer| buffer.data.clone())
            .unwrap_or_default();
        let len = rest.len() as u64;
        while !rest.is_empty() {
            let data = rest.split_to(rest.len().min(PACKET_DATA_LEN));
            pieces.push(encode_head(offset, seqno, &data, crcs).into());
            offset += data.len() as u64;
            seqno += 1;
            pieces.push(data);
        }
        if source.is_finished() {
            pieces.push(encode_head(offset, seqno, &[], crcs).into());
        }
        write_pieces(&mut connection.streams.writer, &pieces, timeout).await?;
        connection.gateway.metrics.read_bytes.add(len);
        pieces.clear();
        drop((buffer, rest));
        if source.is_finished() {
            break;
        }
        buffer = source.next().await?;
    }
    drop(source);
    let _status: ClientReadStatus =
        within(timeout, read_message(&mut connection.streams.reader)).await?;
    Ok(())
}
