//! Plans changes to the members of placement groups.

mod erasure;
mod pace;

use super::balance::Space;
use super::changes::{ChangeTracker, differing};
use super::counts::row_of;
use super::liveness::DiskLiveness;
use pace::Pace;
use quarry_common::ids::{DiskId, Epoch, PgId, PoolId};
use quarry_common::map::placement::Placer;
use quarry_common::map::{ClusterMap, DiskState, MemberState, Pool, Row, Topology};
use quarry_common::wire::meta::balance::Delay;
use quarry_metaserver_state::cluster::map_state::place::are_whole;
use std::collections::{BTreeMap, BTreeSet};

/// New members for some groups of a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The epoch of the map that it was computed from.
    pub epoch: Epoch,
    /// The pool.
    pub pool: PoolId,
    /// New members, one position per replica.
    pub rows: Vec<(PgId, Vec<Option<DiskId>>)>,
}

/// Rows per command, about 100 KiB. This exceeds the number of groups that one server's disks belong to.
pub(crate) const ROWS_PER_COMMAND: usize = 4_096;

/// Compares the members of each group with its targets. It examines a group again only if its row, its target or
/// one of its disks has changed.
#[derive(Debug, Default)]
pub struct Planner {
    tracker: ChangeTracker,
    /// The disks that were not up for the last plan.
    not_up: BTreeMap<DiskId, DiskLiveness>,
    pools: BTreeMap<PoolId, PoolPlan>,
    space: Space,
    /// Whether only drains may start moves.
    is_held: bool,
    delay: Option<Delay>,
    /// How many groups were examined, and for how many of them the disks were searched.
    #[cfg(test)]
    pub(super) work: (usize, usize),
}

/// The groups of a pool that are not known to be clean.
#[derive(Debug, Default)]
struct PoolPlan {
    /// The groups that the planner has to examine.
    stale: BTreeSet<PgId>,
    waiting: BTreeMap<PgId, Waiting>,
}

/// A group that waits for a disk, a backfill or its turn to move.
#[derive(Debug)]
struct Waiting {
    target: Vec<Option<DiskId>>,
    /// The members after its next move, and whether that is part of a drain.
    step: Option<(Vec<Option<DiskId>>, bool)>,
    /// Whether it has searched the disks, so that a change of any of them concerns it.
    has_searched: bool,
}

/// The sources of a pool's substitutes.
struct Substitutes<'a> {
    up: Placer<'a>,
    /// A placer that also uses the disks that are on probation.
    last_resort: Placer<'a>,
}

impl Substitutes<'_> {
    fn searches(&self) -> u64 {
        self.up.searches() + self.last_resort.searches()
    }
}

impl Planner {
    /// The next change, if any. The caller applies it and asks again until there is none.
    ///
    /// A disk that is down is replaced at once, in its position, and takes the position back when it returns. A group
    /// that would have fewer than `min_members` keeps the members that it has. Groups with a new target move a few at a
    /// time. A clean group that still has holders is listed with its present members. Erasure pools have
    /// rules of their own, since their members are not interchangeable.
    pub fn plan(
        &mut self,
        map: &ClusterMap,
        liveness: &dyn Fn(DiskId) -> DiskLiveness,
    ) -> Option<Placement> {
        self.follow(map, liveness);
        self.delay = None;
        let urgent = map.topology.pools.iter().find_map(|(id, pool)| {
            let rows = self.examine(map, (*id, pool), liveness);
            (!rows.is_empty()).then_some((*id, rows))
        });
        // Moves are planned on a map that shows the rebuilds, which come first.
        let (pool, rows) = urgent.or_else(|| self.start_moves(map, liveness))?;
        let epoch = map.epoch;
        Some(Placement { epoch, pool, rows })
    }

    /// Marks the groups as stale that the changes since the last plan concern.
    fn follow(&mut self, map: &ClusterMap, liveness: &dyn Fn(DiskId) -> DiskLiveness) {
        let livenesses = map
            .topology
            .disks
            .keys()
            .map(|disk| (*disk, liveness(*disk)));
        let not_up = livenesses
            .filter(|(_, life)| *life != DiskLiveness::Up)
            .collect();
        let changes = self.tracker.follow(map, differing(&self.not_up, &not_up));
        self.not_up = not_up;
        self.pools.retain(|id, _| changes.groups.contains_key(id));
        for (id, groups) in changes.groups {
            let plan = self.pools.entry(id).or_default();
            if groups.len() == map.topology.pools[&id].pg_count as usize {
                // The pool can have fewer groups than before, after a restore.
                *plan = PoolPlan::default();
            }
            plan.stale.extend(groups);
            if !changes.disks.is_empty() {
                let concerned = plan.waiting.iter().filter(|(_, group)| {
                    let mut target = group.target.iter().flatten();
                    group.has_searched || target.any(|disk| changes.disks.contains(disk))
                });
                plan.stale.extend(concerned.map(|(pg, _)| *pg));
            }
        }
    }

    /// Examines the stale groups of a pool, until the changes that cannot wait fill a command.
    fn examine(
        &mut self,
        map: &ClusterMap,
        pool: (PoolId, &Pool),
        liveness: &dyn Fn(DiskId) -> DiskLiveness,
    ) -> Rows {
        let is_up = |disk| liveness(disk) == DiskLiveness::Up;
        let answers = |disk| matches!(liveness(disk), DiskLiveness::Up | DiskLiveness::Returning);
        let targets = Placer::new(&map.topology, pool, &|_| true);
        let substitutes = Substitutes {
            up: Placer::new(&map.topology, pool, &is_up),
            last_resort: Placer::new(&map.topology, pool, &answers),
        };
        let plan = self.pools.entry(pool.0).or_default();
        let mut rows = Vec::new();
        while rows.len() < ROWS_PER_COMMAND
            && let Some(pg) = plan.stale.pop_first()
        {
            plan.waiting.remove(&pg);
            let target = self.tracker.target(&targets, pool.0, pg);
            let group = Group::new(map, pool, pg, &target, liveness);
            let searches = substitutes.searches();
            let change = group.change(&substitutes);
            let has_searched = substitutes.searches() > searches;
            #[cfg(test)]
            {
                self.work.0 += 1;
                self.work.1 += usize::from(has_searched);
            }
            let step = match change {
                Some(Change::Now(members)) => {
                    rows.push((pg, members));
                    continue;
                }
                Some(Change::Move(members)) => Some((members, group.is_drain())),
                None if !group.is_filling() && group.is_placed() => continue,
                None => None,
            };
            plan.waiting.insert(
                pg,
                Waiting {
                    target,
                    step,
                    has_searched,
                },
            );
        }
        // The command may be refused.
        plan.stale.extend(rows.iter().map(|(pg, _)| *pg));
        rows
    }

    /// The moves of one pool that may start now, drains first.
    fn start_moves(
        &mut self,
        map: &ClusterMap,
        liveness: &dyn Fn(DiskId) -> DiskLiveness,
    ) -> Option<(PoolId, Rows)> {
        let waiting = self.pools.iter().flat_map(|(id, plan)| {
            let pool = (*id, &map.topology.pools[id]);
            plan.waiting
                .iter()
                .map(move |(pg, group)| (pool, *pg, group))
        });
        let moves = waiting.clone().filter_map(|(pool, pg, group)| {
            let (members, is_drain) = group.step.as_ref()?;
            (*is_drain || !self.is_held).then_some((*is_drain, pool, pg, members))
        });
        let mut moves: Vec<_> = moves.collect();
        if moves.is_empty() {
            return None;
        }
        // The pools share the disks, and therefore the pace.
        let mut pace = Pace::new(&map.topology, &self.space, liveness);
        for (pool, pg, group) in waiting {
            let group = Group::new(map, pool, pg, &group.target, liveness);
            if group.is_filling() {
                pace.count(&group);
            }
        }
        moves.sort_by_key(|(is_drain, ..)| !is_drain);
        let mut chosen = None;
        let mut rows = Vec::new();
        for (is_drain, pool, pg, members) in moves {
            if rows.len() == ROWS_PER_COMMAND || chosen.is_some_and(|id| id != pool.0) {
                break;
            }
            match pace.admit(&Group::new(map, pool, pg, members, liveness), is_drain) {
                Ok(()) => {
                    chosen = Some(pool.0);
                    rows.push((pg, members.clone()));
                }
                Err(refusal) => self.delay = self.delay.or(refusal),
            }
        }
        Some((chosen?, rows))
    }

    /// Sets the space on the disks, and whether balancing moves are held back. Returns whether either has changed.
    pub(crate) fn set_limits(&mut self, space: &Space, is_held: bool) -> bool {
        let changed = self.space != *space || self.is_held != is_held;
        self.space.clone_from(space);
        self.is_held = is_held;
        changed
    }

    /// Why the last plan left a move waiting, if its pace was not the reason.
    pub(crate) fn delay(&self) -> Option<Delay> {
        self.delay
    }
}

type Rows = Vec<(PgId, Vec<Option<DiskId>>)>;

/// The next change of a group, as its new members.
enum Change {
    /// A change that restores redundancy, or replaces a member that is still backfilling.
    Now(Vec<Option<DiskId>>),
    /// A paced change that replaces a complete, serving member.
    Move(Vec<Option<DiskId>>),
}

/// One group, with what decides its members.
#[derive(Clone, Copy)]
struct Group<'a> {
    topology: &'a Topology,
    pool: (PoolId, &'a Pool),
    pg: PgId,
    row: &'a Row,
    target: &'a [Option<DiskId>],
    liveness: &'a dyn Fn(DiskId) -> DiskLiveness,
}

impl<'a> Group<'a> {
    fn new(
        map: &'a ClusterMap,
        pool: (PoolId, &'a Pool),
        pg: PgId,
        target: &'a [Option<DiskId>],
        liveness: &'a dyn Fn(DiskId) -> DiskLiveness,
    ) -> Group<'a> {
        let topology = &map.topology;
        let row = row_of(map, pool.0, pg);
        Group {
            topology,
            pool,
            pg,
            row,
            target,
            liveness,
        }
    }

    fn is_filling(&self) -> bool {
        let mut members = self.row.members.iter().flatten();
        members.any(|member| member.state == MemberState::Filling)
    }

    fn change(&self, substitutes: &Substitutes<'_>) -> Option<Change> {
        if self.is_placed() {
            let has_holders = !self.row.holders.is_empty() && are_whole(self.row, self.target);
            return has_holders.then(|| Change::Now(self.members()));
        }
        let pool = self.pool.1;
        if let Some(scheme) = pool.redundancy.scheme().filter(|_| pool.in_use) {
            return self.erasure_change(scheme, &substitutes.up);
        }
        let kept = self.kept();
        let wanted = self.wanted(&kept, substitutes);
        if wanted != self.members() {
            return Some(Change::Now(wanted));
        }
        // A target can lack hosts, and a move must not cost the group a member.
        let must_move = kept.iter().any(|disk| !self.is_target(*disk))
            && present(self.target) >= self.row.present();
        must_move.then(|| Change::Move(positions(self.row, self.target, self.target)))
    }

    /// Whether a complete member that serves is draining.
    fn is_drain(&self) -> bool {
        let is_draining = |disk: &DiskId| self.has_state(*disk, DiskState::Draining);
        self.kept().iter().any(is_draining)
    }

    fn members(&self) -> Vec<Option<DiskId>> {
        self.row.members.iter().map(|m| m.map(|m| m.disk)).collect()
    }

    fn is_member(&self, disk: DiskId) -> bool {
        self.row.chain().any(|member| member == disk)
    }

    fn is_target(&self, disk: DiskId) -> bool {
        self.target.contains(&Some(disk))
    }

    fn has_state(&self, disk: DiskId, state: DiskState) -> bool {
        let disk = self.topology.disks.get(&disk);
        disk.is_some_and(|disk| disk.state == state)
    }

    /// A disk from which a new leader has not heard yet neither gets a position nor loses one.
    fn serves(&self, disk: DiskId) -> bool {
        match (self.liveness)(disk) {
            DiskLiveness::Up => true,
            DiskLiveness::Unheard => self.is_member(disk),
            DiskLiveness::Down | DiskLiveness::Returning => false,
        }
    }

    /// Whether the members are the target, and all serve.
    fn is_placed(&self) -> bool {
        self.row.members.len() == self.target.len()
            && self.row.present() == present(self.target)
            && self
                .row
                .chain()
                .all(|disk| self.is_target(disk) && self.serves(disk))
    }

    /// The members that only a move may replace, because they have all the data and serve. After the replicas were
    /// lowered, the surplus ones are left out.
    fn kept(&self) -> Vec<DiskId> {
        let members = self.row.members.iter().flatten();
        let complete = members.filter(|member| member.state == MemberState::Complete);
        let stays = |disk: &DiskId| {
            self.pool.1.in_use && self.serves(*disk) && !self.has_state(*disk, DiskState::Out)
        };
        let mut kept: Vec<DiskId> = complete.map(|member| member.disk).filter(stays).collect();
        kept.sort_by_key(|disk| !self.is_target(*disk));
        kept.truncate(self.target.len());
        kept
    }

    /// The members that the group should have now: `kept`, then disks of the target, then substitutes.
    fn wanted(&self, kept: &[DiskId], substitutes: &Substitutes<'_>) -> Vec<Option<DiskId>> {
        let redundancy = self.pool.1.redundancy;
        if kept.len() == redundancy.members() && kept.len() == self.row.members.len() {
            return self.members();
        }
        let mut preferred: Vec<DiskId> = self.target.iter().flatten().copied().collect();
        preferred.sort_by_key(|disk| !self.is_member(*disk));
        preferred.extend(self.pool.1.exceptions.get(&self.pg.0).into_iter().flatten());
        // A substitute stays while it serves. Replacing it would cost a search, an epoch and a further holder.
        preferred.extend(self.row.chain());
        let among = |placer: &Placer<'_>, usable: &dyn Fn(DiskId) -> bool| {
            let preferred = preferred.iter().copied().filter(|disk| usable(*disk));
            placer.fill(self.pg, kept, &preferred.collect::<Vec<_>>())
        };
        let mut members = among(&substitutes.up, &|disk| self.serves(disk));
        if present(&members) < redundancy.members() {
            // A disk that was down a moment ago is better than none.
            let is_returning = |disk| (self.liveness)(disk) == DiskLiveness::Returning;
            members = among(&substitutes.last_resort, &|disk| {
                self.serves(disk) || is_returning(disk)
            });
        }
        let too_few = self.row.present() > 0 && present(&members) < redundancy.min_members();
        if too_few || present(&members) == 0 {
            let mut now = self.members();
            // The state machine would refuse any change that keeps such a row.
            let is_out = |disk| self.has_state(disk, DiskState::Out);
            if now.len() != members.len() || self.row.chain().any(is_out) {
                return now;
            }
            // A disk that has returned may have the only replicas that can be read.
            let back = members
                .iter()
                .flatten()
                .filter(|disk| !self.is_member(**disk));
            for (free, disk) in now.iter_mut().filter(|place| place.is_none()).zip(back) {
                *free = Some(*disk);
            }
            return now;
        }
        positions(self.row, self.target, &members)
    }
}

fn present(members: &[Option<DiskId>]) -> usize {
    members.iter().flatten().count()
}

/// Puts `members` into positions. A member keeps its position. A new one takes its position in the target if that is
/// free, and otherwise the first free one.
fn positions(
    row: &Row,
    target: &[Option<DiskId>],
    members: &[Option<DiskId>],
) -> Vec<Option<DiskId>> {
    let mut placed: Vec<Option<DiskId>> = vec![None; members.len()];
    for (at, member) in row.members.iter().enumerate().take(placed.len()) {
        let disk = member.map(|member| member.disk);
        placed[at] = disk.filter(|_| members.contains(&disk));
    }
    for own_first in [true, false] {
        for disk in members.iter().flatten() {
            if placed.contains(&Some(*disk)) {
                continue;
            }
            let own = |at: &usize| !own_first || target.get(*at) == Some(&Some(*disk));
            let free = (0..placed.len()).find(|at| placed[*at].is_none() && own(at));
            if let Some(at) = free {
                placed[at] = Some(*disk);
            }
        }
    }
    placed
}

#[cfg(test)]
mod tests;
