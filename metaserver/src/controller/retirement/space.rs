//! Estimates whether the replicas of departing disks fit on the others.
//!
//! Like the balancer, it gives each replica to the emptiest disk on a host that has none of the group. Free space on
//! a host that already has every group therefore does not count.

use super::{Outlook, Sizes};
use crate::controller::balance::FULL_PERCENT;
use quarry_common::ids::DiskId;
use quarry_common::limits::CLIENT_FREE_PERCENT;
use quarry_common::map::{DiskState, MemberState};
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
    host: &'a str,
    used: u64,
    /// The most that it may hold.
    limit: u64,
}

impl<'a> Outlook<'a> {
    fn host(&self, disk: DiskId) -> Option<&'a str> {
        Some(self.map.disk(disk).ok()?.1.host.as_str())
    }

    /// Places the replicas of `leaving` and of the disks that are draining already. A rebuild may fill disks further
    /// than a planned move.
    pub(super) fn place(
        &self,
        leaving: &BTreeSet<DiskId>,
        sizes: Sizes<'_>,
        is_rebuild: bool,
    ) -> Trial {
        let limit = match is_rebuild {
            true => 100 - u64::from(CLIENT_FREE_PERCENT),
            false => FULL_PERCENT,
        };
        let stays = |disk: &DiskId| {
            let status = self.disks.get(disk);
            !leaving.contains(disk) && status.is_some_and(|disk| disk.state == DiskState::In)
        };
        let mut receivers: BTreeMap<DiskId, Receiver> = BTreeMap::new();
        for (id, disk) in self.disks.iter().filter(|(id, _)| stays(id)) {
            if let Some(host) = self.host(*id).filter(|_| self.is_up(*id)) {
                let used = disk.report.total.saturating_sub(disk.report.free);
                let limit = disk.report.total / 100 * limit;
                receivers.insert(*id, Receiver { host, used, limit });
            }
        }
        let free = receivers.values();
        let mut trial = Trial {
            needed: 0,
            available: free.map(|disk| disk.limit.saturating_sub(disk.used)).sum(),
            unplaced: None,
            limit,
        };
        for group in self.groups() {
            if group.disks().all(|disk| stays(&disk)) {
                continue;
            }
            let size = sizes(group.id.0, group.id.1);
            let mut members = Vec::new();
            for member in group.row.members.iter().flatten() {
                if !stays(&member.disk) {
                    continue;
                }
                members.push(member.disk);
                let is_filling = member.state == MemberState::Filling;
                if let Some(receiver) = receivers.get_mut(&member.disk).filter(|_| is_filling) {
                    receiver.used += size;
                    trial.needed += size;
                }
            }
            for _ in members.len()..group.pool.redundancy.members() {
                trial.needed += size;
                match self.assign(&mut receivers, &members, size) {
                    Some(disk) => members.push(disk),
                    None => *trial.unplaced.get_or_insert(0) += size,
                }
            }
        }
        trial
    }

    /// Gives a replica of `size` bytes to the emptiest disk that may join `members`, if one has the space.
    fn assign(
        &self,
        receivers: &mut BTreeMap<DiskId, Receiver<'_>>,
        members: &[DiskId],
        size: u64,
    ) -> Option<DiskId> {
        let taken: Vec<&str> = members.iter().filter_map(|disk| self.host(*disk)).collect();
        let is_crowded = receivers.values().all(|disk| taken.contains(&disk.host));
        let allowed = receivers.iter_mut().filter(|(id, disk)| {
            !members.contains(id)
                && (is_crowded || !taken.contains(&disk.host))
                && disk.used + size <= disk.limit
        });
        let fill =
            |disk: &Receiver| (u128::from(disk.used + size) << 32) / u128::from(disk.limit.max(1));
        let (id, disk) = allowed.min_by_key(|(_, disk)| fill(disk))?;
        disk.used += size;
        Some(*id)
    }
}
