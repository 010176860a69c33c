//! Writes a batch of small chunks to one disk, and forwards nothing.
//!
//! The client sends each chunk to every member. This member makes the same checks as a hop of the pipeline, before the
//! write and after the sync, and signs only for itself. The state machine requires the MACs of all members.

use super::{admit, small};
use crate::disk::{ChunkName, SmallChunk};
use crate::node::caller::Caller;
use crate::node::{Node, io_limiter, unix_seconds};
use quarry_common::ids::DiskId;
use quarry_common::map::ClusterMap;
use quarry_common::token::receipt::Durable;
use quarry_common::token::{Access, MemberMac};
use quarry_common::wire::data::batch::NewChunk;
use quarry_common::{Code, Error, Result};
use std::sync::Arc;

/// Writes `chunks` with one sync, and returns a MAC or an error for each. The caller has checked their limits, and `len` is
/// their total length in bytes.
///
/// # Errors
/// Those that concern all chunks: `NotMember` or `DiskFailed` for the disk, `NoLease`, `Overloaded`.
pub async fn write(
    node: &Node,
    caller: Caller,
    id: DiskId,
    chunks: Vec<NewChunk>,
    len: usize,
) -> Result<Vec<Result<MemberMac>>> {
    let disk = &node.disks.find(id)?;
    let _permit = node.queues.small_write(caller, id, len).await?;
    let authorize = |chunk| authorize(node, caller, chunk);
    let chunks: Vec<Result<NewChunk>> = chunks.into_iter().map(authorize).collect();
    node.membership.check_lease()?;
    let map = map_for(node, &chunks).await?;
    let mut accepted = Vec::with_capacity(chunks.len());
    let mut accept = |new: NewChunk| -> Result<Durable> {
        let durable = check_place(&map, id, &new)?;
        let NewChunk {
            pool,
            chunk,
            data,
            crc,
            ..
        } = new;
        let name = ChunkName { pool, chunk };
        accepted.push(SmallChunk { name, data, crc });
        Ok(durable)
    };
    let placed: Vec<Result<Durable>> = chunks.into_iter().map(|chunk| accept(chunk?)).collect();
    node.pace.note_client();
    let _busy = node.budgets.request(id);
    let writing = async { Ok(disk.write_small_batch(accepted).await) };
    let mut written = io_limiter::wait_for(id, writing).await?.into_iter();
    node.note_small_write(id);
    let sign = |placed: Result<Durable>| -> Result<MemberMac> {
        let durable = placed?;
        let unanswered = || Error::bug("the disk returned too few results");
        written.next().ok_or_else(unanswered)??;
        node.metrics.written_bytes.add(durable.len.into());
        // The chunk is durable. Recheck the lease and the epoch before signing: if the members have changed, a backfill
        // may already have listed this disk without the chunk.
        let key = node
            .membership
            .standing(durable.pool, durable.chunk, durable.epoch)?;
        Ok(durable.sign(&key, id))
    };
    Ok(placed.into_iter().map(sign).collect())
}

/// Checks the capability and the CRC.
fn authorize(node: &Node, caller: Caller, new: NewChunk) -> Result<NewChunk> {
    let key = |number| node.membership.capability_key(number);
    let client = caller.client(None);
    let now = unix_seconds();
    new.capability
        .check(key, &client, Access::Write, new.pool, new.chunk, now)?;
    small::check_crc(new.chunk, &new.data, new.crc)?;
    Ok(new)
}

/// Returns a map that is at least as new as the writer's for every authorized chunk. One wait serves the whole batch.
async fn map_for(node: &Node, chunks: &[Result<NewChunk>]) -> Result<Arc<ClusterMap>> {
    let newest = chunks.iter().flatten().map(|new| new.pg_epoch).max();
    let knows = |map: &ClusterMap| {
        chunks.iter().flatten().all(|new| {
            let row = map.locate(new.pool, new.chunk);
            row.is_ok_and(|(_, row)| row.epoch >= new.pg_epoch)
        })
    };
    node.membership
        .map_with(newest.unwrap_or_default(), knows)
        .await
}

/// Checks that the disk is a member in the writer's epoch, and returns what it will sign.
fn check_place(map: &ClusterMap, disk: DiskId, new: &NewChunk) -> Result<Durable> {
    let pool = new.pool;
    let chunk = new.chunk;
    let len = new.data.len() as u32;
    let row = admit::writable_row(map, (pool, chunk), new.pg_epoch, len)?;
    if !row.chain().any(|member| member == disk) {
        let text = format!(
            "disk {disk} is not a member of the placement group of chunk {chunk} in the map of epoch {}",
            map.epoch
        );
        return Err(Error::new(Code::NotMember, text));
    }
    Ok(Durable {
        pool,
        chunk,
        epoch: row.epoch,
        len,
        crc: new.crc,
    })
}
