//! Decides which moves may start. A move takes a group off a disk that has all its data and is serving.

use super::{DiskLiveness, Group};
use crate::controller::balance::Space;
use crate::controller::counts::{copies, has_old_chunks};
use quarry_common::ids::DiskId;
use quarry_common::map::{DiskState, MemberState, Topology};
use quarry_common::wire::meta::balance::Delay;
use std::collections::{BTreeSet, HashMap, HashSet};

/// The moves and rebuilds in progress.
pub(super) struct Pace<'a> {
    topology: &'a Topology,
    space: &'a Space,
    liveness: &'a dyn Fn(DiskId) -> DiskLiveness,
    /// The moves in which each disk takes part, and those in which it receives.
    busy: HashMap<DiskId, u32>,
    incoming: HashMap<DiskId, u32>,
    /// The disks that a rebuild reads or writes.
    rebuilding: HashSet<DiskId>,
}

/// Why a move may not start: for a delay, or because one of its disks takes part in enough moves.
pub(super) type Refusal = Option<Delay>;

impl<'a> Pace<'a> {
    pub(super) fn new(
        topology: &'a Topology,
        space: &'a Space,
        liveness: &'a dyn Fn(DiskId) -> DiskLiveness,
    ) -> Pace<'a> {
        Pace {
            topology,
            space,
            liveness,
            busy: HashMap::new(),
            incoming: HashMap::new(),
            rebuilding: HashSet::new(),
        }
    }

    /// Counts a group if one of its members is backfilling.
    pub(super) fn count(&mut self, group: &Group<'_>) {
        let members = group.row.members.iter().flatten();
        let filling = members.filter(|member| member.state == MemberState::Filling);
        let filling: Vec<DiskId> = filling.map(|member| member.disk).collect();
        let is_urgent = group.row.present() - filling.len() <= 1;
        let redundancy = group.pool.1.redundancy;
        let backfills = |disk: &DiskId| match redundancy.scheme() {
            // A member of an erasure pool can keep its position while it is down.
            Some(_) => (self.liveness)(*disk) != DiskLiveness::Down,
            None => is_urgent || group.is_target(*disk),
        };
        let receivers: Vec<DiskId> = filling.into_iter().filter(backfills).collect();
        if receivers.is_empty() {
            return;
        }
        // A rebuild that cannot proceed delays nothing: moves may be what makes space for it.
        let copies = copies(redundancy, group.row, |disk| {
            (self.liveness)(disk) != DiskLiveness::Down
        });
        let is_rebuild = (1..redundancy.copies()).contains(&copies)
            && receivers.iter().any(|disk| !self.space.is_overfull(*disk));
        if is_rebuild {
            self.rebuilding.extend(group.row.chain());
        }
        self.add(group, &receivers);
    }

    /// Counts a move if it may start now. Only its own disks can delay it, and one that `is_drain` does not wait for
    /// those that it leaves.
    pub(super) fn admit(&mut self, group: &Group<'_>, is_drain: bool) -> Result<(), Refusal> {
        let target = || group.target.iter().flatten().copied();
        if let Some(disk) = target().find(|disk| (self.liveness)(*disk) != DiskLiveness::Up) {
            return Err(Some(Delay::DiskDown(disk)));
        }
        let lacks = |disk: &DiskId| !has_old_chunks(group.row, *disk);
        let receivers: Vec<DiskId> = target().filter(lacks).collect();
        // A disk that takes its position back copies only what it has missed.
        if receivers.is_empty() {
            return Ok(());
        }
        let involved = self.involved(group);
        if involved.iter().any(|disk| self.rebuilding.contains(disk)) {
            return Err(Some(Delay::Rebuild));
        }
        let is_down = |disk: &DiskId| (self.liveness)(*disk) != DiskLiveness::Up;
        if !is_drain && let Some(disk) = involved.iter().copied().find(is_down) {
            return Err(Some(Delay::DiskDown(disk)));
        }
        let count = |counts: &HashMap<DiskId, u32>, disk| counts.get(&disk).copied().unwrap_or(0);
        let is_busy = |disk| count(&self.busy, disk) >= self.space.moves_max();
        if involved.into_iter().any(is_busy) {
            return Err(None);
        }
        for disk in &receivers {
            let incoming = count(&self.incoming, *disk);
            if !self.space.fits(*disk, incoming) {
                return Err((incoming == 0).then_some(Delay::DiskFull(*disk)));
            }
        }
        self.add(group, &receivers);
        Ok(())
    }

    /// The disks that a move of a group may read from or write to. A draining disk is left out, since the members that
    /// stay are the sources, and counting it would limit a drain to the pace of one disk.
    fn involved(&self, group: &Group<'_>) -> BTreeSet<DiskId> {
        let holders = group.row.holders.iter().map(|holder| holder.disk);
        let target = group.target.iter().flatten().copied();
        let is_in = |disk: &DiskId| {
            let disk = self.topology.disks.get(disk);
            disk.is_some_and(|disk| disk.state == DiskState::In)
        };
        let disks = group.row.chain().chain(holders).chain(target);
        disks.filter(is_in).collect()
    }

    fn add(&mut self, group: &Group<'_>, receivers: &[DiskId]) {
        for disk in self.involved(group) {
            *self.busy.entry(disk).or_default() += 1;
        }
        for disk in receivers {
            *self.incoming.entry(*disk).or_default() += 1;
        }
    }
}
