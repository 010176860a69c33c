//! Reads a batch of small chunks or slices from one disk, with one hand-off to a blocking thread.

use super::Readable;
use crate::disk::{ChunkName, Disk};
use crate::node::Node;
use crate::node::caller::Caller;
use quarry_common::Result;
use quarry_common::ids::DiskId;
use quarry_common::wire::data::batch::{StoredChunk, WantedChunk};
use quarry_common::wire::data::slice::{Slice, WantedSlice};

/// A batch takes one of the disk's slots for this many chunks. A full batch then takes a quarter of the slots, and the
/// admitted work stays within what a hard disk does before its clients time out.
const CHUNKS_PER_SLOT: usize = 4;

/// Returns each chunk that the caller may read and the disk has intact in a segment. The client asks for any other with
/// a single read, which reports the reason and has a bad replica repaired.
///
/// # Errors
/// `NotMember` or `DiskFailed` for the disk; `Overloaded`.
pub async fn read(
    node: &Node,
    caller: Caller,
    id: DiskId,
    chunks: Vec<WantedChunk>,
) -> Result<Vec<Option<StoredChunk>>> {
    let disk = &node.disks.find(id)?;
    let mut found = vec![None; chunks.len()];
    let mut slots = Vec::new();
    let mut wanted = Vec::new();
    for (slot, one) in chunks.iter().enumerate() {
        let (pool, chunk) = (one.pool, one.chunk);
        if Readable::admit(node, caller, id, (pool, chunk), None, &one.capability).is_ok() {
            slots.push(slot);
            wanted.push((ChunkName { pool, chunk }, one.len));
        }
    }
    if wanted.is_empty() {
        return Ok(found);
    }
    node.pace.note_client();
    let _busy = node.budgets.request(id);
    let cost = wanted.len().div_ceil(CHUNKS_PER_SLOT);
    let read = move |disk: &Disk| Ok(disk.read_small_batch(&wanted));
    let stored = node.turns.take_many(disk, cost, read).await?;
    let len: usize = stored.iter().flatten().map(|chunk| chunk.data.len()).sum();
    node.metrics.read_bytes.add(len as u64);
    for (slot, chunk) in slots.into_iter().zip(stored) {
        found[slot] = chunk;
    }
    Ok(found)
}

/// Like [`read`], for ranges of replicated chunks of any length.
///
/// # Errors
/// Same as [`read`].
pub async fn slices(
    node: &Node,
    caller: Caller,
    id: DiskId,
    slices: Vec<WantedSlice>,
) -> Result<Vec<Option<Slice>>> {
    let disk = &node.disks.find(id)?;
    let admit = |one: WantedSlice| {
        let name = (one.pool, one.chunk);
        let readable = Readable::admit(node, caller, id, name, None, &one.capability);
        let is_stored = readable.is_ok_and(|readable| readable.coded.is_none());
        is_stored.then_some(one)
    };
    let wanted: Vec<Option<WantedSlice>> = slices.into_iter().map(admit).collect();
    let cost = wanted.iter().flatten().count().div_ceil(CHUNKS_PER_SLOT);
    if cost == 0 {
        return Ok(vec![None; wanted.len()]);
    }
    node.pace.note_client();
    let _busy = node.budgets.request(id);
    let read = move |disk: &Disk| {
        let mut len = 0;
        let cut = |one: Option<WantedSlice>| {
            let one = one?;
            // The client's single read reports the error.
            let blocks = disk.read(one.pool, one.chunk, one.offset, one.len).ok()?;
            len += u64::from(one.len);
            Slice::cut(
                &blocks.data,
                &blocks.crcs,
                blocks.chunk_len,
                (one.offset, one.len),
            )
        };
        let found: Vec<Option<Slice>> = wanted.into_iter().map(cut).collect();
        Ok((found, len))
    };
    let (found, len) = node.turns.take_many(disk, cost, read).await?;
    node.metrics.read_bytes.add(len);
    Ok(found)
}
