//! Derives the progress of drains from the cluster map, and decides when a disk may be removed.
//!
//! A removal needs two reasons. No placement group names the disk, which the state machine checks again. And either
//! the disk reports itself empty, having seen each of its chunks on all members, or no other disk misses a chunk.

use super::{Group, Outlook};
use quarry_common::ids::{DiskId, PoolId};
use quarry_common::limits::HEARTBEAT_EVERY;
use quarry_common::map::placement::target;
use quarry_common::map::{MemberState, Topology};
use quarry_common::wire::meta::retirement::{Device, DrainPhase, DrainStatus};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::map_state::retirement::{Goal, PlansRecord, disks_of};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long after a disk's last group has moved the new members' reports of missing chunks have arrived.
const REPORTED_WITHIN: Duration = HEARTBEAT_EVERY.saturating_mul(3);

/// A disk that deletes nothing for this long keeps its other chunks for now, such as those that are pending deletion.
const DELETES_WITHIN: Duration = Duration::from_secs(12);

/// How long after its backfill a member has repaired a chunk that it could not copy, or reported it as lost.
const SEARCHED_WITHIN: Duration = Duration::from_secs(3_600);

/// The data that is left on a draining disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Remaining {
    /// The groups that have it as a member or a holder.
    pub groups: u32,
    /// The sum of their [`share_of`].
    pub share: u64,
    /// The chunks that it last reported.
    pub chunks: u64,
}

/// The part of a pool that one of its groups holds, in units of 2^-32.
pub(crate) fn share_of(pg_count: u32) -> u64 {
    (1 << 32) / u64::from(pg_count.max(1))
}

/// `amount` times `part` divided by `whole`, which is at least `part`.
fn scaled(amount: u64, part: u64, whole: u64) -> u64 {
    (u128::from(amount) * u128::from(part) / u128::from(whole.max(part).max(1))) as u64
}

impl Outlook<'_> {
    /// The data left on each draining disk, and the rate at which their groups' new members are copying.
    pub(crate) fn remaining(&self, plans: &PlansRecord) -> (BTreeMap<DiskId, Remaining>, u64) {
        let draining: BTreeSet<DiskId> = plans.drains.keys().copied().collect();
        let mut all: BTreeMap<DiskId, Remaining> = BTreeMap::new();
        for disk in draining.iter().filter_map(|disk| self.disks.get(disk)) {
            all.entry(disk.disk).or_default().chunks = disk.report.chunks;
        }
        let mut receivers = BTreeSet::new();
        for group in self.groups_on(&draining) {
            for disk in group.row.sources() {
                if let Some(remaining) = all.get_mut(&disk) {
                    remaining.groups += 1;
                    remaining.share += share_of(group.pool.pg_count);
                }
            }
            let members = group.row.members.iter().flatten();
            let filling = members.filter(|member| member.state == MemberState::Filling);
            receivers.extend(filling.map(|member| member.disk));
        }
        let receivers = receivers.iter().filter(|disk| self.is_up(**disk));
        let receivers = receivers.filter_map(|disk| self.disks.get(disk));
        (all, receivers.map(|disk| disk.copies_per_second).sum())
    }

    /// The status of one drain. `unchanged_for` is how long this leader has seen the same `remaining`.
    pub(crate) fn drain_status(
        &self,
        plans: &PlansRecord,
        disk: DiskId,
        remaining: Remaining,
        unchanged_for: Duration,
    ) -> Option<DrainStatus> {
        let drain = plans.drains.get(&disk)?;
        let server = self.map.disk(disk).ok()?.0.server;
        let goal = plans.goal(disk, server);
        let (phase, obstacle) = self.phase(disk, (plans, goal), remaining, unchanged_for);
        let left = |amount| scaled(amount, remaining.share, drain.load.share);
        Some(DrainStatus {
            disk,
            server,
            since: drain.since,
            removes: goal > Goal::Empty,
            phase,
            groups_left: remaining.groups,
            percent: (100 - left(100).max(u64::from(remaining.groups > 0))) as u8,
            bytes_left: left(drain.load.bytes),
            obstacle,
        })
    }

    fn phase(
        &self,
        disk: DiskId,
        (plans, goal): (&PlansRecord, Goal),
        remaining: Remaining,
        unchanged_for: Duration,
    ) -> (DrainPhase, Option<String>) {
        let leaving = BTreeSet::from([disk]);
        let is_heard = self.check_heard().is_ok();
        if remaining.groups > 0 {
            let mut groups = self.groups_on(&leaving);
            // Groups keep a dead disk while there is no other to take its place.
            let is_stuck = !self.is_writable(|disk| self.is_up(disk))
                || (groups
                    .iter()
                    .any(|group| group.pool.redundancy.scheme().is_some())
                    && self.check_hosts_without(&leaving).is_err());
            let is_checked = is_heard && (goal < Goal::Abandon || self.is_up(disk) || is_stuck);
            groups.retain(|group| group.pool.in_use);
            let checked = is_checked.then(|| {
                self.check_readable(groups.iter().copied())?;
                self.check_hosts_without(&leaving)?;
                self.check_space(plans, !self.is_up(disk))?;
                self.check_targets(disk, &groups)
            });
            let obstacle = checked.and_then(Result::err).map(|error| error.text);
            return (DrainPhase::Moving, obstacle);
        }
        let settles_in = if self.is_up(disk) { DELETES_WITHIN } else { REPORTED_WITHIN };
        if self.is_empty(disk) {
            (DrainPhase::Drained, None)
        } else if !is_heard || unchanged_for < settles_in {
            (DrainPhase::Finishing, None)
        } else {
            let checked = self.check_dispensable(&leaving);
            match checked.and_then(|()| self.check_repaired(disk, unchanged_for)) {
                Err(error) if goal < Goal::Abandon => (DrainPhase::Finishing, Some(error.text)),
                Ok(()) | Err(_) => (DrainPhase::Drained, None),
            }
        }
    }

    /// Checks that the data that is left on all departing disks fits on the others.
    fn check_space(&self, plans: &PlansRecord, is_rebuild: bool) -> Result<()> {
        let check = || {
            let loads = || plans.drains.values().map(|drain| &drain.load);
            let bytes = loads().map(|load| load.bytes).sum();
            let share = loads().map(|load| load.share).sum();
            let mean_size = |pool: PoolId, _| {
                let pg_count = self.map.pool(pool).map_or(1, |pool| pool.pg_count);
                scaled(bytes, share_of(pg_count), share)
            };
            let groups = self.departing_groups().into_iter();
            let groups = groups.filter(|group| group.pool.in_use);
            self.place(groups, &BTreeSet::new(), &mean_size, is_rebuild)
                .check()
        };
        self.memo.fits[usize::from(is_rebuild)]
            .get_or_init(check)
            .clone()
    }

    /// Checks that the former groups of `leaving` have all their replicas, and that none of their disks is still
    /// repairing. A member that could not copy a chunk completes its backfill anyway, and counts the chunk as lost only
    /// after a search.
    ///
    /// The map does not show a group that was already moving off the disk. So the repairs of all disks count at first,
    /// but not for ever, because a large cluster is always repairing some.
    fn check_repaired(&self, leaving: DiskId, unchanged_for: Duration) -> Result<()> {
        let groups = self.former_groups(leaving);
        let degraded = groups.iter().filter(|group| {
            group.pool.in_use
                && group.copies(|disk| self.is_up(disk))
                    < group.pool.redundancy.copies().min(group.row.present())
        });
        let disks: BTreeSet<DiskId> = if unchanged_for < SEARCHED_WITHIN {
            self.disks.keys().copied().collect()
        } else {
            groups.iter().flat_map(|group| group.disks()).collect()
        };
        let mut others = disks
            .iter()
            .filter(|disk| **disk != leaving && self.is_up(**disk));
        let text = match (
            degraded.count(),
            others.find(|disk| self.bad.get(disk) != Some(&0)),
        ) {
            (0, None) => return Ok(()),
            (0, Some(disk)) => {
                format!("disk {disk} has not finished its repairs ('quarry scrub status')")
            }
            (count, _) => format!("{count} placement groups are not fully replicated yet"),
        };
        Err(Error::new(Code::Busy, text))
    }

    /// Checks that the targets of those `groups` that still have `leaving` as a member are up. The planner moves only those.
    fn check_targets(&self, leaving: DiskId, groups: &[Group<'_>]) -> Result<()> {
        let waiting = groups
            .iter()
            .filter(|group| group.row.chain().any(|disk| disk == leaving));
        let targets = waiting
            .flat_map(|group| target(&self.map.topology, group.id.0, group.pool, group.id.1));
        match targets.flatten().find(|disk| !self.is_up(*disk)) {
            None => Ok(()),
            Some(disk) => {
                let text = format!("disk {disk} is down: start it, or remove it if it is dead");
                Err(Error::new(Code::Busy, text))
            }
        }
    }
}

/// A dataserver or a disk that is to be removed and is drained. A dataserver goes together with all its disks.
pub(crate) fn due_removal(
    topology: &Topology,
    plans: &PlansRecord,
    drains: &[DrainStatus],
) -> Option<Device> {
    let drained = drains
        .iter()
        .filter(|drain| drain.phase == DrainPhase::Drained);
    let drained: BTreeSet<DiskId> = drained.map(|drain| drain.disk).collect();
    let servers = plans.leaving.keys().map(|server| Device::Server(*server));
    let disks = plans
        .drains
        .iter()
        .filter(|(_, drain)| drain.goal > Goal::Empty);
    let mut all = servers.chain(disks.map(|(disk, _)| Device::Disk(*disk)));
    all.find(|device| disks_of(topology, *device).is_ok_and(|disks| disks.is_subset(&drained)))
}
