//! Measures how evenly a pool is spread over the disks, now and after its moves.

use super::can_balance;
use super::space::Space;
use crate::controller::summary::{MapSummary, PoolSums};
use quarry_common::ids::{DiskId, PoolId};
use quarry_common::map::rules::{Domain, Rules};
use quarry_common::map::{ClusterMap, DiskState, Pool};
use quarry_common::wire::meta::balance::{BalanceLimit, DiskBalance, PoolBalance};
use std::collections::BTreeMap;

/// The distribution of every pool, given the summary of that map.
pub(crate) fn survey_with(
    map: &ClusterMap,
    summary: &MapSummary,
    space: &Space,
) -> Vec<PoolBalance> {
    let pools = map.topology.pools.iter();
    pools
        .map(|(id, pool)| survey_pool(map, (*id, pool), summary.sums(*id), space))
        .collect()
}

/// The distribution of every pool, counted afresh.
#[cfg(test)]
pub(crate) fn survey(map: &ClusterMap, space: &Space) -> Vec<PoolBalance> {
    let mut summary = MapSummary::default();
    summary.update(map, [].into());
    survey_with(map, &summary, space)
}

fn survey_pool(
    map: &ClusterMap,
    (id, pool): (PoolId, &Pool),
    sums: &PoolSums,
    space: &Space,
) -> PoolBalance {
    let rules = Rules::of(pool);
    let describe = |id: &DiskId| {
        let (disk, server) = map.disk(*id).ok()?;
        let roles = sums.disks.get(id).copied().unwrap_or_default();
        let part = DiskBalance {
            disk: *id,
            host: server.host.clone(),
            state: disk.state,
            weight: disk.weight.max(1),
            groups: roles.stores,
            target: roles.target,
            fill: 0,
            target_fill: 0,
        };
        (disk.state != DiskState::Out && rules.allows(*id)).then_some(part)
    };
    let mut disks: Vec<DiskBalance> = map.topology.disks.keys().filter_map(describe).collect();
    let replicas: u128 = disks.iter().map(|disk| u128::from(disk.target)).sum();
    let taking_part = disks.iter().filter(|disk| disk.state == DiskState::In);
    let capacity: u128 = taking_part.map(|disk| u128::from(disk.weight)).sum();
    for disk in &mut disks {
        let share = (replicas * u128::from(disk.weight)).max(1);
        [disk.fill, disk.target_fill] = [disk.groups, disk.target].map(|groups| {
            u32::try_from(u128::from(groups) * capacity * 1_000 / share).unwrap_or(u32::MAX)
        });
    }
    PoolBalance {
        pool: id,
        name: pool.name.clone(),
        pg_count: pool.pg_count,
        moving: sums.moving,
        waiting: sums.waiting,
        limit: limit(map, pool, &disks, space),
        disks,
    }
}

/// The reason why the pool has no targets, or uneven ones.
fn limit(
    map: &ClusterMap,
    pool: &Pool,
    disks: &[DiskBalance],
    space: &Space,
) -> Option<BalanceLimit> {
    if !can_balance(pool) {
        return Some(BalanceLimit::TooManyGroups);
    }
    let disks = || disks.iter().filter(|disk| disk.state == DiskState::In);
    if disks().all(|disk| disk.target_fill <= PoolBalance::FILL_MAX) {
        return None;
    }
    if let Some(disk) =
        disks().find(|disk| space.full.contains(&disk.disk) && disk.target_fill < 1_000)
    {
        return Some(BalanceLimit::DiskFull(disk.disk));
    }
    let capacity: u64 = disks().map(|disk| u64::from(disk.weight)).sum();
    let replicas = pool.redundancy.members() as u64;
    // The largest failure domain, if its share exceeds the `most` replicas of a group that it may hold.
    let too_large = |domain: Domain, most: u64| {
        let mut sizes: BTreeMap<&str, u64> = BTreeMap::new();
        for disk in disks() {
            let (_, server) = map.disk(disk.disk).ok()?;
            *sizes.entry(domain.label(server)).or_default() += u64::from(disk.weight);
        }
        let (name, size) = sizes.into_iter().max_by_key(|(_, size)| *size)?;
        (most > 0 && size * replicas > capacity * most).then(|| (name.to_owned(), size))
    };
    let rules = Rules::of(pool);
    let rack = match rules.domain {
        Domain::Host => too_large(Domain::Rack, replicas - 1),
        Domain::Rack | Domain::Zone => too_large(rules.domain, rules.per_domain as u64),
    };
    let host = || too_large(Domain::Host, 1);
    Some(match rack.filter(|(_, size)| *size < capacity) {
        Some((rack, _)) => BalanceLimit::Rack(rack),
        None => host().map_or(BalanceLimit::TooFewGroups, |(host, _)| {
            BalanceLimit::Host(host)
        }),
    })
}
