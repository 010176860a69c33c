//! Computes the checksum of a block, from which clients derive that of a file.

use super::Connection;
use super::failure::{Failure, Result};
use super::packet::Crcs;
use super::source::Source;
use crate::proto::{
    BlockChecksumOptions, BlockChecksumType, BlockOpResponse, OpBlockChecksum,
    OpBlockChecksumResponse, TransferStatus,
};
use crc_fast::CrcAlgorithm;
use md5::{Digest, Md5};

/// A checksum in progress, as HDFS computes it for a block that was written with its default CRCs.
enum BlockDigest {
    /// The MD5 of the CRCs of all pieces.
    Md5OfCrcs(Md5),
    /// The CRC of the whole range.
    Composite(Box<crc_fast::Digest>),
}

impl BlockDigest {
    fn new(kind: BlockChecksumType) -> BlockDigest {
        match kind {
            BlockChecksumType::Md5Crc => BlockDigest::Md5OfCrcs(Md5::new()),
            BlockChecksumType::CompositeCrc => {
                BlockDigest::Composite(Box::new(crc_fast::Digest::new(CrcAlgorithm::Crc32Iscsi)))
            }
        }
    }

    /// Only the last call may end in a partial piece.
    fn add(&mut self, data: &[u8]) {
        match self {
            BlockDigest::Md5OfCrcs(md5) => md5.update(Crcs::DEFAULT.compute(data)),
            BlockDigest::Composite(crc) => crc_fast::Digest::update(crc, data),
        }
    }

    fn finish(self) -> Vec<u8> {
        match self {
            BlockDigest::Md5OfCrcs(md5) => md5.finalize().to_vec(),
            BlockDigest::Composite(crc) => {
                let crc = crc_fast::Digest::finalize(&crc) as u32;
                crc.to_be_bytes().to_vec()
            }
        }
    }
}

/// Computes the checksum of all bytes of `source`.
pub(crate) async fn digest(mut source: Source, kind: BlockChecksumType) -> Result<Vec<u8>> {
    let mut digest = BlockDigest::new(kind);
    while let Some(buffer) = source.next().await? {
        digest.add(&buffer.data);
    }
    Ok(digest.finish())
}

/// Answers with the checksum of as many bytes of the block as the request names.
pub(super) async fn block_checksum(connection: &mut Connection, op: OpBlockChecksum) -> Result<()> {
    let options = op.block_checksum_options.unwrap_or_default();
    let number = options
        .block_checksum_type
        .unwrap_or(BlockChecksumType::Md5Crc as i32);
    let Some(kind) = BlockChecksumType::from_number(number) else {
        let text = format!("block checksum type {number} is not supported");
        return Err(Failure::new(TransferStatus::ErrorUnsupported, text));
    };
    let len = op.header.block.num_bytes.unwrap_or(0);
    let source = Source::open(connection, &op.header, 0..len).await?;
    let block_checksum = digest(source, kind).await?;
    let crcs = Crcs::DEFAULT.to_message();
    let response = BlockOpResponse {
        checksum_response: Some(OpBlockChecksumResponse {
            bytes_per_crc: crcs.bytes_per_checksum,
            crc_per_block: len.div_ceil(u64::from(crcs.bytes_per_checksum)),
            block_checksum,
            crc_type: Some(crcs.kind),
            block_checksum_options: Some(BlockChecksumOptions {
                block_checksum_type: Some(number),
                stripe_length: None,
            }),
        }),
        ..BlockOpResponse::default()
    };
    connection.respond(response).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from a bitwise CRC32C and Python's MD5.
    #[test]
    fn both_checksums_cover_a_partial_piece_however_the_data_is_split() {
        let data: Vec<u8> = (0..1_600_u32).map(|at| (at % 251) as u8).collect();
        for (kind, expected) in [
            (
                BlockChecksumType::Md5Crc,
                "e00eeaed33dff31824f3a3c59b21042d",
            ),
            (BlockChecksumType::CompositeCrc, "e23688ae"),
        ] {
            for buffer_len in [512, 1_024, 2_048] {
                let mut digest = BlockDigest::new(kind);
                data.chunks(buffer_len)
                    .for_each(|buffer| digest.add(buffer));
                let hex: Vec<_> = digest
                    .finish()
                    .iter()
                    .map(|byte| format!("{byte:02x}"))
                    .collect();
                assert_eq!(hex.concat(), expected);
            }
        }
    }
}
