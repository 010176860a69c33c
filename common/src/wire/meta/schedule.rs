//! Snapshot schedules.

use crate::ids::{InodeId, Version};
use crate::time::Nanos;
use serde::{Deserialize, Serialize};

/// When snapshots are taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum When {
    /// At every multiple of this many seconds since 1970.
    Every(u32),
    /// At the times of a five-field cron expression, in UTC.
    Cron(String),
}

/// What a schedule does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// When snapshots are taken.
    pub when: When,
    /// The retention rule for the schedule's snapshots, such as `24h,7d,4w,12m,3y`. Held and locked snapshots
    /// are always kept.
    pub keep: String,
    /// The repository to back up each snapshot to, in the syntax of `quarry backup create`. The backup runs
    /// on the leader.
    pub backup: Option<String>,
    /// The retention rule for the directory's backups in that repository. `None` keeps all.
    pub keep_backups: Option<String>,
}

/// A schedule on which the cluster takes snapshots of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The directory.
    pub dir: InodeId,
    /// The schedule's id: the version at which it was created.
    pub number: Version,
    /// Its timing, retention and backup settings.
    pub plan: Plan,
    /// Whether the schedule is paused.
    pub paused: bool,
    /// The scheduled time of the last run; the creation time before the first run.
    pub ran_for: Nanos,
    /// Why the snapshot or the backup of the last run failed, if it did.
    pub failed: Option<String>,
}

/// A change to a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleChange {
    /// Removes the schedule and keeps its snapshots.
    Remove,
    /// Pauses (`true`) or resumes (`false`) the schedule.
    Pause(bool),
    /// Runs the schedule immediately.
    Run,
}
