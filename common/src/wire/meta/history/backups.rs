//! Scheduled backups: their state, and the messages between a leader and its backup processes.

use crate::ids::{InodeId, Version};
use crate::time::Nanos;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The environment variable in which a backup process gets its [`Job`], as JSON.
pub const JOB_VARIABLE: &str = "QUARRY_BACKUP_JOB";

/// The limit on each list of a [`BackupStatus`].
const LISTED_MAX: usize = 100;

/// The name of a scheduled snapshot, with the time in UTC for which it was taken.
const NAME_FORMAT: &str = "auto-%Y-%m-%dT%H-%M-%S";

/// The name that a schedule gives to its snapshot for a time.
pub fn scheduled_name(time: Nanos) -> Vec<u8> {
    time.timestamp()
        .strftime(NAME_FORMAT)
        .to_string()
        .into_bytes()
}

/// The time in a [`scheduled_name`], to which `-NUMBER` may be appended. `None` for a name that a person chose.
pub fn scheduled_time(name: &[u8]) -> Option<Nanos> {
    let (time, suffix) = name.split_at_checked("auto-2000-01-01T00-00-00".len())?;
    if !suffix.is_empty() && !suffix.strip_prefix(b"-")?.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let time = jiff::civil::DateTime::strptime(NAME_FORMAT, time).ok()?;
    Some(Nanos::from_parts(
        TimeZone::UTC.to_timestamp(time).ok()?.as_second(),
        0,
    ))
}

/// The prefix of the names of the snapshots that backups take. The backup's id follows.
pub const SNAPSHOT_PREFIX: &str = "backup-";

/// The prefix of the holds that backups place.
pub const HOLD_PREFIX: &str = "backup ";

/// The state of the scheduled backups of a shard or of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    /// The number of schedules that make backups.
    pub schedules: u64,
    /// The greatest age among their newest whole backups.
    pub oldest: Option<Duration>,
    /// The number of directories that should have a recent whole backup, and have none.
    pub overdue: u64,
    /// Some of those directories.
    pub gaps: Vec<Gap>,
    /// The newest schedules whose targets the leader has not tried yet.
    pub untried: Vec<Version>,
}

impl BackupStatus {
    /// Adds the state of another shard.
    pub fn merge(&mut self, other: BackupStatus) {
        self.schedules += other.schedules;
        self.oldest = self.oldest.max(other.oldest);
        self.overdue += other.overdue;
        self.gaps.extend(other.gaps);
        self.untried.extend(other.untried);
        self.shorten();
    }

    /// Replaces the paths with inode numbers, for a user who may be unable to list them.
    pub fn hide_paths(&mut self) {
        for gap in &mut self.gaps {
            gap.path = format!("directory {}", gap.schedule.0).into_bytes();
            if let Cause::Replaced(Some(moved)) = &mut gap.cause {
                *moved = b"another path".to_vec();
            }
        }
    }

    /// Limits the lists. Replaced directories go first, because no other list shows them.
    pub fn shorten(&mut self) {
        self.gaps
            .sort_by_key(|gap| !matches!(gap.cause, Cause::Replaced(_)));
        self.gaps.truncate(LISTED_MAX);
        self.untried.sort_unstable_by(|a, b| b.cmp(a));
        self.untried.truncate(LISTED_MAX);
    }
}

/// A path without a recent whole backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The path.
    pub path: Vec<u8>,
    /// The directory and the number of the schedule that should make the backup, or used to.
    pub schedule: (InodeId, Version),
    /// The age of its newest whole backup, if there is one.
    pub age: Option<Duration>,
    /// Why there is no newer one.
    pub cause: Cause,
}

/// The cause of a [`Gap`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The last attempt failed, or gave an incomplete backup.
    Failed,
    /// The backup that is due has not ended.
    Late,
    /// The schedule is paused.
    Paused,
    /// Another directory has taken the schedule's path. The schedule's directory has moved to this path, or was removed.
    Replaced(Option<Vec<u8>>),
}

/// The schedule behind a backup. Backups store this type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The schedule's number.
    pub number: Version,
    /// The schedule's retention rule for backups. `None` keeps all.
    pub keep: Option<String>,
    /// Whether a user who is not an admin asked for this run. Such a backup displaces no regular one.
    pub is_extra: bool,
}

/// The work of one backup process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The directory.
    pub path: Vec<u8>,
    /// The repository.
    pub target: String,
    /// The name of the snapshot to back up. Without one, the process only tries the target.
    pub snapshot: Option<Vec<u8>>,
    /// The rules that leave entries out.
    pub patterns: Vec<String>,
    /// The schedule.
    pub origin: Origin,
}

/// The result of a [`Job`] that did not fail, which the process prints as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// Whether it stored a backup that is not whole.
    pub is_incomplete: bool,
    /// The warnings for `quarry status`.
    pub warnings: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_that_a_schedule_gives_have_a_time() {
        let time = Nanos::from_parts(1_800_000_000, 0);
        let with = |suffix: &[u8]| scheduled_time(&[&scheduled_name(time), suffix].concat());
        assert_eq!([with(b""), with(b"-12")], [Some(time); 2]);
        assert_eq!(
            [with(b"-keep"), with(b"2"), scheduled_time(b"auto-")],
            [None; 3]
        );
    }
}
