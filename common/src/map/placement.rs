//! Computes the target members of a placement group by weighted rendezvous hashing (Thaler and Ravishankar
//! 1998; weights as in Schindelhauer and Schomaker 2005) across failure domains.

use super::fixed_log::neg_log2;
use super::rules::{Domain, Rules};
use super::topology::{DiskState, Pool, Server, Topology};
use crate::ids::{DiskId, PgId, PoolId};
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// A disk that may be chosen, with its failure domains.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    disk: DiskId,
    state: DiskState,
    weight: u32,
    server: &'a Server,
}

impl Candidate<'_> {
    fn of(topology: &Topology, id: DiskId) -> Option<Candidate<'_>> {
        let disk = topology.disks.get(&id)?;
        let server = topology.servers.get(&disk.server)?;
        Some(Candidate {
            disk: id,
            state: disk.state,
            weight: disk.weight.max(1),
            server,
        })
    }
}

/// A disk's claim on a group: the disk with the greatest `weight / -log(uniform)` comes first.
struct Claim<'a> {
    candidate: Candidate<'a>,
    neg_log: u64,
}

impl Claim<'_> {
    fn order(&self, other: &Claim) -> Ordering {
        // weight / neg_log, greatest first, without division.
        let ours = u128::from(self.candidate.weight) * u128::from(other.neg_log);
        let theirs = u128::from(other.candidate.weight) * u128::from(self.neg_log);
        let by_id = self.candidate.disk.cmp(&other.candidate.disk);
        theirs.cmp(&ours).then(by_id)
    }
}

/// The members that have been chosen so far.
struct Chosen<'a> {
    members: Vec<Candidate<'a>>,
    replicas: usize,
}

impl<'a> Chosen<'a> {
    /// Takes the candidates in `state` that `allowed` accepts, in order, while positions are free.
    fn take(
        &mut self,
        candidates: &[Candidate<'a>],
        state: DiskState,
        allowed: impl Fn(&[Candidate], &Candidate) -> bool,
    ) {
        for candidate in candidates {
            if self.members.len() >= self.replicas {
                return;
            }
            if candidate.state == state && allowed(&self.members, candidate) {
                self.members.push(*candidate);
            }
        }
    }
}

fn is_new_disk(members: &[Candidate], candidate: &Candidate) -> bool {
    members.iter().all(|member| member.disk != candidate.disk)
}

/// A number per (pool, group, disk), uniform over 64 bits, pinned for ever.
fn draw(pool: PoolId, pg: PgId, disk: DiskId) -> u64 {
    let mut bytes = [0; 10];
    bytes[..2].copy_from_slice(&pool.0.to_be_bytes());
    bytes[2..6].copy_from_slice(&pg.0.to_be_bytes());
    bytes[6..].copy_from_slice(&disk.0.to_be_bytes());
    xxhash_rust::xxh3::xxh3_64(&bytes)
}

/// The target members of one group, one position per replica, head first.
///
/// The disks that the group's exception names are considered first, then all others in rendezvous order. Disks that are
/// *in* are taken, no two of one host, and the last position from a second rack if all others are in one. If hosts run
/// out, draining disks of further hosts follow, and then further disks of the same hosts (*crowded*). If disks run out,
/// positions stay `None`. The groups of an erasure pool are never crowded, and their target has no order.
///
/// From feature level 3 on, a pool's rules can restrict it to a class of disks, limit the members in a rack or zone, and
/// forbid crowding.
///
/// This hashes every disk, unless the exception fills all positions.
pub fn target(topology: &Topology, id: PoolId, pool: &Pool, pg: PgId) -> Vec<Option<DiskId>> {
    target_among(topology, id, pool, pg, &|_| true)
}

/// Like [`target`], among the disks that are `usable`. This finds the substitutes for disks that are down.
pub fn target_among(
    topology: &Topology,
    id: PoolId,
    pool: &Pool,
    pg: PgId,
    usable: &dyn Fn(DiskId) -> bool,
) -> Vec<Option<DiskId>> {
    choose(topology, (id, pool), pg, &[], &[], usable, 0)
}

/// Like [`target_among`] for the positions that the disks in `kept` leave free. It considers `preferred` first.
///
/// Even if the pool's targets may not be crowded, it adds disks of the same hosts up to `min_members`, so that writes
/// continue.
pub fn fill_positions(
    topology: &Topology,
    (id, pool): (PoolId, &Pool),
    pg: PgId,
    kept: &[DiskId],
    preferred: &[DiskId],
    usable: &dyn Fn(DiskId) -> bool,
) -> Vec<Option<DiskId>> {
    let needed = pool.redundancy.min_members();
    choose(topology, (id, pool), pg, kept, preferred, usable, needed)
}

/// Chooses the members of a group. Replicas are crowded as far as the rules allow, or until there are `needed` of them.
fn choose(
    topology: &Topology,
    (id, pool): (PoolId, &Pool),
    pg: PgId,
    kept: &[DiskId],
    preferred: &[DiskId],
    usable: &dyn Fn(DiskId) -> bool,
    needed: usize,
) -> Vec<Option<DiskId>> {
    let (replicas, rules) = (pool.redundancy.members(), Rules::of(pool));
    let known = |disk: &DiskId| Candidate::of(topology, *disk);
    let eligible = |disk: &DiskId| known(disk).filter(|_| rules.allows(*disk) && usable(*disk));
    let has_other_rack = |rack: &str| {
        let elsewhere =
            |other: Candidate| other.state == DiskState::In && other.server.rack != rack;
        // Servers are fewer, and decide the common case of a single rack.
        topology.servers.values().any(|server| server.rack != rack)
            && topology.disks.keys().filter_map(eligible).any(elsewhere)
    };
    let is_apart = |members: &[Candidate], candidate: &Candidate| {
        rules.spreads(members.iter().map(|member| member.server), candidate.server)
    };
    let spreads = |members: &[Candidate], candidate: &Candidate| {
        let rack = candidate.server.rack.as_str();
        let is_last = !members.is_empty() && members.len() + 1 == replicas;
        let one_rack = is_last && members.iter().all(|member| member.server.rack == rack);
        is_apart(members, candidate)
            && !(one_rack && rules.domain == Domain::Host && has_other_rack(rack))
    };
    let mut chosen = Chosen {
        members: kept.iter().filter_map(known).collect(),
        replicas,
    };
    let named = pool.exceptions.get(&pg.0).into_iter().flatten();
    let mut order: Vec<Candidate> = preferred.iter().chain(named).filter_map(eligible).collect();
    chosen.take(&order, DiskState::In, spreads);
    if chosen.members.len() < replicas {
        let all = topology.disks.keys().filter_map(eligible);
        let mut claims: Vec<Claim> = all
            .map(|candidate| Claim {
                candidate,
                neg_log: neg_log2(draw(id, pg, candidate.disk)),
            })
            .collect();
        claims.sort_by(Claim::order);
        let ranked_from = order.len();
        order.extend(claims.iter().map(|claim| claim.candidate));
        chosen.take(&order[ranked_from..], DiskState::In, spreads);
        // Without this a group could shrink, count as clean, and lose the replica on the draining disk.
        chosen.take(&order, DiskState::Draining, is_apart);
        if pool.redundancy.scheme().is_none() {
            if !rules.may_crowd {
                chosen.replicas = needed;
            }
            chosen.take(&order, DiskState::In, is_new_disk);
            chosen.take(&order, DiskState::Draining, is_new_disk);
        }
    }
    let members = chosen.members.iter().map(|member| Some(member.disk));
    let mut members: Vec<_> = members.collect();
    members.resize(replicas, None);
    members
}

/// The exceptions of `pool` after its `pg_count` doubled. Each new group gets the target of its parent, so no data moves.
pub fn exceptions_after_split(
    topology: &Topology,
    id: PoolId,
    pool: &Pool,
) -> BTreeMap<u32, Vec<DiskId>> {
    let mut exceptions = pool.exceptions.clone();
    for pg in 0..pool.pg_count {
        let mut disks = pool.exceptions.get(&pg).cloned().unwrap_or_default();
        // Hashing would fill the gaps of the exception differently for the child.
        for disk in target(topology, id, pool, PgId(pg)).into_iter().flatten() {
            if !disks.contains(&disk) {
                disks.push(disk);
            }
        }
        exceptions.insert(pg + pool.pg_count, disks);
    }
    exceptions
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{OpenNumber, ServerId};
    use crate::map::{Disk, FailureDomain, Redundancy, Server};

    fn cluster(hosts: u32, disks_per_host: u32, racks: u32) -> (Topology, Pool) {
        let mut topology = Topology::default();
        for host in 0..hosts {
            let server = Server {
                address: String::new(),
                host: format!("h{host}"),
                rack: format!("r{}", host % racks),
                zone: String::new(),
            };
            topology.servers.insert(ServerId(host), server);
            for disk in 0..disks_per_host {
                let disk_of = Disk {
                    server: ServerId(host),
                    path: String::new(),
                    weight: 1000,
                    state: DiskState::In,
                    open_number: OpenNumber(0),
                };
                topology
                    .disks
                    .insert(DiskId(host * disks_per_host + disk), disk_of);
            }
        }
        let pool = Pool {
            name: "main".into(),
            redundancy: Redundancy::Replicated {
                replicas: 3,
                min_members: 2,
            },
            failure_domain: FailureDomain::Host,
            pg_count: 4096,
            chunk_len_max: 64 << 20,
            in_use: false,
            exceptions: BTreeMap::new(),
        };
        (topology, pool)
    }

    fn table(topology: &Topology, pool: &Pool) -> Vec<Vec<Option<DiskId>>> {
        (0..pool.pg_count)
            .map(|pg| target(topology, PoolId(1), pool, PgId(pg)))
            .collect()
    }

    /// These rows are on every cluster's disks: they never change.
    #[test]
    fn targets_are_pinned_for_ever() {
        let (topology, pool) = cluster(5, 2, 1);
        let rows: Vec<Vec<u32>> = [0, 1, 2, 77]
            .map(|pg| {
                target(&topology, PoolId(1), &pool, PgId(pg))
                    .iter()
                    .flatten()
                    .map(|d| d.0)
                    .collect()
            })
            .to_vec();
        assert_eq!(
            rows,
            [[7, 4, 3], [0, 8, 7], [5, 2, 6], [9, 4, 1]].map(Vec::from)
        );
    }

    #[test]
    fn groups_are_spread_evenly_and_by_weight() {
        let (mut topology, pool) = cluster(12, 1, 1);
        topology.disks.get_mut(&DiskId(0)).unwrap().weight = 500;
        let mut counts = [0u32; 12];
        table(&topology, &pool)
            .iter()
            .flatten()
            .flatten()
            .for_each(|disk| counts[disk.0 as usize] += 1);
        let mean = counts[1..].iter().sum::<u32>() / 11;
        for count in &counts[1..] {
            assert!(count.abs_diff(mean) * 100 < mean * 12, "{counts:?}");
        }
        assert!(
            counts[0] * 100 > mean * 45 && counts[0] * 100 < mean * 62,
            "{counts:?}"
        );
    }

    #[test]
    fn a_new_disk_takes_its_share_and_nothing_moves_between_old_disks() {
        let (before, pool) = cluster(10, 1, 1);
        let (after, _) = cluster(11, 1, 1);
        let mut moved = 0;
        for (old, new) in table(&before, &pool).iter().zip(table(&after, &pool)) {
            let came: Vec<_> = new.iter().filter(|disk| !old.contains(disk)).collect();
            assert!(
                came.iter().all(|disk| **disk == Some(DiskId(10))),
                "{old:?} {new:?}"
            );
            moved += came.len();
        }
        let share = 3 * pool.pg_count as usize / 11;
        assert!(moved.abs_diff(share) * 10 < share, "{moved} of {share}");
    }

    #[test]
    fn no_two_members_share_a_host_and_two_racks_are_used() {
        let (topology, pool) = cluster(8, 3, 2);
        for row in table(&topology, &pool) {
            let servers: Vec<u32> = row.iter().map(|disk| disk.unwrap().0 / 3).collect();
            assert!(
                servers[0] != servers[1] && servers[1] != servers[2] && servers[0] != servers[2]
            );
            assert!(
                servers.iter().any(|server| server % 2 != servers[0] % 2),
                "{row:?}"
            );
        }
    }

    #[test]
    fn with_few_hosts_members_crowd_and_with_few_disks_positions_stay_empty() {
        let (topology, pool) = cluster(2, 2, 1);
        for row in table(&topology, &pool) {
            let mut disks: Vec<_> = row.iter().flatten().collect();
            disks.dedup();
            assert_eq!(disks.len(), 3);
            assert_ne!(
                row[0].unwrap().0 / 2,
                row[1].unwrap().0 / 2,
                "both hosts come first"
            );
        }
        let (topology, pool) = cluster(1, 2, 1);
        assert!(
            table(&topology, &pool)
                .iter()
                .all(|row| row[2].is_none() && row[0] != row[1])
        );
    }

    #[test]
    fn a_disk_that_can_not_be_used_is_replaced_by_one_other_and_nobody_else_moves() {
        let (topology, pool) = cluster(6, 1, 1);
        let gone = DiskId(3);
        let mut replaced = 0;
        for pg in (0..pool.pg_count).map(PgId) {
            let all = target(&topology, PoolId(1), &pool, pg);
            let rest = target_among(&topology, PoolId(1), &pool, pg, &|disk| disk != gone);
            let came = rest.iter().filter(|disk| !all.contains(disk)).count();
            assert_eq!(came, usize::from(all.contains(&Some(gone))));
            assert!(!rest.contains(&Some(gone)) && !rest.contains(&None));
            replaced += came;
        }
        assert!(replaced > 1000, "{replaced}");
    }

    #[test]
    fn exceptions_come_first_and_their_unusable_disks_are_replaced() {
        let (topology, mut pool) = cluster(6, 1, 1);
        pool.exceptions
            .insert(7, vec![DiskId(4), DiskId(0), DiskId(5)]);
        let exact = target(&topology, PoolId(1), &pool, PgId(7));
        assert_eq!(exact, [4, 0, 5].map(|disk| Some(DiskId(disk))));
        let usable = |disk: DiskId| disk != DiskId(0);
        let rest = target_among(&topology, PoolId(1), &pool, PgId(7), &usable);
        assert_eq!(rest[..2], [Some(DiskId(4)), Some(DiskId(5))]);
        assert!(rest[2].is_some_and(|disk| disk != DiskId(0)));
    }

    fn pinned(topology: &Topology, pool: &Pool, disks: &[u32]) -> Vec<u32> {
        let pool = Pool {
            exceptions: [(7, disks.iter().copied().map(DiskId).collect())].into(),
            ..pool.clone()
        };
        let members = target(topology, PoolId(1), &pool, PgId(7));
        members.iter().flatten().map(|disk| disk.0).collect()
    }

    #[test]
    fn an_exception_cannot_break_the_host_and_rack_rules() {
        // Disks 2h and 2h + 1 are on host h, and the even hosts share a rack.
        let (mut topology, pool) = cluster(6, 2, 2);
        assert_eq!(pinned(&topology, &pool, &[0, 1, 2, 4]), [0, 2, 4]);
        assert_eq!(pinned(&topology, &pool, &[0, 4, 8, 6]), [0, 4, 6]);
        assert_eq!(pinned(&topology, &pool, &[0, 0, 99, 2, 4]), [0, 2, 4]);
        for state in [DiskState::Out, DiskState::Draining] {
            topology.disks.get_mut(&DiskId(2)).unwrap().state = state;
            let members = pinned(&topology, &pool, &[0, 2, 4]);
            assert_eq!(members[..2], [0, 4]);
            assert!(members[2] != 2 && members[2] / 2 % 2 == 1, "{members:?}");
        }
    }

    #[test]
    fn a_draining_disk_stays_in_the_target_if_no_other_host_is_left() {
        let (mut topology, pool) = cluster(3, 2, 1);
        for disk in [4, 5] {
            topology.disks.get_mut(&DiskId(disk)).unwrap().state = DiskState::Draining;
        }
        assert_eq!(pinned(&topology, &pool, &[4, 0, 2, 1]), [0, 2, 4]);
        assert_eq!(pinned(&topology, &pool, &[5, 0, 2, 1]), [0, 2, 5]);
    }

    #[test]
    fn after_a_split_both_halves_have_the_target_of_their_parent() {
        let (mut topology, mut pool) = cluster(5, 2, 2);
        pool.pg_count = 64;
        pool.exceptions = (0..32)
            .map(|pg| (pg, [0, 2, 4].map(DiskId).into()))
            .collect();
        topology.disks.get_mut(&DiskId(2)).unwrap().state = DiskState::Out;
        let before = table(&topology, &pool);
        pool.exceptions = exceptions_after_split(&topology, PoolId(1), &pool);
        pool.pg_count = 128;
        assert_eq!(table(&topology, &pool), [before.clone(), before].concat());
    }
}
