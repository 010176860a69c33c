//! An assignment of placement groups to disks, and the moves that make it even.
//!
//! It starts from where the data is, so moves that have not started cost nothing to change. Every move goes from a fuller
//! disk to one that stays emptier than that one was, so the search ends and never reverses itself.

use super::space::Space;
use crate::controller::counts::{has_old_chunks, row_of};
use quarry_common::ids::{DiskId, PgId, PoolId};
use quarry_common::map::placement::Placer;
use quarry_common::map::rules::{Domain, Rules};
use quarry_common::map::{ClusterMap, DiskState, MemberState, Pool, Row};
use std::collections::{BTreeMap, BTreeSet};

/// A disk within this percentage of the mean causes no move. The rest of the promised tenth is for differences in the
/// sizes of the groups.
const TOLERANCE_PERCENT: u128 = 5;

/// The disks that are out or draining and stay in a group's exception, so that they get the group back if they return.
pub(crate) const ABSENT_MAX: usize = 2;

/// Groups per capacity, as a fixed-point number.
type Load = u128;

fn load(groups: usize, weight: u64) -> Load {
    ((groups as u128) << 64) / u128::from(weight.max(1))
}

/// How much of a group's data a disk has. A disk gives away the groups of which it has the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stored {
    Nothing,
    Part,
    All,
}

impl Stored {
    fn on(row: &Row, disk: DiskId) -> Stored {
        if has_old_chunks(row, disk) {
            Stored::All
        } else if row.chain().any(|member| member == disk) {
            Stored::Part
        } else {
            Stored::Nothing
        }
    }
}

/// A disk of the pool that is in.
struct Bin {
    disk: DiskId,
    weight: u64,
    host: usize,
    /// The disk's rack, or its zone if that is the failure domain.
    rack: usize,
    is_full: bool,
    sheds: bool,
    /// The disk's groups, in the order in which it gives them away.
    groups: BTreeSet<(Stored, u64, usize)>,
}

impl Bin {
    fn load(&self) -> Load {
        load(self.groups.len(), self.weight)
    }

    fn load_with_one_more(&self) -> Load {
        load(self.groups.len() + 1, self.weight)
    }
}

/// The assignment of one pool. Disks are indexes into `bins`, and groups are indexes into `members`.
pub(super) struct Layout<'a> {
    map: &'a ClusterMap,
    id: PoolId,
    pool: &'a Pool,
    rules: Rules<'a>,
    bins: Vec<Bin>,
    index: BTreeMap<DiskId, usize>,
    hosts: usize,
    racks: usize,
    /// The disks that may take groups, by their load with one more group.
    receivers: BTreeSet<(Load, usize)>,
    members: Vec<Vec<usize>>,
    /// The targets in the map.
    targets: Vec<Vec<usize>>,
}

impl<'a> Layout<'a> {
    /// Assigns every group to the disks that have its data, as far as they are in and the failure domains allow, and
    /// fills the gaps from the emptiest disks. `None` if no disk is in.
    pub(super) fn current(
        map: &'a ClusterMap,
        (id, pool): (PoolId, &'a Pool),
        space: &Space,
    ) -> Option<Layout<'a>> {
        let mut layout = Layout::empty(map, (id, pool), space);
        if layout.bins.is_empty() {
            return None;
        }
        let groups = 0..layout.members.len();
        let mut settled: Vec<_> = groups.map(|pg| layout.settled(pg, space)).collect();
        for (pg, settled) in settled.iter_mut().enumerate() {
            if layout.row(pg).members.len() > layout.replicas() {
                // The replicas were lowered. Keeping the emptiest disks saves moves afterwards.
                settled.sort_by_key(|at| layout.bins[*at].load_with_one_more());
            }
            layout.extend(pg, settled, Layout::spreads);
        }
        let (apart, crowded) = (layout.positions(), layout.replicas());
        // After all that stays has been counted, so that the emptiest disks are known.
        for (pg, settled) in settled.iter().enumerate() {
            layout.fill(pg, apart, Layout::spreads);
            if layout.rules.may_crowd {
                layout.extend(pg, settled, Layout::is_new);
                layout.fill(pg, crowded, Layout::is_new);
            }
        }
        Some(layout)
    }

    fn empty(map: &'a ClusterMap, (id, pool): (PoolId, &'a Pool), space: &Space) -> Layout<'a> {
        let mut hosts = BTreeMap::new();
        let mut racks = BTreeMap::new();
        let number = |numbers: &mut BTreeMap<&'a str, usize>, name: &'a str| {
            let next = numbers.len();
            *numbers.entry(name).or_insert(next)
        };
        let rules = Rules::of(pool);
        let above_host = match rules.domain {
            Domain::Host | Domain::Rack => Domain::Rack,
            Domain::Zone => Domain::Zone,
        };
        let mut bins = Vec::new();
        for (disk, known) in &map.topology.disks {
            let server = map.topology.servers.get(&known.server);
            if let Some(server) =
                server.filter(|_| known.state == DiskState::In && rules.allows(*disk))
            {
                bins.push(Bin {
                    disk: *disk,
                    weight: u64::from(known.weight.max(1)),
                    host: number(&mut hosts, &server.host),
                    rack: number(&mut racks, above_host.label(server)),
                    is_full: space.full.contains(disk),
                    sheds: space.shedding.contains(disk),
                    groups: BTreeSet::new(),
                });
            }
        }
        let numbered = || bins.iter().enumerate();
        let index: BTreeMap<_, _> = numbered().map(|(at, bin)| (bin.disk, at)).collect();
        let open = numbered().filter(|(_, bin)| !bin.is_full);
        let receivers = open
            .map(|(at, bin)| (bin.load_with_one_more(), at))
            .collect();
        let placer = Placer::new(&map.topology, (id, pool), &|_| true);
        let target_of = |pg| -> Vec<usize> {
            let disks = placer.target(PgId(pg)).into_iter().flatten();
            disks.filter_map(|disk| index.get(&disk).copied()).collect()
        };
        let targets = (0..pool.pg_count).map(target_of).collect();
        Layout {
            map,
            id,
            pool,
            rules,
            bins,
            index,
            hosts: hosts.len(),
            racks: racks.len(),
            receivers,
            members: vec![Vec::new(); pool.pg_count as usize],
            targets,
        }
    }

    fn row(&self, pg: usize) -> &'a Row {
        row_of(self.map, self.id, PgId(pg as u32))
    }

    fn exception(&self, pg: usize) -> &'a [DiskId] {
        let named = self.pool.exceptions.get(&(pg as u32));
        named.map_or(&[][..], Vec::as_slice)
    }

    fn replicas(&self) -> usize {
        self.pool.redundancy.members()
    }

    /// The disks on which a group may stay without a new move, the best first.
    fn settled(&self, pg: usize, space: &Space) -> Vec<usize> {
        let row = self.row(pg);
        // A disk that was out or draining is in again, and may still have most of the data.
        let named = self.exception(pg).iter();
        let has_returned =
            named.filter(|disk| self.index.contains_key(*disk)).count() > self.replicas();
        let stays = |at: &usize| {
            let bin = &self.bins[*at];
            match Stored::on(row, bin.disk) {
                Stored::All => true,
                Stored::Part => !space.is_overfull(bin.disk),
                Stored::Nothing => !bin.is_full && (has_returned || !self.pool.in_use),
            }
        };
        let complete = row.members.iter().flatten();
        let complete = complete.filter(|member| member.state == MemberState::Complete);
        let holders = row.holders.iter().map(|holder| holder.disk);
        let others = complete.map(|member| member.disk).chain(holders);
        let others = others.filter(|disk| has_old_chunks(row, *disk));
        let others = others.filter_map(|disk| self.index.get(&disk).copied());
        let targets = self.targets[pg].iter().copied();
        targets.filter(stays).chain(others).collect()
    }

    /// The most members of a group in one rack. Without a rule for racks or zones, a group spans two racks if it can.
    fn per_rack(&self) -> usize {
        match self.rules.domain {
            Domain::Host if self.racks > 1 => (self.replicas() - 1).max(1),
            Domain::Host => self.replicas(),
            Domain::Rack | Domain::Zone => self.rules.per_domain,
        }
    }

    /// The most members that the host and rack rules allow a group. A search for more would try every disk in vain.
    fn positions(&self) -> usize {
        let mut racks = vec![BTreeSet::new(); self.racks];
        for bin in &self.bins {
            racks[bin.rack].insert(bin.host);
        }
        let positions = racks.iter().map(|hosts| hosts.len().min(self.per_rack()));
        self.replicas().min(positions.sum())
    }

    /// Whether a disk can join a group under the host and rack rules.
    fn spreads(&self, pg: usize, at: usize) -> bool {
        let members = &self.members[pg];
        let bin = &self.bins[at];
        let mut others = members.iter().map(|member| &self.bins[*member]);
        let in_rack = others.clone().filter(|other| other.rack == bin.rack);
        in_rack.count() < self.per_rack() && others.all(|other| other.host != bin.host)
    }

    fn is_new(&self, pg: usize, at: usize) -> bool {
        !self.members[pg].contains(&at)
    }

    /// Adds those of `disks` that `allowed` accepts to a group, while it has free positions.
    fn extend(&mut self, pg: usize, disks: &[usize], allowed: fn(&Self, usize, usize) -> bool) {
        for at in disks {
            if self.members[pg].len() < self.replicas() && allowed(self, pg, *at) {
                self.assign(pg, *at);
            }
        }
    }

    /// Fills a group up to `positions` with the emptiest disks that `allowed` accepts.
    ///
    /// A full disk is the last resort. The planner then moves the group there only to rebuild it.
    fn fill(&mut self, pg: usize, positions: usize, allowed: fn(&Self, usize, usize) -> bool) {
        while self.members[pg].len() < positions {
            let open = self.receivers.iter().map(|(_, at)| *at);
            let any = self.targets[pg].iter().copied().chain(0..self.bins.len());
            let found = open.chain(any).find(|at| allowed(self, pg, *at));
            let Some(at) = found else { return };
            self.assign(pg, at);
        }
    }

    /// The key of a group in a disk's set. Each disk shuffles its groups differently, which keeps the member sets
    /// diverse, and so spreads a rebuild over many disks.
    fn key(&self, pg: usize, at: usize) -> (Stored, u64, usize) {
        let disk = self.bins[at].disk;
        let mut mixed = ((pg as u64) << 32) | u64::from(disk.0);
        for _ in 0..2 {
            mixed = (mixed ^ (mixed >> 31)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
        (Stored::on(self.row(pg), disk), mixed, pg)
    }

    fn assign(&mut self, pg: usize, at: usize) {
        let key = self.key(pg, at);
        self.members[pg].push(at);
        self.change(at, |bin| bin.groups.insert(key));
    }

    fn transfer(&mut self, pg: usize, from: usize, to: usize) {
        let key = self.key(pg, from);
        self.members[pg].retain(|member| *member != from);
        self.change(from, |bin| bin.groups.remove(&key));
        self.assign(pg, to);
    }

    fn change(&mut self, at: usize, change: impl FnOnce(&mut Bin) -> bool) {
        let bin = &mut self.bins[at];
        let is_open = self.receivers.remove(&(bin.load_with_one_more(), at));
        let changed = change(bin);
        debug_assert!(changed, "a disk's groups match the groups' members");
        if is_open {
            self.receivers.insert((bin.load_with_one_more(), at));
        }
    }

    /// Whether a group stays spread over hosts and racks if `to` replaces `from`.
    fn can_transfer(&self, pg: usize, from: usize, to: usize) -> bool {
        let others = self.members[pg].iter().filter(|member| **member != from);
        let others = || others.clone().map(|member| &self.bins[*member]);
        let adds_host = |bin: &Bin| others().all(|other| other.host != bin.host);
        let old = &self.bins[from];
        let new = &self.bins[to];
        self.is_new(pg, to)
            && (adds_host(new) || !adds_host(old))
            && self.can_enter_rack(pg, from, new.rack)
    }

    /// Whether a group stays spread over racks if a disk of `rack` replaces `from`.
    fn can_enter_rack(&self, pg: usize, from: usize, rack: usize) -> bool {
        let fits = |rack: usize| {
            let others = self.members[pg].iter().filter(|member| **member != from);
            others
                .filter(|other| self.bins[**other].rack == rack)
                .count()
                < self.per_rack()
        };
        fits(rack) || !fits(self.bins[from].rack)
    }

    /// Plans the moves that bring the disks close to the mean.
    pub(super) fn balance(&mut self) {
        self.shed();
        let others = || self.bins.iter().filter(|bin| !bin.sheds);
        let groups = others().map(|bin| bin.groups.len()).sum();
        let mean = load(groups, others().map(|bin| bin.weight).sum());
        self.keep_earlier_moves(mean);
        let tolerance = if self.pool.in_use { mean / 100 * TOLERANCE_PERCENT } else { 0 };
        // On their own at first, so that a new disk causes no moves between the old ones.
        let bins = self.bins.iter();
        let too_empty: Vec<bool> = bins.map(|bin| bin.load() < mean - tolerance).collect();
        if too_empty.contains(&true) {
            self.level(&too_empty);
        }
        if self.bins.iter().any(|bin| bin.load() > mean + tolerance) {
            self.level(&vec![true; self.bins.len()]);
        }
    }

    /// Plans to move every group off the disks that are about to refuse clients, as far as others can take them. The
    /// moves start a few at a time, and the next plan cancels the rest once the disk has space again.
    fn shed(&mut self) {
        for from in 0..self.bins.len() {
            while self.bins[from].sheds
                && let Some((pg, to)) = self.find_move(from, Load::MAX)
            {
                self.transfer(pg, from, to);
            }
        }
    }

    /// Repeats the moves of the targets in the map that are still useful, so that a new plan changes little.
    fn keep_earlier_moves(&mut self, mean: Load) {
        for pg in 0..self.members.len() {
            for to in self.targets[pg].clone() {
                let bin = &self.bins[to];
                if !self.is_new(pg, to) || bin.is_full || bin.load() >= mean {
                    continue;
                }
                let above = mean.max(bin.load_with_one_more());
                let from = self.members[pg].iter().copied().find(|from| {
                    !self.targets[pg].contains(from)
                        && self.bins[*from].load() > above
                        && self.can_transfer(pg, *from, to)
                });
                if let Some(from) = from {
                    self.transfer(pg, from, to);
                }
            }
        }
    }

    /// Moves groups from the fullest disks to the emptiest of those that `may_receive`, while that helps.
    fn level(&mut self, may_receive: &[bool]) {
        let bins = self.bins.iter().enumerate();
        let open = bins.filter(|(at, bin)| !bin.is_full && may_receive[*at]);
        self.receivers = open
            .map(|(at, bin)| (bin.load_with_one_more(), at))
            .collect();
        let mut has_moved = true;
        // A disk that could give nothing away may be able to after others have.
        while std::mem::take(&mut has_moved) {
            let bins = self.bins.iter().enumerate();
            let mut donors: BTreeSet<_> = bins.map(|(at, bin)| (bin.load(), at)).collect();
            while let Some((_, from)) = donors.pop_last() {
                let Some((pg, to)) = self.find_move(from, self.bins[from].load()) else {
                    continue;
                };
                donors.remove(&(self.bins[to].load(), to));
                self.transfer(pg, from, to);
                donors.extend([from, to].map(|at| (self.bins[at].load(), at)));
                has_moved = true;
            }
        }
    }

    /// A group of `from`, and the emptiest disk that can take it and stay `below` a load.
    fn find_move(&self, from: usize, below: Load) -> Option<(usize, usize)> {
        let donor = &self.bins[from];
        let mut refused = BTreeSet::new();
        let mut refused_racks = vec![false; self.racks];
        for (_, to) in self.receivers.range(..(below, 0)) {
            let domain = (self.bins[*to].host, self.bins[*to].rack);
            if refused_racks[domain.1] || refused.contains(&domain) {
                continue;
            }
            let mut groups = donor.groups.iter().map(|(_, _, pg)| *pg);
            if let Some(pg) = groups.clone().find(|pg| self.can_transfer(*pg, from, *to)) {
                return Some((pg, *to));
            }
            refused_racks[domain.1] = !groups.any(|pg| self.can_enter_rack(pg, from, domain.1));
            // Unless groups are crowded, the other disks of that host can take none of these groups either.
            if self.hosts >= self.replicas() {
                refused.insert(domain);
            }
        }
        None
    }

    /// The exceptions that have to change for the targets to become this layout.
    pub(super) fn changed_exceptions(&self) -> Vec<(PgId, Vec<DiskId>)> {
        let changed = |pg: usize| {
            let members = self.members[pg].iter().map(|at| self.bins[*at].disk);
            let members: Vec<DiskId> = members.collect();
            let is_absent = |disk: &DiskId| {
                self.map.topology.disks.contains_key(disk)
                    && self.rules.allows(*disk)
                    && !self.index.contains_key(disk)
            };
            // The disks that stay keep their order, so an absent disk that returns displaces its substitute.
            let mut disks = self.exception(pg).to_vec();
            let mut absent = 0;
            disks.retain(|disk| {
                absent += usize::from(is_absent(disk));
                members.contains(disk) || (is_absent(disk) && absent <= ABSENT_MAX)
            });
            for disk in members {
                if !disks.contains(&disk) {
                    disks.push(disk);
                }
            }
            (disks != self.exception(pg)).then_some((PgId(pg as u32), disks))
        };
        (0..self.members.len()).filter_map(changed).collect()
    }
}
