//! The leader's in-memory index of pending deletes, by placement group and age.
//!
//! The state orders them by chunk, so finding a disk's due chunks there means reading all that are pending in its
//! groups. With this index a disk's request reads only the records that are due and that it has not been seen to
//! confirm.
//!
//! The index is only a hint. Every chunk that is handed out is checked against its record in the state, so a wrong
//! index can delay a deletion but never cause one.

use super::query::{ChunkPage, SCANNED_MAX, read};
use crate::engine::txn::load;
use crate::format::data_records::DoomedRecord;
use crate::format::keys;
use quarry_common::Result;
use quarry_common::ids::{ChunkId, DiskId, Epoch, PgId, PoolId, Version};
use quarry_common::limits::GC_CHUNKS_MAX;
use quarry_common::map::{ClusterMap, pg_of};
use quarry_metaserver_store::{Family, KvRead, try_scan};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Bound, ControlFlow};

type Group = (PoolId, PgId);

/// When a chunk was marked for deletion, and the chunk.
type Entry = (Version, ChunkId);

/// The index of pending deletes. It must be notified of every chunk that is marked after it was loaded.
#[derive(Debug, Default)]
pub struct DeleteQueue {
    pg_counts: BTreeMap<PoolId, u32>,
    /// Only groups that have entries.
    groups: HashMap<Group, GroupQueue>,
    len: usize,
    /// The groups with entries of which each disk is a member or a holder, as of `roles_at`.
    roles: HashMap<DiskId, BTreeSet<Group>>,
    roles_at: Option<Epoch>,
    /// The groups that are not in `roles` yet.
    new_groups: Vec<Group>,
    /// For each disk that may have entries to confirm, a lower bound on their versions.
    oldest: HashMap<DiskId, Version>,
    /// The last entry of each disk's last full page. The protocol's cursor has the chunk but not its version.
    page_ends: HashMap<DiskId, Entry>,
}

#[derive(Debug, Default)]
struct GroupQueue {
    /// An entry whose record is gone is removed when it is next read.
    entries: BTreeSet<Entry>,
    /// For each disk, the entry up to which it has confirmed all.
    confirmed: BTreeMap<DiskId, Entry>,
    /// The members and holders, and the `changed_at` of the row that named them.
    disks: Vec<DiskId>,
    disks_at: Option<Epoch>,
}

impl DeleteQueue {
    /// Reads all pending deletes from the state.
    pub fn load(state: &dyn KvRead, map: &ClusterMap) -> Result<DeleteQueue> {
        let mut queue = DeleteQueue {
            pg_counts: pg_counts(map),
            ..DeleteQueue::default()
        };
        try_scan(state, Family::Doomed, &[], None, |key, value| {
            let (chunk, record) = read(key, value)?;
            queue.insert(chunk, record.at);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(queue)
    }

    /// Whether `map` divides the pools into the same groups as when this was loaded.
    pub fn matches(&self, map: &ClusterMap) -> bool {
        self.pg_counts == pg_counts(map)
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether it has no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds those of `chunks` that are pending delete in `state`.
    pub fn handle_marked(
        &mut self,
        state: &dyn KvRead,
        chunks: &[(PoolId, ChunkId)],
    ) -> Result<()> {
        for chunk in chunks {
            if let Some(record) = record_of(state, *chunk)? {
                self.insert(*chunk, record.at);
            }
        }
        Ok(())
    }

    /// Notes that `chunks` were forgotten after all remaining members had confirmed them. Their groups are read once more,
    /// which removes the entries.
    pub fn handle_swept(&mut self, chunks: &[(PoolId, ChunkId)]) {
        for chunk in chunks {
            if let Some(queue) = self
                .group_of(*chunk)
                .and_then(|group| self.groups.get_mut(&group))
            {
                queue.confirmed.clear();
                queue.announce_all(&mut self.oldest);
            }
        }
    }

    fn group_of(&self, (pool, chunk): (PoolId, ChunkId)) -> Option<Group> {
        Some((pool, pg_of(chunk, *self.pg_counts.get(&pool)?)))
    }

    fn insert(&mut self, chunk: (PoolId, ChunkId), at: Version) {
        let Some(group) = self.group_of(chunk) else {
            return;
        };
        let queue = self.groups.entry(group).or_default();
        let entry = (at, chunk.1);
        if queue.entries.is_empty() {
            self.new_groups.push(group);
        }
        if queue.entries.insert(entry) {
            queue.announce(at, &mut self.oldest);
            self.len += 1;
            // Concurrent commands may be noted out of order.
            queue.confirmed.retain(|_, confirmed| *confirmed < entry);
        }
    }

    /// The disks that may have chunks to delete which were marked before `until`. Reads no record.
    pub fn due_disks(&mut self, map: &ClusterMap, until: Version) -> BTreeSet<DiskId> {
        self.update_roles(map);
        let due = self.oldest.iter().filter(|(_, at)| **at < until);
        due.map(|(disk, _)| *disk).collect()
    }

    /// The chunks that [`due`](super::due) lists, oldest first within each group. `state` must be at least as new as every
    /// state that this has seen.
    pub fn due(
        &mut self,
        state: &dyn KvRead,
        map: &ClusterMap,
        disk: DiskId,
        until: Version,
        from: Option<(PoolId, ChunkId)>,
    ) -> Result<ChunkPage> {
        self.update_roles(map);
        let first = from.and_then(|chunk| self.group_of(chunk));
        // If another leader sent the last page, its group starts over.
        let page_end = self.page_ends.remove(&disk);
        let page_end = page_end.filter(|end| from.is_some_and(|from| from.1 == end.1));
        let mut page = ChunkPage::default();
        let mut reads = 0;
        let groups = Vec::from_iter(self.roles.get(&disk).into_iter().flatten().copied());
        for group in groups.iter().filter(|group| Some(**group) >= first) {
            let Some(queue) = self.groups.get_mut(group) else {
                continue;
            };
            let mut confirmed = queue.confirmed.get(&disk).copied();
            let mut last = confirmed.max(page_end.filter(|_| Some(*group) == first));
            while let Some(entry) = queue.after(last).filter(|(at, _)| *at < until) {
                let chunk = (group.0, entry.1);
                let is_done = match record_of(state, chunk)? {
                    Some(record) if record.at == entry.0 => record.gone_from.contains(&disk),
                    // Forgotten. If it was marked again, it has another entry.
                    _ => {
                        queue.entries.remove(&entry);
                        self.len -= 1;
                        true
                    }
                };
                if !is_done {
                    page.chunks.push(chunk);
                } else if last == confirmed {
                    confirmed = Some(entry);
                    queue.confirmed.insert(disk, entry);
                }
                (last, reads) = (Some(entry), reads + 1);
                if page.chunks.len() == GC_CHUNKS_MAX || reads == SCANNED_MAX {
                    page.next = Some(chunk);
                    self.page_ends.insert(disk, entry);
                    break;
                }
            }
            if queue.entries.is_empty() {
                queue.drop_roles(*group, &mut self.roles);
                self.groups.remove(group);
            }
            if page.next.is_some() {
                break;
            }
        }
        let queues = groups.iter().filter_map(|group| self.groups.get(group));
        let waiting = queues.filter_map(|queue| queue.after(queue.confirmed.get(&disk).copied()));
        match waiting.min() {
            Some((at, _)) => self.oldest.insert(disk, at),
            None => self.oldest.remove(&disk),
        };
        Ok(page)
    }

    /// Reads the rows of the new groups, and once per epoch those of all groups with entries.
    fn update_roles(&mut self, map: &ClusterMap) {
        let mut groups = std::mem::take(&mut self.new_groups);
        if self.roles_at.replace(map.epoch) != Some(map.epoch) {
            groups = self.groups.keys().copied().collect();
        }
        for group @ (pool, pg) in groups {
            if let Some(row) = map.rows.get(&pool).and_then(|rows| rows.get(pg.0 as usize))
                && let Some(queue) = self.groups.get_mut(&group)
                && queue.disks_at.replace(row.changed_at) != Some(row.changed_at)
            {
                queue.drop_roles(group, &mut self.roles);
                queue.disks = row.sources();
                for disk in &queue.disks {
                    self.roles.entry(*disk).or_default().insert(group);
                }
                queue.announce_all(&mut self.oldest);
            }
        }
    }
}

impl GroupQueue {
    /// Notes that the group's disks have an entry of the version `at` to confirm.
    fn announce(&self, at: Version, oldest: &mut HashMap<DiskId, Version>) {
        for disk in &self.disks {
            let oldest = oldest.entry(*disk).or_insert(at);
            *oldest = at.min(*oldest);
        }
    }

    fn announce_all(&self, oldest: &mut HashMap<DiskId, Version>) {
        if let Some((at, _)) = self.entries.first() {
            self.announce(*at, oldest);
        }
    }

    fn drop_roles(&self, group: Group, roles: &mut HashMap<DiskId, BTreeSet<Group>>) {
        for disk in &self.disks {
            roles.entry(*disk).or_default().remove(&group);
        }
    }

    fn after(&self, entry: Option<Entry>) -> Option<Entry> {
        let start = entry.map_or(Bound::Unbounded, Bound::Excluded);
        self.entries
            .range((start, Bound::Unbounded))
            .next()
            .copied()
    }
}

fn pg_counts(map: &ClusterMap) -> BTreeMap<PoolId, u32> {
    let pools = map.topology.pools.iter();
    pools.map(|(id, pool)| (*id, pool.pg_count)).collect()
}

fn record_of(state: &dyn KvRead, (pool, chunk): (PoolId, ChunkId)) -> Result<Option<DoomedRecord>> {
    load(state, Family::Doomed, &keys::doomed(pool, chunk))
}

#[cfg(test)]
mod tests;
