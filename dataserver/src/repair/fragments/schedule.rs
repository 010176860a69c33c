//! Chooses the placement groups of erasure pools that a disk backfills next, without IO.

use super::index_of;
use crate::repair::core::Group;
use crate::repair::fetch::is_out;
use crate::repair::filling::row_of;
use quarry_common::erasure::{FragmentIndex, Scheme};
use quarry_common::ids::{DiskId, Epoch};
use quarry_common::map::backfill::predecessor;
use quarry_common::map::{ClusterMap, MemberState, Row};
use quarry_common::retry::Backoff;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The limit on groups that a disk backfills at once. Each reads from k other disks.
const JOBS_MAX: usize = 4;

/// The delays before a group is attempted again after a failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(15));

/// The time for a completion to be reported and to appear in the map.
const REPORTED_WITHIN: Duration = Duration::from_secs(5);

/// The backfill of one position. A change of the members or a split makes it another job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Job {
    pub group: Group,
    pub pg_count: u32,
    /// The epoch of the row.
    pub epoch: Epoch,
    pub scheme: Scheme,
    pub index: FragmentIndex,
}

struct Waiting {
    /// See [`margin`].
    margin: Option<usize>,
    due_at: Option<Instant>,
    backoff: Backoff,
}

/// The positions that a disk has yet to backfill.
#[derive(Default)]
pub struct Schedule {
    jobs: BTreeMap<Job, Waiting>,
}

impl Schedule {
    /// The number of groups that are still to be backfilled.
    pub fn groups_left(&self) -> usize {
        self.jobs.len()
    }

    /// Takes the groups that `disk` should backfill. `down` are the disks that the leader considers down.
    pub fn handle_groups(
        &mut self,
        map: &ClusterMap,
        groups: &[Group],
        disk: DiskId,
        down: &[DiskId],
    ) {
        let mut before = std::mem::take(&mut self.jobs);
        let is_up = |other: DiskId| !is_out(map, other) && !down.contains(&other);
        for &group in groups {
            let (Some(pool), Some(row)) = (map.topology.pools.get(&group.0), row_of(map, group))
            else {
                continue;
            };
            let (Some(scheme), Some(index)) = (pool.redundancy.scheme(), index_of(row, disk))
            else {
                continue;
            };
            let job = Job {
                group,
                pg_count: pool.pg_count,
                epoch: row.epoch,
                scheme,
                index,
            };
            let mut waiting = before.remove(&job).unwrap_or(Waiting {
                margin: None,
                due_at: None,
                backoff: BACKOFF,
            });
            waiting.margin = margin(row, scheme, is_up);
            self.jobs.insert(job, waiting);
        }
    }

    /// The jobs that should run now, smallest margin first. A running job gives way only to a more urgent one.
    pub fn select(&self, is_running: impl Fn(&Job) -> bool, now: Instant) -> Vec<Job> {
        let jobs = self.jobs.iter();
        let due = jobs.filter(|(_, waiting)| waiting.due_at.is_none_or(|at| at <= now));
        // A group with fewer than k fragments probably cannot be rebuilt, and must not delay those that can.
        let mut order: Vec<(usize, bool, Job)> = due
            .map(|(job, waiting)| (waiting.margin.unwrap_or(usize::MAX), !is_running(job), *job))
            .collect();
        order.sort_unstable();
        order.truncate(JOBS_MAX);
        order.into_iter().map(|(.., job)| job).collect()
    }

    /// Postpones a job that has succeeded. It remains until the map shows the member as complete.
    pub fn handle_filled(&mut self, job: Job, now: Instant) {
        if let Some(waiting) = self.jobs.get_mut(&job) {
            waiting.due_at = Some(now + REPORTED_WITHIN);
        }
    }

    /// Postpones a job whose attempt has failed.
    pub fn handle_failure(&mut self, job: Job, now: Instant) {
        if let Some(waiting) = self.jobs.get_mut(&job) {
            waiting.due_at = Some(now + waiting.backoff.next_delay());
        }
    }
}

/// How many more disks a group can lose; `None` if fewer than k of its positions can be read.
fn margin(row: &Row, scheme: Scheme, is_up: impl Fn(DiskId) -> bool) -> Option<usize> {
    let members = row.members.iter().enumerate();
    let sources = members.filter_map(|(position, member)| match member {
        Some(member) if member.state == MemberState::Complete => Some(member.disk),
        _ => predecessor(row, position),
    });
    let readable = sources.filter(|disk| is_up(*disk)).count();
    readable.checked_sub(scheme.data())
}

#[cfg(test)]
mod tests {
    use super::super::testing::{POOL, map};
    use super::*;
    use crate::repair::filling::groups_of;
    use quarry_common::ids::PgId;

    const OWN: DiskId = DiskId(9);

    fn groups(jobs: &[Job]) -> Vec<u32> {
        jobs.iter().map(|job| job.group.1.0).collect()
    }

    #[test]
    fn the_smallest_margin_goes_first_and_displaces_a_running_move() {
        let moved = "C1 C2 C3 F9 H4";
        let rows = [
            moved,
            moved,
            moved,
            moved,
            "C1 F9 C2 C3",
            "F9 C1 C5 C6",
            "C7 C8 F9 C1",
            "C1 C2 C3 C9",
        ];
        let (map, mut schedule, now) = (map(&rows), Schedule::default(), Instant::now());
        schedule.handle_groups(&map, &groups_of(&map, OWN), OWN, &[]);
        assert_eq!(schedule.groups_left(), 7);
        let first = schedule.select(|job| job.group.1 == PgId(2), now);
        assert_eq!(groups(&first), [4, 5, 6, 2]);
        let indexes: Vec<u8> = first.iter().map(|job| job.index.0).collect();
        assert_eq!(indexes, [1, 0, 2, 3]);
        // Group 5 has k fragments left, and group 6 fewer.
        schedule.handle_groups(&map, &groups_of(&map, OWN), OWN, &[6, 7, 8].map(DiskId));
        let second = schedule.select(|job| first.contains(job), now);
        assert_eq!(groups(&second), [5, 4, 2, 0]);
    }

    #[test]
    fn a_failed_group_waits_unless_its_members_change() {
        let (mut map, mut schedule) = (map(&["C1 C2 C3 F9"]), Schedule::default());
        let now = Instant::now();
        schedule.handle_groups(&map, &groups_of(&map, OWN), OWN, &[]);
        let job = schedule.select(|_| false, now)[0];
        schedule.handle_failure(job, now);
        schedule.handle_groups(&map, &groups_of(&map, OWN), OWN, &[]);
        assert_eq!(schedule.select(|_| false, now), []);
        assert_eq!(schedule.select(|_| false, now + BACKOFF.delay_at(0)), [job]);
        let epoch = Epoch(6);
        map.rows.get_mut(&POOL).unwrap()[0].epoch = epoch;
        schedule.handle_groups(&map, &groups_of(&map, OWN), OWN, &[]);
        assert_eq!(schedule.select(|_| false, now), [Job { epoch, ..job }]);
    }
}
