//! Differences between two epochs of the cluster map, as protocol revision 4 sends them.
//!
//! A difference holds the current values of everything that has changed since an epoch. So it also applies to any later
//! map up to its own epoch.

mod answer;
mod changes;
mod partial;

pub use changes::{Changes, TopologyDiff};
pub use partial::PartialRows;

use super::{ClusterMap, MapUpdate};
use crate::error::{Error, Result};
use crate::ids::{ChunkId, Epoch, PgId, PoolId};
use serde::{Deserialize, Serialize};

/// The limit on the chunks of [`Scope::Chunks`]. A client that uses more fetches all rows.
pub const CHUNKS_MAX: usize = 128;

/// The part of the map that a caller caches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// The metaservers, the pools without targets, and the rows of some chunks with their disks and dataservers.
    Chunks {
        /// The caller's host. It also gets a dataserver there, which tells it its rack.
        host: String,
        /// The chunks of the caller's previous query.
        known: Vec<(PoolId, ChunkId)>,
        /// Further chunks.
        wanted: Vec<(PoolId, ChunkId)>,
    },
    /// Everything but the balancer's targets.
    Rows,
    /// Everything.
    Whole,
}

/// A request for one page of a difference.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapQuery {
    /// The epoch of the caller's rows.
    pub since: Epoch,
    /// The epoch of its topology, which each page brings up to date.
    pub topology_since: Epoch,
    /// The `next` of the previous page.
    pub from: Option<(PoolId, PgId)>,
    /// The part of the map.
    pub scope: Scope,
}

/// One page of a difference.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MapDiff {
    /// The rows. It has a topology, which replaces the caller's, only if the changes to that are unknown.
    pub update: MapUpdate,
    /// The changes to the caller's topology.
    pub topology: Option<TopologyDiff>,
    /// Whether the map is so small that this answers [`Scope::Chunks`] with all of it.
    pub is_whole: bool,
}

impl From<MapUpdate> for MapDiff {
    fn from(update: MapUpdate) -> MapDiff {
        MapDiff {
            update,
            topology: None,
            is_whole: false,
        }
    }
}

impl MapQuery {
    /// The query for the first page.
    pub fn new(since: Epoch, scope: Scope) -> MapQuery {
        MapQuery {
            since,
            topology_since: since,
            from: None,
            scope,
        }
    }

    /// The query that follows this one and its answer, or `None` after the last page.
    ///
    /// # Errors
    /// `Malformed` if the pages do not advance.
    pub fn after(&self, page: &MapDiff) -> Result<Option<MapQuery>> {
        match page.update.next {
            None => Ok(None),
            from if from <= self.from => Err(Error::malformed(
                "the pages of the cluster map arrived out of order",
            )),
            from => Ok(Some(MapQuery {
                topology_since: page.update.epoch,
                from,
                ..self.clone()
            })),
        }
    }
}

impl ClusterMap {
    /// Applies all pages of a difference.
    ///
    /// Later pages may come from a newer map. The map takes the epoch of the first, so that the next difference has the
    /// rows of earlier pages that changed in between.
    ///
    /// # Errors
    /// As [`ClusterMap::apply`]. The map then keeps its epoch.
    #[doc(hidden)]
    pub fn apply_pages(&mut self, pages: Vec<MapDiff>) -> Result<()> {
        let epoch = pages.first().map_or(self.epoch, |page| page.update.epoch);
        for mut page in pages {
            if let Some(diff) = page.topology {
                let mut topology = std::mem::take(&mut self.topology);
                diff.apply(&mut topology);
                page.update.topology = Some(topology);
            }
            self.apply(page.update)?;
        }
        self.epoch = epoch;
        Ok(())
    }
}
