//! Divides the quotas whose trees span shards.
//!
//! Each shard enforces its own [`Share`] of a limit. When a change needs more, the leader adds up the usage in all
//! shards. It then either refuses the change, as a single shard would, or divides the limit again in a transaction.

use super::fetch::{Copies, Want, Wants, last_version};
use super::plan::system_part;
use crate::shards::link::{Host, join_all};
use quarry_common::ids::{InodeId, ShardId, Version};
use quarry_common::wire::meta::quota::Quota;
use quarry_common::wire::meta::{Op, OpReply, Outcome, Position};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::txn::Txn;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::quota_demand::{Demand, Unit};
use quarry_metaserver_state::format::records::{InodeRecord, Record, UsageRecord};
use quarry_metaserver_state::format::shard_set::ShardSet;
use quarry_metaserver_state::format::step::{DirectoryChange, Step};
use quarry_metaserver_state::shards::prepared::{self, Fact, Part, Share};
use quarry_metaserver_store::{Family, KvRead, blocking};
use std::collections::BTreeMap;

/// The part of each participant of a transaction.
type Parts = BTreeMap<ShardId, Part>;

/// Answers [`Host::forecast`] from a shard's state.
pub(crate) fn forecast(state: &dyn KvRead, part: &Part) -> Result<Vec<Demand>> {
    blocking(|| -> Result<Vec<Demand>> {
        let mut txn = Txn::new(state);
        txn.load_level()?;
        txn.load_shard()?;
        txn.begin(Version(last_version(state)?.0.saturating_add(1)));
        // Only a vote may refuse a part permanently.
        let demands = prepared::demands(&mut txn, part);
        demands.map_err(|error| Error::new(Code::Changed, Error::from(error).text))
    })
}

/// Adds the shares that a transaction needs to it. Fails like [`divide`].
pub(super) async fn provide(host: &dyn Host, parts: &mut Parts) -> Result<()> {
    let mut shards = Vec::new();
    let mut calls = Vec::new();
    for (shard, part) in parts.iter() {
        if !part.steps.is_empty() {
            shards.push(*shard);
            calls.push(host.forecast(*shard, part.clone()));
        }
    }
    let answers = join_all(calls).await;
    let mut demands = BTreeMap::new();
    for (shard, answer) in shards.into_iter().zip(answers) {
        demands.insert(shard, answer?);
    }
    divide(host, demands, parts).await
}

/// Adds steps to a transaction that divide each limit of which a shard is short.
///
/// # Errors
/// `QuotaExceeded` or `FileQuotaExceeded` if the demands do not fit. After other errors a later attempt may succeed.
pub(super) async fn divide(
    host: &dyn Host,
    demands: BTreeMap<ShardId, Vec<Demand>>,
    parts: &mut Parts,
) -> Result<()> {
    let mut limits: BTreeMap<(InodeId, Unit), BTreeMap<ShardId, Demand>> = BTreeMap::new();
    for (shard, demands) in demands {
        for demand in demands {
            let limit = limits.entry((demand.dir, demand.unit)).or_default();
            limit.insert(shard, demand);
        }
    }
    for ((dir, unit), demands) in limits {
        let Some(short) = demands.values().find(|demand| demand.is_short) else {
            continue;
        };
        let owner = dir.shard();
        let mut found =
            fetch::<InodeRecord>(host, ShardSet::of(owner), Family::Inodes, dir).await?;
        let Some(record) = found.remove(&owner) else {
            let text = format!("{} was removed meanwhile", short.name);
            return Err(Error::new(Code::Changed, text));
        };
        let Some(limit) = unit.limit(quota_after(parts, dir, record.quota())) else {
            continue;
        };
        // The transaction may give a further shard its shadow.
        let shards = record.shadowed_by().with(owner);
        let shards = shards.union(demands.keys().copied().collect());
        let usage = fetch::<UsageRecord>(host, shards, Family::Usage, dir).await?;
        let claim = |shard: ShardId| Claim {
            used: usage.get(&shard).map_or(0, |usage| unit.used(*usage)),
            added: demands.get(&shard).map_or(0, |demand| demand.added),
        };
        let claims: Vec<Claim> = shards.iter().map(claim).collect();
        let amounts = split(limit, &claims);
        let amounts = amounts.map_err(|total| short.refusal(limit, total.used, total.added))?;
        part_of(parts, owner).facts.push(Fact::quota(dir, &record));
        for (shard, amount) in shards.iter().zip(amounts) {
            let share = Share { dir, unit, amount };
            part_of(parts, shard).steps.push(share.step(shard));
        }
    }
    Ok(())
}

/// The answer of a single shard to an operation that exceeds a quota.
pub(super) fn refuse(op: &Op, error: Error) -> Result<OpReply> {
    if let Op::Transact(transaction) = op {
        let last = (0..).zip(&transaction.steps).last();
        let at = Position::Step(last.map_or(0, |(at, _)| at));
        return Ok(OpReply::Transacted(Outcome::Aborted { at, error }));
    }
    if let Op::Once { ops, .. } = op
        && let [only] = &ops[..]
    {
        return Ok(OpReply::List(vec![refuse(only, error)?]));
    }
    Err(error)
}

/// The usage of a limit, and what a change adds to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Claim {
    used: i128,
    added: i128,
}

/// Gives each shard what it will use. Half of the rest goes to those that grow, and half to all, so that the number of
/// divisions until a quota is full is logarithmic. Fails with the sum of the claims if they do not fit.
fn split(limit: u64, claims: &[Claim]) -> Result<Vec<u64>, Claim> {
    let used: i128 = claims.iter().map(|claim| claim.used).sum();
    let added: i128 = claims.iter().map(|claim| claim.added).sum();
    let free = i128::from(limit) - used - added;
    if free < 0 && added > 0 {
        return Err(Claim { used, added });
    }
    let free = free.max(0);
    let count = claims.len() as i128;
    let growing = claims.iter().filter(|claim| claim.added > 0).count() as i128;
    let for_each = free / 2 / count;
    let amount = |claim: &Claim| {
        let extra = if claim.added > 0 { (free - for_each * count) / growing } else { 0 };
        u64::try_from((claim.used + claim.added).max(0) + for_each + extra).unwrap_or(u64::MAX)
    };
    Ok(claims.iter().map(amount).collect())
}

/// The quota of a directory once the transaction, which may change it, has committed.
fn quota_after(parts: &Parts, of: InodeId, before: Quota) -> Quota {
    let part = parts.get(&of.shard());
    let steps = part.into_iter().flat_map(|part| &part.steps);
    steps.fold(before, |quota, step| match step {
        Step::Shadowed {
            dir,
            change: DirectoryChange::SetQuota(change),
            ..
        } if *dir == of => quota.changed(*change),
        _ => quota,
    })
}

/// The part of a shard, which thereby joins the transaction.
fn part_of(parts: &mut Parts, shard: ShardId) -> &mut Part {
    let request = parts.values().find_map(|part| part.request);
    parts.entry(shard).or_insert_with(|| Part {
        request,
        ..system_part()
    })
}

/// A directory's record in each of these shards that has one.
async fn fetch<R: Record>(
    host: &dyn Host,
    shards: ShardSet,
    family: Family,
    dir: InodeId,
) -> Result<BTreeMap<ShardId, R>> {
    let key = keys::inode(dir);
    let mut wants = Wants::new();
    for shard in shards.iter() {
        wants.insert(shard, [Want::Key(family, key.clone().into())].into());
    }
    let mut copies = Copies::default();
    copies.fetch(host, wants).await?;
    let mut records = BTreeMap::new();
    for shard in shards.iter() {
        if let Some(Some(bytes)) = copies.of(shard).and_then(|copy| copy.get(family, &key)) {
            records.insert(shard, R::from_bytes(&bytes)?);
        }
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_cover_the_usage_and_add_up_to_the_limit() {
        let shares = |limit, claims: [(i128, i128); 3]| {
            split(limit, &claims.map(|(used, added)| Claim { used, added })).ok()
        };
        let claims = [(10, 0), (20, 10), (0, 0)];
        assert_eq!(shares(100, claims), Some(vec![20, 70, 10]));
        assert_eq!(shares(40, claims), Some(vec![10, 30, 0]));
        assert_eq!(shares(39, claims), None);
        // A change that frees as much as it adds fits even above the limit.
        assert_eq!(shares(1, [(9, -9), (0, 9), (5, 0)]), Some(vec![0, 9, 5]));
    }
}
