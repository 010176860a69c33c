//! The leader's paginated queries for garbage collection.

use super::is_gone;
use crate::format::data_records::DoomedRecord;
use crate::format::keys;
use crate::format::records::Record;
use quarry_common::Result;
use quarry_common::ids::{ChunkId, DiskId, Epoch, PgId, PoolId, Version};
use quarry_common::limits::GC_CHUNKS_MAX;
use quarry_common::map::{ClusterMap, Row, pg_of};
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// The limit on the records scanned for one page, which keeps it to a few milliseconds even if few of them match.
pub(super) const SCANNED_MAX: usize = 20_000;

/// A page of chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkPage {
    /// At most [`GC_CHUNKS_MAX`] of them.
    pub chunks: Vec<(PoolId, ChunkId)>,
    /// The next page comes after this one, if there is one.
    pub next: Option<(PoolId, ChunkId)>,
}

/// Fills one page from several scans.
#[derive(Default)]
struct Pager {
    page: ChunkPage,
    scanned: usize,
}

impl Pager {
    /// Whether the page is full, in which case `next` is set.
    fn is_full(&self) -> bool {
        self.page.next.is_some()
    }

    /// Adds the chunks of a key range that `wanted` accepts, until the page is full.
    fn scan(
        &mut self,
        state: &dyn KvRead,
        family: Family,
        (from, to): (&[u8], Option<&[u8]>),
        mut wanted: impl FnMut(&[u8], &[u8]) -> Result<((PoolId, ChunkId), bool)>,
    ) -> Result<()> {
        try_scan(state, family, from, to, |key, value| {
            let (chunk, is_wanted) = wanted(key, value)?;
            self.scanned += 1;
            if is_wanted {
                self.page.chunks.push(chunk);
            }
            if self.page.chunks.len() < GC_CHUNKS_MAX && self.scanned < SCANNED_MAX {
                return Ok(ControlFlow::Continue(()));
            }
            self.page.next = Some(chunk);
            Ok(ControlFlow::Break(()))
        })
    }
}

/// The first key after `key`.
fn after(key: Vec<u8>) -> Vec<u8> {
    [key, vec![0]].concat()
}

/// A page of the chunks that lost their last reference and are not yet marked for deletion.
pub fn unreferenced(state: &dyn KvRead, from: Option<(PoolId, ChunkId)>) -> Result<ChunkPage> {
    let prefix = keys::unreferenced();
    let start =
        from.map(|(pool, chunk)| after(keys::system(keys::SystemKey::Unreferenced(pool, chunk))));
    let range = (start.as_deref().unwrap_or(&prefix), after_prefix(&prefix));
    let mut pager = Pager::default();
    pager.scan(
        state,
        Family::System,
        (range.0, range.1.as_deref()),
        |key, _| Ok((keys::parse_unreferenced(key)?, true)),
    )?;
    Ok(pager.page)
}

pub(super) fn read(key: &[u8], value: &[u8]) -> Result<((PoolId, ChunkId), DoomedRecord)> {
    Ok((keys::parse_doomed(key)?, DoomedRecord::from_bytes(value)?))
}

/// Whether a disk is a member or a holder of a group.
pub fn has_part(row: &Row, disk: DiskId) -> bool {
    row.chain().any(|member| member == disk) || row.holders.iter().any(|holder| holder.disk == disk)
}

/// The chunks marked before `until` that `disk`, as a member or holder of their group, has not yet reported as deleted. Reads all
/// pending deletes of the disk's groups.
pub fn due(
    state: &dyn KvRead,
    map: &ClusterMap,
    disk: DiskId,
    until: Version,
    from: Option<(PoolId, ChunkId)>,
) -> Result<ChunkPage> {
    let is_due =
        |_: &Row, record: &DoomedRecord| record.at < until && !record.gone_from.contains(&disk);
    scan_groups(state, map, from, |row| has_part(row, disk), is_due)
}

/// [`forgettable`], among the groups whose rows changed after the epoch `since`.
pub fn forgettable_since(
    state: &dyn KvRead,
    map: &ClusterMap,
    since: Epoch,
    from: Option<(PoolId, ChunkId)>,
) -> Result<ChunkPage> {
    scan_groups(state, map, from, |row| row.changed_at > since, is_gone)
}

/// A page of the pending deletes that are `wanted`, in the groups that are `selected`.
fn scan_groups(
    state: &dyn KvRead,
    map: &ClusterMap,
    from: Option<(PoolId, ChunkId)>,
    selected: impl Fn(&Row) -> bool,
    wanted: impl Fn(&Row, &DoomedRecord) -> bool,
) -> Result<ChunkPage> {
    let mut pager = Pager::default();
    for (id, table) in &map.rows {
        let Some(pool) = map.topology.pools.get(id) else {
            continue;
        };
        let resumed = from.map(|(in_pool, chunk)| (in_pool, pg_of(chunk, pool.pg_count)));
        for (at, row) in table.iter().enumerate() {
            let place = (*id, PgId(at as u32));
            if !selected(row) || resumed.is_some_and(|resumed| place < resumed) {
                continue;
            }
            let (mut start, end) = keys::chunks_of_pg(place.0, place.1, pool.pg_count);
            if let Some((pool, chunk)) = from.filter(|_| resumed == Some(place)) {
                start = after(keys::doomed(pool, chunk));
            }
            pager.scan(
                state,
                Family::Doomed,
                (&start, end.as_deref()),
                |key, value| {
                    let (chunk, record) = read(key, value)?;
                    Ok((chunk, wanted(row, &record)))
                },
            )?;
            if pager.is_full() {
                return Ok(pager.page);
            }
        }
    }
    Ok(pager.page)
}

/// A page of the pending deletes that can be forgotten, because all remaining members have confirmed them.
pub fn forgettable(
    state: &dyn KvRead,
    map: &ClusterMap,
    from: Option<(PoolId, ChunkId)>,
) -> Result<ChunkPage> {
    let start = from.map_or(Vec::new(), |(pool, chunk)| after(keys::doomed(pool, chunk)));
    let mut pager = Pager::default();
    pager.scan(state, Family::Doomed, (&start, None), |key, value| {
        let (chunk, record) = read(key, value)?;
        let row = map.locate(chunk.0, chunk.1);
        Ok((chunk, row.is_ok_and(|(_, row)| is_gone(row, &record))))
    })?;
    Ok(pager.page)
}
