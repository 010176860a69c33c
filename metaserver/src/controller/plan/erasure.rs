//! Chooses the members of a group in an erasure pool that holds data.
//!
//! Position i holds fragment i, so the members are not interchangeable, and replacing one costs the reads of k others.
//! Hence the rules differ from those for replicas:
//!
//! - A member that is down keeps its position until it is out or draining, or the group's margin is one fragment.
//! - A position never becomes empty, and a new member obeys the failure domains. Without a replacement the member stays.
//! - A move replaces one member, and only while all are complete and up.
//! - One position changes per epoch, so the holder that left at that epoch is known to have that position's fragments.

use super::{Change, DiskLiveness, Group};
use quarry_common::erasure::Scheme;
use quarry_common::ids::DiskId;
use quarry_common::map::placement::Placer;
use quarry_common::map::rules::Rules;
use quarry_common::map::{DiskState, Member, MemberState};

impl Group<'_> {
    /// The next change of a group whose members are not its target, or do not all serve.
    pub(super) fn erasure_change(&self, scheme: Scheme, up: &Placer<'_>) -> Option<Change> {
        let positions = || 0..self.row.members.len();
        let is_intact = |member: &&Member| {
            member.state == MemberState::Complete && self.is_readable(member.disk)
        };
        let intact = self.row.members.iter().flatten().filter(is_intact).count();
        // Below k nothing can be rebuilt, and the group depends on the members that are down.
        let margin = intact.checked_sub(scheme.data());
        let must_go = |at: &usize| {
            self.row.members[*at].is_none_or(|member| {
                let is_draining = self.has_state(member.disk, DiskState::Draining);
                let is_due = margin.is_some_and(|margin| margin <= 1 || is_draining);
                self.has_state(member.disk, DiskState::Out)
                    || (!self.is_readable(member.disk) && is_due)
            })
        };
        let mut failed = positions().filter(must_go);
        if let Some(members) = failed.find_map(|at| Some(self.with(at, self.replacement(at, up)?)))
        {
            return Some(Change::Now(members));
        }
        let mut leavers: Vec<(usize, Member)> = positions()
            .filter_map(|at| Some((at, self.row.members[at]?)))
            .filter(|(_, member)| !self.is_target(member.disk))
            .collect();
        let is_whole = intact == scheme.fragments();
        leavers.retain(|(_, member)| is_whole || member.state == MemberState::Filling);
        leavers.sort_by_key(|(_, member)| !self.has_state(member.disk, DiskState::Draining));
        leavers.into_iter().find_map(|(at, _)| {
            // The pace reports a move that waits for a disk.
            let is_ready = |disk: &DiskId| {
                let can_backfill = margin.is_some() || self.former_position(*disk).is_some();
                is_whole || (can_backfill && (self.liveness)(*disk) == DiskLiveness::Up)
            };
            let members = self.with(at, self.successors(at).into_iter().find(is_ready)?);
            Some(if is_whole { Change::Move(members) } else { Change::Now(members) })
        })
    }

    fn is_readable(&self, disk: DiskId) -> bool {
        (self.liveness)(disk) != DiskLiveness::Down && !self.has_state(disk, DiskState::Out)
    }

    fn with(&self, at: usize, disk: DiskId) -> Vec<Option<DiskId>> {
        let mut members = self.members();
        members[at] = Some(disk);
        members
    }

    /// The members in all positions but `at`.
    fn others(&self, at: usize) -> impl Iterator<Item = DiskId> {
        let members = self.row.members.iter().enumerate();
        members.filter_map(move |(other, member)| member.filter(|_| other != at).map(|m| m.disk))
    }

    /// Whether the failure domains allow `disk` beside the members in the other positions.
    fn fits(&self, at: usize, disk: DiskId) -> bool {
        let server = |disk: DiskId| {
            let disk = self.topology.disks.get(&disk)?;
            self.topology.servers.get(&disk.server)
        };
        let others = self.others(at).filter_map(server);
        server(disk).is_some_and(|own| Rules::of(self.pool.1).spreads(others, own))
    }

    /// The position that a disk left and can take back. It still has most fragments of that position.
    fn former_position(&self, disk: DiskId) -> Option<usize> {
        let holder = self.row.holders.iter().find(|holder| holder.disk == disk)?;
        (0..self.row.members.len()).find(|at| {
            self.row.members[*at].is_some_and(|member| {
                let mut ranges = holder.covers.iter();
                ranges.any(|range| range.last.next() == member.since)
                    && !self.is_target(member.disk)
                    && self.fits(*at, disk)
            })
        })
    }

    /// The disks of the target that may take a position. A disk that can return to a position is its only successor,
    /// and succeeds in no other.
    fn successors(&self, at: usize) -> Vec<DiskId> {
        let target = self.target.iter().flatten().copied();
        let mut disks: Vec<DiskId> = target
            .filter(|disk| !self.is_member(*disk) && self.fits(at, *disk))
            .collect();
        let is_returning = |disk: &DiskId| self.former_position(*disk) == Some(at);
        let wanted = disks.iter().any(is_returning).then_some(at);
        disks.retain(|disk| self.former_position(*disk) == wanted);
        disks
    }

    /// A disk that is up and can take a position: one of the target if possible, and otherwise a substitute.
    fn replacement(&self, at: usize, up: &Placer<'_>) -> Option<DiskId> {
        let kept: Vec<DiskId> = self.others(at).collect();
        let mut preferred = self.successors(at);
        preferred.retain(|disk| (self.liveness)(*disk) == DiskLiveness::Up);
        let chosen = up.fill(self.pg, &kept, &preferred);
        chosen
            .into_iter()
            .flatten()
            .find(|disk| !kept.contains(disk))
    }
}
