//! Snapshot schedules.

use crate::error::{Code, Error};
use crate::filter::Filter;
use crate::ids::{InodeId, Version};
use crate::retention::Retention;
use crate::time::Nanos;
use crate::version::{Feature, FeatureLevel};
use serde::{Deserialize, Serialize};

/// Precedes each rule in [`Plan::backup`]. No path or URL contains it.
const RULE_MARK: char = '\0';

/// The limit on the bytes of a schedule's patterns. The list of all schedules must fit in one message.
const PATTERNS_LEN_MAX: usize = 16 << 10;

/// When snapshots are taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum When {
    /// At every multiple of this many seconds since 1970, by the clock of the [plan's zone](Plan::timezone).
    Every(u32),
    /// At the times of a five-field cron expression, in the [plan's zone](Plan::timezone).
    Cron(String),
}

/// The timing, retention and backup settings of a schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// When snapshots are taken.
    pub when: When,
    /// The retention rule for the schedule's snapshots, such as `24h,7d,4w,12m,3y`. Held and locked snapshots
    /// are always kept. A time zone in the rule, as in `7d,tz=Europe/Berlin`, also applies to `when`.
    pub keep: String,
    /// The repository to back up each snapshot to, in the syntax of `quarry backup create`. The backup runs
    /// on the leader. From feature level 4 on, [patterns](Plan::backup_patterns) may follow the
    /// [target](Plan::backup_target), each after a NUL.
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

    /// The repository of the backups.
    pub fn backup_target(&self) -> Option<&str> {
        self.backup.as_ref()?.split(RULE_MARK).next()
    }

    /// The rules that leave entries out of the backups, each `+ PATTERN` or `- PATTERN`.
    pub fn backup_patterns(&self) -> Vec<&str> {
        let backup = self.backup.as_deref().unwrap_or_default();
        backup.split(RULE_MARK).skip(1).collect()
    }

    /// Adds the rules of `filter` to the backups.
    ///
    /// # Errors
    /// `Invalid` without a target or for a pattern that is not text; `TooBig`.
    #[doc(hidden)]
    pub fn excluding(mut self, filter: &Filter) -> crate::Result<Plan> {
        for rule in filter.rules() {
            let Some(backup) = &mut self.backup else {
                let text = "patterns need --backup: a snapshot always has the whole directory";
                return Err(Error::new(Code::Invalid, text));
            };
            let text = std::str::from_utf8(rule).ok();
            let text = text.filter(|text| !text.contains(RULE_MARK)).ok_or_else(|| {
                let text = format!(
                    "invalid pattern '{}': a schedule needs UTF-8 text; '?' matches any other byte",
                    rule.escape_ascii()
                );
                Error::new(Code::Invalid, text)
            })?;
            backup.push(RULE_MARK);
            backup.push_str(text);
        }
        let len: usize = filter.rules().map(<[u8]>::len).sum();
        if len > PATTERNS_LEN_MAX {
            let text = format!(
                "the patterns take {len} bytes, but a schedule holds at most {PATTERNS_LEN_MAX}: combine them with wildcards"
            );
            return Err(Error::new(Code::TooBig, text));
        }
        Ok(self)
    }

    /// Checks that all metaservers of a cluster at `level` can read the retention rules and the patterns.
    ///
    /// # Errors
    /// `NotSupported`, with the command that raises the level.
    pub fn check_level(&self, level: FeatureLevel) -> crate::Result<()> {
        if !self.backup_patterns().is_empty() {
            let feature = Feature::SchedulePatterns;
            level.require(feature.level(), feature.description())?;
        }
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
    /// The schedule's timing, retention and backup settings.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_follow_the_target_from_level_4_on() {
        let plain = Plan {
            when: When::Every(60),
            keep: "1h".into(),
            backup: Some("/b".into()),
            keep_backups: None,
        };
        let with = |rules: &[&[u8]]| plain.clone().excluding(&Filter::of(rules.iter().copied()));
        assert_eq!(with(&[]).unwrap(), plain);
        let plan = with(&[b"+ a.o", b"*.o"]).unwrap();
        assert_eq!(plan.backup.as_deref(), Some("/b\0+ a.o\0- *.o"));
        assert_eq!(plan.backup_target(), Some("/b"));
        assert_eq!(plan.backup_patterns(), ["+ a.o", "- *.o"]);
        assert!(plan.check_level(FeatureLevel::V3).is_err());
        assert!(plan.check_level(FeatureLevel::V4).is_ok());
        for refused in [&b"a\0b"[..], b"\xff", &[b'a'; PATTERNS_LEN_MAX]] {
            assert!(with(&[refused]).is_err());
        }
    }
}
