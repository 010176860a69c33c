//! Compares placement with its definition, which sorts all disks for every group, as the released versions do.

use super::tests::cluster;
use super::*;
use crate::map::fixed_log::neg_log2;
use xxhash_rust::xxh3::xxh3_64;

const POOL: PoolId = PoolId(0x102);

fn by_definition(
    topology: &Topology,
    pool: &Pool,
    pg: PgId,
    usable: &dyn Fn(DiskId) -> bool,
) -> Vec<Option<DiskId>> {
    let replicas = pool.redundancy.members();
    let rules = Rules::of(pool);
    let server = |disk: &DiskId| &topology.servers[&topology.disks[disk].server];
    let claim = |(id, disk): (&DiskId, &crate::map::Disk)| {
        let bytes = [
            &POOL.0.to_be_bytes()[..],
            &pg.0.to_be_bytes(),
            &id.0.to_be_bytes(),
        ]
        .concat();
        (
            *id,
            u128::from(neg_log2(xxh3_64(&bytes))),
            u128::from(disk.weight.max(1)),
        )
    };
    let mut claims: Vec<_> = topology.disks.iter().map(claim).collect();
    claims.sort_by(|a, b| (a.1 * b.2).cmp(&(b.1 * a.2)));
    let mut order = pool.exceptions.get(&pg.0).cloned().unwrap_or_default();
    order.extend(claims.iter().map(|claim| claim.0));
    order.retain(|disk| rules.allows(*disk) && usable(*disk));
    let in_state = |state| {
        order
            .iter()
            .filter(move |disk| topology.disks[*disk].state == state)
    };
    let mut members: Vec<DiskId> = Vec::new();
    for (pass, state) in [DiskState::In, DiskState::Draining]
        .repeat(2)
        .into_iter()
        .enumerate()
    {
        for disk in in_state(state) {
            let shares_rack = |other: &DiskId| server(other).rack == server(disk).rack;
            let is_apart = || rules.spreads(members.iter().map(server), server(disk));
            let needs_rack = || {
                rules.domain == Domain::Host
                    && replicas > 1
                    && members.len() + 1 == replicas
                    && members.iter().all(shares_rack)
                    && !in_state(DiskState::In).all(shares_rack)
            };
            let is_taken = members.len() < replicas
                && match pass {
                    0 => is_apart() && !needs_rack(),
                    1 => is_apart(),
                    _ => rules.may_crowd && !members.contains(disk),
                };
            members.extend(is_taken.then_some(*disk));
        }
    }
    (0..replicas).map(|at| members.get(at).copied()).collect()
}

#[test]
fn targets_equal_their_definition_in_any_topology() {
    let mut counter = 0u64;
    let mut below = |end: u32| {
        counter += 1;
        xxh3_64(&counter.to_be_bytes()) as u32 % end
    };
    for case in 0..600 {
        let hosts = 1 + below(if case % 4 == 0 { 60 } else { 6 });
        let (mut topology, mut pool) = cluster(hosts, 1 + below(8), 1 + below(4));
        for server in topology.servers.values_mut() {
            server.zone = below(3).to_string();
        }
        let bits = 1 + below(32);
        let states = 2 + below(12);
        for disk in topology.disks.values_mut() {
            disk.weight = u32::MAX >> (31 - below(bits));
            disk.state = match below(states) {
                0 => DiskState::Out,
                1 => DiskState::Draining,
                _ => DiskState::In,
            };
        }
        pool.redundancy = Redundancy::Replicated {
            replicas: 1 + below(6) as u8,
            min_members: 1,
        };
        let class: Vec<DiskId> = topology
            .disks
            .keys()
            .copied()
            .filter(|_| below(3) > 0)
            .collect();
        let rules = Rules {
            disks: (below(3) == 0).then_some(&class[..]),
            domain: [Domain::Host, Domain::Rack, Domain::Zone][case % 3],
            per_domain: 1 + below(2) as usize,
            may_crowd: below(2) == 0,
            ..Rules::of(&pool)
        };
        let mut pool = rules.applied_to(&pool);
        let disks = topology.disks.len() as u32;
        let gap = 2 + below(9);
        let usable = |disk: DiskId| disk.0 % gap != 1;
        for named in [0, 0, 0, 0, 2, 7] {
            let pg = PgId(below(1 << 20));
            pool.exceptions
                .insert(pg.0, (0..named).map(|_| DiskId(below(disks))).collect());
            assert_eq!(
                target_among(&topology, POOL, &pool, pg, &usable),
                by_definition(&topology, &pool, pg, &usable),
                "case {case}"
            );
        }
    }
}
