//! Answers the requests about redundancy policies and the progress of conversion.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use crate::serve::shards::{Call, SHORT_CALL};
use crate::serve::workers::conversion::{has_erasure_pool, pool_of};
use crate::serve::workers::merging::replicated_pool;
use crate::shards::link::join_all;
use quarry_common::erasure::Scheme;
use quarry_common::ids::{InodeId, ShardId, Uid, Version};
use quarry_common::version::Feature;
use quarry_common::wire::meta::Caller;
use quarry_common::wire::meta::convert::{
    ConvertOp, ConvertReply, ConvertState, ConvertStatus, DirectoryPolicy, RedundancyPolicy,
    Skipped,
};
use quarry_common::wire::meta::roles::Claim;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::contents::conversion::Totals;
use quarry_metaserver_state::contents::policies::{self, Change, PassRecord, Query};
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::namespace::fences;
use std::collections::BTreeMap;

impl ClusterService {
    /// Answers a client's request about conversion.
    pub(super) async fn convert_op(
        &self,
        peer: &Peer,
        act_as: Option<Caller>,
        op: ConvertOp,
    ) -> Result<ConvertReply> {
        self.consensus.read_barrier().await?;
        let change = match op {
            ConvertOp::Status => return self.convert_status().await.map(ConvertReply::Status),
            ConvertOp::Skipped => return self.skipped().await.map(ConvertReply::Skipped),
            ConvertOp::Policy(dir) => return self.policy_of(dir).await.map(ConvertReply::Policy),
            ConvertOp::SetPolicy { dir, policy } => {
                self.policy_change(&self.caller(peer, act_as, &[])?, dir, policy)
                    .await?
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

    /// Checks a new policy, and returns the change that sets it.
    pub(super) async fn policy_change(
        &self,
        caller: &Caller,
        dir: InodeId,
        policy: Option<RedundancyPolicy>,
    ) -> Result<Change> {
        self.require(Feature::ErasureCodingAndQuotas, "erasure coding")?;
        let (owner, ancestors) = self.find_directory(dir).await?;
        fences::check_setting(&*self.kv, caller, &ancestors)?;
        let is_granted = |dir: &InodeId| caller.has_claim(Claim::Within(*dir));
        if caller.is_confined() && !ancestors.iter().any(is_granted) {
            let text = "outside the directories of this machine";
            return Err(Error::new(Code::AccessDenied, text));
        }
        let is_in_subtree = ancestors
            .into_iter()
            .any(|dir| caller.has_claim(Claim::SuperuserOf(dir)));
        if caller.uid != owner && !caller.superuser && !is_in_subtree {
            let text = "only the directory's owner or an admin may set its redundancy";
            return Err(Error::new(Code::NotPermitted, text));
        }
        if let Some(RedundancyPolicy::Erasure { scheme, .. }) = policy {
            pool_of(&self.map(), scheme)?;
        }
        Ok(Change::Set {
            dir,
            policy,
            convert_back: false,
            // This only tidies up, so a shard without a leader must not prevent the change.
            remove: self.obsolete_policies(None).await.unwrap_or_default(),
        })
    }

    /// The owner of a directory, and the directories from it up to the root.
    async fn find_directory(&self, dir: InodeId) -> Result<(Uid, Vec<InodeId>)> {
        let mut found = None;
        if dir.shard().0 < shard_table::count(&*self.kv)? {
            found = self.query_shard(dir.shard(), Query::Directory(dir)).await?;
        }
        found.ok_or_else(|| Error::new(Code::Stale, "the directory has been removed"))
    }

    /// Whether a directory in the tree has its data converted to this scheme.
    pub(in crate::serve::cluster) async fn has_policy_for(&self, wanted: Scheme) -> Result<bool> {
        for (dir, rule) in policies::policies(&*self.kv)?.rules {
            if matches!(rule.policy, RedundancyPolicy::Erasure { scheme, .. } if scheme == wanted) {
                match self.find_directory(dir).await {
                    Err(error) if error.code == Code::Stale => {}
                    found => return found.map(|_| true),
                }
            }
        }
        Ok(false)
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

    /// The skipped data of all shards. `None` if a leader has not counted yet, does not answer, or is of an older release.
    async fn skipped(&self) -> Result<Option<Skipped>> {
        if !has_erasure_pool(&self.map()) {
            return Ok(Some(Skipped::default()));
        }
        let others = self.ask_other_shards::<Option<Skipped>>(Call::ConversionSkipped, SHORT_CALL);
        let others = others
            .await?
            .into_iter()
            .map(|(_, reply)| reply.ok().flatten());
        let mut all = others.chain([self.own_skipped()]);
        Ok(all.try_fold(Skipped::default(), |sum, one| Some(sum.plus(one?))))
    }

    async fn convert_status(&self) -> Result<ConvertStatus> {
        let record = policies::policies(&*self.kv)?;
        let map = self.map();
        let mut status = ConvertStatus {
            pace_percent: record.pace_percent,
            policies: record.listed(),
            ..ConvertStatus::default()
        };
        let mut calls = Vec::new();
        if has_erasure_pool(&map) {
            for shard in (0..shard_table::count(&*self.kv)?).map(ShardId) {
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
