//! Deletes the chunks of placement groups that a disk has left.
//!
//! Each deletion needs two independent reasons: the group is clean without this disk, and every member has listed a
//! sealed replica in that epoch that makes the local one redundant. Normally that means the same length and CRC;
//! `is_held` has the rules for longer and quarantined local replicas. At the moment of deletion the dataserver must
//! also hold a lease and know no newer row. Any error aborts the work on the group.
//!
//! Pools are numbered as the disk stores them, so each fragment index of an erasure pool is cleaned up by itself,
//! under the rules in `fragments::leftovers`.

use super::bad_copies::committed;
use super::core::Group;
use super::fragments::{leftovers, stored_pools};
use super::list::PAGE_LEN;
use super::worker::page;
use crate::disk::{ChunkInfo, ChunkName, ChunkState, Disk, blocking};
use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::node::membership::Membership;
use quarry_common::Result;
use quarry_common::checksum::Crc;
use quarry_common::erasure::FragmentIndex;
use quarry_common::ids::{ChunkId, DiskId, PgId, PoolId};
use quarry_common::map::{ClusterMap, DiskState, MemberState, Row, pg_of, placement};
use quarry_common::wire::data::{ListChunks, ListedChunk, ReplicaInfo, ReplicaState};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often placement groups are checked, in addition to each map change.
const CHECK_EVERY: Duration = Duration::from_secs(10);

/// The retry delay after an error, or while a chunk is still being written.
const CHECK_SOON: Duration = Duration::from_secs(2);

/// The delay before rechecking an unchanged placement group in which chunks had to stay.
const AGAIN_AFTER: Duration = Duration::from_secs(600);

/// The pool in the cluster map and the fragment index that a stored pool number stands for.
fn split_stored(pool: PoolId) -> (PoolId, Option<FragmentIndex>) {
    let chunk = ChunkId(0);
    let name = ChunkName { pool, chunk };
    (
        name.cluster_pool(),
        name.fragment_index().map(FragmentIndex),
    )
}

/// Returns the row that permits a disk to delete its chunks of a group: the disk is not a member, the group has enough
/// members, all are complete, and no holder remains. A disk that is out or in the group's target keeps its chunks,
/// because it may become a member again.
fn cleanup_permit(map: &ClusterMap, (pool, pg): Group, disk: DiskId) -> Option<&Row> {
    if let (pool, Some(index)) = split_stored(pool) {
        return leftovers::permit(map, (pool, pg), index, disk);
    }
    let row = map.rows.get(&pool)?.get(pg.0 as usize)?;
    let in_pool = map.topology.pools.get(&pool)?;
    let own = map.topology.disks.get(&disk)?;
    let mut members = row.members.iter().flatten();
    let is_clean = row.present() >= in_pool.redundancy.min_members().max(1)
        && row.holders.is_empty()
        && members.all(|member| member.state == MemberState::Complete && member.disk != disk);
    let comes_back = || placement::target(&map.topology, pool, in_pool, pg).contains(&Some(disk));
    (is_clean && own.state != DiskState::Out && !comes_back()).then_some(row)
}

/// Whether the dataserver holds a lease, and its newest map still has the chunk in this group and the row that
/// permitted the deletion.
///
/// The row alone is not enough. A map whose pages were read across a split has the parent's old row under the same
/// number, while the chunk may belong to a child of which this disk is a member.
fn still_holds(membership: &Membership, (pool, pg): Group, chunk: ChunkId, permit: &Row) -> bool {
    let map = membership.map();
    let (pool, _) = split_stored(pool);
    map.locate(pool, chunk).ok() == Some((pg, permit)) && membership.check_lease().is_ok()
}

/// Whether a member's replica makes the local one redundant. `prefix` returns the CRC of a prefix of the local one.
async fn is_held<Reading: Future<Output = Result<Option<Crc>>>>(
    own: &ChunkInfo,
    member: Option<ReplicaInfo>,
    prefix: impl FnOnce(u32) -> Reading,
) -> Result<bool> {
    let Some(member) = member.filter(|member| member.state == ReplicaState::Sealed) else {
        return Ok(false);
    };
    Ok(match own.state {
        ChunkState::Open => false,
        // A replica that is at least as long contains every intact block of the quarantined one.
        ChunkState::SetAside => member.len >= own.len,
        // The extra local tail is garbage unless it was committed, which `clean_up_group` checks.
        ChunkState::Sealed if member.len < own.len => prefix(member.len).await? == Some(member.crc),
        ChunkState::Sealed => (member.len, member.crc) == (own.len, own.crc),
    })
}

/// Runs the cleanup of one disk until it is dropped. Cancel-safe.
pub async fn run(node: Arc<Node>, disk: Disk, metaservers: Metaservers) {
    let id = disk.identity().disk;
    let mut changes = node.membership.changes();
    let mut rest: BTreeMap<Group, (Row, Instant)> = BTreeMap::new();
    let pace = quarry_common::worker::Pace::Every(CHECK_EVERY);
    let worker = node.workers.register_for_disk("surplus replicas", id, pace);
    loop {
        let mut outcome = Ok(());
        let map = Arc::clone(&changes.borrow_and_update());
        let groups = if disk.is_held() { Ok(Vec::new()) } else { groups(&map, disk.clone()).await };
        rest.retain(|group, (row, until)| {
            let same = cleanup_permit(&map, *group, id) == Some(&*row);
            same && *until > Instant::now()
        });
        let mut pause = if disk.is_held() { CHECK_SOON } else { CHECK_EVERY };
        for group in groups.unwrap_or_else(|error| {
            tracing::warn!("cannot list the placement groups of disk {id}: {error}");
            outcome = Err(error);
            Vec::new()
        }) {
            let Some(row) = cleanup_permit(&map, group, id).filter(|_| !rest.contains_key(&group))
            else {
                continue;
            };
            let (pool, _) = split_stored(group.0);
            let pg = group.1;
            match clean_up_group(&node, &disk, &metaservers, group, row).await {
                Ok(CleanupStats {
                    deleted,
                    kept,
                    open,
                }) => {
                    if deleted > 0 {
                        tracing::info!(
                            "disk {id} left placement group {pool}.{pg}: {deleted} chunks deleted"
                        );
                    }
                    if open > 0 {
                        pause = CHECK_SOON;
                    } else if kept > 0 {
                        let until = Instant::now() + AGAIN_AFTER;
                        rest.insert(group, (row.clone(), until));
                    }
                }
                Err(error) => {
                    tracing::debug!(
                        "disk {id} keeps its chunks of placement group {pool}.{pg}: {error}"
                    );
                    pause = CHECK_SOON;
                    outcome = Err(error);
                }
            }
        }
        worker.record(outcome.as_ref().copied());
        drop(map);
        tokio::select! {
            changed = changes.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// The groups of which a disk has chunks.
async fn groups(map: &ClusterMap, disk: Disk) -> Result<Vec<Group>> {
    let pools = stored_pools(map);
    let look = move || {
        let mut groups: Vec<Group> = Vec::new();
        for (pool, pg_count) in pools {
            let found = disk.groups(pool, pg_count)?;
            groups.extend(found.into_iter().map(|pg| (pool, pg)));
            let bad = disk
                .bad_copies()
                .into_iter()
                .filter(|name| name.pool == pool);
            groups.extend(bad.map(|name| (pool, pg_of(name.chunk, pg_count))));
        }
        groups.sort_unstable();
        groups.dedup();
        Ok(groups)
    };
    blocking(look).await
}

/// The result of cleaning up one placement group.
#[derive(Default)]
struct CleanupStats {
    deleted: usize,
    kept: usize,
    /// The kept chunks that are still being written, here or on a member.
    open: usize,
}

/// Deletes the local chunks of a group that the members' replicas make redundant.
async fn clean_up_group(
    node: &Arc<Node>,
    disk: &Disk,
    metaservers: &Metaservers,
    group: Group,
    row: &Row,
) -> Result<CleanupStats> {
    let (pool, pg) = group;
    let (cluster_pool, fragment) = split_stored(pool);
    let pg_count = node.membership.map().pool(cluster_pool)?.pg_count;
    let mut members: Vec<Cursor> = row
        .chain()
        .map(|disk| Cursor::new(disk, group, row))
        .collect();
    let mut left = CleanupStats::default();
    let mut from = None;
    loop {
        let own = disk.clone();
        let listed = blocking(move || own.group(pool, (pg, pg_count), from, PAGE_LEN)).await?;
        for (chunk, info) in listed.chunks {
            let mut is_open = info.state == ChunkState::Open;
            let is_superfluous = if let Some(index) = fragment {
                leftovers::is_superfluous(node, row, (cluster_pool, chunk), index, &info).await?
            } else {
                let mut is_everywhere = true;
                let mut shortest = info.len;
                for member in &mut members {
                    let found = member.find(node, chunk).await?;
                    is_open |= found.is_some_and(|found| found.state == ReplicaState::Open);
                    shortest = shortest.min(found.map_or(0, |found| found.len));
                    let prefix = |len| {
                        let look = move |disk: &Disk| disk.prefix_crc(pool, chunk, len);
                        node.turns.take(disk, look)
                    };
                    is_everywhere &= is_held(&info, found, prefix).await?;
                }
                // A member may have lost committed bytes at the end of its replica without noticing yet. Keep the
                // longer local replica unless every member has the committed length.
                if is_everywhere && shortest < info.len {
                    let committed = committed(node, metaservers, group, chunk).await?;
                    is_everywhere = committed.is_none_or(|committed| committed.len <= shortest);
                }
                is_everywhere
            };
            if !is_superfluous {
                left.kept += 1;
                left.open += usize::from(is_open);
                continue;
            }
            let own = disk.clone();
            let node = Arc::clone(node);
            let row = row.clone();
            let is_permitted = move || still_holds(&node.membership, group, chunk, &row);
            let delete = move || own.delete(pool, chunk, is_permitted);
            if !blocking(delete).await? {
                // The permit is no longer valid, or the chunk was already deleted.
                return Ok(left);
            }
            left.deleted += 1;
        }
        match listed.next {
            Some(next) => from = Some(next),
            None => return Ok(left),
        }
    }
}

/// Iterates over a member's listing of a placement group, in the same order as the local one.
struct Cursor {
    group: Group,
    wanted: ListChunks,
    page: VecDeque<(PgId, ListedChunk)>,
    is_over: bool,
}

impl Cursor {
    fn new(disk: DiskId, group: Group, row: &Row) -> Cursor {
        Cursor {
            group,
            wanted: ListChunks {
                disk,
                pool: group.0,
                groups: vec![(group.1, row.epoch)],
                from: None,
            },
            page: VecDeque::new(),
            is_over: false,
        }
    }

    /// Returns the member's replica of a chunk. Calls must follow the order of the listing.
    async fn find(&mut self, node: &Node, chunk: ChunkId) -> Result<Option<ReplicaInfo>> {
        let place = |chunk| {
            let name = ChunkName {
                pool: self.group.0,
                chunk,
            };
            (name.order(), chunk)
        };
        loop {
            while let Some((_, listed)) = self.page.front() {
                if place(listed.chunk) > place(chunk) {
                    return Ok(None);
                }
                let found = *listed;
                self.page.pop_front();
                if found.chunk == chunk {
                    return Ok(Some(found.info));
                }
            }
            if self.is_over {
                return Ok(None);
            }
            let next = page(node, self.wanted.clone()).await?;
            self.page = next.chunks.into();
            self.wanted.from = next.next;
            self.is_over = next.next.is_none();
        }
    }
}

#[cfg(test)]
mod tests;
