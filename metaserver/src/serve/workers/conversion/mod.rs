//! Conversion between replicas and erasure coding, on the leader of each shard.
//!
//! This file answers the leaders' queries about policies. `pass` is the background task that works through the due
//! chunks, and `run` keeps its jobs going in the order that `queue` decides. A job waits for its disks, and
//! then has the dataservers do the work in `chunk`. `report` has the figures.

mod chunk;
mod pass;
#[doc(hidden)]
pub mod queue;
mod report;
mod run;

pub(in crate::serve) use pass::convert;

use super::claims::{self, Chunk, address_of};
use crate::serve::ShardService;
use crate::serve::shards::copies::if_silent;
use crate::shards::map_copy::{self, Request, reply};
use bytes::Bytes;
use quarry_common::erasure::Scheme;
use quarry_common::ids::{PoolId, ShardId};
use quarry_common::map::ClusterMap;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::contents::policies::{
    self, Position, Query, ScanOptions, Selector, Survey,
};
use quarry_metaserver_store::blocking;
use serde::de::DeserializeOwned;

/// The pause after a page of the scan, as a multiple of the time that it took.
const SCAN_PAUSE: u32 = 9;

fn erasure_pools(map: &ClusterMap) -> impl Iterator<Item = (PoolId, Scheme)> {
    let pools = map.topology.pools.iter();
    pools.filter_map(|(id, pool)| Some((*id, pool.redundancy.scheme()?)))
}

pub(in crate::serve) fn has_erasure_pool(map: &ClusterMap) -> bool {
    erasure_pools(map).next().is_some()
}

/// The pool that stores chunks with this scheme.
pub(in crate::serve) fn pool_of(map: &ClusterMap, scheme: Scheme) -> Result<PoolId> {
    let found = erasure_pools(map).find(|(_, known)| *known == scheme);
    found.map(|(id, _)| id).ok_or_else(|| {
        let text = format!(
            "no pool has the scheme {scheme}: an admin can create one with 'quarry pool create NAME --erasure {scheme}'"
        );
        Error::new(Code::Invalid, text)
    })
}

impl ShardService {
    /// Scans one page for due chunks.
    fn scan_due(
        &self,
        selector: &Selector<'_>,
        from: Position,
        combined_until: Option<Position>,
        is_full: &dyn Fn(&Survey) -> bool,
    ) -> Result<Survey> {
        let map = self.map();
        let options = ScanOptions {
            topology: &map.topology,
            version_before: &|age| self.clock.version_before(age),
            is_full,
            packed_until: combined_until,
        };
        blocking(|| selector.survey(&*self.kv.view(), from, &options))
    }

    /// Answers the leader of a shard, which may be this one.
    pub(in crate::serve) async fn answer_policy_query(&self, query: Query) -> Result<Bytes> {
        // Every shard polls the policies, and an outdated answer only delays a change.
        if query != Query::Policies {
            self.consensus.read_barrier().await?;
        }
        let view = self.kv.view();
        match query {
            Query::Policies => reply(Ok((
                policies::policies(&*view)?,
                self.cluster_has_clients(),
            ))),
            Query::Progress => reply(Ok(self.conversion_progress()?)),
            Query::Directory(dir) => {
                let ancestors = policies::ancestors(&*view, dir)?;
                let record = policies::find_inode(&*view, dir)?;
                let record = record.filter(|record| record.is_directory() && !ancestors.is_empty());
                reply(Ok(record.map(|record| (record.uid, ancestors))))
            }
            Query::Obsolete { dirs, within } => {
                reply(blocking(|| policies::obsolete(&*view, &dirs, within)))
            }
        }
    }

    pub(in crate::serve) async fn query_shard<R: DeserializeOwned>(
        &self,
        shard: ShardId,
        query: Query,
    ) -> Result<R> {
        let answer = map_copy::call::<R>(self, shard, Request::Conversion(query)).await;
        answer.map_err(if_silent(Code::Busy))
    }
}
