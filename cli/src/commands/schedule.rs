//! `quarry schedule`: manages scheduled snapshots and backups.

use crate::context::Context;
use crate::error::UsageError;
use crate::output::format::{exactly, local, rfc3339};
use crate::output::table::Table;
use crate::parse::path::{RemotePath, escaped, json_object};
use anyhow::{Result, anyhow, bail};
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::ids::Version;
use quarry_common::retention::Retention;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Plan, Schedule as Made, ScheduleChange, When};
use serde_json::{Value, json};
use std::ffi::OsString;
use std::time::Duration;

/// How long 'run' waits for the leader to take the snapshot.
const RUN_WITHIN: Duration = Duration::from_secs(30);

/// Manage scheduled snapshots and backups
///
/// The metaserver leader runs the schedules. Runs that were missed while there was no leader are made up with a single
/// run. Failures appear in 'quarry status'.
#[derive(Debug, clap::Args)]
pub struct Schedule {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Add a snapshot schedule to a directory
    Add {
        /// Directory in the cluster that you own
        dir: OsString,
        /// Interval between snapshots, aligned to midnight UTC, such as 15m, 1h or 1d
        #[arg(long, value_name = "TIME", value_parser = every, required_unless_present = "cron")]
        every: Option<u32>,
        /// Cron expression as in cron(8), in UTC and without seconds: '30 2 * * *' is 02:30 every day
        #[arg(long, value_name = "EXPRESSION", conflicts_with = "every")]
        cron: Option<String>,
        /// Snapshots to keep. The default keeps the newest in each of the last 24 hours, 7 days, 4 weeks, 12 months and
        /// 3 years. The schedules of one directory can keep at most 4095 in total
        #[arg(long, value_name = "COUNTS", default_value = "24h,7d,4w,12m,3y", value_parser = keep)]
        keep: String,
        /// Back up the newest snapshot to this repository, like 'quarry backup create' (admins only). The backup runs
        /// on the leader, with the leader's environment; the leader runs two backups at a time
        #[arg(long, value_name = "TARGET")]
        backup: Option<String>,
        /// Backups of this directory to keep, in the format of --keep. The others are forgotten after each new backup,
        /// and their data is deleted a day later. Backups of other directories are not affected [default: keep all
        /// until 'quarry backup prune']
        #[arg(long, value_name = "COUNTS", requires = "backup", value_parser = keep)]
        keep_backups: Option<String>,
    },
    /// List the schedules of a directory, or all schedules (admins only)
    List {
        /// Directory in the cluster
        dir: Option<OsString>,
    },
    /// Remove a schedule and keep its snapshots
    Remove(Which),
    /// Pause a schedule until it is resumed
    Pause(Which),
    /// Resume a paused schedule
    Resume(Which),
    /// Run a schedule now
    Run(Which),
}

/// Selects one schedule.
#[derive(Debug, clap::Args)]
struct Which {
    /// Directory in the cluster that you own
    dir: OsString,
    /// Schedule number from 'quarry schedule list'; required if the directory has several schedules
    number: Option<u64>,
}

fn every(typed: &str) -> std::result::Result<u32, String> {
    let wrong = || {
        format!(
            "invalid interval '{typed}': expected a duration from a minute to a year, such as 15m, 1h or 1d"
        )
    };
    let span: jiff::Span = typed.parse().map_err(|_| wrong())?;
    let days = jiff::SpanRelativeTo::days_are_24_hours();
    let seconds = span
        .total((jiff::Unit::Second, days))
        .map_err(|_| wrong())?;
    let is_fit = (60.0..=366.0 * 86_400.0).contains(&seconds);
    is_fit.then_some(seconds as u32).ok_or_else(wrong)
}

fn keep(typed: &str) -> std::result::Result<String, String> {
    let parsed = typed.parse::<Retention>();
    parsed.map(|_| typed.to_owned()).map_err(|error| error.text)
}

impl Schedule {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Add {
                dir,
                every,
                cron,
                keep,
                backup,
                keep_backups,
            } => {
                let dir = RemotePath::parse(&dir)?;
                let when = match (every, cron) {
                    (Some(seconds), None) => When::Every(seconds),
                    (None, Some(cron)) => When::Cron(cron),
                    _ => return Err(UsageError::new("specify either --every or --cron").into()),
                };
                let plan = Plan {
                    when,
                    keep,
                    backup,
                    keep_backups,
                };
                let add =
                    async |client: &Client| Ok(client.add_schedule(dir.bytes(), plan).await?);
                let made = context.with_client(add).await?;
                match context.json {
                    true => context.print_json(&value(dir.bytes(), &made)),
                    false => context.print(&format!("{}\n", made.number)),
                }
            }
            Action::List { dir } => list(context, dir.as_ref()).await,
            Action::Remove(which) => which.change(context, ScheduleChange::Remove).await,
            Action::Pause(which) => which.change(context, ScheduleChange::Pause(true)).await,
            Action::Resume(which) => which.change(context, ScheduleChange::Pause(false)).await,
            Action::Run(which) => which.run(context).await,
        }
    }
}

impl Which {
    async fn find(&self, client: &Client) -> Result<Made> {
        let dir = RemotePath::parse(&self.dir)?;
        let all = client.schedules(Some(dir.bytes())).await?;
        let mut all: Vec<Made> = all.into_iter().map(|(_, schedule)| schedule).collect();
        if let Some(number) = self.number {
            all.retain(|schedule| schedule.number.0 == number);
        }
        match (all.pop(), all.is_empty()) {
            (Some(schedule), true) => Ok(schedule),
            (Some(_), false) => Err(UsageError::new(format!(
                "{0}: has several schedules: select one by its number (see 'quarry schedule list {0}')",
                dir.shown()
            ))
            .into()),
            (None, _) => Err(anyhow!(
                "{0}: no such schedule (see 'quarry schedule list {0}')",
                dir.shown()
            )),
        }
    }

    async fn change(&self, context: &Context, change: ScheduleChange) -> Result<()> {
        let work = async |client: &Client| {
            let schedule = self.find(client).await?;
            Ok(client.change_schedule(&schedule, change).await?)
        };
        context.with_client(work).await
    }

    /// Triggers the schedule and waits for the run. A recorded failure may concern a backup, even of an earlier
    /// snapshot, so the run counts as failed only if it produced no new snapshot.
    async fn run(&self, context: &Context) -> Result<()> {
        let work = async |client: &Client| {
            let before = self.find(client).await?;
            let newest_before = newest(client, &before).await?;
            client.change_schedule(&before, ScheduleChange::Run).await?;
            let begun = std::time::Instant::now();
            loop {
                let now = self.find(client).await?;
                if now.ran_for != before.ran_for {
                    return match &now.failed {
                        Some(why) if newest(client, &now).await? <= newest_before => {
                            bail!("{}: {why}", escaped(self.dir.as_encoded_bytes()))
                        }
                        _ => Ok(()),
                    };
                }
                if begun.elapsed() > RUN_WITHIN {
                    bail!("the metaserver has not taken a snapshot yet: check 'quarry status'");
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        context.with_client(work).await
    }
}

/// The newest snapshot that a schedule has taken and that is there.
async fn newest(client: &Client, schedule: &Made) -> Result<Option<Version>> {
    let all = client.snapshots_of(schedule.dir).await?;
    let own = all
        .iter()
        .filter(|one| one.schedule == Some(schedule.number));
    Ok(own.map(|one| one.at).max())
}

async fn list(context: &Context, dir: Option<&OsString>) -> Result<()> {
    let dir = dir.map(RemotePath::parse).transpose()?;
    let ask = async |client: &Client| {
        Ok(client
            .schedules(dir.as_ref().map(RemotePath::bytes))
            .await?)
    };
    let all = context.with_client(ask).await?;
    if context.json {
        return context.print_json(&all.iter().map(|(path, one)| value(path, one)).collect());
    }
    let mut table = Table::new(
        &["directory", "number", "when", "keep", "last run", ""],
        &[1],
    );
    for (path, one) in &all {
        let mut notes = Vec::new();
        if one.paused {
            notes.push("paused".to_owned());
        }
        notes.extend(one.plan.backup.as_ref().map(|target| {
            let kept = one.plan.keep_backups.as_deref().unwrap_or("all");
            format!("with backups in {target}, kept: {kept}")
        }));
        notes.extend(one.failed.as_ref().map(|why| format!("FAILED: {why}")));
        table.row(vec![
            escaped(path),
            one.number.to_string(),
            when(&one.plan.when),
            one.plan.keep.clone(),
            ran_for(one).map_or("never".into(), local),
            notes.join("; "),
        ]);
    }
    context.print(&table.text())
}

/// For when it ran last.
fn ran_for(one: &Made) -> Option<Nanos> {
    // A new one has the time of its making, from which on it counts.
    (one.ran_for != one.number.time()).then_some(one.ran_for)
}

fn when(when: &When) -> String {
    match when {
        When::Every(seconds) => format!("every {}", exactly(*seconds)),
        When::Cron(text) => text.clone(),
    }
}

fn value(path: &[u8], one: &Made) -> Value {
    let (every, cron) = match &one.plan.when {
        When::Every(seconds) => (Some(*seconds), None),
        When::Cron(text) => (None, Some(text)),
    };
    let fields = json!({
        "number": one.number,
        "every_seconds": every,
        "cron": cron,
        "keep": one.plan.keep,
        "backup": one.plan.backup,
        "keep_backups": one.plan.keep_backups,
        "paused": one.paused,
        "ran_for": ran_for(one).map(rfc3339),
        "failed": one.failed,
    });
    json_object(&[("path", path)], fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_typed_and_shown_alike() {
        for (typed, seconds) in [("15m", 900), ("1h", 3_600), ("1d", 86_400)] {
            assert_eq!(every(typed), Ok(seconds));
            assert_eq!(when(&When::Every(seconds)), format!("every {typed}"));
        }
        assert!(every("10s").is_err() && every("soon").is_err() && keep("7x").is_err());
        assert_eq!(when(&When::Cron("0 1 * * *".into())), "0 1 * * *");
    }
}
