//! Answers a query from the leader's map.

use super::{CHUNKS_MAX, Changes, MapDiff, MapQuery, Scope, TopologyDiff};
use crate::error::{Error, Result};
use crate::ids::{ChunkId, DiskId, Epoch, PgId, PoolId};
use crate::map::{ClusterMap, Row, pg_of};
use std::collections::BTreeSet;

/// A map with at most so many groups and disks takes under 150 kB. Sending it whole saves its clients further requests.
const SMALL_GROUPS_MAX: u64 = 1_024;
const SMALL_DISKS_MAX: usize = 256;

/// Returns the changes from an epoch to that of the map, if they are known.
type Journal<'a> = &'a dyn Fn(Epoch) -> Result<Option<Changes>>;

type Chunks = [(PoolId, ChunkId)];

impl ClusterMap {
    /// Answers a query. `journal` returns the changes since an epoch. Where it knows none, all rows are scanned, and a
    /// changed topology is sent in full.
    ///
    /// # Errors
    /// `Malformed` for too many chunks; the errors of `journal`.
    #[doc(hidden)]
    pub fn diff(&self, query: &MapQuery, journal: Journal<'_>) -> Result<MapDiff> {
        if let Scope::Chunks {
            host,
            known,
            wanted,
        } = &query.scope
        {
            return self.diff_of_chunks(query.since, host, known, wanted, journal);
        }
        if query.since >= self.epoch {
            return Ok(self.page([]).into());
        }
        let mut changes = journal(query.since)?;
        let mut diff = MapDiff::from(match &changes {
            Some(changes) => {
                let groups = changes.rows.range(query.from.unwrap_or_default()..);
                self.page(groups.filter_map(|group| self.entry(*group)))
            }
            None => self.page(self.rows_since(query.since, query.from)),
        });
        let topology = &self.topology;
        if topology.changed_at <= query.topology_since {
            return Ok(diff);
        }
        if query.topology_since != query.since {
            changes = journal(query.topology_since)?;
        }
        match (changes, query.scope == Scope::Whole) {
            (Some(mut changes), has_targets) => {
                changes
                    .exceptions
                    .retain(|key| has_targets || self.is_rule(*key));
                diff.topology = Some(TopologyDiff::new(topology, &changes));
            }
            (None, true) => diff.update.topology = Some(topology.clone()),
            (None, false) => {
                let mut outline = TopologyDiff::new(topology, &self.rules()).changed;
                outline.servers.clone_from(&topology.servers);
                outline.disks.clone_from(&topology.disks);
                diff.update.topology = Some(outline);
            }
        }
        Ok(diff)
    }

    fn diff_of_chunks(
        &self,
        since: Epoch,
        host: &str,
        known: &Chunks,
        wanted: &Chunks,
        journal: Journal<'_>,
    ) -> Result<MapDiff> {
        let count = known.len() + wanted.len();
        if count > CHUNKS_MAX {
            return Err(Error::malformed(format!(
                "too many chunks in one query of the cluster map: {count}, the limit is {CHUNKS_MAX}"
            )));
        }
        if let Some(whole) = self.whole_if_small() {
            return Ok(whole);
        }
        let topology = &self.topology;
        let changes = if since > self.epoch {
            // The caller has the map from another shard, which is ahead. It starts over with this one.
            None
        } else if topology.changed_at > since {
            journal(since)?
        } else {
            Some(Changes::default())
        };
        let is_complete = changes.is_none();
        let mut changes = changes.unwrap_or_else(|| self.rules());
        changes.exceptions.retain(|key| self.is_rule(*key));

        let known = self.groups(known);
        let wanted = self.groups(wanted);
        let mut diff = MapDiff::from(self.page([]));
        let mut disks = BTreeSet::new();
        for (pool, pg, row) in known.union(&wanted).filter_map(|group| self.entry(*group)) {
            if is_complete || row.changed_at > since || wanted.contains(&(pool, pg)) {
                diff.update.rows.push((pool, pg, row.clone()));
                disks.extend(row.sources());
            } else if changes.topology {
                let sources = row.sources().into_iter();
                disks.extend(sources.filter(|disk| self.is_affected(*disk, &changes)));
            }
        }
        if !is_complete && !changes.topology && disks.is_empty() {
            return Ok(diff);
        }
        let servers = disks.iter().filter_map(|disk| topology.disks.get(disk));
        changes.servers = servers.map(|disk| disk.server).collect();
        let own = topology.servers.iter().find(|(_, own)| own.host == host);
        changes.servers.extend(own.map(|(id, _)| *id));
        changes.disks = disks;
        let part = TopologyDiff::new(topology, &changes);
        if is_complete {
            diff.update.topology = Some(part.changed)
        } else {
            diff.topology = Some(part)
        }
        Ok(diff)
    }

    fn whole_if_small(&self) -> Option<MapDiff> {
        let pools = self.topology.pools.values();
        let groups: u64 = pools.map(|pool| u64::from(pool.pg_count)).sum();
        if groups > SMALL_GROUPS_MAX || self.topology.disks.len() > SMALL_DISKS_MAX {
            return None;
        }
        let update = self.update_since(Epoch::ZERO, None);
        update.next.is_none().then_some(MapDiff {
            update,
            topology: None,
            is_whole: true,
        })
    }

    fn entry(&self, (pool, pg): (PoolId, PgId)) -> Option<(PoolId, PgId, &Row)> {
        Some((pool, pg, self.rows.get(&pool)?.get(pg.0 as usize)?))
    }

    /// The groups of those chunks whose pools exist.
    fn groups(&self, chunks: &Chunks) -> BTreeSet<(PoolId, PgId)> {
        let group = |(pool, chunk): &(PoolId, ChunkId)| {
            Some((
                *pool,
                pg_of(*chunk, self.topology.pools.get(pool)?.pg_count),
            ))
        };
        chunks.iter().filter_map(group).collect()
    }

    /// Whether a disk or its dataserver has changed.
    fn is_affected(&self, id: DiskId, changes: &Changes) -> bool {
        let disk = self.topology.disks.get(&id);
        changes.disks.contains(&id)
            || disk.is_some_and(|disk| changes.servers.contains(&disk.server))
    }

    /// Whether an exception is a placement rule, rather than the target of a group.
    fn is_rule(&self, (pool, number): (PoolId, u32)) -> bool {
        let pool = self.topology.pools.get(&pool);
        pool.is_some_and(|pool| number >= pool.pg_count)
    }

    /// The keys of all placement rules.
    fn rules(&self) -> Changes {
        let mut keys = Changes::default();
        for (id, pool) in &self.topology.pools {
            let rules = pool.exceptions.range(pool.pg_count..);
            keys.exceptions
                .extend(rules.map(|(number, _)| (*id, *number)));
        }
        keys
    }
}
