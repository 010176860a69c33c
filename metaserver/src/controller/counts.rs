//! Counts placement groups by state.

use quarry_common::erasure::Scheme;
use quarry_common::ids::{DiskId, Epoch, PgId, PoolId};
use quarry_common::map::backfill::{covers, may_backfill, predecessor};
use quarry_common::map::placement::Placer;
use quarry_common::map::rules::Rules;
use quarry_common::map::{ClusterMap, DiskState, EpochRange, MemberState, Pool, Redundancy, Row};
use quarry_common::wire::meta::admin::PgCounts;
use quarry_metaserver_state::cluster::map_state::place::are_whole;
use std::collections::{BTreeSet, HashMap};

/// The row of a group that has not been placed.
static UNPLACED: Row = Row {
    epoch: Epoch::ZERO,
    changed_at: Epoch::ZERO,
    members: Vec::new(),
    holders: Vec::new(),
};

/// The row of a group, which is empty until the group is placed.
pub(super) fn row_of(map: &ClusterMap, id: PoolId, pg: PgId) -> &Row {
    let row = map.rows.get(&id).and_then(|table| table.get(pg.0 as usize));
    row.unwrap_or(&UNPLACED)
}

/// Whether a disk has the bulk of a group's data: it is a complete member, or was one and lacks only newer chunks.
pub(super) fn has_old_chunks(row: &Row, disk: DiskId) -> bool {
    let mut members = row.members.iter().flatten();
    let held = row.holders.iter().filter(|holder| holder.disk == disk);
    let mut ranges = held.flat_map(|holder| &holder.covers);
    members.any(|member| member.disk == disk && member.state == MemberState::Complete)
        || ranges.any(|range| range.first == Epoch::ZERO)
}

/// Adds `times` to a count if a group `has` its property.
pub(super) fn shift(count: &mut u32, has: bool, times: i32) {
    *count = count.saturating_add_signed(i32::from(has) * times);
}

/// The properties of a group, as [`PgCounts`] defines them.
#[derive(Clone, Copy, Debug)]
pub(super) struct GroupHealth {
    clean: bool,
    crowded: bool,
    rebuilding: bool,
    degraded: bool,
    filling: bool,
    unwritable: bool,
    copies: usize,
}

impl GroupHealth {
    pub(super) fn of(
        map: &ClusterMap,
        (id, pool): (PoolId, &Pool),
        pg: PgId,
        target: &[Option<DiskId>],
        up: impl Fn(DiskId) -> bool,
    ) -> GroupHealth {
        let row = row_of(map, id, pg);
        let rules = Rules::of(pool);
        let servers: Vec<_> = row
            .chain()
            .filter_map(|disk| Some(map.disk(disk).ok()?.1))
            .collect();
        // In an erasure pool, a disk that is out keeps its position while no other can take it.
        let is_vacant = |disk: DiskId| {
            let found = map.topology.disks.get(&disk);
            pool.redundancy.scheme().is_some()
                && found.is_some_and(|disk| disk.state == DiskState::Out)
        };
        let mut members = row.members.iter().flatten();
        let filling = members.any(|member| member.state == MemberState::Filling);
        // Every member of the chain must take a write, and there must be enough of them.
        let writable = row.present() >= pool.redundancy.min_members() && row.chain().all(&up);
        GroupHealth {
            degraded: row.present() < pool.redundancy.members() || row.chain().any(is_vacant),
            clean: are_whole(row, target),
            crowded: (0..servers.len())
                .any(|at| !rules.spreads(servers[..at].iter().copied(), servers[at])),
            rebuilding: filling && row.chain().any(|disk| may_backfill(map, id, pg, disk)),
            filling,
            // No client writes to an erasure pool, and conversion chooses groups at full redundancy.
            unwritable: !writable && pool.redundancy.scheme().is_none(),
            copies: copies(pool.redundancy, row, up),
        }
    }

    /// Counts the group `times` times: -1 takes it out.
    pub(super) fn add_to(self, counts: &mut PgCounts, times: i32) {
        shift(&mut counts.clean, self.clean, times);
        shift(&mut counts.crowded, self.crowded, times);
        shift(&mut counts.rebuilding, self.rebuilding, times);
        shift(&mut counts.degraded, self.degraded, times);
        shift(&mut counts.filling, self.filling, times);
        shift(&mut counts.unwritable, self.unwritable, times);
        let copies = self.copies.min(counts.copies.len() - 1);
        shift(&mut counts.copies[copies], true, times);
    }
}

/// The number of groups of which each disk is a member.
pub(super) fn groups_per_disk(map: &ClusterMap) -> HashMap<DiskId, u32> {
    let mut groups = HashMap::new();
    for disk in map.rows.values().flatten().flat_map(|row| row.chain()) {
        *groups.entry(disk).or_default() += 1;
    }
    groups
}

/// Counts the groups of a pool; `up` says whether a disk serves.
pub fn count(map: &ClusterMap, id: PoolId, pool: &Pool, up: impl Fn(DiskId) -> bool) -> PgCounts {
    let placer = Placer::new(&map.topology, (id, pool), &|_| true);
    let mut counts = PgCounts::default();
    for pg in (0..pool.pg_count).map(PgId) {
        GroupHealth::of(map, (id, pool), pg, &placer.target(pg), &up).add_to(&mut counts, 1);
    }
    counts
}

/// The fewest further disks whose loss makes a chunk of a group unreadable; 0 if one is unreadable now.
pub(super) fn copies(redundancy: Redundancy, row: &Row, up: impl Fn(DiskId) -> bool) -> usize {
    match redundancy.scheme() {
        Some(scheme) => fragment_copies(scheme, row, up),
        None => replicas(row, up),
    }
}

/// The positions whose fragments are on a disk that is up, less k - 1.
///
/// The predecessor of a backfilling member counts, so a move lowers nothing. But a group is readable only through k of
/// its members.
fn fragment_copies(scheme: Scheme, row: &Row, up: impl Fn(DiskId) -> bool) -> usize {
    let mut on_members = 0;
    let mut on_holders = 0;
    for (position, member) in row.members.iter().enumerate() {
        let Some(member) = member else { continue };
        let source = match member.state {
            MemberState::Complete => Some(member.disk),
            MemberState::Filling => predecessor(row, position),
        };
        match source.filter(|disk| up(*disk)) {
            Some(disk) if disk == member.disk => on_members += 1,
            Some(_) => on_holders += 1,
            None => {}
        }
    }
    if on_members >= scheme.data() {
        on_members + on_holders + 1 - scheme.data()
    } else {
        0
    }
}

/// The fewest replicas that a chunk of a group has on disks that are up: the minimum over all epochs of the disks that cover it.
fn replicas(row: &Row, up: impl Fn(DiskId) -> bool) -> usize {
    let mut members = row.members.iter().flatten();
    if row.holders.is_empty() && members.all(|member| member.state == MemberState::Complete) {
        return row.chain().filter(|disk| up(*disk)).count();
    }
    let holders = row.holders.iter().map(|holder| holder.disk);
    let disks: BTreeSet<DiskId> = row
        .chain()
        .chain(holders)
        .filter(|disk| up(*disk))
        .collect();
    let covered: Vec<_> = disks.iter().map(|disk| covers(row, *disk)).collect();
    // The number of covering disks changes only at the ends of ranges.
    let ranges = covered.iter().flatten();
    let ends = ranges.flat_map(|range| [range.first, Epoch(range.last.0.saturating_add(1))]);
    let epochs: BTreeSet<Epoch> = ends.chain([Epoch::ZERO, row.epoch]).collect();
    let of = |epoch: &Epoch| {
        let holds = |ranges: &&Vec<_>| {
            ranges
                .iter()
                .any(|r: &EpochRange| (r.first..=r.last).contains(epoch))
        };
        covered.iter().filter(holds).count()
    };
    let now = epochs.iter().filter(|epoch| **epoch <= row.epoch);
    now.map(of).min().unwrap_or(0)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use quarry_common::ids::{OpenNumber, ServerId};
    use quarry_common::map::{Disk, FailureDomain, Holder, Member, Server, placement};
    use std::collections::BTreeMap;

    /// A placed cluster of that many servers with a disk each, 16 groups, three replicas.
    pub(crate) fn cluster(servers: u32) -> ClusterMap {
        let mut map = ClusterMap {
            epoch: Epoch(5),
            ..ClusterMap::default()
        };
        for id in 1..=servers {
            let server = Server {
                address: String::new(),
                host: format!("h{id}"),
                rack: String::new(),
                zone: String::new(),
            };
            let disk = Disk {
                server: ServerId(id),
                path: format!("/d{id}"),
                weight: 100,
                state: DiskState::In,
                open_number: OpenNumber(1),
            };
            map.topology.servers.insert(ServerId(id), server);
            map.topology.disks.insert(DiskId(id), disk);
        }
        let pool = Pool {
            name: "main".into(),
            redundancy: Redundancy::Replicated {
                replicas: 3,
                min_members: 2,
            },
            failure_domain: FailureDomain::Host,
            pg_count: 16,
            chunk_len_max: 64 << 20,
            in_use: false,
            exceptions: BTreeMap::new(),
        };
        let member = |disk| Member {
            disk,
            state: MemberState::Complete,
            since: Epoch(2),
        };
        let row = |pg| Row {
            epoch: Epoch(2),
            changed_at: Epoch(2),
            members: placement::target(&map.topology, PoolId(1), &pool, PgId(pg))
                .into_iter()
                .map(|disk| disk.map(member))
                .collect(),
            holders: vec![],
        };
        let rows = (0..16).map(row).collect();
        map.rows.insert(PoolId(1), rows);
        map.topology.pools.insert(PoolId(1), pool);
        map
    }

    /// Makes the members of each group its exception. Returns two members of the first group, and a disk that shares
    /// no group with the first of them.
    pub(crate) fn pin_targets(map: &mut ClusterMap) -> [DiskId; 3] {
        let rows = map.rows[&PoolId(1)].iter();
        let rows: Vec<Vec<DiskId>> = rows.map(|row| row.chain().collect()).collect();
        let (first, peer) = (rows[0][0], rows[0][1]);
        let own = rows.iter().filter(|row| row.contains(&first));
        let mut all = rows.iter().flatten().copied();
        let stranger = all.rfind(|disk| own.clone().all(|row| !row.contains(disk)));
        map.topology.pools.get_mut(&PoolId(1)).unwrap().exceptions = (0..).zip(rows).collect();
        [first, peer, stranger.unwrap()]
    }

    #[test]
    fn groups_are_counted_by_health_state() {
        let map = cluster(3);
        let pool = map.pool(PoolId(1)).unwrap().clone();
        let with = |copies: usize| {
            let mut all = [0; 9];
            all[copies] = 16;
            all
        };
        let healthy = PgCounts {
            clean: 16,
            copies: with(3),
            ..PgCounts::default()
        };
        assert_eq!(count(&map, PoolId(1), &pool, |_| true), healthy);
        let one_down = count(&map, PoolId(1), &pool, |disk| disk != DiskId(2));
        assert_eq!(
            one_down,
            PgCounts {
                clean: 16,
                unwritable: 16,
                copies: with(2),
                ..PgCounts::default()
            }
        );
        let few = cluster(2);
        let counts = count(&few, PoolId(1), &pool, |_| true);
        assert_eq!(
            counts,
            PgCounts {
                clean: 16,
                degraded: 16,
                copies: with(2),
                ..PgCounts::default()
            }
        );
    }

    #[test]
    fn a_group_counts_as_rebuilding_for_a_permanent_member_but_not_a_substitute() {
        let mut map = cluster(4);
        let pool = map.pool(PoolId(1)).unwrap().clone();
        // Another disk takes each position of the first.
        for row in map.rows.get_mut(&PoolId(1)).unwrap() {
            let has = |disk| row.chain().any(|member| member == disk);
            let Some(other) = (2..=4).map(DiskId).find(|disk| !has(*disk)) else {
                continue;
            };
            for member in row.members.iter_mut().flatten() {
                if member.disk == DiskId(1) {
                    (member.disk, member.state) = (other, MemberState::Filling);
                }
            }
        }
        let down = |disk: DiskId| disk != DiskId(1);
        let counts = count(&map, PoolId(1), &pool, down);
        assert!(counts.filling > 0, "{counts:?}");
        assert_eq!(counts.rebuilding, 0);
        let first = map.topology.disks.get_mut(&DiskId(1)).unwrap();
        first.state = DiskState::Out;
        let counts = count(&map, PoolId(1), &pool, down);
        assert_eq!(counts.rebuilding, counts.filling);
    }

    #[test]
    fn copies_are_counted_for_the_chunk_that_has_fewest() {
        let range = |first, last| EpochRange {
            first: Epoch(first),
            last: Epoch(last),
        };
        let member = |disk, state, since| {
            Some(Member {
                disk: DiskId(disk),
                state,
                since: Epoch(since),
            })
        };
        let holder = |disk, covers| Holder {
            disk: DiskId(disk),
            covers,
        };
        // 1 complete; 2 filling since 8; 3 was complete until 7, 4 was a member from 3 to 5.
        let row = Row {
            epoch: Epoch(8),
            changed_at: Epoch(9),
            members: vec![
                member(1, MemberState::Complete, 2),
                member(2, MemberState::Filling, 8),
                None,
            ],
            holders: vec![holder(3, vec![range(0, 7)]), holder(4, vec![range(3, 5)])],
        };
        let all = |_: DiskId| true;
        assert_eq!(replicas(&row, all), 2);
        assert_eq!(replicas(&row, |disk| disk != DiskId(4)), 2);
        assert_eq!(replicas(&row, |disk| disk != DiskId(3)), 1, "of before 3");
        assert_eq!(replicas(&row, |disk| disk != DiskId(2)), 1, "of now");
        assert_eq!(replicas(&row, |disk| disk != DiskId(1)), 1);
        assert_eq!(replicas(&row, |disk| disk.0 % 2 == 0), 0);
        assert_eq!(replicas(&Row::default(), all), 0);
    }
}
