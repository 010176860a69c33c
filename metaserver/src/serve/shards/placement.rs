//! Chooses the members of a new shard, and the member that should lead each shard.

use quarry_common::ids::ServerId;
use quarry_common::wire::meta::shards::ShardTable;
use std::collections::BTreeMap;

/// The members of a shard if the admin names none. Three survive the loss of one.
const DEFAULT_MEMBERS: usize = 3;

/// The metaservers among `voters` that host the fewest shards.
pub(in crate::serve) fn choose_members(
    table: &ShardTable,
    mut voters: Vec<ServerId>,
) -> Vec<ServerId> {
    let hosted = |server| {
        table
            .shards
            .iter()
            .filter(|info| info.is_on(server))
            .count()
    };
    voters.sort_by_key(|server| (hosted(*server), *server));
    voters.truncate(DEFAULT_MEMBERS);
    voters
}

/// The preferred leader of each shard, given the leader of shard 0 and the members of the others in their order. Each
/// shard takes the member that leads the fewest so far, so adding a shard moves no other leader.
pub(in crate::serve) fn preferred_leaders<'a>(
    first: ServerId,
    others: impl IntoIterator<Item = &'a [ServerId]>,
) -> Vec<Option<ServerId>> {
    let mut led = BTreeMap::from([(first, 1)]);
    let mut leaders = vec![Some(first)];
    for members in others {
        let load = |server: &ServerId| (led.get(server).copied().unwrap_or(0), *server);
        let leader = members.iter().copied().min_by_key(load);
        if let Some(leader) = leader {
            *led.entry(leader).or_insert(0) += 1;
        }
        leaders.push(leader);
    }
    leaders
}

/// The members that the shards after shard 0 should have.
pub(in crate::serve) fn targets(table: &ShardTable) -> impl Iterator<Item = &[ServerId]> {
    table
        .shards
        .iter()
        .skip(1)
        .map(|info| info.target.as_slice())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::wire::meta::shards::ShardInfo;

    fn servers(ids: &[u32]) -> Vec<ServerId> {
        ids.iter().copied().map(ServerId).collect()
    }

    fn table(others: &[&[u32]]) -> ShardTable {
        let info = |ids: &&[u32]| ShardInfo {
            members: servers(ids),
            target: servers(ids),
        };
        let first = std::iter::once(ShardInfo::default());
        ShardTable {
            shards: first.chain(others.iter().map(info)).collect(),
            pending: None,
        }
    }

    #[test]
    fn a_new_shard_goes_to_the_metaservers_with_the_fewest_shards() {
        let five = servers(&[1, 2, 3, 4, 5]);
        let chosen = choose_members(&table(&[&[1, 2, 3]]), five);
        assert_eq!(chosen, servers(&[4, 5, 1]));
        assert_eq!(choose_members(&table(&[]), servers(&[7])), servers(&[7]));
    }

    #[test]
    fn leaders_spread_over_the_members() {
        let leaders = |first, others: &[&[u32]]| -> Vec<u32> {
            let leaders = preferred_leaders(ServerId(first), targets(&table(others)));
            leaders.into_iter().flatten().map(|id| id.0).collect()
        };
        let all: &[u32] = &[1, 2, 3];
        assert_eq!(leaders(1, &[all; 5]), [1, 2, 3, 1, 2, 3]);
        assert_eq!(leaders(2, &[all; 2]), [2, 1, 3]);
        assert_eq!(leaders(1, &[&[1], &[1, 4]]), [1, 1, 4]);
    }
}
