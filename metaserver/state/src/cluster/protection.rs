//! The key to which checkpoints are encrypted, and how far back they reach. Only shard 0 has this record.

use super::map_state;
use super::recovery::{self, CheckpointsRecord};
use crate::engine::txn::{self, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use quarry_common::Result;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::protection::PublicKey;
use quarry_common::wire::meta::recovery::CheckpointSchedule;
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const KEY: &[u8] = b"recovery/protection";

/// The cluster does not learn when a checkpoint outside the schedule's directory is deleted, and protects it this long.
const UNTRACKED_HOURS: u64 = 7 * 24;

/// A checkpoint is dated up to this long after the views of its shards were opened.
const DATING_NANOS: i64 = 5_000_000_000;

/// A change to the [`ProtectionRecord`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// Replaces the schedule and the key.
    Schedule(CheckpointSchedule, Option<PublicKey>),
    /// An admin begins a checkpoint.
    Begin,
    /// The schedule has run.
    Pruned {
        /// The time of the oldest checkpoint that it found in its directory.
        found: Nanos,
        /// The time of the oldest that it kept.
        kept: Nanos,
    },
    /// Ends the protection of the checkpoints from before this time.
    Release(Nanos),
}

/// `system`: the protection of checkpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectionRecord {
    /// The key, if checkpoints are encrypted.
    pub key: Option<PublicKey>,
    /// The time of the oldest checkpoint in the schedule's directory.
    scheduled: Option<Nanos>,
    /// The time of the oldest other checkpoint, by the last hour of its protection.
    untracked: BTreeMap<u64, Nanos>,
    /// No checkpoint from before this time is protected.
    pub released: Option<Nanos>,
}

impl Record for ProtectionRecord {
    const WHAT: &'static str = "the record of the protection of checkpoints";
}

impl ProtectionRecord {
    /// The time from which rewritten chunks must be retained, or `None` if there is no checkpoint.
    pub fn horizon(&self, checkpoints: &CheckpointsRecord, now: Nanos) -> Option<Nanos> {
        let newest = checkpoints.newest.as_ref().map(|newest| newest.taken_at);
        let schedule = checkpoints.schedule.as_ref();
        let scheduled = schedule.map(|schedule| self.scheduled.unwrap_or(schedule.set_at));
        let untracked = self.untracked.range(hour(now)..).map(|(_, time)| *time);
        let oldest = untracked.chain(scheduled).chain(newest).min()?;
        Some(Nanos(oldest.0.saturating_sub(DATING_NANOS))).max(self.released)
    }

    fn protect_untracked(&mut self, time: Nanos, now: Nanos) {
        self.untracked.retain(|until, _| *until >= hour(now));
        let oldest = self
            .untracked
            .entry(hour(now) + UNTRACKED_HOURS)
            .or_insert(time);
        *oldest = time.min(*oldest);
    }

    fn update(&mut self, change: &Change, now: Nanos) {
        match *change {
            Change::Schedule(_, key) => self.key = key,
            Change::Begin => self.protect_untracked(now, now),
            Change::Pruned { found, kept } => {
                // Older checkpoints are in a former directory, or on the local disk of a former leader.
                if let Some(elsewhere) = self
                    .scheduled
                    .replace(kept)
                    .filter(|oldest| *oldest < found)
                {
                    self.protect_untracked(elsewhere, now);
                }
            }
            Change::Release(time) => self.released = self.released.max(Some(time.min(now))),
        }
    }
}

fn hour(time: Nanos) -> u64 {
    time.seconds() / 3_600
}

/// Reads the record.
pub fn load(state: &dyn KvRead) -> Result<ProtectionRecord> {
    Ok(txn::load(state, Family::System, KEY)?.unwrap_or_default())
}

/// Applies a change.
pub(crate) fn apply(txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    map_state::check_begun(txn)?;
    let mut record = load(txn.state()).map_err(OpError::Broken)?;
    record.update(&change, txn.time());
    txn.put(Family::System, KEY.to_vec(), &record);
    if let Change::Schedule(schedule, _) = change {
        recovery::apply(txn, recovery::Change::SetSchedule(Some(schedule)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::wire::meta::recovery::{Checkpoint, ScheduleStatus};

    fn day(number: i64) -> Nanos {
        Nanos::from_parts(number * 86_400, 0)
    }

    fn covering(number: i64) -> Option<Nanos> {
        Some(Nanos(day(number).0 - DATING_NANOS))
    }

    fn newest_on(number: i64) -> CheckpointsRecord {
        let newest = Checkpoint {
            taken_at: day(number),
            server: None,
            path: String::new(),
            bytes: 0,
        };
        CheckpointsRecord {
            newest: Some(newest),
            schedule: None,
        }
    }

    #[test]
    fn a_manual_checkpoint_is_protected_for_a_week_and_while_it_is_the_newest() {
        let (mut record, none) = (ProtectionRecord::default(), CheckpointsRecord::default());
        assert_eq!(record.horizon(&none, day(1)), None);
        record.update(&Change::Begin, day(1));
        assert_eq!(record.horizon(&none, day(1)), covering(1));
        record.update(&Change::Begin, day(3));
        for (now, oldest) in [(8, 1), (9, 3), (99, 3)] {
            assert_eq!(record.horizon(&newest_on(3), day(now)), covering(oldest));
        }
        record.update(&Change::Release(day(1_000)), day(4));
        assert_eq!(record.horizon(&newest_on(3), day(4)), Some(day(4)));
    }

    #[test]
    fn scheduled_checkpoints_are_protected_until_pruned_or_for_a_week_after_a_move() {
        let (mut record, mut checkpoints) = (ProtectionRecord::default(), newest_on(30));
        checkpoints.schedule = Some(ScheduleStatus {
            schedule: CheckpointSchedule {
                dir: "/c".into(),
                every_seconds: 1,
                keep: String::new(),
            },
            set_at: day(1),
            last: None,
            failure: None,
        });
        assert_eq!(record.horizon(&checkpoints, day(30)), covering(1));
        for (found, kept, oldest) in [(1, 2, 2), (2, 5, 5), (30, 30, 5)] {
            record.update(
                &Change::Pruned {
                    found: day(found),
                    kept: day(kept),
                },
                day(30),
            );
            assert_eq!(record.horizon(&checkpoints, day(30)), covering(oldest));
        }
        assert_eq!(record.horizon(&checkpoints, day(38)), covering(30));
    }
}
