//! Packets, which carry data with a CRC for each piece.
//!
//! A packet is the payload length (4 bytes, which count themselves), the header length (2 bytes), the header, the CRCs
//! and the data. Numbers are big-endian.

use super::budget::{Budget, Permit};
use super::failure::{Failure, Result};
use super::wire::within;
use crate::proto::{Checksum, ChecksumType, PacketHeader, TransferStatus};
use bytes::{BufMut, Bytes};
use prost::Message;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The limit of Hadoop on CRCs and data together.
const PAYLOAD_LEN_MAX: usize = 16 << 20;

/// A header has five fields of at most nine bytes. This leaves space for new ones.
const HEADER_LEN_MAX: usize = 256;

const CRC_LEN: usize = 4;

/// The sequence number of a packet that only keeps the connection alive.
pub(super) const HEARTBEAT: i64 = -1;

/// How data is checksummed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Crcs {
    kind: ChecksumType,
    pub piece_len: usize,
}

impl Crcs {
    /// The default of HDFS, which the gateway uses for all that it sends.
    pub const DEFAULT: Crcs = Crcs {
        kind: ChecksumType::ChecksumCrc32c,
        piece_len: 512,
    };

    /// Returns what a writer has chosen.
    pub fn of(checksum: &Checksum) -> Result<Crcs> {
        let piece_len = checksum.bytes_per_checksum as usize;
        match ChecksumType::from_number(checksum.kind) {
            Some(kind) if piece_len > 0 => Ok(Crcs { kind, piece_len }),
            _ => Err(Failure::invalid("unknown checksum type or length")),
        }
    }

    pub fn to_message(self) -> Checksum {
        Checksum {
            kind: self.kind as i32,
            bytes_per_checksum: self.piece_len as u32,
        }
    }

    /// Returns the length of the CRCs for `data_len` bytes.
    fn len_for(self, data_len: usize) -> usize {
        match self.kind {
            ChecksumType::ChecksumNull => 0,
            _ => data_len.div_ceil(self.piece_len) * CRC_LEN,
        }
    }

    /// Returns the CRCs of the pieces of `data`, as they are sent.
    pub fn compute(self, data: &[u8]) -> Vec<u8> {
        let crc: fn(&[u8]) -> u32 = match self.kind {
            ChecksumType::ChecksumNull => return Vec::new(),
            ChecksumType::ChecksumCrc32 => crc32fast::hash,
            ChecksumType::ChecksumCrc32c => crc32c,
        };
        let mut crcs = Vec::with_capacity(self.len_for(data.len()));
        for piece in data.chunks(self.piece_len) {
            crcs.extend_from_slice(&crc(piece).to_be_bytes());
        }
        crcs
    }
}

/// The CRC-32C of one piece. The library is tuned for long inputs, and its setup dominates at 512 bytes.
fn crc32c(piece: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let (words, []) = piece.as_chunks::<8>()
        && is_x86_feature_detected!("sse4.2")
    {
        #[target_feature(enable = "sse4.2")]
        fn of_words(words: &[[u8; 8]]) -> u32 {
            let mut crc = u64::from(u32::MAX);
            for word in words {
                crc = std::arch::x86_64::_mm_crc32_u64(crc, u64::from_le_bytes(*word));
            }
            !(crc as u32)
        }
        // SAFETY: the processor has SSE 4.2.
        return unsafe { of_words(words) };
    }
    crc_fast::crc32_iscsi(piece)
}

/// A received packet whose CRCs were right.
#[derive(Debug)]
pub(super) struct Packet {
    pub header: PacketHeader,
    pub data: Bytes,
    /// The memory of an unusually large packet.
    pub permit: Option<Permit>,
}

/// Returns all of a packet but its data. An empty packet is the last one.
pub(super) fn encode_head(offset: u64, seqno: i64, data: &[u8], crcs: Crcs) -> Vec<u8> {
    let header = PacketHeader {
        offset_in_block: offset as i64,
        seqno,
        last_packet_in_block: data.is_empty(),
        data_len: data.len() as i32,
        sync_block: None,
    };
    frame(&header, &crcs.compute(data))
}

/// Returns the lengths, the header and the CRCs of a packet.
pub(super) fn frame(header: &PacketHeader, crcs: &[u8]) -> Vec<u8> {
    let mut head = Vec::with_capacity(6 + header.encoded_len() + crcs.len());
    head.put_u32((4 + crcs.len()) as u32 + header.data_len as u32);
    head.put_u16(header.encoded_len() as u16);
    header.encode_raw(&mut head);
    head.extend_from_slice(crcs);
    head
}

/// Reads and verifies a packet. Its head and its payload may each take up to `timeout`. Not cancel-safe.
pub(super) async fn read_packet(
    input: &mut (impl AsyncRead + Unpin),
    crcs: Crcs,
    budget: &Budget,
    timeout: Duration,
) -> Result<Packet> {
    let (header, payload_len) = within(timeout, read_head(input, crcs)).await?;
    let permit = budget.for_packet(payload_len).await;
    let mut data = within(timeout, read_bytes(input, payload_len)).await?;
    let sent = data.split_to(payload_len - header.data_len as usize);
    if sent != crcs.compute(&data) {
        let text = format!(
            "the packet at offset {} of the block was damaged in transit",
            header.offset_in_block
        );
        return Err(Failure::new(TransferStatus::ErrorChecksum, text));
    }
    Ok(Packet {
        header,
        data,
        permit,
    })
}

/// Returns a packet's header, and the length of its CRCs and data, once they are known to agree.
async fn read_head(
    input: &mut (impl AsyncRead + Unpin),
    crcs: Crcs,
) -> Result<(PacketHeader, usize)> {
    let payload_len = (input.read_u32().await? as usize).checked_sub(4);
    let header_len = usize::from(input.read_u16().await?);
    let is_allowed = |len: &usize| *len <= PAYLOAD_LEN_MAX && header_len <= HEADER_LEN_MAX;
    let Some(payload_len) = payload_len.filter(is_allowed) else {
        return Err(Failure::invalid(
            "a packet has an invalid length: the limit is 16 MiB",
        ));
    };
    let header = PacketHeader::decode(read_bytes(input, header_len).await?)?;
    let expected = usize::try_from(header.data_len).map(|len| crcs.len_for(len) + len);
    if expected != Ok(payload_len) || header.offset_in_block < 0 {
        return Err(Failure::invalid(
            "the header of a packet contradicts its length",
        ));
    }
    Ok((header, payload_len))
}

async fn read_bytes(input: &mut (impl AsyncRead + Unpin), len: usize) -> io::Result<Bytes> {
    let mut bytes = Vec::with_capacity(len);
    let mut rest = input.take(len as u64);
    while bytes.len() < len {
        if rest.read_buf(&mut bytes).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::sample::Index;

    /// Returns the packet and the number of bytes that were not read.
    fn parse(mut bytes: &[u8], crcs: Crcs) -> (super::Result<Packet>, usize) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let (budget, timeout) = (Budget::default(), Duration::from_secs(600));
        let runtime = runtime.enable_time().build().unwrap();
        let packet = runtime.block_on(read_packet(&mut bytes, crcs, &budget, timeout));
        (packet, bytes.len())
    }

    fn packet(data: &[u8], crcs: Crcs) -> Vec<u8> {
        [&encode_head(512, 7, data, crcs)[..], data].concat()
    }

    fn crcs(kind: i32, bytes_per_checksum: u32) -> Crcs {
        let checksum = Checksum {
            kind,
            bytes_per_checksum,
        };
        Crcs::of(&checksum).unwrap()
    }

    fn data() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(any::<u8>(), 1..1_500)
    }

    #[test]
    fn crcs_have_their_standard_check_values() {
        assert_eq!(
            crcs(1, 9).compute(b"123456789"),
            0xcbf4_3926_u32.to_be_bytes()
        );
        assert_eq!(
            crcs(2, 9).compute(b"123456789"),
            0xe306_9283_u32.to_be_bytes()
        );
        assert!(Crcs::of(&Checksum::default()).is_err());
    }

    proptest! {
        #[test]
        fn a_packet_is_read_whole_or_not_at_all(data in data(), kind in 0..3, piece in 1..600u32, cut: Index) {
            let crcs = crcs(kind, piece);
            let bytes = packet(&data, crcs);
            let (read, left) = parse(&[&bytes[..], &b"next"[..]].concat(), crcs);
            let read = read.unwrap();
            prop_assert_eq!((&read.data[..], read.header.seqno, left), (&data[..], 7, 4));
            prop_assert!(parse(&bytes[..cut.index(bytes.len())], crcs).0.is_err());
        }

        #[test]
        fn a_damaged_packet_never_yields_other_data(data in data(), at: Index, bit in 0..8u8, in_head: bool) {
            let mut bytes = packet(&data, Crcs::DEFAULT);
            let at = at.index(if in_head { bytes.len() - data.len() } else { bytes.len() });
            bytes[at] ^= 1 << bit;
            if let (Ok(read), _) = parse(&bytes, Crcs::DEFAULT) {
                prop_assert_eq!(&read.data[..], &data[..]);
            }
        }

        #[test]
        fn excessive_lengths_are_refused_before_anything_else_is_read(payload: u32, header: u16, rest in data()) {
            let bytes = [&payload.to_be_bytes()[..], &header.to_be_bytes()[..], &rest[..]].concat();
            let (read, left) = parse(&bytes, Crcs::DEFAULT);
            if payload as usize > PAYLOAD_LEN_MAX + 4 || usize::from(header) > HEADER_LEN_MAX {
                prop_assert_eq!(read.unwrap_err().status(), Some(TransferStatus::ErrorInvalid));
                prop_assert_eq!(left, rest.len());
            }
        }
    }
}
