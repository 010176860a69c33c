//! Conversion between replicas and erasure coding, on the leader of each shard.
//!
//! This file answers the leaders' queries about policies. `pass` is the background task that works through the due
//! chunks, `chunk` has the dataservers convert them, and `report` has the figures.

mod chunk;
mod pass;
mod report;

pub(in crate::serve) use pass::convert;

use crate::serve::ShardService;
use crate::serve::shards::copies::if_silent;
use crate::shards::map_copy::{self, Request, reply};
use bytes::Bytes;
use quarry_common::erasure::Scheme;
use quarry_common::ids::{PoolId, ShardId};
use quarry_common::map::ClusterMap;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::contents::policies::{self, Query};
use quarry_metaserver_store::blocking;
use serde::de::DeserializeOwned;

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
