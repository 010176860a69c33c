//! Conversion between replicas and erasure coding, on the leader of each shard.
//!
//! This file answers requests about policies and progress. `pass` is the background task that works through the due
//! chunks, and `chunk` has the dataservers convert them.

mod chunk;
mod pass;

pub(in crate::serve) use pass::convert;

use super::merging::replicated_pool;
use crate::raft::blocking;
use crate::serve::Service;
use crate::serve::requests::caller::Peer;
use crate::serve::shards::copies::if_silent;
use crate::shards::link::join_all;
use crate::shards::map_copy::{self, Request, reply};
use crate::state::command::Action;
use crate::state::conversion::{self, Totals};
use crate::state::policies::{self, Change, PassRecord, Query};
use crate::state::shards;
use bytes::Bytes;
use quarry_common::erasure::Scheme;
use quarry_common::ids::{InodeId, PoolId, ShardId, Uid, Version};
use quarry_common::map::ClusterMap;
use quarry_common::version::Feature;
use quarry_common::wire::meta::convert::{
    ConvertOp, ConvertReply, ConvertState, ConvertStatus, DirectoryPolicy, RedundancyPolicy,
};
use quarry_common::{Code, Error, Result};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

fn erasure_pools(map: &ClusterMap) -> impl Iterator<Item = (PoolId, Scheme)> {
    let pools = map.topology.pools.iter();
    pools.filter_map(|(id, pool)| Some((*id, pool.redundancy.scheme()?)))
}

fn has_erasure_pool(map: &ClusterMap) -> bool {
    erasure_pools(map).next().is_some()
}

/// The pool that stores chunks with this scheme.
fn pool_of(map: &ClusterMap, scheme: Scheme) -> Result<PoolId> {
    let found = erasure_pools(map).find(|(_, known)| *known == scheme);
    found.map(|(id, _)| id).ok_or_else(|| {
        let text = format!(
            "no pool has the scheme {scheme}: an admin can create one with 'quarry pool create NAME --erasure {scheme}'"
        );
        Error::new(Code::Invalid, text)
    })
}

impl Service {
    /// Answers a client's request about conversion.
    pub(in crate::serve) async fn convert_op(
        &self,
        peer: &Peer,
        op: ConvertOp,
    ) -> Result<ConvertReply> {
        if !self.is_first() {
            let text = "requests about conversion go to shard 0";
            return Err(Error::new(Code::Invalid, text));
        }
        self.consensus.read_barrier().await?;
        let change = match op {
            ConvertOp::Status => return self.convert_status().await.map(ConvertReply::Status),
            ConvertOp::Policy(dir) => return self.policy_of(dir).await.map(ConvertReply::Policy),
            ConvertOp::SetPolicy { dir, policy } => {
                self.require(Feature::ErasureCodingAndQuotas, "erasure coding")?;
                let (owner, _) = self.find_directory(dir).await?;
                let caller = self.caller(peer, None, &[])?;
                if caller.uid != owner && !caller.superuser {
                    let text = "only the directory's owner or an admin may set its redundancy";
                    return Err(Error::new(Code::NotPermitted, text));
                }
                if let Some(RedundancyPolicy::Erasure { scheme, .. }) = policy {
                    pool_of(&self.map(), scheme)?;
                }
                Change::Set {
                    dir,
                    policy,
                    convert_back: false,
                    // This only tidies up, so a shard without a leader must not prevent the change.
                    remove: self.obsolete_policies(None).await.unwrap_or_default(),
                }
            }
            ConvertOp::ToReplicas(dir) => {
                self.check_admin(peer)?;
                self.require(Feature::ErasureCodingAndQuotas, "erasure coding")?;
                self.find_directory(dir).await?;
                Change::Set {
                    dir,
                    policy: Some(RedundancyPolicy::Replicas),
                    convert_back: has_erasure_pool(&self.map()),
                    remove: self.obsolete_policies(Some(dir)).await?,
                }
            }
            ConvertOp::SetPace(percent) => {
                self.check_admin(peer)?;
                self.require(Feature::ErasureCodingAndQuotas, "erasure coding")?;
                Change::SetPace(percent)
            }
        };
        let action = Action::Policies(change);
        self.propose(Version::default(), action).await?;
        Ok(ConvertReply::Done)
    }

    /// Answers the leader of a shard, which may be this one.
    pub(in crate::serve) async fn answer_policy_query(&self, query: Query) -> Result<Bytes> {
        // Every shard polls the policies, and an outdated answer only delays a change.
        if query != Query::Policies {
            self.consensus.read_barrier().await?;
        }
        let view = self.kv.view();
        match query {
            Query::Policies => reply(Ok((policies::policies(&*view)?, self.has_clients()))),
            Query::Progress => {
                let (mut sum, map) = (Totals::default(), self.map());
                for (pool, _) in erasure_pools(&map) {
                    let totals = conversion::totals(&*view, pool)?;
                    sum.chunks += totals.chunks;
                    sum.bytes += totals.bytes;
                    sum.fragment_bytes += totals.fragment_bytes;
                }
                reply(Ok((policies::pass(&*view)?, sum)))
            }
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

    async fn query_shard<R: DeserializeOwned>(&self, shard: ShardId, query: Query) -> Result<R> {
        let answer = map_copy::call::<R>(self, shard, Request::Conversion(query)).await;
        answer.map_err(if_silent(Code::Busy))
    }

    /// The owner of a directory, and the directories from it up to the root.
    async fn find_directory(&self, dir: InodeId) -> Result<(Uid, Vec<InodeId>)> {
        let mut found = None;
        if dir.shard().0 < shards::count(&*self.kv)? {
            found = self.query_shard(dir.shard(), Query::Directory(dir)).await?;
        }
        found.ok_or_else(|| Error::new(Code::Stale, "the directory has been removed"))
    }

    async fn policy_of(&self, dir: InodeId) -> Result<Option<DirectoryPolicy>> {
        let record = policies::policies(&*self.kv)?;
        if record.rules.is_empty() {
            return Ok(None);
        }
        let (_, ancestors) = self.find_directory(dir).await?;
        let nearest = record.nearest(&ancestors);
        Ok(nearest.map(|(dir, rule)| DirectoryPolicy {
            dir,
            policy: rule.policy,
        }))
    }

    /// The directories with a policy that no longer exist, or lie within `within`.
    async fn obsolete_policies(&self, within: Option<InodeId>) -> Result<Vec<InodeId>> {
        let mut by_shard: BTreeMap<ShardId, Vec<InodeId>> = BTreeMap::new();
        for dir in policies::policies(&*self.kv)?.rules.into_keys() {
            by_shard.entry(dir.shard()).or_default().push(dir);
        }
        let mut calls = Vec::new();
        for (shard, dirs) in by_shard {
            calls.push(self.query_shard::<Vec<InodeId>>(shard, Query::Obsolete { dirs, within }));
        }
        let found: Result<Vec<_>> = join_all(calls).await.into_iter().collect();
        Ok(found?.concat())
    }

    async fn convert_status(&self) -> Result<ConvertStatus> {
        let (record, map) = (policies::policies(&*self.kv)?, self.map());
        let mut status = ConvertStatus {
            pace_percent: record.pace_percent,
            policies: record.listed(),
            ..ConvertStatus::default()
        };
        let mut calls = Vec::new();
        if has_erasure_pool(&map) {
            for shard in (0..shards::count(&*self.kv)?).map(ShardId) {
                calls.push(self.query_shard::<(PassRecord, Totals)>(shard, Query::Progress));
            }
        }
        let mut passes = Vec::new();
        for answer in join_all(calls).await {
            let (mut pass, totals) = answer?;
            status.converted_chunks += totals.chunks;
            status.converted_bytes += totals.bytes;
            status.fragment_bytes += totals.fragment_bytes;
            status.due_bytes += pass.due_bytes;
            status.waiting_bytes += pass.waiting_bytes;
            status.failed_chunks += pass.failed_chunks;
            status.last_error = status.last_error.or(pass.last_error.take());
            passes.push(pass);
        }
        let replicas = map.pool(replicated_pool(&map)?)?.redundancy.members();
        let replicated = status.converted_bytes.saturating_mul(replicas as u64);
        status.saved_bytes = replicated.saturating_sub(status.fragment_bytes);
        for (dir, rule) in &record.rules {
            if passes.iter().any(|pass| rule.converts_back(pass)) {
                status.converting_back.push(*dir);
            }
        }
        let has_work =
            |pass: &PassRecord| pass.next.is_some() || pass.policies_at != record.changed_at;
        status.state = if self.is_held()? {
            ConvertState::Held
        } else if record.pace_percent == 0 {
            ConvertState::Paused
        } else if passes.iter().any(has_work) || !status.converting_back.is_empty() {
            ConvertState::Converting
        } else {
            ConvertState::Idle
        };
        Ok(status)
    }
}
