//! Copies a range of one file to another, also between shards, whose files cannot share chunks.

use super::publish::EXTENTS_AT_ONCE;
use crate::client::Client;
use crate::data::assembler::Assembler;
use crate::file::source::BoxedSource;
use crate::file::{Piece, Reader, SequentialReader};
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::task::BoxFuture;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often a long copy commits its complete chunks.
const COMMIT_EVERY: Duration = Duration::from_secs(2);

impl Client {
    /// Copies up to `len` bytes into a range that holds no data yet, normally of an unnamed file. `from` and `to` are pairs
    /// of an inode and an offset. Returns the number of bytes copied, which is 0 at the end of the source.
    ///
    /// Within a shard this is [`Client::clone_range`], and no data moves. Between shards the data passes through this
    /// client, and holes stay holes. That is not atomic: compare the source's data version before and after.
    ///
    /// # Errors
    /// Same as [`Client::clone_range`] and [`Client::publish`].
    pub async fn copy_range(
        &self,
        from: (InodeId, u64),
        to: (InodeId, u64),
        len: u64,
    ) -> Result<u64> {
        if from.0.shard() == to.0.shard() {
            Ok(self.clone_range(from, to, len).await?.0)
        } else {
            self.copy_data(from, to, len).await
        }
    }

    #[inline(never)]
    fn copy_data(
        &self,
        (from, from_offset): (InodeId, u64),
        (to, to_offset): (InodeId, u64),
        len: u64,
    ) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let reader = Reader::new(self.clone(), from, format!("inode {from}"))?;
            let end = reader.size().await?.min(from_offset.saturating_add(len));
            if end <= from_offset {
                return Ok(0);
            }
            let pieces = SequentialReader::new(Arc::new(reader), from_offset..end);
            self.write_pieces(to, to_offset, BoxedSource::new(pieces))
                .await
        })
    }

    /// Writes data to a file from `to_offset` on, skipping runs of zeros, and returns the length of both. The commits are
    /// in order, so an interruption leaves a prefix.
    #[inline(never)]
    pub(crate) fn write_pieces<'a>(
        &'a self,
        to: InodeId,
        to_offset: u64,
        mut pieces: BoxedSource<'a>,
    ) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let mut assembler = Assembler::new(self.context.data(), to.shard());
            let live = self.live();
            let mut at = to_offset;
            let mut committed = Instant::now();
            while let Some(piece) = pieces.next().await? {
                let len = match piece {
                    Piece::Data(bytes) => {
                        let len = bytes.len() as u64;
                        assembler.write(at, bytes).await?;
                        len
                    }
                    Piece::Zeros(len) => len,
                };
                at = at.saturating_add(len);
                if assembler.done_count() >= EXTENTS_AT_ONCE || committed.elapsed() >= COMMIT_EVERY
                {
                    assembler.settle_ready().await?;
                    while !assembler.is_striping() && assembler.settle_oldest().await? {}
                    committed = Instant::now();
                    live.commit_invisible(to, &assembler.take_done(), None)
                        .await?;
                }
            }
            let rest = assembler.take().await?;
            live.commit_invisible(to, &rest, Some(at)).await?;
            Ok(at - to_offset)
        })
    }
}
