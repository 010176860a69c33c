//! The client's cached copy of the cluster map, or of the part that it uses.

use crate::meta::older_leader::Support;
use crate::meta::{MetaLink, unexpected};
use quarry_common::error::{Code, Result};
use quarry_common::ids::{ChunkId, Epoch, PgId, PoolId};
use quarry_common::map::diff::{CHUNKS_MAX, MapDiff, MapQuery, PartialRows, Scope};
use quarry_common::map::{ClusterMap, Row};
use quarry_common::sync::{lock, read_lock, write_lock};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{MetaBody, MetaReply};
use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::{Arc, Mutex, RwLock};
use std::time::Instant;

type Chunks = BTreeSet<(PoolId, ChunkId)>;

/// How much of the map is cached: see [`Scope`]. It only grows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Coverage {
    /// The metaservers, the pools, and the rows and disks of the chunks that were used.
    #[default]
    Chunks,
    /// Everything but the balancer's targets.
    Rows,
    /// Everything.
    Whole,
}

/// The cache at one moment. Find rows with its own [`CachedMap::locate`], since the map may have none.
#[derive(Clone, Default)]
pub struct CachedMap {
    map: Arc<ClusterMap>,
    partial: Arc<PartialRows>,
    pub coverage: Coverage,
    /// Counts the updates.
    generation: u64,
}

impl Deref for CachedMap {
    type Target = ClusterMap;

    fn deref(&self) -> &ClusterMap {
        &self.map
    }
}

impl CachedMap {
    /// Like [`ClusterMap::locate`], for a chunk that the cache [covers](CachedMap::covers).
    pub fn locate(&self, pool: PoolId, chunk: ChunkId) -> Result<(PgId, &Row)> {
        match self.partial.locate(&self.map, pool, chunk) {
            Some(found) => Ok(found),
            None => self.map.locate(pool, chunk),
        }
    }

    /// Whether the cache knows as much about a chunk as the whole map of its epoch.
    pub fn covers(&self, pool: PoolId, chunk: ChunkId) -> bool {
        self.coverage > Coverage::Chunks || self.partial.locate(&self.map, pool, chunk).is_some()
    }

    /// The map, without the rows that were fetched for single chunks.
    pub fn into_map(self) -> Arc<ClusterMap> {
        self.map
    }

    /// Applies the answer to a query. The map is copied only if someone else still uses it.
    fn apply(&mut self, coverage: Coverage, chunks: Chunks, pages: Vec<MapDiff>) -> Result<()> {
        self.generation += 1;
        if coverage > self.coverage {
            let mut map = ClusterMap::default();
            map.apply_pages(pages)?;
            (self.map, self.partial, self.coverage) = (Arc::new(map), Arc::default(), coverage);
        } else if coverage == Coverage::Chunks {
            let [page] = <[MapDiff; 1]>::try_from(pages).map_err(|_| unexpected("some rows"))?;
            Arc::make_mut(&mut self.partial).apply(Arc::make_mut(&mut self.map), chunks, page)?;
        } else if pages.iter().any(|page| page.update.epoch > self.epoch) {
            Arc::make_mut(&mut self.map).apply_pages(pages)?;
        }
        Ok(())
    }
}

/// The newest map that this client has.
#[derive(Default)]
pub struct MapCache {
    current: RwLock<CachedMap>,
    /// The chunks whose rows were needed. With more than [`CHUNKS_MAX`], the next fetch brings all rows.
    chunks: Mutex<Chunks>,
    /// The failure domain of this machine.
    host: String,
    /// Whether the leader serves `MapDiff`.
    diffs: Support,
}

impl MapCache {
    /// An empty cache for a client on `host`.
    pub fn new(host: String) -> MapCache {
        MapCache {
            host,
            ..MapCache::default()
        }
    }

    /// Returns the cached map.
    pub fn get(&self) -> CachedMap {
        read_lock(&self.current).clone()
    }

    /// Has the next fetch bring the rows of these chunks.
    pub fn want(&self, wanted: impl IntoIterator<Item = (PoolId, ChunkId)>) {
        let mut chunks = lock(&self.chunks);
        for chunk in wanted {
            if chunks.len() > CHUNKS_MAX {
                return;
            }
            chunks.insert(chunk);
        }
    }

    /// Fetches the changes to the map, unless another task has just fetched epoch `wanted` or a newer one. The result has
    /// at least `coverage`.
    ///
    /// # Errors
    /// Same as any metadata request.
    pub async fn fetch(
        &self,
        meta: &MetaLink,
        coverage: Coverage,
        wanted: Option<Epoch>,
        deadline: Instant,
    ) -> Result<CachedMap> {
        let wanted = wanted.unwrap_or_else(|| self.get().epoch.next());
        let is_enough = |map: &CachedMap| map.epoch >= wanted && map.coverage >= coverage;
        self.fetch_unless(&is_enough, meta, coverage, deadline)
            .await
    }

    /// Returns a map that covers a chunk. `meta` may lead to any shard.
    ///
    /// # Errors
    /// Same as any metadata request.
    pub async fn fetch_row(
        &self,
        meta: &MetaLink,
        (pool, chunk): (PoolId, ChunkId),
        deadline: Instant,
    ) -> Result<CachedMap> {
        self.want([(pool, chunk)]);
        let is_enough = |map: &CachedMap| map.covers(pool, chunk);
        self.fetch_unless(&is_enough, meta, Coverage::Chunks, deadline)
            .await
    }

    #[inline(never)]
    fn fetch_unless<'a>(
        &'a self,
        is_enough: &'a (dyn Fn(&CachedMap) -> bool + Sync),
        meta: &'a MetaLink,
        mut coverage: Coverage,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<CachedMap>> {
        Box::pin(async move {
            let _one = meta.fetching_map.lock().await;
            loop {
                let have = self.get();
                if is_enough(&have) {
                    return Ok(have);
                }
                let chunks = lock(&self.chunks).clone();
                let has_diffs = self.diffs.is_likely();
                coverage = coverage.max(have.coverage);
                if !has_diffs {
                    coverage = Coverage::Whole;
                } else if chunks.len() > CHUNKS_MAX {
                    coverage = coverage.max(Coverage::Rows);
                }
                let scope = match coverage {
                    Coverage::Chunks => have.partial.scope(&self.host, &chunks),
                    Coverage::Rows => Scope::Rows,
                    Coverage::Whole => Scope::Whole,
                };
                let since = if coverage == have.coverage { have.epoch } else { Epoch::ZERO };
                let generation = have.generation;
                drop(have);
                let query = MapQuery::new(since, scope);
                let pages = match fetch_pages(meta, query, has_diffs, deadline).await {
                    Err(error) if has_diffs && error.code == Code::NotSupported => {
                        self.diffs.handle_refused();
                        continue;
                    }
                    pages => pages?,
                };
                if pages.iter().any(|page| page.is_whole) {
                    coverage = Coverage::Whole;
                }
                let mut current = write_lock(&self.current);
                // Otherwise a fetch from another shard has replaced the map that the pages apply to.
                if current.generation == generation || coverage > current.coverage {
                    current.apply(coverage, chunks, pages)?;
                    return Ok(current.clone());
                }
            }
        })
    }
}

/// Fetches all pages of a difference, in the format of the older releases unless the leader `has_diffs`.
async fn fetch_pages(
    meta: &MetaLink,
    first: MapQuery,
    has_diffs: bool,
    deadline: Instant,
) -> Result<Vec<MapDiff>> {
    let mut pages = Vec::new();
    let mut next = Some(first);
    while let Some(query) = next {
        let page = match meta
            .call(None, MetaBody::map(&query, has_diffs), deadline)
            .await?
        {
            MetaReply::MapDiff(page) => *page,
            MetaReply::Map(update) => update.into(),
            _ => return Err(unexpected("the cluster map")),
        };
        next = query.after(&page)?;
        pages.push(page);
    }
    Ok(pages)
}
