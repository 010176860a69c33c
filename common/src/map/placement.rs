//! Computes the target members of a placement group by weighted rendezvous hashing (Thaler and Ravishankar
//! 1998; weights as in Schindelhauer and Schomaker 2005) across failure domains.

mod ranking;
#[cfg(test)]
mod reference;

use super::rules::{Domain, Rules};
use super::topology::{DiskState, Pool, Redundancy, Server, Topology};
use crate::ids::{DiskId, PgId, PoolId};
use ranking::{Rack, Ranking};
use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;

/// A pool has as many groups as put each disk in at most this many, and so in more than half as many.
const GROUPS_PER_DISK: u64 = 100;

/// The bytes of the topology that the targets of the replicated pool may take, and those of each erasure pool.
const TARGETS_LEN_MAX: usize = 1_536 << 10;
const ERASURE_TARGETS_LEN_MAX: usize = 256 << 10;

/// No split goes beyond this many groups, because one command writes all their rows.
#[doc(hidden)]
pub const SPLIT_PG_COUNT_MAX: u32 = 1 << 16;

/// The most groups for which the topology can hold a target each. The state machine limits splits to it.
#[doc(hidden)]
pub fn pg_count_max(redundancy: Redundancy) -> u32 {
    // The group's number, the length of the list, and the disks.
    let target_len = 3 + 1 + 3 * redundancy.members();
    let len_max = match redundancy.scheme() {
        Some(_) => ERASURE_TARGETS_LEN_MAX,
        None => TARGETS_LEN_MAX,
    };
    SPLIT_PG_COUNT_MAX.min(1 << (len_max / target_len).ilog2())
}

/// The groups that a pool on this many disks should have, whether it is new or has grown.
#[doc(hidden)]
pub fn pg_count_for(disks: usize, redundancy: Redundancy) -> u32 {
    let wanted = disks as u64 * GROUPS_PER_DISK / redundancy.members().max(1) as u64;
    1 << wanted.clamp(1, pg_count_max(redundancy).into()).ilog2()
}

/// Whether the dataservers are in more than one rack.
#[doc(hidden)]
pub fn has_racks(topology: &Topology) -> bool {
    let mut racks = topology.servers.values().map(|server| &server.rack);
    racks
        .next()
        .is_some_and(|first| racks.any(|rack| rack != first))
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
    Placer::new(topology, (id, pool), usable).target(pg)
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
    let preferred: Vec<DiskId> = preferred
        .iter()
        .copied()
        .filter(|disk| usable(*disk))
        .collect();
    Placer::new(topology, (id, pool), usable).fill(pg, kept, &preferred)
}

/// A disk that may be chosen, with its failure domains.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    disk: DiskId,
    state: DiskState,
    server: &'a Server,
}

/// One pass over a group's order of preference.
#[derive(Clone, Copy)]
struct Pass {
    /// The state of the disks that it takes.
    state: DiskState,
    /// Whether it ignores the failure domains.
    crowds: bool,
    /// The number of members at which it stops.
    until: usize,
}

/// Places any number of groups of one pool on the disks that are `usable`. It indexes those when it first needs to.
#[doc(hidden)]
pub struct Placer<'a> {
    topology: &'a Topology,
    id: PoolId,
    pool: &'a Pool,
    rules: Rules<'a>,
    usable: &'a dyn Fn(DiskId) -> bool,
    has_racks: OnceCell<bool>,
    racks: OnceCell<Vec<Rack>>,
    searches: Cell<u64>,
}

impl<'a> Placer<'a> {
    /// A placer for one pool. Takes constant time.
    pub fn new(
        topology: &'a Topology,
        (id, pool): (PoolId, &'a Pool),
        usable: &'a dyn Fn(DiskId) -> bool,
    ) -> Placer<'a> {
        Placer {
            topology,
            id,
            pool,
            rules: Rules::of(pool),
            usable,
            has_racks: OnceCell::new(),
            racks: OnceCell::new(),
            searches: Cell::new(0),
        }
    }

    /// See [`target_among`].
    pub fn target(&self, pg: PgId) -> Vec<Option<DiskId>> {
        self.choose(pg, &[], &[], 0)
    }

    /// See [`fill_positions`]. The `preferred` disks count as usable.
    pub fn fill(&self, pg: PgId, kept: &[DiskId], preferred: &[DiskId]) -> Vec<Option<DiskId>> {
        self.choose(pg, kept, preferred, self.pool.redundancy.min_members())
    }

    /// How often it has searched the disks. A result without a search depends only on [`has_racks`], and on the disks
    /// that the call and the group's exception name.
    pub fn searches(&self) -> u64 {
        self.searches.get()
    }

    fn search(&self) -> impl Iterator<Item = &Rack> {
        self.searches.set(self.searches.get() + 1);
        let index = || ranking::racks(self.topology, &self.rules, self.usable);
        self.racks.get_or_init(index).iter()
    }

    fn candidate(&self, id: DiskId) -> Option<Candidate<'a>> {
        let disk = self.topology.disks.get(&id)?;
        Some(Candidate {
            disk: id,
            state: disk.state,
            server: self.topology.servers.get(&disk.server)?,
        })
    }

    /// Chooses the members of a group. Replicas are crowded as far as the rules allow, or until there are `needed`.
    fn choose(
        &self,
        pg: PgId,
        kept: &[DiskId],
        preferred: &[DiskId],
        needed: usize,
    ) -> Vec<Option<DiskId>> {
        let replicas = self.pool.redundancy.members();
        let crowded = match self.pool.redundancy.scheme() {
            Some(_) => 0,
            None if self.rules.may_crowd => replicas,
            None => needed,
        };
        let mut members: Vec<_> = kept
            .iter()
            .filter_map(|disk| self.candidate(*disk))
            .collect();
        let named = self.pool.exceptions.get(&pg.0).into_iter().flatten();
        let first = preferred
            .iter()
            .chain(named.filter(|disk| (self.usable)(**disk)));
        let first = first.copied().filter(|disk| self.rules.allows(*disk));
        for (state, crowds, until) in [
            (DiskState::In, false, replicas),
            // Without this a group could shrink, count as clean, and lose the replica on the draining disk.
            (DiskState::Draining, false, replicas),
            (DiskState::In, true, crowded),
            (DiskState::Draining, true, crowded),
        ] {
            let pass = Pass {
                state,
                crowds,
                until,
            };
            self.take(&mut members, first.clone(), pass);
            let mut ranking = Ranking::new(self.id, pg);
            while members.len() < until {
                let is_open = |rack: &&Rack| {
                    rack.state == state && (crowds || self.has_position(&members, rack))
                };
                let open: Vec<&Rack> = self.search().filter(is_open).collect();
                let Some(band) = ranking.next_band(&open, until - members.len()) else {
                    break;
                };
                self.take(&mut members, band.into_iter(), pass);
            }
        }
        (0..replicas)
            .map(|at| Some(members.get(at)?.disk))
            .collect()
    }

    /// Whether the failure domain of a rack can take a further member.
    fn has_position(&self, members: &[Candidate], rack: &Rack) -> bool {
        rack.domain.as_deref().is_none_or(|domain| {
            let labels = members
                .iter()
                .map(|member| self.rules.domain.label(member.server));
            labels.filter(|label| *label == domain).count() < self.rules.per_domain
        })
    }

    /// Takes those of `disks` that a pass accepts, in order.
    fn take(
        &self,
        members: &mut Vec<Candidate<'a>>,
        mut disks: impl Iterator<Item = DiskId>,
        pass: Pass,
    ) {
        while members.len() < pass.until
            && let Some(disk) = disks.next()
        {
            if members.iter().all(|member| member.disk != disk)
                && let Some(candidate) = self.candidate(disk)
                && candidate.state == pass.state
                && (pass.crowds || self.spreads(members, candidate))
            {
                members.push(candidate);
            }
        }
    }

    /// Whether a disk can join `members` under the rules for hosts, racks and zones.
    fn spreads(&self, members: &[Candidate], Candidate { state, server, .. }: Candidate) -> bool {
        let needs_other_rack = || {
            state == DiskState::In
                && self.rules.domain == Domain::Host
                && !members.is_empty()
                && members.len() + 1 == self.pool.redundancy.members()
                && members
                    .iter()
                    .all(|member| member.server.rack == server.rack)
                && *self.has_racks.get_or_init(|| has_racks(self.topology))
                && self
                    .search()
                    .any(|rack| rack.state == DiskState::In && rack.name != server.rack)
        };
        self.rules
            .spreads(members.iter().map(|member| member.server), server)
            && !needs_other_rack()
    }
}

/// The exceptions of `pool` after its `pg_count` doubled. Each new group gets the target of its parent, so no data moves.
pub fn exceptions_after_split(
    topology: &Topology,
    id: PoolId,
    pool: &Pool,
) -> BTreeMap<u32, Vec<DiskId>> {
    let mut exceptions = pool.exceptions.clone();
    let placer = Placer::new(topology, (id, pool), &|_| true);
    for pg in 0..pool.pg_count {
        let mut disks = pool.exceptions.get(&pg).cloned().unwrap_or_default();
        // Hashing would fill the gaps of the exception differently for the child.
        for disk in placer.target(PgId(pg)).into_iter().flatten() {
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

    pub(super) fn cluster(hosts: u32, disks_per_host: u32, racks: u32) -> (Topology, Pool) {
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

    /// Stored data depends on these rows, so they must never change.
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
    fn an_unusable_disk_is_replaced_and_no_other_member_moves() {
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
