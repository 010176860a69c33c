//! Estimates whether the replicas of departing disks, or those that new settings of a pool ask for, fit.
//!
//! Like the balancer, it gives each replica to the emptiest disk on a host that has none of the group. Free space on
//! a host that already has every group therefore does not count.

use super::{Group, Outlook, Sizes};
use crate::controller::balance::FULL_PERCENT;
use quarry_common::ids::DiskId;
use quarry_common::limits::CLIENT_FREE_PERCENT;
use quarry_common::map::rules::Rules;
use quarry_common::map::{DiskState, MemberState, Server};
use quarry_common::size::format_size;
use quarry_common::{Code, Error, Result};
use std::collections::{BTreeMap, BTreeSet};

/// The result of a trial placement.
pub(super) struct Trial {
    /// The bytes to copy, including those of drains and rebuilds that are under way.
    pub needed: u64,
    /// The bytes that the remaining disks can take.
    pub available: u64,
    /// The bytes that found no disk, if any replica found none.
    unplaced: Option<u64>,
    /// How full a disk may become, in per cent.
    limit: u64,
}

impl Trial {
    /// Checks that every replica found a disk.
    ///
    /// # Errors
    /// `ClusterFull`.
    pub(super) fn check(&self) -> Result<()> {
        let Some(unplaced) = self.unplaced else {
            return Ok(());
        };
        let text = format!(
            "about {} of the {} to copy would not fit on the other disks, which may be filled to {}%: add disks or \
             delete files first",
            format_size(unplaced),
            format_size(self.needed),
            self.limit
        );
        Err(Error::new(Code::ClusterFull, text))
    }
}

/// A disk that can receive replicas.
struct Receiver<'a> {
    id: DiskId,
    server: &'a Server,
    used: u64,
    /// The most that it may hold.
    limit: u64,
}

/// The receivers, the emptiest first.
#[derive(Default)]
struct Receivers<'a> {
    by_fill: BTreeMap<(u128, DiskId), Receiver<'a>>,
    fills: BTreeMap<DiskId, u128>,
}

impl<'a> Receivers<'a> {
    fn insert(&mut self, disk: Receiver<'a>) {
        let fill = (u128::from(disk.used) << 32) / u128::from(disk.limit.max(1));
        self.fills.insert(disk.id, fill);
        self.by_fill.insert((fill, disk.id), disk);
    }

    /// Adds `size` bytes to a disk. Returns whether it is a receiver.
    fn add(&mut self, id: DiskId, size: u64) -> bool {
        let fill = self.fills.get(&id);
        let Some(mut disk) = fill.and_then(|fill| self.by_fill.remove(&(*fill, id))) else {
            return false;
        };
        disk.used += size;
        self.insert(disk);
        true
    }
}

impl<'a> Outlook<'a> {
    fn server(&self, disk: DiskId) -> Option<&'a Server> {
        Some(self.map.disk(disk).ok()?.1)
    }

    /// Whether a disk of `server` can join `members` without crowding.
    fn spreads(&self, rules: &Rules<'_>, members: &[DiskId], server: &Server) -> bool {
        rules.spreads(members.iter().filter_map(|disk| self.server(*disk)), server)
    }

    /// Places the replicas of `leaving` and of the disks that are draining already, and those that are missing or break
    /// their pool's rules. A rebuild may fill disks further than a planned move.
    pub(super) fn place(
        &self,
        groups: impl Iterator<Item = Group<'a>>,
        leaving: &BTreeSet<DiskId>,
        sizes: Sizes<'_>,
        is_rebuild: bool,
    ) -> Trial {
        let limit = if is_rebuild { 100 - u64::from(CLIENT_FREE_PERCENT) } else { FULL_PERCENT };
        let stays = |disk: &DiskId| {
            let status = self.disks.get(disk);
            !leaving.contains(disk) && status.is_some_and(|disk| disk.state == DiskState::In)
        };
        let mut receivers = Receivers::default();
        for (id, disk) in self.disks.iter().filter(|(id, _)| stays(id)) {
            if let Some(server) = self.server(*id).filter(|_| self.is_up(*id)) {
                let used = disk.report.total.saturating_sub(disk.report.free);
                let limit = disk.report.total / 100 * limit;
                receivers.insert(Receiver {
                    id: *id,
                    server,
                    used,
                    limit,
                });
            }
        }
        let free = receivers.by_fill.values();
        let mut trial = Trial {
            needed: 0,
            available: free.map(|disk| disk.limit.saturating_sub(disk.used)).sum(),
            unplaced: None,
            limit,
        };
        // The members that each pool's failure domains allow. A search for more would try every disk in vain.
        let mut apart_max = BTreeMap::new();
        for group in groups {
            let rules = Rules::of(group.pool);
            let positions = group.pool.redundancy.members();
            let mut members = Vec::new();
            for disk in group
                .row
                .chain()
                .filter(|disk| stays(disk) && rules.allows(*disk))
            {
                let spreads = |server: &Server| self.spreads(&rules, &members, server);
                if rules.may_crowd || self.server(disk).is_some_and(spreads) {
                    members.push(disk);
                }
            }
            let is_affected = !group.disks().all(|disk| stays(&disk));
            let size = sizes(group.id.0, group.id.1);
            if !is_affected && (members.len() >= positions || size == 0) {
                continue;
            }
            for member in group.row.members.iter().flatten() {
                let is_filling =
                    member.state == MemberState::Filling && members.contains(&member.disk);
                if is_filling && receivers.add(member.disk, size) {
                    trial.needed += size;
                }
            }
            let apart_max = *apart_max
                .entry(group.id.0)
                .or_insert_with(|| rules.positions(&self.map.topology, |id, _| stays(&id)));
            for _ in members.len()..positions {
                let taken: Vec<&Server> = members
                    .iter()
                    .filter_map(|disk| self.server(*disk))
                    .collect();
                let may_join = |disk: &Receiver, crowds: bool| {
                    rules.allows(disk.id)
                        && !members.contains(&disk.id)
                        && (crowds || rules.spreads(taken.iter().copied(), disk.server))
                };
                let has_candidate = |crowds| {
                    receivers
                        .by_fill
                        .values()
                        .any(|disk| may_join(disk, crowds))
                };
                let crowds =
                    (!rules.may_crowd && members.len() >= apart_max) || !has_candidate(false);
                if crowds && !(rules.may_crowd && has_candidate(true)) {
                    // The position stays empty. That is a lack of hosts, which has its own check.
                    trial.needed += if is_affected { size } else { 0 };
                    continue;
                }
                trial.needed += size;
                let mut disks = receivers.by_fill.values();
                let found =
                    disks.find(|disk| disk.used + size <= disk.limit && may_join(disk, crowds));
                match found.map(|disk| disk.id) {
                    Some(disk) => {
                        receivers.add(disk, size);
                        members.push(disk);
                    }
                    None => *trial.unplaced.get_or_insert(0) += size,
                }
            }
        }
        trial
    }
}
