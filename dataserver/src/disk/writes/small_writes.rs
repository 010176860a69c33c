//! Hands small chunks to the [segment writer](super::segment), and waits until they are durable.

use super::open_chunks::ChunkGuard;
use super::segment::{self, SmallWrite};
use crate::disk::Disk;
use crate::disk::format::name::ChunkName;
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::limits::SMALL_CHUNK_LEN_MAX;
use quarry_common::sync::lock;
use quarry_common::{Code, Error, Result};
use tokio::sync::{SemaphorePermit, mpsc, oneshot};

/// A new small chunk.
pub struct SmallChunk {
    /// The chunk's pool and id.
    pub name: ChunkName,
    /// The chunk's bytes.
    pub data: Bytes,
    /// The CRC of `data`, which the caller has checked.
    pub crc: Crc,
}

/// The segment writer's reply for one chunk.
struct Answer(oneshot::Receiver<Result<()>>);

impl Answer {
    async fn wait(self) -> Result<()> {
        self.0.await.unwrap_or_else(|_| Err(segment::stopped()))
    }
}

fn request(claim: ChunkGuard, data: Bytes, crc: Crc, replaces: bool) -> (SmallWrite, Answer) {
    let (reply, answer) = oneshot::channel();
    let write = SmallWrite {
        claim,
        data,
        crc,
        replaces,
        reply,
    };
    (write, Answer(answer))
}

impl Disk {
    /// Writes a small chunk, which is durable and readable when this returns. It shares its sync with all other waiting
    /// chunks. The caller has checked `crc`. A cancelled call may still write the chunk. The call blocks no thread, but
    /// waits for a hung disk without a timeout.
    ///
    /// Errors: as [`Disk::create_chunk`]; `Overloaded` if too many bytes are queued.
    pub async fn write_small(
        &self,
        pool: PoolId,
        chunk: ChunkId,
        data: Bytes,
        crc: Crc,
    ) -> Result<()> {
        let (claim, _space) = self.admit_small(ChunkName { pool, chunk }, data.len())?;
        self.store_small(claim, data, crc, false).await
    }

    /// [`Disk::write_small`] for the chunks of one request, with one sync. Returns a result for each, in their order.
    pub(crate) async fn write_small_batch(&self, chunks: Vec<SmallChunk>) -> Vec<Result<()>> {
        let mut group = Vec::with_capacity(chunks.len());
        let mut admitted = Vec::with_capacity(chunks.len());
        for SmallChunk { name, data, crc } in chunks {
            admitted.push(self.admit_small(name, data.len()).map(|(claim, space)| {
                let (write, answer) = request(claim, data, crc, false);
                group.push(write);
                (answer, space)
            }));
        }
        self.enqueue(group).await;
        // The writer replies in order, so waiting for the last chunk first costs one wake-up for all.
        let mut results = Vec::with_capacity(admitted.len());
        while let Some(last) = admitted.pop() {
            results.push(match last {
                Ok((answer, _space)) => answer.wait().await,
                Err(error) => Err(error),
            });
        }
        results.reverse();
        results
    }

    /// Reserves the id of a new chunk, and space in the queue. The segment writer makes the checks that may block.
    fn admit_small(
        &self,
        name: ChunkName,
        len: usize,
    ) -> Result<(ChunkGuard, SemaphorePermit<'_>)> {
        if len > SMALL_CHUNK_LEN_MAX {
            return Err(Error::malformed(format!(
                "invalid length for a small chunk: {len} bytes"
            )));
        }
        self.0.shared.note_io();
        let space = self.0.small_permits.try_acquire_many(len as u32);
        let space = space.map_err(|_| {
            let text = "too many small chunks are queued for this disk";
            Error::new(Code::Overloaded, text)
        })?;
        Ok((self.reserve(name)?, space))
    }

    /// Has the segment writer store one chunk, and waits for it.
    pub(in crate::disk) async fn store_small(
        &self,
        claim: ChunkGuard,
        data: Bytes,
        crc: Crc,
        replaces: bool,
    ) -> Result<()> {
        let (write, answer) = request(claim, data, crc, replaces);
        self.enqueue(vec![write]).await;
        answer.wait().await
    }

    /// Queues a group. If the writer has stopped, the group is dropped, which fails each of its writes.
    async fn enqueue(&self, group: Vec<SmallWrite>) {
        if let Ok(queue) = self.small_writes() {
            drop(queue.send(group).await);
        }
    }

    /// The queue of the segment writer.
    pub(in crate::disk) fn small_writes(&self) -> Result<mpsc::Sender<Vec<SmallWrite>>> {
        let queue = lock(&self.0.small_writes);
        queue.clone().ok_or_else(segment::stopped)
    }
}
