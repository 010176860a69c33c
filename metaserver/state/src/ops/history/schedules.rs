//! Stores snapshot schedules and their last runs. The leader decides when they are due.

use super::{backups, snapshot};
use crate::engine::audit::{Target, Value};
use crate::engine::sharding::crossing;
use crate::engine::txn::{Actor, Txn};
use crate::format::history_records::SnapshotRecord;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use crate::format::refusal::{OwnerAction, Refusal, stored_text};
use crate::format::step::Run;
use crate::namespace::access::require_owner;
use crate::namespace::subtrees;
use quarry_common::ids::{InodeId, Version};
use quarry_common::limits::{SCHEDULES_PER_DIRECTORY_MAX, SNAPSHOTS_PER_DIRECTORY_MAX};
use quarry_common::retention::Retention;
use quarry_common::time::Nanos;
use quarry_common::version::{Feature, FeatureLevel};
use quarry_common::wire::meta::{Caller, OpReply, Plan, Schedule, ScheduleChange};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, read_all};
use serde::{Deserialize, Serialize};

/// `schedules`: a schedule. The key has its directory and its number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleRecord {
    /// The schedule's settings.
    pub plan: Plan,
    /// Whether it is paused.
    pub paused: bool,
    /// Whether an immediate run was requested.
    pub wanted: bool,
    /// The time for which it last ran, or its creation time before the first run.
    pub ran_for: Nanos,
    /// The schedule's latest snapshot with a complete backup, or the schedule's number before the first backup.
    pub backed_up: Version,
    /// The message for users: why the last run took no snapshot, or else why the last backup failed.
    pub failed: Option<String>,
}

/// The prefix of the failure of a run that took no snapshot. The next successful snapshot clears such a failure, while
/// only a successful backup clears a backup failure. The prefix is stored in the state, so it must not change.
const NOT_TAKEN: &str = "no snapshot was taken: ";

impl Record for ScheduleRecord {
    const WHAT: &'static str = "a schedule";
}

/// The schedules of one directory or of all, with their numbers.
pub fn schedules(
    state: &dyn KvRead,
    dir: Option<InodeId>,
) -> Result<Vec<(InodeId, Version, ScheduleRecord)>> {
    let prefix = dir.map(keys::inode).unwrap_or_default();
    read_all(state, Family::Schedules, &prefix, |key, value| {
        let (dir, number) = keys::parse_snapshot(key)?;
        Ok((dir, number, ScheduleRecord::from_bytes(value)?))
    })
}

impl ScheduleRecord {
    /// Like [`ScheduleRecord::told`], for any user. A backup reads as an admin, so its messages can name any file.
    pub fn told_to(mut self, caller: &Caller, dir: InodeId, number: Version) -> Schedule {
        if self.plan.backup.is_some() && !caller.superuser {
            let text = "the last run had a problem: an admin can see the details";
            self.failed = self.failed.map(|_| text.to_owned());
        }
        self.told(dir, number)
    }

    /// Converts the record to its form in replies.
    pub fn told(self, dir: InodeId, number: Version) -> Schedule {
        Schedule {
            dir,
            number,
            plan: self.plan,
            paused: self.paused,
            ran_for: self.ran_for,
            failed: self.failed,
        }
    }
}

/// Adds a schedule to a directory.
pub fn add(txn: &mut Txn<'_>, actor: &Actor<'_>, dir: InodeId, plan: &Plan) -> OpResult<OpReply> {
    let record = txn.directory(dir)?;
    let caller = subtrees::effective(txn, actor.caller, dir)?;
    require_owner(&caller, &record, OwnerAction::AddSchedule).map_err(OpError::Refused)?;
    if plan.backup.is_some() && !actor.caller.superuser {
        return Err(Refusal::BackupNeedsAdmin.into());
    }
    let others = schedules(txn.state(), Some(dir)).map_err(OpError::Broken)?;
    if others.len() >= SCHEDULES_PER_DIRECTORY_MAX {
        return Err(Refusal::TooManySchedules.into());
    }
    let is_other = |other: &Plan| {
        plan.backup.is_some()
            && other.backup == plan.backup
            && other.keep_backups != plan.keep_backups
    };
    if others.iter().any(|(.., other)| is_other(&other.plan)) {
        return Err(Refusal::BackupTargetShared.into());
    }
    let others = others.iter().map(|(.., other)| &*other.plan.keep);
    check_keep(&plan.keep, others, txn.level()).map_err(OpError::Refused)?;
    let number = txn.version();
    let schedule = ScheduleRecord {
        plan: plan.clone(),
        paused: false,
        wanted: false,
        ran_for: txn.time(),
        backed_up: number,
        failed: None,
    };
    backups::update(txn, (dir, number), &schedule, |record| {
        record.is_untried = true
    })?;
    Ok(store(txn, "schedule_add", (dir, number), schedule))
}

/// Replaces the plan of a schedule.
pub(crate) fn set(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    (dir, number): (InodeId, Version),
    plan: &Plan,
) -> OpResult<OpReply> {
    let mut schedule = owned(txn, actor, (dir, number))?;
    check_may_end(txn, actor, &schedule).map_err(OpError::Refused)?;
    if plan.backup_target() != schedule.plan.backup_target() {
        let text = "the backup target of a schedule cannot change: add another schedule";
        return Err(OpError::refused(Code::Invalid, text));
    }
    let all = schedules(txn.state(), Some(dir)).map_err(OpError::Broken)?;
    let others = all.iter().filter(|(_, other, _)| *other != number);
    check_keep(
        &plan.keep,
        others.map(|(.., other)| &*other.plan.keep),
        txn.level(),
    )
    .map_err(OpError::Refused)?;
    // Setting the same plan confirms the directory's current path.
    if *plan == schedule.plan {
        backups::update(txn, (dir, number), &schedule, |record| record.paths.clear())?;
    }
    schedule.plan = plan.clone();
    Ok(store(txn, "schedule_set", (dir, number), schedule))
}

/// Stores and audits a schedule with a new plan.
fn store(
    txn: &mut Txn<'_>,
    op: &'static str,
    (dir, number): (InodeId, Version),
    schedule: ScheduleRecord,
) -> OpReply {
    txn.put(Family::Schedules, keys::snapshot(dir, number), &schedule);
    let fields = [
        ("schedule", Value::Number(number.0)),
        ("keep", Value::Text(schedule.plan.keep.as_bytes())),
    ];
    txn.audit(op, Target::Directory(dir), &fields);
    OpReply::Schedule(schedule.told(dir, number))
}

/// Reads a schedule of a directory that the caller owns.
fn owned(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    (dir, number): (InodeId, Version),
) -> OpResult<ScheduleRecord> {
    let record = txn.directory(dir)?;
    let caller = subtrees::effective(txn, actor.caller, dir)?;
    require_owner(&caller, &record, OwnerAction::ChangeSchedule).map_err(OpError::Refused)?;
    let schedule = txn.get(Family::Schedules, &keys::snapshot(dir, number))?;
    schedule.ok_or_else(|| Refusal::ScheduleMissing { number }.into())
}

/// Requires an admin for a change to a schedule that makes backups.
fn check_may_end(txn: &Txn<'_>, actor: &Actor<'_>, schedule: &ScheduleRecord) -> Result<()> {
    if schedule.plan.backup.is_none()
        || actor.caller.superuser
        || txn.level() < Feature::GuardedBackups.level()
    {
        return Ok(());
    }
    let text = "this schedule makes backups, so only an admin may change, pause or remove it";
    Err(Error::new(Code::NotPermitted, text))
}

/// Refuses a retention rule that, with the directory's other schedules, would exceed the limit on snapshots and so
/// block new ones.
fn check_keep<'a>(
    keep: &str,
    others: impl Iterator<Item = &'a str>,
    level: FeatureLevel,
) -> Result<()> {
    // The leader refuses a rule that is invalid at this level. If one gets here, it counts as 0 on every release.
    let count = |keep: &str| match keep.parse::<Retention>() {
        Ok(rule) if Retention::level_of(keep) <= level => rule.count_max(),
        _ => 0,
    };
    let own = count(keep);
    let others = others.map(count).fold(0, usize::saturating_add);
    // A new snapshot is taken before the old one is dropped.
    let limit = SNAPSHOTS_PER_DIRECTORY_MAX - 1;
    if own.saturating_add(others) <= limit {
        return Ok(());
    }
    let keep = keep.to_owned();
    Err(Refusal::KeepsTooMany {
        keep,
        own,
        others,
        limit,
    }
    .into())
}

/// Changes a schedule, or removes it.
pub fn change(
    txn: &mut Txn<'_>,
    actor: &Actor<'_>,
    (dir, number): (InodeId, Version),
    change: ScheduleChange,
) -> OpResult<OpReply> {
    let key = keys::snapshot(dir, number);
    let is_admin = actor.caller.superuser;
    // The record outlasts a removed directory.
    if change == ScheduleChange::Remove
        && is_admin
        && backups::remove(txn, (dir, number))?
        && backups::path_of(txn.state(), dir)
            .map_err(OpError::Broken)?
            .is_none()
    {
        return Ok(OpReply::Nothing);
    }
    let mut schedule = owned(txn, actor, (dir, number))?;
    if change != ScheduleChange::Run {
        check_may_end(txn, actor, &schedule).map_err(OpError::Refused)?;
    }
    let op = match change {
        ScheduleChange::Remove => "schedule_remove",
        ScheduleChange::Pause(true) => "schedule_pause",
        ScheduleChange::Pause(false) => "schedule_resume",
        ScheduleChange::Run => "schedule_run",
    };
    let fields = [("schedule", Value::Number(number.0))];
    txn.audit(op, Target::Directory(dir), &fields);
    match change {
        ScheduleChange::Remove => {
            txn.delete(Family::Schedules, key);
            return Ok(OpReply::Nothing);
        }
        ScheduleChange::Pause(paused) => schedule.paused = paused,
        ScheduleChange::Run => schedule.wanted = true,
    }
    backups::update(txn, (dir, number), &schedule, |record| {
        record.is_run_by_user = !is_admin
    })?;
    txn.put(Family::Schedules, key, &schedule);
    Ok(OpReply::Nothing)
}

/// Runs a schedule, and records a failure to take its snapshot. A removed directory is skipped.
pub fn run(txn: &mut Txn<'_>, (dir, number): (InodeId, Version), run: &Run) -> OpResult<()> {
    if run_in_owner(txn, (dir, number), run)? {
        crossing::check_directory_unshadowed(txn, dir)?;
    }
    Ok(())
}

/// The part of a run in the directory's own shard. Returns whether it took a snapshot.
pub(crate) fn run_in_owner(
    txn: &mut Txn<'_>,
    (dir, number): (InodeId, Version),
    run: &Run,
) -> OpResult<bool> {
    let key = keys::snapshot(dir, number);
    let Some(mut schedule) = txn.get::<ScheduleRecord>(Family::Schedules, &key)? else {
        return Ok(false);
    };
    let mark = txn.mark();
    let taken = snapshot::take_scheduled(txn, dir, &run.name, number);
    let is_taken = taken.is_ok();
    let refused = match taken {
        Ok(()) => None,
        Err(OpError::Refused(error)) => {
            txn.roll_back(mark);
            let is_gone = matches!(error.code, Code::NotFound | Code::Stale);
            (!is_gone).then(|| [NOT_TAKEN, &stored_text(&error, txn.level())].concat())
        }
        Err(broken) => return Err(broken),
    };
    if refused.is_none() {
        for at in &run.drop {
            let key = keys::snapshot(dir, *at);
            if let Some(old) = txn.get::<SnapshotRecord>(Family::Snapshots, &key)? {
                snapshot::drop_scheduled(txn, (dir, *at), &old)?;
            }
        }
    }
    let has_backups = schedule.plan.backup.is_some();
    let before = schedule.failed.take();
    schedule.failed = refused.or(before.filter(|why| has_backups && is_of_backup(why)));
    schedule.ran_for = run.ran_for;
    schedule.wanted = false;
    txn.put(Family::Schedules, key, &schedule);
    Ok(is_taken)
}

fn is_of_backup(failed: &str) -> bool {
    !failed.starts_with(NOT_TAKEN)
}

/// Records the result of a scheduled backup.
pub fn note_backup(
    txn: &mut Txn<'_>,
    (dir, number): (InodeId, Version),
    backed_up: Result<Version>,
) -> OpResult<()> {
    let key = keys::snapshot(dir, number);
    if let Some(mut schedule) = txn.get::<ScheduleRecord>(Family::Schedules, &key)? {
        match backed_up {
            Ok(at) => {
                schedule.backed_up = at;
                schedule.failed.take_if(|why| is_of_backup(why));
            }
            Err(error) => schedule.failed = Some(error.text),
        }
        backups::update(txn, (dir, number), &schedule, |record| {
            record.is_untried = false
        })?;
        txn.put(Family::Schedules, key, &schedule);
    }
    Ok(())
}

/// Deletes the schedules of a directory that is being purged.
pub fn forget(txn: &mut Txn<'_>, dir: InodeId) -> OpResult<()> {
    for (_, number, _) in schedules(txn.state(), Some(dir)).map_err(OpError::Broken)? {
        txn.delete(Family::Schedules, keys::snapshot(dir, number));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::Action;
    use crate::testing::{World, refusal, root, user};
    use quarry_common::Error;
    use quarry_common::wire::meta::{Op, Read, ReadReply, When};

    fn snapshots(world: &World, dir: InodeId) -> Vec<(String, Version)> {
        let read = Read::Snapshots {
            dir,
            after: Version(0),
        };
        match world.read(&root(), read) {
            Ok(ReadReply::Snapshots(all)) => all
                .into_iter()
                .map(|one| (String::from_utf8(one.name).unwrap(), one.at))
                .collect(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_plan_comes_alone_and_backups_are_for_admins() {
        let mut world = World::in_memory();
        let home = world.lookup(InodeId::ROOT, "home").unwrap().inode;
        let dir = world.lookup(home, "ann").unwrap().inode;
        let plan = Plan {
            when: When::Every(60),
            keep: "1h".into(),
            backup: Some("/tmp".into()),
            keep_backups: None,
        };
        let add = Op::AddSchedule { dir, plan };
        let ann = user(1000, &[1000]);
        assert_eq!(refusal(world.op(&ann, add.clone())), Code::NotPermitted);
        let list = Op::List {
            expectations: Vec::new(),
            ops: vec![add],
        };
        assert_eq!(refusal(world.op(&root(), list)), Code::Invalid);
    }

    #[test]
    fn schedules_keep_no_more_snapshots_than_a_directory_can_have() {
        let mut world = World::in_memory();
        let home = world.lookup(InodeId::ROOT, "home").unwrap().inode;
        let mut add = |dir, keep: &str| {
            let plan = Plan {
                when: When::Every(3_600),
                keep: keep.into(),
                backup: None,
                keep_backups: None,
            };
            world.op(&root(), Op::AddSchedule { dir, plan })
        };
        for keep in ["5000h", "4096h", "18446744073709551615h,1d"] {
            let refused = add(home, keep).unwrap_err();
            assert_eq!(refused.code, Code::TooBig, "{keep}");
            assert!(refused.text.contains("at most 4095"), "{refused}");
        }
        add(home, "4000h").unwrap();
        add(home, "24h,7d,4w,12m,3y").unwrap();
        assert_eq!(refusal(add(home, "96h")), Code::TooBig, "together");
        add(InodeId::ROOT, "4095h").unwrap();
    }

    #[test]
    fn new_rules_count_only_from_level_2_and_need_no_zone_database() {
        let check = |level| check_keep("last=5000,tz=Europe/Nowhere", std::iter::empty(), level);
        assert_eq!(check(FeatureLevel::V1), Ok(()));
        assert_eq!(check(FeatureLevel::V2).unwrap_err().code, Code::TooBig);
    }

    #[test]
    fn only_a_backup_makes_up_for_one_that_failed() {
        let mut world = World::in_memory();
        let dir = world.lookup(InodeId::ROOT, "home").unwrap().inode;
        let plan = Plan {
            when: When::Every(60),
            keep: "1h".into(),
            backup: Some("/backups".into()),
            keep_backups: None,
        };
        let added = world.op(&root(), Op::AddSchedule { dir, plan });
        let Ok(OpReply::Schedule(Schedule { number, .. })) = added else {
            panic!("{added:?}")
        };
        let note = |backed_up| Action::NoteBackup {
            dir,
            number,
            backed_up,
        };
        let failed = |text: &str| note(Err(Error::new(Code::Io, text)));
        let run = Action::RunSchedule {
            dir,
            number,
            run: Run {
                ran_for: Nanos(1),
                name: b"a".to_vec(),
                drop: Vec::new(),
            },
        };
        // The text that a refused run records.
        let not_taken = format!("{NOT_TAKEN}there are too many");
        for (action, expected) in [
            (failed("no target"), Some("no target")),
            (run.clone(), Some("no target")),
            (note(Ok(Version(1))), None),
            (failed(&not_taken), Some(&*not_taken)),
            (note(Ok(Version(2))), Some(&not_taken)),
            (run, None),
        ] {
            let text = format!("{action:?}");
            world.act(action).unwrap();
            let read = Read::Schedules { dir: Some(dir) };
            let Ok(ReadReply::Schedules(all)) = world.read(&root(), read) else {
                panic!("no schedules")
            };
            assert_eq!(all[0].failed.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn a_run_takes_a_snapshot_and_drops_the_unneeded_ones() {
        let mut world = World::in_memory();
        let dir = world
            .mkdir(&root(), InodeId::ROOT, "d", 0o755)
            .unwrap()
            .inode;
        let plan = Plan {
            when: When::Every(60),
            keep: "1h".into(),
            backup: None,
            keep_backups: None,
        };
        let add = Op::AddSchedule { dir, plan };
        let (other, admin) = (user(5, &[]), root());
        assert_eq!(refusal(world.op(&other, add.clone())), Code::NotPermitted);
        let OpReply::Schedule(schedule) = world.op(&admin, add).unwrap() else {
            panic!("no schedule")
        };
        let number = schedule.number;
        let run = |name: &[u8], drop| Action::RunSchedule {
            dir,
            number,
            run: Run {
                ran_for: Nanos(1),
                name: name.to_vec(),
                drop,
            },
        };
        world.act(run(b"a", Vec::new())).unwrap();
        world.act(run(b"a", Vec::new())).unwrap();
        let taken = snapshots(&world, dir);
        assert_eq!(
            taken
                .iter()
                .map(|(name, _)| name.as_str())
                .collect::<Vec<_>>(),
            ["a", "a-2"]
        );
        let hold = Op::ChangeSnapshot {
            dir,
            at: taken[1].1,
            change: quarry_common::wire::meta::SnapshotChange::Hold("x".into()),
        };
        world.op(&admin, hold).unwrap();
        world.act(run(b"b", vec![taken[0].1, taken[1].1])).unwrap();
        let left: Vec<String> = snapshots(&world, dir)
            .into_iter()
            .map(|(name, _)| name)
            .collect();
        assert_eq!(left, ["a-2", "b"]);
    }
}
