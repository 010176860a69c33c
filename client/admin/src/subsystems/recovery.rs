//! The section of `quarry status` on checkpoints, the metadata archive and an unconfirmed restore.

use super::Section;
use crate::health::Condition;
use crate::text::format::{exactly, rfc3339};
use quarry_client::Client;
use quarry_common::time::{Nanos, rounded};
use quarry_common::wire::meta::recovery::{
    ArchiveStatus, Checkpoint, RecoveryStatus, RestoreStatus, ScheduleStatus,
};
use quarry_common::{Code, Result};
use serde_json::{Value, json};
use std::time::Duration;

/// A schedule is overdue after two intervals and this long, which allows for writing a large checkpoint.
const OVERDUE_MARGIN: Duration = Duration::from_secs(600);

/// Disks keep the old copy of a converted chunk in their trash for a day. The margin allows for a daily schedule.
const CONVERTING_AGE_MAX: Duration = Duration::from_secs(25 * 3_600);

/// The lag of the archive that is a problem. An election or one slow sync stays below it.
const ARCHIVE_LAG_MAX: Duration = Duration::from_secs(10);

/// Fetches the section.
///
/// # Errors
/// The request fails.
pub(crate) async fn status_section(client: &Client) -> Result<Section> {
    let status = client.recovery_status().await?;
    let archive = match client.archive_status().await {
        Err(error) if error.code == Code::NotSupported => None,
        archive => archive?,
    };
    let mut section = section(&status, archive.as_ref());
    let map = client.map();
    let mut pools = map.topology.pools.values();
    let has_erasure_pool = pools.any(|pool| pool.redundancy.scheme().is_some());
    // From feature level 3 on, the cluster retains the chunks that the checkpoint needs.
    if has_erasure_pool && super::protection::status(client).await?.is_none() {
        let age = status
            .newest
            .map(|newest| status.now.since(newest.taken_at));
        section.conditions.extend(age.and_then(conversion_problem));
    }
    Ok(section)
}

fn section(status: &RecoveryStatus, archive: Option<&ArchiveStatus>) -> Section {
    let schedule = status.schedule.as_ref();
    let checkpoints = json!({
        "newest": status.newest.as_ref().map(checkpoint_json),
        "schedule": schedule.map(schedule_json),
        "archive": archive.map(archive_json),
    });
    let restore = json!(status.restore.as_ref().map(restore_json));
    let mut section = Section {
        json: vec![("checkpoints", checkpoints), ("restore", restore)],
        ..Section::default()
    };
    if status.newest.is_some() || schedule.is_some() {
        let age =
            |newest: &Checkpoint| format!("{} old", rounded(status.now.since(newest.taken_at)));
        let plan = |ScheduleStatus { schedule, .. }: &ScheduleStatus| {
            format!(
                "every {} in {}",
                exactly(schedule.every_seconds),
                schedule.dir
            )
        };
        let newest = status.newest.as_ref().map_or("none yet".into(), age);
        let text = format!(
            "{newest}, {}",
            schedule.map_or("not scheduled".into(), plan)
        );
        section.lines.push(("checkpoint", text));
    }
    section
        .conditions
        .extend(schedule.and_then(|schedule| schedule_problem(schedule, status.now)));
    if let Some((archive, ScheduleStatus { schedule, .. })) = archive.zip(schedule) {
        let text = match archive.reaches {
            Some(_) => format!("{} behind", rounded(archive.lag)),
            None => "not complete yet".into(),
        };
        section.lines.push(("archive", text));
        if archive.lag > ARCHIVE_LAG_MAX {
            let slow = || format!("check that {} responds on the leader", schedule.dir);
            section.conditions.push(Condition::ArchiveBehind {
                lag: archive.lag,
                cause: archive.failure.clone().unwrap_or_else(slow),
            });
        }
    }
    if status.restore.as_ref().is_some_and(|restore| restore.held) {
        section.conditions.push(Condition::RestoreUnconfirmed);
    }
    section
}

fn schedule_problem(status: &ScheduleStatus, now: Nanos) -> Option<Condition> {
    let dir = status.schedule.dir.clone();
    if let Some((_, cause)) = status.failure.clone() {
        return Some(Condition::CheckpointFailed { dir, cause });
    }
    let waited = now.since(
        status
            .last
            .as_ref()
            .map_or(status.set_at, |last| last.taken_at),
    );
    let every = Duration::from_secs(status.schedule.every_seconds.into());
    (waited > 2 * every + OVERDUE_MARGIN).then_some(Condition::CheckpointOverdue { dir, waited })
}

/// The problem of a cluster with erasure coding whose newest checkpoint has this age.
fn conversion_problem(age: Duration) -> Option<Condition> {
    (age > CONVERTING_AGE_MAX).then_some(Condition::CheckpointPredatesConversion { age })
}

fn archive_json(archive: &ArchiveStatus) -> Value {
    json!({
        "reaches": archive.reaches.map(rfc3339),
        "lag_seconds": archive.lag.as_secs_f64(),
        "failure": archive.failure,
    })
}

/// A checkpoint in JSON.
pub fn checkpoint_json(checkpoint: &Checkpoint) -> Value {
    json!({
        "path": checkpoint.path,
        "metaserver": checkpoint.server,
        "taken_at": rfc3339(checkpoint.taken_at),
        "bytes": checkpoint.bytes,
    })
}

/// A schedule in JSON.
pub fn schedule_json(status: &ScheduleStatus) -> Value {
    json!({
        "dir": status.schedule.dir,
        "every_seconds": status.schedule.every_seconds,
        "keep": status.schedule.keep,
        "last": status.last.as_ref().map(checkpoint_json),
        "failure": status.failure.as_ref().map(|(_, why)| why),
    })
}

/// The progress of a restore in JSON.
pub fn restore_json(restore: &RestoreStatus) -> Value {
    json!({
        "incarnation": restore.incarnation.number,
        "restored_at": rfc3339(restore.incarnation.restored_at),
        "state_at": rfc3339(restore.state_at),
        "confirmed": !restore.held,
        "searching": restore.searching,
        "searched_disks": restore.searched,
        "unsearched_disks": restore.unsearched,
        "recovered_replicas": restore.recovered,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::wire::meta::recovery::CheckpointSchedule;

    #[test]
    fn erasure_coding_needs_a_daily_checkpoint() {
        let hours = |count: u64| Duration::from_secs(count * 3_600);
        assert_eq!(conversion_problem(hours(24) + OVERDUE_MARGIN), None);
        assert!(conversion_problem(hours(26)).is_some_and(|one| one.message().contains("--every")));
    }

    #[test]
    fn a_schedule_is_a_problem_when_it_fails_or_is_overdue() {
        let at = |seconds| Nanos::from_parts(seconds, 0);
        let mut status = ScheduleStatus {
            schedule: CheckpointSchedule {
                dir: "/c".into(),
                every_seconds: 3_600,
                keep: "last=1".into(),
            },
            set_at: at(0),
            last: None,
            failure: None,
        };
        assert!(schedule_problem(&status, at(7_800)).is_none());
        assert!(schedule_problem(&status, at(7_801)).is_some());
        status.last = Some(Checkpoint {
            taken_at: at(7_000),
            server: None,
            path: String::new(),
            bytes: 1,
        });
        assert!(schedule_problem(&status, at(7_801)).is_none());
        status.failure = Some((at(7_800), "no space".into()));
        assert!(
            schedule_problem(&status, at(7_801))
                .is_some_and(|one| one.message().contains("no space"))
        );
    }
}
