//! Runs snapshot schedules on the leader.
//!
//! A schedule is due when its latest past time is newer than the one that it last ran for. So missed runs are caught up
//! once, by whichever metaserver leads by then. If the schedule has a backup target, a separate process backs up its
//! newest snapshot.
//!
//! Only the leader looks up time zones, and it puts the resulting times into the command. A leader that does not know a
//! schedule's zone runs it in UTC, deletes none of its snapshots, and reports this.

use super::backups::Backups;
use super::cursors;
use crate::serve::ShardService;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use quarry_common::ids::{InodeId, Version};
use quarry_common::repository::Address;
use quarry_common::retention::Retention;
use quarry_common::time::{LOCAL_ZONE, Nanos};
use quarry_common::version::Feature;
use quarry_common::wire::meta::backups::{scheduled_name, scheduled_time};
use quarry_common::wire::meta::{Op, Plan, When};
use quarry_common::worker::Pace;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::history;
use quarry_metaserver_state::format::step::Run;
use quarry_metaserver_state::format::text::quoted;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::ops::history::backups;
use quarry_metaserver_state::ops::history::schedules::{ScheduleRecord, schedules};
use std::sync::Arc;
use std::time::Duration;

/// The interval between checks of the schedules.
const EVERY: Duration = Duration::from_secs(1);

/// The shortest interval of a schedule, in seconds.
const EVERY_LEAST: u32 = 60;

/// The limit on the length of a cron expression and of a retention rule.
const TEXT_LEN_MAX: usize = 255;

/// The limit on the total bytes of reports about failed schedules.
const FAILED_LEN_MAX: usize = 64 << 10;

/// Runs the schedules, and expires cursors, forever. An error aborts the pass, and the next pass starts over.
pub async fn run_schedules(service: Arc<ShardService>) {
    let mut backups = Backups::default();
    let mut expiry = None;
    let worker = service.workers.register("schedules", Pace::Every(EVERY));
    loop {
        tokio::select! {
            () = worker.tick() => {}
            () = backups.wait() => {}
        }
        let work = async {
            let ran = pass(&service, &mut backups).await;
            ran.and(Box::pin(cursors::expire(&service, &mut expiry)).await)
        };
        worker.step(work).await;
    }
}

async fn pass(service: &Arc<ShardService>, backups: &mut Backups) -> Result<()> {
    while let Some((key, backed_up)) = backups.results.front().cloned() {
        let action = Action::NoteBackup {
            dir: key.0,
            number: key.1,
            backed_up,
        };
        service.propose(Default::default(), action).await?;
        backups.results.pop_front();
    }
    let now = service.clock.now();
    let mut all = schedules(&*service.kv, None)?;
    let next = all.partition_point(|(dir, number, _)| Some((*dir, *number)) <= backups.last);
    all.rotate_left(next);
    let mut failed = None;
    for (dir, number, schedule) in all {
        if let Some(ran_for) = due(&schedule, now) {
            // A holder that is stuck must not stop backups. The snapshot then has a prefix of its changes.
            service.recall_below(dir).await.ok();
            let run = service.run(dir, number, &schedule.plan, ran_for)?;
            let ran = Box::pin(service.as_leader().run_schedule(dir, number, run)).await;
            // A shard that is down must not hold up the schedules of other directories.
            failed = ran.err().or(failed);
        } else {
            record_path(service, (dir, number), &schedule).await?;
            backups.begin(service, (dir, number), &schedule)?;
        }
    }
    failed.map_or(Ok(()), Err)
}

/// Has the state machine record the path of a schedule from before feature level 5, by repeating its last result.
async fn record_path(
    service: &ShardService,
    (dir, number): (InodeId, Version),
    schedule: &ScheduleRecord,
) -> Result<()> {
    if schedule.plan.backup.is_none()
        || service.level()? < Feature::GuardedBackups.level()
        || backups::record(&*service.kv, (dir, number))?.is_some()
        || backups::is_dormant(&*service.kv, (dir, number), schedule)?
    {
        return Ok(());
    }
    let failed = schedule.failed.clone();
    let backed_up = failed.map_or(Ok(schedule.backed_up), |text| {
        Err(Error::new(Code::Io, text))
    });
    service
        .propose(
            Default::default(),
            Action::NoteBackup {
                dir,
                number,
                backed_up,
            },
        )
        .await
        .map(drop)
}

/// The scheduled time of the run that is due now, if any.
fn due(schedule: &ScheduleRecord, now: Nanos) -> Option<Nanos> {
    if schedule.wanted {
        return Some(now);
    }
    let last = last_time(&schedule.plan, now)?;
    let is_new = last > schedule.ran_for || is_far_ahead(schedule.ran_for, now);
    (!schedule.paused && is_new).then_some(last)
}

/// The latest time of a plan that is not after `now`.
pub(super) fn last_time(plan: &Plan, now: Nanos) -> Option<Nanos> {
    let zone = zone_of(&plan.keep).unwrap_or(TimeZone::UTC);
    last_before(&plan.when, &zone, now).ok()?
}

/// Whether a time of the state is so far ahead that an earlier leader's clock must have been wrong.
pub(super) fn is_far_ahead(time: Nanos, now: Nanos) -> bool {
    time.0.saturating_sub(now.0) > 3_600 * 1_000_000_000
}

/// The snapshots among `own` that the retention rule drops when the schedule takes another one at `now`.
fn not_kept(keep: &str, mut own: Vec<(Version, Nanos)>, now: Nanos) -> Result<Vec<Version>> {
    // Snapshots that were taken while the clocks were ahead are kept, and do not displace others.
    own.retain(|(_, at)| !is_far_ahead(*at, now));
    own.push((Version(u64::MAX), now));
    let kept = keep.parse::<Retention>()?.kept(&own);
    let all = own.into_iter().map(|(at, _)| at);
    Ok(all.filter(|at| !kept.contains(at)).collect())
}

/// Looks up the time zone of a retention rule.
fn zone_of(rule: &str) -> Result<TimeZone> {
    let rule: Retention = rule.parse()?;
    let is_local = |name: &str| name.eq_ignore_ascii_case(LOCAL_ZONE);
    if rule.zone_name().is_some_and(is_local) {
        let text = "a schedule needs the name of its time zone, such as Europe/Berlin: the metaservers' local zones may differ";
        return Err(Error::new(Code::Invalid, text));
    }
    let zone = rule.zone();
    zone.map_err(|error| error.context("on the leading metaserver"))
}

/// The latest scheduled time that is not after `now`.
fn last_before(when: &When, zone: &TimeZone, now: Nanos) -> Result<Option<Nanos>> {
    let now = Timestamp::from_second(now.parts().0).unwrap_or_default();
    let last = match when {
        When::Every(seconds) => last_multiple(i64::from((*seconds).max(1)), zone, now),
        When::Cron(text) => {
            let refuse = |error: croner::errors::CronError| {
                let text = format!(
                    "invalid cron expression '{text}' ({error}): for example, '30 2 * * *' means 02:30 every day"
                );
                Error::new(Code::Invalid, text)
            };
            // As in cron(8), a job at fixed times runs once even if the clocks skip or repeat its time.
            let parser = CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard);
            let cron = parser.build().parse(text).map_err(refuse)?;
            let now = now.to_zoned_datetime(zone.clone());
            let last = cron.find_previous_occurrence(&now, true).ok();
            last.map(|last| last.timestamp())
        }
    };
    Ok(last.map(|last| Nanos::from_parts(last.as_second(), 0)))
}

/// The latest time up to `now` at which the clocks of `zone` showed a multiple of `len` seconds since 1970.
fn last_multiple(len: i64, zone: &TimeZone, now: Timestamp) -> Option<Timestamp> {
    let clock = now.as_second() + i64::from(zone.to_offset(now).seconds());
    let elapsed = clock.rem_euclid(len);
    // Short intervals continue through an hour that the clocks repeat.
    if len <= 3_600 {
        return Timestamp::from_second(now.as_second() - elapsed).ok();
    }
    // A time that the clocks skipped is postponed, possibly beyond `now`.
    let multiples = [clock - elapsed, clock - elapsed - len];
    multiples.into_iter().find_map(|multiple| {
        let civil = TimeZone::UTC.to_datetime(Timestamp::from_second(multiple).ok()?);
        zone.to_timestamp(civil).ok().filter(|time| *time <= now)
    })
}

/// Refuses a schedule that would run more than once a minute, or never.
fn check_when(when: &When) -> Result<()> {
    let refuse = |text: String| Err(Error::new(Code::Invalid, text));
    match when {
        When::Every(seconds) if *seconds < EVERY_LEAST => {
            return refuse(format!(
                "invalid interval of {seconds} seconds: a schedule can run at most every {EVERY_LEAST} seconds"
            ));
        }
        When::Cron(text) if text.split_whitespace().count() > 5 => {
            return refuse(format!(
                "invalid cron expression '{text}': it has more than five fields; expected \
                 minute, hour, day, month and day of the week, without seconds"
            ));
        }
        When::Every(_) | When::Cron(_) => {}
    }
    match last_before(when, &TimeZone::UTC, Nanos::now())? {
        Some(_) => Ok(()),
        None => refuse("the schedule would never run: no future time matches it".to_owned()),
    }
}

/// The time of a schedule's snapshot for retention. While versions are far ahead they all fall into one moment, so
/// then the time in the snapshot's name counts.
pub(super) fn taken_at(at: Version, name: &[u8]) -> Nanos {
    let named = scheduled_time(name).filter(|named| is_far_ahead(at.time(), *named));
    named.unwrap_or(at.time())
}

/// The start of the warning about a failed schedule, in every release.
const FAILED_PREFIX: &str = "the schedule of ";

/// Replaces the warnings about schedules with one that names no path, for a user who is not an admin.
pub(in crate::serve) fn hide_schedule_paths(warnings: &mut Vec<String>) {
    let count = warnings.len();
    warnings.retain(|text| !text.contains(FAILED_PREFIX));
    if warnings.len() < count {
        let text = "a schedule has failed: 'quarry schedule list DIR' shows those of a directory";
        warnings.push(text.to_owned());
    }
}

impl ShardService {
    /// Validates the plan of a new or changed schedule before it is proposed.
    pub(in crate::serve) fn check_plan(&self, op: &Op) -> Result<()> {
        let (plan, others) = match op {
            Op::AddSchedule { dir, plan } => (plan, schedules(&*self.kv, Some(*dir))?),
            Op::SetSchedule { plan, .. } => (&**plan, Vec::new()),
            _ => return Ok(()),
        };
        let refuse = |code, text: &str| Err(Error::new(code, text));
        let when_len = match &plan.when {
            When::Cron(text) => text.len(),
            When::Every(_) => 0,
        };
        let mut lens = plan.rules().map(str::len).chain([when_len]);
        if lens.any(|len| len > TEXT_LEN_MAX) {
            let text = format!(
                "a schedule's times and its retention rule are limited to {TEXT_LEN_MAX} bytes each"
            );
            return refuse(Code::TooBig, &text);
        }
        for rule in plan.rules() {
            zone_of(rule)?;
        }
        plan.check_level(self.level()?)?;
        if plan.keep_backups.is_some() && plan.backup.is_none() {
            let text = "a retention rule for backups requires a backup target";
            return refuse(Code::Invalid, text);
        }
        check_when(&plan.when)?;
        let address = |plan: &Plan| plan.backup_target().map(Address::parse);
        if matches!(address(plan), Some(Address::Directory(path)) if path.is_relative()) {
            let text = "invalid target for scheduled backups: expected a URL, or an absolute path on the metaservers' hosts";
            return refuse(Code::Invalid, text);
        }
        // This is usually an attempt to change the other schedule. Releases before 0.5.0 also prune both as one.
        for (.., other) in others
            .iter()
            .filter(|(.., other)| address(&other.plan) == address(plan))
        {
            let difference = if other.plan.backup_patterns() != plan.backup_patterns() {
                "other patterns"
            } else if other.plan.keep_backups != plan.keep_backups {
                "a different retention rule"
            } else {
                continue;
            };
            let text = format!(
                "another schedule backs up this directory to the same target with {difference}: change it with \
                 'quarry schedule set', or choose another target"
            );
            return refuse(Code::Invalid, &text);
        }
        if plan.backup.is_some() && self.settings.program.is_none() {
            return refuse(Code::NotSupported, "this metaserver cannot run backups");
        }
        Ok(())
    }

    fn run(&self, dir: InodeId, number: Version, plan: &Plan, ran_for: Nanos) -> Result<Run> {
        let own = history::list(&*self.kv, dir, Version(0), usize::MAX)?.into_iter();
        let own = own.filter(|(_, record)| record.schedule == Some(number));
        // Below feature level 5, a snapshot that a person has renamed still names its schedule.
        let own = own.filter(|(_, record)| scheduled_time(&record.name).is_some());
        let own = own.map(|(at, record)| (at, taken_at(at, &record.name)));
        let drop = if self.clock.is_in_doubt() || self.is_held()? {
            Vec::new()
        } else {
            not_kept(&plan.keep, own.collect(), self.clock.now())?
        };
        Ok(Run {
            ran_for,
            name: scheduled_name(ran_for),
            drop,
        })
    }

    /// Warnings for operators about schedules that have failed or whose time zone is unknown.
    pub(in crate::serve) fn failed_schedules(&self) -> Result<Vec<String>> {
        let mut failed: Vec<String> = Vec::new();
        for (dir, number, schedule) in schedules(&*self.kv, None)? {
            if failed.iter().map(String::len).sum::<usize>() > FAILED_LEN_MAX {
                break;
            }
            let unknown_zone = zone_of(&schedule.plan.keep).err();
            let unknown_zone =
                unknown_zone.map(|error| format!("runs in UTC and deletes no snapshots: {error}"));
            let is_dormant = backups::is_dormant(&*self.kv, (dir, number), &schedule)?;
            let Some(why) = schedule.failed.filter(|_| !is_dormant).or(unknown_zone) else {
                continue;
            };
            match self.path_of(dir) {
                Ok(path) => failed.push(format!("{FAILED_PREFIX}{}: {why}", quoted(&path))),
                Err(error) if error.code == Code::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(failed)
    }

    /// The path of a directory. `NotFound` if it was removed.
    pub(in crate::serve) fn path_of(&self, dir: InodeId) -> Result<Vec<u8>> {
        let path = backups::path_of(&*self.kv.view(), dir)?;
        path.ok_or_else(|| Error::new(Code::NotFound, format!("directory {dir} was removed")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(when: When, ran_for: &str) -> ScheduleRecord {
        ScheduleRecord {
            plan: Plan {
                when,
                keep: "1h".into(),
                backup: None,
                keep_backups: None,
            },
            paused: false,
            wanted: false,
            ran_for: at(ran_for),
            backed_up: Version(0),
            failed: None,
        }
    }

    fn at(time: &str) -> Nanos {
        let stamp: Timestamp = time.parse().unwrap();
        Nanos::from_parts(stamp.as_second(), 0)
    }

    #[test]
    fn missed_runs_are_caught_up_once() {
        for when in [When::Every(3_600), When::Cron("0 * * * *".into())] {
            let mut schedule = schedule(when, "2026-11-20T10:00:00Z");
            assert_eq!(due(&schedule, at("2026-11-20T10:59:59Z")), None);
            let now = at("2026-11-20T15:20:00Z");
            assert_eq!(due(&schedule, now), Some(at("2026-11-20T15:00:00Z")));
            schedule.ran_for = at("2026-11-20T15:00:00Z");
            assert_eq!(due(&schedule, now), None);
            schedule.ran_for = at("2026-11-20T10:00:00Z");
            schedule.paused = true;
            assert_eq!(due(&schedule, now), None);
            schedule.wanted = true;
            assert_eq!(due(&schedule, now), Some(now));
        }
    }

    /// The runs of a schedule in Berlin during the `hours` after `start`, in UTC.
    fn runs_in_berlin(when: When, start: &str, hours: i64) -> Vec<String> {
        let mut schedule = schedule(when, start);
        schedule.plan.keep = "7d,tz=Europe/Berlin".into();
        let ticks = (1..=hours * 12).map(|tick| Nanos(at(start).0 + tick * 300_000_000_000));
        let runs = ticks.filter_map(|now| {
            schedule.ran_for = due(&schedule, now)?;
            assert_eq!(schedule.ran_for, now);
            Some(now.timestamp().strftime("%d %H:%M").to_string())
        });
        runs.collect()
    }

    #[test]
    fn runs_follow_the_zone_through_changes_of_its_clocks() {
        let (spring, autumn) = ("2026-03-28T12:00:00Z", "2026-10-24T12:00:00Z");
        let cron = |text: &str| When::Cron(text.into());
        for (when, start, expected) in [
            (When::Every(86_400), spring, ["28 23:00", "29 22:00"]),
            (When::Every(86_400), autumn, ["24 22:00", "25 23:00"]),
            (cron("30 2 * * *"), spring, ["29 01:00", "30 00:30"]),
            (cron("30 2 * * *"), autumn, ["25 00:30", "26 01:30"]),
            (cron("30 2,15 25 * *"), autumn, ["25 00:30", "25 14:30"]),
        ] {
            assert_eq!(runs_in_berlin(when, start, 40), expected);
        }
        for start in [spring, autumn] {
            assert_eq!(runs_in_berlin(When::Every(1_800), start, 24).len(), 48);
        }
    }

    #[test]
    fn a_leader_without_the_zone_takes_snapshots_and_deletes_none() {
        let mut schedule = schedule(When::Every(86_400), "2026-11-19T00:00:00Z");
        schedule.plan.keep = "last=1,tz=Europe/Nowhere".into();
        let now = at("2026-11-20T00:00:00Z");
        assert_eq!(due(&schedule, now), Some(now));
        let own = vec![(Version(1), schedule.ran_for)];
        assert_eq!(not_kept(&schedule.plan.keep, own, now).unwrap(), []);
        assert!(zone_of(&schedule.plan.keep).is_err() && zone_of("1d,tz=local").is_err());
    }

    #[test]
    fn a_temporarily_wrong_clock_neither_stops_schedules_nor_deletes_snapshots() {
        let mut schedule = schedule(When::Every(3_600), "2031-01-01T00:00:00Z");
        let now = at("2026-11-20T15:20:00Z");
        assert_eq!(due(&schedule, now), Some(at("2026-11-20T15:00:00Z")));
        // A clock that is slightly behind does not repeat a run.
        schedule.ran_for = at("2026-11-20T16:00:00Z");
        assert_eq!(due(&schedule, now), None);
        let taken = |times: [&str; 3]| {
            let own = (1..).map(Version).zip(times.map(at));
            not_kept("2h", own.collect(), now).unwrap()
        };
        let times = [
            "2026-11-20T13:00:00Z",
            "2026-11-20T14:00:00Z",
            "2026-11-20T14:10:00Z",
        ];
        assert_eq!(taken(times), [Version(1), Version(2)]);
        assert_eq!(taken(["2031-01-01T00:00:00Z"; 3]), []);
    }

    #[test]
    fn retention_continues_while_versions_are_ahead() {
        let ahead = at("2031-01-01T00:00:00Z").micros();
        let times = [
            "2031-01-01T00",
            "2026-11-20T12",
            "2026-11-20T13",
            "2026-11-20T14",
        ];
        let names = times.map(|hour| scheduled_name(at(&format!("{hour}:00:00Z"))));
        let own = (ahead..)
            .map(Version)
            .zip(names.into_iter().chain([b"renamed".to_vec()]));
        let own = own.map(|(version, name)| (version, taken_at(version, &name)));
        let dropped = not_kept("3h", own.collect(), at("2026-11-20T15:00:00Z"));
        assert_eq!(dropped.unwrap(), [Version(ahead + 1)]);
    }

    #[test]
    fn a_schedule_runs_once_a_minute_at_most() {
        for when in [
            When::Every(60),
            When::Cron("* * * * *".into()),
            When::Cron(" @daily ".into()),
        ] {
            check_when(&when).unwrap();
        }
        for when in [
            When::Every(0),
            When::Every(59),
            When::Cron("* * * * * *".into()),
            When::Cron("0 * * * * * 2027".into()),
        ] {
            let refused = check_when(&when).unwrap_err();
            assert_eq!(refused.code, Code::Invalid, "{when:?}");
        }
    }

    #[test]
    fn cron_expressions_are_validated() {
        let now = at("2026-11-20T10:00:00Z");
        let last = |text: &str| last_before(&When::Cron(text.into()), &TimeZone::UTC, now);
        assert_eq!(
            last("30 2 * * 1").unwrap(),
            Some(at("2026-11-16T02:30:00Z"))
        );
        assert_eq!(last("soon").unwrap_err().code, Code::Invalid);
        assert_eq!(last("0 0 30 2 *").unwrap(), None);
        let refused = |when| check_when(&when).unwrap_err().text;
        assert!(refused(When::Cron("0 0 30 2 *".into())).contains("would never run"));
        assert_eq!(
            scheduled_name(at("2026-11-20T10:00:00Z")),
            b"auto-2026-11-20T10-00-00"
        );
    }
}
