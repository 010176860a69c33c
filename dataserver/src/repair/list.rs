//! Serves placement group listings to dataservers that are backfilling.

use crate::disk::Disk;
use crate::node::Node;
use crate::node::caller::Caller;
use crate::read::replica_info;
use quarry_common::ids::{ChunkId, PgId, PoolId};
use quarry_common::map::ClusterMap;
use quarry_common::wire::data::{DataReply, ListChunks, ListedChunk};
use quarry_common::{Code, Error, Result};

/// Limit on placement groups per listing.
pub const GROUPS_MAX: usize = 1_024;

/// Chunks in one page: about 200 KiB.
pub const PAGE_LEN: usize = 8_192;

/// A page of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The chunks.
    pub chunks: Vec<(PgId, ListedChunk)>,
    /// Where the next page begins, if there is one.
    pub next: Option<(PgId, ChunkId)>,
}

/// Answers a [`quarry_common::wire::data::DataRequest::List`].
///
/// A listing fences writes of older epochs. Before it reads the disk, the dataserver waits until its map has the
/// caller's epoch for every group. Each write rechecks its epoch against that map after its sync. So a write of an
/// older epoch either passed that check earlier, and is durable and listed, or is never acknowledged.
///
/// # Errors
/// `WrongRole` unless the caller is a dataserver; `OldMap` if the caller's map is stale; `Overloaded` if the local map
/// is stale or missing and no newer one arrives in time; `NotMember`, `Malformed`; those of the disk.
pub async fn answer(node: &Node, caller: Caller, wanted: ListChunks) -> Result<DataReply> {
    if !matches!(caller, Caller::Dataserver(..)) {
        return Err(Error::new(
            Code::WrongRole,
            "only a dataserver may list the chunks of another dataserver",
        ));
    }
    let Page { chunks, next } = page(node, wanted).await?;
    Ok(DataReply::Listed { chunks, next })
}

/// Lists one page of a local disk.
///
/// # Errors
/// As [`answer`].
pub async fn page(node: &Node, wanted: ListChunks) -> Result<Page> {
    let ascending = wanted.groups.is_sorted_by(|(a, _), (b, _)| a < b);
    if wanted.groups.is_empty() || wanted.groups.len() > GROUPS_MAX || !ascending {
        let text = format!(
            "invalid listing request for {} placement groups",
            wanted.groups.len()
        );
        return Err(Error::malformed(text));
    }
    let disk = &node.disks.find(wanted.disk)?;
    let newest = wanted.groups.iter().map(|(_, epoch)| *epoch).max();
    let knows = |map: &ClusterMap| {
        wanted.groups.iter().all(|(pg, epoch)| {
            let row = map.rows.get(&wanted.pool);
            let row = row.and_then(|rows| rows.get(pg.0 as usize));
            row.is_some_and(|row| row.epoch >= *epoch)
        })
    };
    let map = node.membership.map_with(newest.unwrap_or_default(), knows);
    let pg_count = check_epochs(&*map.await?, &wanted)?;
    let looking = move |disk: &Disk| look(disk, &wanted, pg_count);
    node.turns.take(disk, looking).await
}

/// Checks that the caller has the current epoch of each group, and returns the pool's number of groups.
fn check_epochs(map: &ClusterMap, wanted: &ListChunks) -> Result<u32> {
    let rows = map.rows.get(&wanted.pool).map_or(&[][..], Vec::as_slice);
    for (pg, epoch) in &wanted.groups {
        let known = rows.get(pg.0 as usize).map(|row| row.epoch);
        if known != Some(*epoch) {
            let known = known.map_or("unknown".to_owned(), |known| known.to_string());
            let text = format!(
                "the caller has epoch {epoch} for placement group {}.{pg}, but this dataserver has {known}",
                wanted.pool
            );
            return Err(Error::new(Code::OldMap, text));
        }
    }
    Ok(map.pool(wanted.pool)?.pg_count)
}

fn look(disk: &Disk, wanted: &ListChunks, pg_count: u32) -> Result<Page> {
    let mut page = Page::default();
    let pool: PoolId = wanted.pool;
    for (pg, _) in &wanted.groups {
        let from = match wanted.from {
            Some((first, _)) if *pg < first => continue,
            Some((first, chunk)) if *pg == first => Some(chunk),
            Some(_) | None => None,
        };
        let remaining = PAGE_LEN - page.chunks.len();
        let found = disk.group(pool, (*pg, pg_count), from, remaining)?;
        page.chunks
            .extend(found.chunks.into_iter().map(|(chunk, info)| {
                let info = replica_info(info);
                (*pg, ListedChunk { chunk, info })
            }));
        if let Some(next) = found.next {
            page.next = Some((*pg, next));
            break;
        }
    }
    Ok(page)
}
