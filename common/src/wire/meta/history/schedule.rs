//! Snapshot schedules.

use crate::ids::{InodeId, Version};
use crate::retention::Retention;
use crate::time::Nanos;
use crate::version::FeatureLevel;
use serde::{Deserialize, Serialize};

/// When snapshots are taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum When {
    /// At every multiple of this many seconds since 1970, by the clock of the [plan's zone](Plan::timezone).
    Every(u32),
    /// At the times of a five-field cron expression, in the [plan's zone](Plan::timezone).
    Cron(String),
}

/// What a schedule does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// When snapshots are taken.
    pub when: When,
    /// The retention rule for the schedule's snapshots, such as `24h,7d,4w,12m,3y`. Held and locked snapshots
    /// are always kept. A time zone in the rule, as in `7d,tz=Europe/Berlin`, also applies to `when`.
    pub keep: String,
    /// The repository to back up each snapshot to, in the syntax of `quarry backup create`. The backup runs
    /// on the leader.
    pub backup: Option<String>,
    /// The retention rule for the directory's backups in that repository. `None` keeps all.
    pub keep_backups: Option<String>,
}

impl Plan {
    /// The name of the time zone of the schedule's runs and of its snapshots' retention: that of `keep`, or `UTC`.
    pub fn timezone(&self) -> String {
        let keep = self.keep.parse::<Retention>().ok();
        let name = keep.as_ref().and_then(Retention::zone_name);
        name.unwrap_or("UTC").to_owned()
    }

    /// The retention rules for snapshots and for backups.
    pub fn rules(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&*self.keep).chain(self.keep_backups.as_deref())
    }

    /// Checks that all metaservers of a cluster at `level` can read the retention rules.
    ///
    /// # Errors
    /// `NotSupported`, with the command that raises the level.
    pub fn check_level(&self, level: FeatureLevel) -> crate::Result<()> {
        self.rules().try_for_each(|rule| {
            let feature = format!("the retention rule '{}'", rule.escape_debug());
            level.require(Retention::level_of(rule), &feature)
        })
    }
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
