//! Plans changes to the members of placement groups.

mod erasure;
mod pace;

use super::balance::Space;
use super::counts::row_of;
use super::liveness::DiskLiveness;
use pace::Pace;
use quarry_common::ids::{DiskId, Epoch, PgId, PoolId};
use quarry_common::map::placement::{fill_positions, target};
use quarry_common::map::{ClusterMap, DiskState, MemberState, Pool, Row, Topology};
use quarry_common::wire::meta::balance::Delay;
use quarry_metaserver_state::cluster::map_state::place::are_whole;
use std::collections::BTreeMap;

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
const ROWS_PER_COMMAND: usize = 4_096;

/// Compares the members of each group with its targets. The targets can be expensive to compute, so they are cached
/// until the topology changes.
#[derive(Debug, Default)]
pub struct Planner {
    computed_at: Epoch,
    targets: BTreeMap<PoolId, Vec<Vec<Option<DiskId>>>>,
    space: Space,
    /// Whether only drains may start moves.
    is_held: bool,
    delay: Option<Delay>,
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
        let topology = &map.topology;
        if self.computed_at != topology.changed_at {
            self.targets.clear();
            self.computed_at = topology.changed_at;
        }
        self.delay = None;
        for (id, pool) in &topology.pools {
            self.targets.entry(*id).or_insert_with(|| {
                let groups = (0..pool.pg_count).map(PgId);
                groups.map(|pg| target(topology, *id, pool, pg)).collect()
            });
        }
        // The pools share the disks, and therefore the pace.
        let mut pace = Pace::new(topology, &self.space, liveness);
        let placement = |pool, mut rows: Rows| {
            rows.truncate(ROWS_PER_COMMAND);
            let epoch = map.epoch;
            (!rows.is_empty()).then_some(Placement { epoch, pool, rows })
        };
        let mut moves = Vec::new();
        for (id, pool) in &topology.pools {
            let groups = (0..).map(PgId).zip(&self.targets[id]);
            let groups = groups.map(|(pg, target)| Group {
                topology,
                pool: (*id, pool),
                pg,
                row: row_of(map, *id, pg),
                target,
                liveness,
            });
            let mut rows = Vec::new();
            for group in groups {
                pace.count(&group);
                match group.change() {
                    Some(Change::Now(members)) => rows.push((group.pg, members)),
                    Some(Change::Move(members)) => moves.push((group.is_drain(), group, members)),
                    None => {}
                }
            }
            if !rows.is_empty() {
                return placement(*id, rows);
            }
        }
        // Moves are planned on a map that shows the rebuilds, which come first.
        moves.sort_by_key(|(is_drain, ..)| !is_drain);
        let (mut pool, mut rows) = (None, Vec::new());
        for (is_drain, group, members) in moves {
            let is_other_pool = pool.is_some_and(|pool| pool != group.pool.0);
            if is_other_pool || (self.is_held && !is_drain) {
                break;
            }
            let step = Group {
                target: &members,
                ..group
            };
            match pace.admit(&step, is_drain) {
                Ok(()) => {
                    pool = Some(group.pool.0);
                    rows.push((group.pg, members));
                }
                Err(refusal) => self.delay = self.delay.or(refusal),
            }
        }
        placement(pool?, rows)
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
    /// It restores redundancy, or replaces a member that is still backfilling.
    Now(Vec<Option<DiskId>>),
    /// It replaces a complete member that serves, and is paced.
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

impl Group<'_> {
    fn change(&self) -> Option<Change> {
        if self.is_placed() {
            let has_holders = !self.row.holders.is_empty() && are_whole(self.row, self.target);
            return has_holders.then(|| Change::Now(self.members()));
        }
        let pool = self.pool.1;
        if let Some(scheme) = pool.redundancy.scheme().filter(|_| pool.in_use) {
            return self.erasure_change(scheme);
        }
        let kept = self.kept();
        let wanted = self.wanted(&kept);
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
    fn wanted(&self, kept: &[DiskId]) -> Vec<Option<DiskId>> {
        let redundancy = self.pool.1.redundancy;
        if kept.len() == redundancy.members() && kept.len() == self.row.members.len() {
            return self.members();
        }
        let mut preferred: Vec<DiskId> = self.target.iter().flatten().copied().collect();
        preferred.sort_by_key(|disk| !self.is_member(*disk));
        let among = |usable: &dyn Fn(DiskId) -> bool| {
            fill_positions(self.topology, self.pool, self.pg, kept, &preferred, usable)
        };
        let mut members = among(&|disk| self.serves(disk));
        if present(&members) < redundancy.members() {
            // A disk that was down a moment ago is better than none.
            let is_returning = |disk| (self.liveness)(disk) == DiskLiveness::Returning;
            members = among(&|disk| self.serves(disk) || is_returning(disk));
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
