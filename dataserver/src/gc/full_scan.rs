//! Reports all of a disk's replicas, below feature level 4.

use super::collector::Deleter;
use super::schedule::{Group, Schedule, Step};
use super::{Chunks, Context, cluster_pool, stored_groups, unexpected_reply};
use crate::disk::ChunkState;
use quarry_common::Result;
use quarry_common::ids::{ChunkId, Epoch};
use quarry_common::limits::GC_CHUNKS_MAX;
use quarry_common::wire::meta::{MetaBody, MetaReply};
use std::time::Instant;

/// Pages that a disk reports in a row, which makes 2,000 chunks per second.
const PAGES_AT_ONCE: usize = 10;

/// Continues the scan, if one is in progress or due.
pub(super) async fn advance(
    context: &Context,
    deleter: &Deleter<'_>,
    schedule: &mut Schedule,
) -> Result<()> {
    for _ in 0..PAGES_AT_ONCE {
        match schedule.step(Instant::now()) {
            Step::Wait => break,
            Step::Begin => {
                let map = context.node.membership.map();
                let groups = if map.epoch == Epoch::ZERO {
                    None
                } else {
                    Some(
                        context
                            .blocking(move |disk| stored_groups(&disk, &map))
                            .await?,
                    )
                };
                schedule.handle_groups(groups, Instant::now());
            }
            Step::Ask { pool, pg, from } => {
                let next = report_page(context, deleter, (pool, pg), from).await?;
                schedule.handle_asked(next, Instant::now());
            }
        }
    }
    Ok(())
}

/// Reports one page of a group's chunks, and deletes those that the reply names. Returns the start of the next page.
async fn report_page(
    context: &Context,
    deleter: &Deleter<'_>,
    (pool, pg): Group,
    from: Option<ChunkId>,
) -> Result<Option<ChunkId>> {
    let page = context
        .blocking(move |disk| disk.group(pool, pg, from, GC_CHUNKS_MAX))
        .await?;
    let chunks: Chunks = page
        .chunks
        .iter()
        .filter(|(_, info)| info.state != ChunkState::Open)
        .map(|&(chunk, _)| (cluster_pool(pool), chunk))
        .collect();
    if !chunks.is_empty() {
        let disk = context.disk.identity().disk;
        let MetaReply::Due { chunks, .. } = context.call(MetaBody::Has { disk, chunks }).await?
        else {
            return Err(unexpected_reply());
        };
        deleter.delete(chunks).await?;
    }
    Ok(page.next)
}
