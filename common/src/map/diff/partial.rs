//! The rows that a caller of [`Scope::Chunks`] keeps.

use super::{MapDiff, Scope};
use crate::error::Result;
use crate::ids::{ChunkId, PgId, PoolId};
use crate::map::{ClusterMap, Row, pg_of};
use std::collections::{BTreeMap, BTreeSet};

/// The rows of some chunks. They belong to a [`ClusterMap`] that has no rows itself.
#[derive(Clone, Debug, Default)]
pub struct PartialRows {
    /// Queries name chunks instead of groups, so that they stay valid when a pool splits.
    chunks: BTreeSet<(PoolId, ChunkId)>,
    rows: BTreeMap<(PoolId, PgId), Row>,
}

impl PartialRows {
    /// The scope of a query for the rows of `chunks`, which must include those of earlier queries.
    pub fn scope(&self, host: &str, chunks: &BTreeSet<(PoolId, ChunkId)>) -> Scope {
        let chunks = chunks.iter().copied();
        let (known, wanted) = chunks.partition(|chunk| self.chunks.contains(chunk));
        Scope::Chunks {
            host: host.to_owned(),
            known,
            wanted,
        }
    }

    /// Applies the answer to the query for `chunks`, here and to `map`.
    ///
    /// # Errors
    /// As [`ClusterMap::apply`].
    pub fn apply(
        &mut self,
        map: &mut ClusterMap,
        chunks: BTreeSet<(PoolId, ChunkId)>,
        mut diff: MapDiff,
    ) -> Result<()> {
        // This includes every split and restore.
        if diff.update.topology.is_some() {
            self.rows.clear();
        }
        let rows = std::mem::take(&mut diff.update.rows).into_iter();
        self.rows
            .extend(rows.map(|(pool, pg, row)| ((pool, pg), row)));
        self.chunks = chunks;
        map.apply_pages(vec![diff])
    }

    /// The group of a chunk and its row, if that is here and has been placed.
    pub fn locate(&self, map: &ClusterMap, pool: PoolId, chunk: ChunkId) -> Option<(PgId, &Row)> {
        let pg = pg_of(chunk, map.topology.pools.get(&pool)?.pg_count);
        let row = self.rows.get(&(pool, pg))?;
        (!row.members.is_empty()).then_some((pg, row))
    }
}
