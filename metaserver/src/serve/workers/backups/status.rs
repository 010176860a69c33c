//! Finds the directories that should have a recent whole backup, and have none.
//!
//! This uses only the replicated state and the time, so it also notices a backup that hangs or never starts.

use super::pending;
use crate::serve::ShardService;
use crate::serve::shards::{Call, SHORT_CALL};
use crate::serve::workers::schedules::{is_far_ahead, last_time, taken_at};
use quarry_common::Result;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::backups::{BackupStatus, Cause, Gap};
use quarry_metaserver_state::engine::txn::load;
use quarry_metaserver_state::format::history_records::SnapshotRecord;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::ops::history::backups::{self, Key, Lookup};
use quarry_metaserver_state::ops::history::schedules::{ScheduleRecord, schedules};
use quarry_metaserver_store::{Family, blocking};
use std::collections::BTreeMap;

/// A backup has time until the schedule's next run, within these bounds in seconds.
const ALLOWED_MIN: i64 = 120;
const ALLOWED_MAX: i64 = 24 * 3_600;

/// The limit on the paths in one call to another shard.
const LOOKUPS_MAX: usize = 256;

/// The limit on the calls for one path, which ends a loop of symbolic links.
const STEPS_MAX: u32 = 32;

/// The time of the latest run whose backup should have ended by `now`.
fn expected(schedule: &ScheduleRecord, now: Nanos) -> Option<Nanos> {
    let before = |time: Nanos, seconds: i64| Nanos::from_parts(time.parts().0 - seconds, 0);
    let last = |time| last_time(&schedule.plan, time);
    let previous = last(now).and_then(|time| last(before(time, 1)));
    let requested = Some(schedule.ran_for).filter(|time| *time <= before(now, ALLOWED_MAX));
    previous
        .min(last(before(now, ALLOWED_MIN)))
        .max(last(before(now, ALLOWED_MAX)))
        .max(requested)
}

impl ShardService {
    /// The state of all shards' backups. A shard that does not reply is a health condition of its own.
    pub(in crate::serve) async fn backup_status(&self) -> Result<BackupStatus> {
        self.consensus.read_barrier().await?;
        let (status, others) = tokio::join!(
            self.own_backup_status(),
            self.ask_other_shards(Call::Backups, SHORT_CALL)
        );
        let mut status = status?;
        for (_, other) in others? {
            status.merge(other.unwrap_or_default());
        }
        Ok(status)
    }

    /// The state of this shard's backups.
    pub(in crate::serve) async fn own_backup_status(&self) -> Result<BackupStatus> {
        let (mut status, vacated) = blocking(|| self.judge_schedules())?;
        status
            .gaps
            .extend(Box::pin(self.unprotected(vacated)).await);
        status.overdue = status.gaps.len() as u64;
        status.shorten();
        Ok(status)
    }

    /// The backup status of this shard's schedules, and the paths that directories with backups have left.
    fn judge_schedules(&self) -> Result<(BackupStatus, Vec<Gap>)> {
        let view = self.kv.view();
        let now = self.clock.now();
        let mut status = BackupStatus::default();
        let mut records = backups::records(&*view)?;
        let mut paths = BTreeMap::new();
        for (dir, number, schedule) in schedules(&*view, None)? {
            let key = (dir, number);
            if schedule.plan.backup.is_none() || backups::is_dormant(&*view, key, &schedule)? {
                records.remove(&key);
                continue;
            }
            let Some(path) = backups::path_of(&*view, dir)? else {
                continue;
            };
            let (time, cause) = self.judge_schedule(key, &schedule, now)?;
            let age = (schedule.backed_up != number).then(|| now.since(time));
            status.schedules += 1;
            status.oldest = status.oldest.max(age);
            status.gaps.extend(cause.map(|cause| Gap {
                path: path.clone(),
                schedule: key,
                age,
                cause,
            }));
            paths.insert(key, path);
        }
        let mut vacated = Vec::new();
        for (key, record) in records {
            let current = paths.get(&key);
            status.untried.extend(record.is_untried.then_some(key.1));
            for path in record
                .paths
                .into_iter()
                .filter(|path| Some(path) != current)
            {
                vacated.push(Gap {
                    path,
                    schedule: key,
                    age: None,
                    cause: Cause::Replaced(current.cloned()),
                });
            }
        }
        Ok((status, vacated))
    }

    /// The time of a schedule's newest whole backup, or else of its creation, and why that is too long ago.
    fn judge_schedule(
        &self,
        key: Key,
        schedule: &ScheduleRecord,
        now: Nanos,
    ) -> Result<(Nanos, Option<Cause>)> {
        let at = schedule.backed_up;
        let snapshot: Option<SnapshotRecord> =
            load(&*self.kv, Family::Snapshots, &keys::snapshot(key.0, at))?;
        let time = snapshot.map_or(at.time(), |snapshot| taken_at(at, &snapshot.name));
        let is_pending = pending(self, key, schedule)?.is_some();
        let is_late = if is_far_ahead(time, now) {
            is_pending
        } else {
            expected(schedule, now).is_some_and(|due| time.seconds() < due.seconds())
        };
        let cause = match (schedule.failed.is_some(), schedule.paused) {
            (_, true) if is_late => Some(Cause::Paused),
            (true, _) if is_late || is_pending => Some(Cause::Failed),
            _ => is_late.then_some(Cause::Late),
        };
        Ok((time, cause))
    }

    /// Selects the gaps whose paths now name a directory without scheduled backups, one for each path.
    async fn unprotected(&self, gaps: Vec<Gap>) -> Vec<Gap> {
        let start = |gap: Gap| ((InodeId::ROOT, gap.path.clone()), gap);
        let mut waiting = BTreeMap::from([(
            (0, ShardId::FIRST),
            Vec::from_iter(gaps.into_iter().map(start)),
        )]);
        let mut found = BTreeMap::new();
        while let Some(((steps @ ..STEPS_MAX, shard), lookups)) = waiting.pop_first() {
            for some in lookups.chunks(LOOKUPS_MAX) {
                let call = Call::BackupPaths(some.iter().map(|(from, _)| from.clone()).collect());
                let Ok(replies) = self.ask_shard::<Vec<Lookup>>(shard, call, SHORT_CALL).await
                else {
                    break;
                };
                for (reply, (_, gap)) in replies.into_iter().zip(some) {
                    match reply {
                        Lookup::At(dir, rest) => waiting
                            .entry((steps + 1, dir.shard()))
                            .or_default()
                            .push(((dir, rest), gap.clone())),
                        Lookup::Unprotected => _ = found.insert(gap.path.clone(), gap.clone()),
                        Lookup::Clear => {}
                    }
                }
            }
        }
        found.into_values().collect()
    }

    /// Continues lookups that have reached this shard.
    pub(in crate::serve) fn look_up_backups(
        &self,
        lookups: &[(InodeId, Vec<u8>)],
    ) -> Result<Vec<Lookup>> {
        let view = self.kv.view();
        lookups
            .iter()
            .map(|(dir, path)| backups::look_up(&*view, *dir, path))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::Version;
    use quarry_common::wire::meta::{Plan, When};

    #[test]
    fn a_backup_has_time_until_the_next_run_but_at_most_a_day() {
        const WEEK: u32 = 7 * 86_400;
        let time = |seconds: u32| Nanos::from_parts(seconds.into(), 0);
        for (every, now, due) in [
            (60, 630, 480),
            (3_600, 7_199, 0),
            (3_600, 7_200, 3_600),
            (WEEK, WEEK + 86_399, 0),
            (WEEK, WEEK + 86_400, WEEK),
        ] {
            let plan = Plan {
                when: When::Every(every),
                keep: "1d".into(),
                backup: None,
                keep_backups: None,
            };
            let schedule = ScheduleRecord {
                plan,
                paused: false,
                wanted: false,
                ran_for: time(0),
                backed_up: Version(0),
                failed: None,
            };
            assert_eq!(
                expected(&schedule, time(now)),
                Some(time(due)),
                "{every} {now}"
            );
        }
    }
}
