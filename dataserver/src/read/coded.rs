//! Answers an ordinary read of an erasure-coded chunk with the chunk's original bytes.
//!
//! Clients of the first release and extent merging know nothing about fragments. The disk that they ask gathers the
//! cells from the other members, and decodes around those that are missing.

use crate::disk::ChunkData;
use crate::fragment::GroupSource;
use quarry_common::erasure::{self, Trailer};
use quarry_common::limits::BLOCK_LEN;
use quarry_common::wire::data::{ReplicaInfo, ReplicaState};
use quarry_common::{Code, Error, Result};
use tokio::sync::OnceCell;

/// An erasure-coded chunk that is being read. Its futures are boxed, to keep those of replicated reads small.
pub(super) struct CodedRead<'a> {
    source: GroupSource<'a>,
    trailer: OnceCell<Trailer>,
}

impl<'a> CodedRead<'a> {
    pub fn new(source: GroupSource<'a>) -> CodedRead<'a> {
        let trailer = OnceCell::new();
        CodedRead { source, trailer }
    }

    async fn trailer(&self) -> Result<&Trailer> {
        let source = &self.source;
        let read = || {
            Box::pin(erasure::read_trailer(
                source,
                source.scheme(),
                None,
                source.nearest(),
            ))
        };
        self.trailer.get_or_try_init(read).await
    }

    /// The whole blocks around a range, with their original CRCs.
    ///
    /// # Errors
    /// `ChunkMissing` if the chunk is shorter, or too many fragments are lost; those of [`erasure::read`].
    pub async fn read(&self, offset: u32, len: u32) -> Result<ChunkData> {
        let trailer = self.trailer().await?;
        let chunk_len = trailer.chunk_len();
        let Some(end) = offset.checked_add(len).filter(|end| *end <= chunk_len) else {
            let text = format!(
                "the chunk has {chunk_len} bytes, but {len} bytes at offset {offset} were requested"
            );
            return Err(Error::new(Code::ChunkMissing, text));
        };
        let blocks = offset as usize / BLOCK_LEN..(end as usize).div_ceil(BLOCK_LEN);
        let start = (blocks.start * BLOCK_LEN) as u32;
        let end = chunk_len.min((blocks.end * BLOCK_LEN) as u32);
        let pieces = Box::pin(erasure::read(&self.source, trailer, start, end - start)).await?;
        Ok(ChunkData {
            offset: start,
            data: pieces.concat().into(),
            crcs: trailer.block_crcs()[blocks].to_vec(),
            chunk_len,
        })
    }

    /// Describes the chunk as a sealed replica, or returns `None` if no fragment is found.
    ///
    /// # Errors
    /// The transient errors of [`erasure::read_trailer`].
    pub async fn stat(&self) -> Result<Option<ReplicaInfo>> {
        match self.trailer().await {
            Ok(trailer) => Ok(Some(ReplicaInfo {
                len: trailer.chunk_len(),
                crc: trailer.chunk_crc(),
                state: ReplicaState::Sealed,
            })),
            Err(error) if error.code == Code::ChunkMissing => Ok(None),
            Err(error) => Err(error),
        }
    }
}
