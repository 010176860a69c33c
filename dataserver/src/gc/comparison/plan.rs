//! Decides which of a disk's placement groups to compare with the metadata, and when. Pure: no clock, network or disk.

use super::Group;
use crate::gc::schedule::AGAIN_AFTER;
use quarry_common::ids::{DiskId, Epoch};
use quarry_common::map::{MemberState, Row};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Every group is compared once in this many intervals, whatever its standing: 30 days by default.
const ROTATION: u64 = 720;

/// How long a disk waits for the listing of a backfill.
const BACKFILL_WAIT: Duration = Duration::from_secs(300);

/// How long a disk without a role waits, since it usually gets one or deletes its surplus replicas.
const ROLE_WAIT: Duration = Duration::from_secs(20);

/// How long a disk that has rejoined waits, so that every shard knows of its membership.
const MAP_WAIT: Duration = Duration::from_secs(3);

/// Whether a disk can have missed deletions in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The disk has been a member since before its last comparison, so it has missed no deletions.
    Current,
    /// The disk has returned to a replicated group, and can compare with this member, which joined earlier. If both have the
    /// same garbage, the other's report has it deleted from all members.
    Rejoined(DiskId),
    /// The disk is a complete member that needs the leader's listing, as after an upgrade, a restore or a lost index.
    Outdated,
    /// The disk is a holder, or a backfilling member that needs the leader's listing.
    Moving,
    /// The disk has no role in the group, or the pool is gone.
    Outside,
}

impl Standing {
    /// `compared` is the epoch of the group's last comparison, and `now` that of the map.
    pub fn of(
        row: Option<&Row>,
        is_replicated: bool,
        disk: DiskId,
        compared: Option<Epoch>,
        now: Epoch,
    ) -> Standing {
        let Some(row) = row else {
            return Standing::Outside;
        };
        let compared = compared.filter(|epoch| epoch.incarnation() == now.incarnation());
        let members = || row.members.iter().flatten();
        let Some(own) = members().find(|member| member.disk == disk) else {
            let is_holder = row.holders.iter().any(|holder| holder.disk == disk);
            return if is_holder { Standing::Moving } else { Standing::Outside };
        };
        let older = members()
            .filter(|member| member.state == MemberState::Complete && member.since < own.since);
        match (compared, older.min_by_key(|member| member.since)) {
            (Some(epoch), _) if epoch >= own.since => Standing::Current,
            (Some(_), Some(peer)) if is_replicated => Standing::Rejoined(peer.disk),
            _ if own.state == MemberState::Complete => Standing::Outdated,
            _ => Standing::Moving,
        }
    }
}

/// The times of a disk's next comparisons.
pub struct Plan {
    every: Duration,
    /// The number of the rotation's next turn, and its time.
    turn: u64,
    turn_at: Instant,
    surveyed: Option<Epoch>,
    groups: BTreeMap<Group, Entry>,
}

struct Entry {
    standing: Standing,
    due_at: Instant,
    is_first: bool,
}

impl Plan {
    pub fn new(every: Duration, turn: u64, turn_at: Instant) -> Plan {
        Plan {
            every,
            turn,
            turn_at,
            surveyed: None,
            groups: BTreeMap::new(),
        }
    }

    /// Whether the standings may have changed, or the rotation is due.
    pub fn needs_survey(&self, epoch: Epoch, now: Instant) -> bool {
        self.surveyed != Some(epoch) || now >= self.turn_at
    }

    /// Takes the standing in each group of which the disk has replicas.
    pub fn handle_survey(&mut self, epoch: Epoch, groups: BTreeMap<Group, Standing>, now: Instant) {
        let rotates = now >= self.turn_at;
        self.groups
            .retain(|group, entry| groups.get(group) == Some(&entry.standing));
        for (group, standing) in groups {
            let has_turn = rotates && u64::from(group.1.0) % ROTATION == self.turn % ROTATION;
            let wait = match standing {
                Standing::Current if !has_turn => continue,
                Standing::Current | Standing::Outdated => Duration::ZERO,
                Standing::Rejoined(_) => MAP_WAIT,
                Standing::Moving => BACKFILL_WAIT,
                Standing::Outside => ROLE_WAIT,
            };
            self.groups.entry(group).or_insert(Entry {
                standing,
                due_at: now + wait.min(self.every),
                is_first: true,
            });
        }
        if rotates {
            (self.turn, self.turn_at) = (self.turn + 1, self.turn_at + self.every);
        }
        self.surveyed = Some(epoch);
    }

    /// The groups to compare now, the most overdue first.
    pub fn due(&self, now: Instant, is_short_of_space: bool) -> Vec<Group> {
        let mut due = Vec::from_iter(&self.groups);
        due.retain(|(_, entry)| entry.due_at <= now || (entry.is_first && is_short_of_space));
        due.sort_by_key(|(_, entry)| entry.due_at);
        due.into_iter().map(|(group, _)| *group).collect()
    }

    /// The member with which to compare a group instead of the leader.
    pub fn peer(&self, group: Group) -> Option<DiskId> {
        match self.groups.get(&group)?.standing {
            Standing::Rejoined(peer) => Some(peer),
            _ => None,
        }
    }

    /// Records the end of a comparison. It is repeated while the disk is not a member.
    pub fn handle_compared(&mut self, group: Group, has_succeeded: bool, now: Instant) {
        let Some(mut entry) = self.groups.remove(&group) else {
            return;
        };
        self.surveyed = None;
        let pause = match entry.standing {
            _ if !has_succeeded => self.every.min(AGAIN_AFTER),
            Standing::Current | Standing::Rejoined(_) | Standing::Outdated => return,
            Standing::Moving | Standing::Outside => self.every,
        };
        (entry.due_at, entry.is_first) = (now + pause, false);
        self.groups.insert(group, entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{PgId, PoolId};
    use quarry_common::map::{Holder, Member};

    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn only_an_unbroken_membership_in_one_incarnation_keeps_a_comparison_valid() {
        let member = |disk: u32, state| {
            Some(Member {
                disk: DiskId(disk),
                state,
                since: Epoch(4 + u64::from(disk)),
            })
        };
        let row = Row {
            members: vec![
                member(1, MemberState::Complete),
                member(2, MemberState::Filling),
            ],
            holders: vec![Holder {
                disk: DiskId(3),
                covers: Vec::new(),
            }],
            ..Row::default()
        };
        for (disk, compared, now, expected) in [
            (1, Some(5), 9, Standing::Current),
            (1, Some(4), 9, Standing::Outdated),
            (1, None, 9, Standing::Outdated),
            (1, Some(8), 1 << 48, Standing::Outdated),
            (2, Some(6), 9, Standing::Current),
            (2, Some(5), 9, Standing::Rejoined(DiskId(1))),
            (2, Some(5), 1 << 48, Standing::Moving),
            (2, None, 9, Standing::Moving),
            (3, Some(9), 9, Standing::Moving),
            (4, Some(9), 9, Standing::Outside),
        ] {
            let found = Standing::of(
                Some(&row),
                true,
                DiskId(disk),
                compared.map(Epoch),
                Epoch(now),
            );
            assert_eq!(found, expected, "{disk} {compared:?} {now}");
        }
    }

    #[test]
    fn the_rotation_compares_each_group_once_and_one_at_a_time() {
        let start = Instant::now();
        let groups =
            BTreeMap::from_iter((0..100).map(|pg| ((PoolId(1), PgId(pg * 7)), Standing::Current)));
        let (mut plan, mut compared) = (Plan::new(HOUR, 12_345, start), Vec::new());
        for now in (0..2 * ROTATION as u32).map(|step| start + HOUR / 2 * step) {
            plan.handle_survey(Epoch(1), groups.clone(), now);
            let due = plan.due(now, true);
            assert!(due.len() <= 1);
            for group in due {
                plan.handle_compared(group, true, now);
                compared.push(group);
            }
        }
        compared.sort();
        assert_eq!(compared, Vec::from_iter(groups.into_keys()));
    }

    #[test]
    fn a_holder_compares_in_each_interval_and_again_when_it_loses_its_role() {
        let (now, group) = (Instant::now(), (PoolId(1), PgId(0)));
        let mut plan = Plan::new(HOUR, 0, now + HOUR);
        let is_due_after = |plan: &Plan, wait: Duration| {
            plan.due(now + wait / 2, false).is_empty() && plan.due(now + wait, false) == [group]
        };
        plan.handle_survey(Epoch(1), [(group, Standing::Moving)].into(), now);
        assert!(is_due_after(&plan, BACKFILL_WAIT));
        assert_eq!(plan.due(now, true), [group]);
        plan.handle_compared(group, false, now);
        assert!(is_due_after(&plan, AGAIN_AFTER));
        plan.handle_compared(group, true, now);
        assert!(is_due_after(&plan, HOUR));
        plan.handle_survey(Epoch(2), [(group, Standing::Outside)].into(), now);
        assert!(is_due_after(&plan, ROLE_WAIT));
    }
}
