//! Checks that the cluster has backups, and that a restore drill has tested them recently.

use crate::commands::history::backup::place::Target;
use crate::context::Context;
use crate::error;
use crate::output::format::counted;
use crate::parse::path::escaped;
use anyhow::{Result, anyhow};
use quarry_admin::doctor::{Check, Finding, View};
use quarry_backup::repository::drills::{self, DrillState, Source};
use quarry_common::Code;
use quarry_common::repository::Address;
use quarry_common::time::{Nanos, rounded};
use std::ffi::{OsStr, OsString};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A drill that is older than this says little about today's backups.
const DRILL_AGE_MAX: Duration = Duration::from_secs(90 * 86_400);

/// How long all repositories together may take to respond.
const STORES_WAIT: Duration = Duration::from_secs(30);

/// Backups whose drills are checked together.
struct Backups<'a> {
    target: &'a OsStr,
    /// The directory of a schedule; `None` for all directories in the repository.
    source: Option<Source>,
    subject: String,
    /// Whether the command line names the repository.
    is_named: bool,
}

/// The findings about the scheduled backups in `view`, and about the repositories in `named`.
pub async fn check(context: &Context, view: Option<&View>, named: &[OsString]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut all = Vec::new();
    let is_same = |one: &OsStr, other: &OsStr| {
        Address::parse(one).absolute() == Address::parse(other).absolute()
    };
    if let Some(view) = view {
        for (path, schedule) in view.schedules.iter().flatten() {
            let Some(target) = schedule.plan.backup_target() else {
                continue;
            };
            let path = escaped(path);
            let target = OsStr::new(target);
            let subject = format!("{path} in {}", escaped(target.as_encoded_bytes()));
            if schedule.paused {
                let remedy = format!("run 'quarry schedule resume {path} {}'", schedule.number);
                let paused = Finding::warning(Check::Backups, "its schedule is paused", remedy);
                findings.push(paused.about(&subject));
            }
            all.push(Backups {
                target,
                source: Some((view.file.cluster, schedule.dir)),
                subject,
                is_named: named.iter().any(|one| is_same(one, target)),
            });
        }
    }
    for target in named {
        if !all.iter().any(|known| is_same(known.target, target)) {
            all.push(Backups {
                target,
                source: None,
                subject: escaped(target.as_encoded_bytes()),
                is_named: true,
            });
        }
    }
    if all.is_empty() {
        findings.push(without_backups(view));
    }
    let deadline = Instant::now() + STORES_WAIT;
    for backups in all {
        let finding = Box::pin(backups.examine(context, deadline)).await;
        findings.push(finding.about(backups.subject));
    }
    findings
}

/// The finding if no repository is known.
fn without_backups(view: Option<&View>) -> Finding {
    let name_it = "name a repository with 'quarry doctor --backup TARGET'";
    let Some(view) = view else {
        return Finding::skipped(
            Check::Backups,
            "only the leader lists the schedules",
            name_it,
        );
    };
    match &view.schedules {
        Err(error) if error.code == Code::NotPermitted => {
            let remedy = format!("run the command as an admin, or {name_it}");
            Finding::skipped(Check::Backups, "only admins may list the schedules", remedy)
        }
        Err(error) => {
            let message = format!("cannot list the schedules: {error}");
            Finding::skipped(Check::Backups, message, name_it)
        }
        Ok(_) if view.status.report.files == 0 => {
            Finding::ok(Check::Backups, "the cluster has no files to back up yet")
        }
        Ok(_) => Finding::warning(
            Check::Backups,
            "no schedule makes backups",
            format!(
                "run 'quarry backup init TARGET' and 'quarry schedule add DIR --every 1d --backup TARGET'; if you \
                 back up in another way, {name_it}"
            ),
        ),
    }
}

impl Backups<'_> {
    async fn examine(&self, context: &Context, deadline: Instant) -> Finding {
        let target = Target::parse(self.target);
        let shown = target.shown();
        let elsewhere = format!(
            "run 'quarry doctor --backup {shown}' on a machine that has access to it, such as a metaserver"
        );
        // An object store needs credentials and charges for requests, so the caller must ask for it.
        if target.is_cloud() && !self.is_named {
            let message = "an object store is only contacted if --backup names it";
            return Finding::skipped(Check::Backups, message, elsewhere);
        }
        let read = timeout_at(deadline, Box::pin(self.state(context, &target))).await;
        match read.unwrap_or_else(|_| Err(anyhow!("it did not respond in time"))) {
            Ok(state) => judge(&state, &shown, Nanos::now()),
            Err(error) => {
                let message = format!("cannot read the repository: {}", error::text(&error));
                let remedy =
                    "check the target's name, its mount or credentials, and its permissions";
                if self.is_named {
                    Finding::problem(Check::Backups, message, remedy)
                } else {
                    // Only the metaservers need access to a schedule's target.
                    Finding::skipped(Check::Backups, message, elsewhere)
                }
            }
        }
    }

    async fn state(&self, context: &Context, target: &Target) -> Result<DrillState> {
        let read = target.with_store(context, async |store| {
            Ok(drills::state(&*store, self.source).await?)
        });
        Box::pin(read).await
    }
}

fn judge(state: &DrillState, target: &str, now: Nanos) -> Finding {
    let run_drill = format!(
        "run 'quarry backup drill {target}'; if it holds several directories, drill one backup of each (TARGET:ID)"
    );
    let drill = match state {
        DrillState::Drilled(drill) => drill,
        DrillState::Never => {
            let message = "never drilled, so it is unknown whether the backups can be restored";
            return Finding::warning(Check::Backups, message, run_drill);
        }
        DrillState::Empty => {
            let remedy = "make one with 'quarry schedule run DIR' or 'quarry backup create', and check 'quarry status'";
            return Finding::warning(Check::Backups, "there is no backup yet", remedy);
        }
    };
    let age = now.since(drill.ended);
    let last = format!("backup {} was drilled {} ago", drill.backup, rounded(age));
    if drill.wrong > 0 {
        let wrong = counted(drill.wrong, "path", "paths");
        let remedy = format!(
            "run 'quarry backup verify --deep {target}', back up again, and repeat the drill"
        );
        Finding::problem(
            Check::Backups,
            format!("{last}, and {wrong} failed"),
            remedy,
        )
    } else if age > DRILL_AGE_MAX {
        Finding::warning(Check::Backups, format!("{last}, and none since"), run_drill)
    } else {
        Finding::ok(Check::Backups, last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_admin::doctor::Status;
    use quarry_backup::format::drill::DrillRecord;
    use quarry_backup::format::ids::BackupId;

    #[test]
    fn only_a_recent_drill_without_failures_passes() {
        let day = |day: i64| Nanos::from_parts(day * 86_400, 0);
        let drilled = |ended, wrong| {
            DrillState::Drilled(DrillRecord {
                backup: BackupId::new(Nanos(0)),
                ended: day(ended),
                wrong,
            })
        };
        for (state, status) in [
            (DrillState::Empty, Status::Warning),
            (DrillState::Never, Status::Warning),
            (drilled(9, 0), Status::Warning),
            (drilled(10, 0), Status::Ok),
            (drilled(99, 1), Status::Problem),
        ] {
            assert_eq!(judge(&state, "/b", day(100)).status, status, "{state:?}");
        }
    }
}
