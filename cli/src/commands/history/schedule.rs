//! `quarry schedule`: manages scheduled snapshots and backups.

mod set;

use crate::context::Context;
use crate::error::UsageError;
use crate::output::format::{exactly, local, rfc3339};
use crate::output::table::Table;
use crate::parse::exclude::{Excludes, listed};
use crate::parse::path::{RemotePath, escaped, json_object};
use crate::parse::{value, zone};
use anyhow::{Result, anyhow, bail};
use clap::Subcommand;
use jiff::tz::TimeZone;
use quarry_client::Client;
use quarry_common::ids::Version;
use quarry_common::retention::Retention;
use quarry_common::time::Nanos;
use quarry_common::typed::clean;
use quarry_common::wire::meta::backups::Cause;
use quarry_common::wire::meta::{Plan, Schedule as Made, ScheduleChange, When};
use quarry_common::{Code, note};
use serde_json::{Value, json};
use std::ffi::OsString;
use std::time::Duration;

/// How long 'run' waits for the leader to take the snapshot, and 'add' for it to try the target.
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
    ///
    /// Patterns apply to the backups, and not to the snapshots. Files of patterns are read once, by this command.
    ///
    /// The leader tries a backup target at once. If it cannot use it, the command warns, and so does 'quarry status'.
    Add(Box<Add>),
    #[command(aliases = ["edit", "change"])]
    Set(Box<set::Set>),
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

/// The settings of a new schedule.
#[derive(Debug, clap::Args)]
struct Add {
    /// Directory in the cluster that you own
    dir: OsString,
    /// Interval between snapshots, aligned to midnight in the schedule's time zone, such as 15min, 1h or 1d
    #[arg(long, value_name = "DURATION", value_parser = every, required_unless_present = "cron")]
    every: Option<u32>,
    /// Cron expression as in cron(8), in the schedule's time zone and without seconds: '30 2 * * *' is 02:30 every day
    #[arg(long, value_name = "EXPRESSION", conflicts_with = "every")]
    cron: Option<String>,
    /// Time zone of the runs, and of the days, weeks, months and years in --keep and --keep-backups: a name such as
    /// Europe/Berlin, an offset such as +01:00, or local [default: UTC]
    #[arg(long, value_name = "ZONE", value_parser = value::zone, allow_hyphen_values = true)]
    timezone: Option<TimeZone>,
    /// Snapshots to keep. The default keeps the newest in each of the last 24 hours, 7 days, 4 weeks, 12 months and
    /// 3 years; last=N keeps the newest N. The schedules of one directory can keep at most 4095 in total
    #[arg(long, value_name = "RULE", default_value = "24h,7d,4w,12mo,3y", value_parser = value::retention)]
    keep: Retention,
    /// Back up the newest snapshot to this repository, like 'quarry backup create' (admins only). The backup runs
    /// on the leader, with the leader's environment; the leader runs two backups at a time
    #[arg(long, value_name = "TARGET")]
    backup: Option<String>,
    /// Backups of this schedule to keep, in the format of --keep. The others are forgotten after each new backup,
    /// and their data is deleted a day later. Manual backups and those of other rules stay [default: keep all
    /// until 'quarry backup prune']
    #[arg(long, value_name = "RULE", requires = "backup", value_parser = value::retention)]
    keep_backups: Option<Retention>,
    #[command(flatten)]
    excludes: Excludes,
}

/// Selects one schedule.
#[derive(Debug, clap::Args)]
struct Which {
    /// Directory in the cluster that you own
    dir: OsString,
    /// Schedule number from 'quarry schedule list'; required if the directory has several schedules
    number: Option<u64>,
}

fn every(text: &str) -> std::result::Result<u32, String> {
    // 'schedule list' prints the word.
    let cleaned = clean(text);
    let seconds = value::whole_seconds(cleaned.strip_prefix("every ").unwrap_or(text))?;
    if (60..=366 * 86_400).contains(&seconds) {
        Ok(seconds)
    } else {
        Err(format!(
            "invalid interval '{cleaned}': expected a duration from a minute to a year, such as 15min, 1h or 1d"
        ))
    }
}

impl Add {
    fn plan(self) -> Result<Plan> {
        let when = match (self.every, self.cron) {
            (Some(seconds), None) => When::Every(seconds),
            (None, Some(cron)) => When::Cron(clean(&cron)),
            _ => return Err(UsageError::new("specify either --every or --cron").into()),
        };
        if let Some(target) = &self.backup {
            crate::parse::local::repository(target.as_ref())?;
        }
        let rules = std::iter::once(&self.keep).chain(&self.keep_backups);
        let zone = zone::named(self.timezone, rules)?.unwrap_or_else(|| {
            zone::note_utc("the schedule's times and days");
            TimeZone::UTC
        });
        let in_zone = |rule: Retention| rule.in_zone(&zone).to_string();
        let plan = Plan {
            when,
            keep: in_zone(self.keep),
            backup: self.backup,
            keep_backups: self.keep_backups.map(in_zone),
        };
        let plan = plan.excluding(&self.excludes.read()?);
        Ok(plan.map_err(|error| UsageError::new(error.text))?)
    }

    async fn run(self, context: &Context) -> Result<()> {
        let dir = RemotePath::parse(&self.dir)?;
        let plan = self.plan()?;
        let add = async |client: &Client| {
            let mut made = client.add_schedule(dir.bytes(), plan).await?;
            if made.plan.backup.is_some() {
                made.failed = trial(client, &dir, made.number).await;
            }
            Ok(made)
        };
        let made = context.with_client(add).await?;
        if let Some(why) = &made.failed {
            note!("quarry: schedule: warning: the schedule was added, but {why}");
        }
        if context.json {
            context.print_json(&value(dir.bytes(), &made))
        } else {
            context.print(&format!("{}\n", made.number))
        }
    }
}

/// Waits until the leader has tried the target of a new schedule, and returns a warning unless that succeeded.
async fn trial(client: &Client, dir: &RemotePath, number: Version) -> Option<String> {
    let tried = async {
        while client.backup_status().await?.untried.contains(&number) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        client.schedules(Some(dir.bytes())).await
    };
    match tokio::time::timeout(RUN_WITHIN, tried).await {
        Ok(Ok(all)) => {
            all.into_iter()
                .find(|(_, one)| one.number == number)?
                .1
                .failed
        }
        // Earlier releases try nothing.
        Ok(Err(error)) if error.code == Code::NotSupported => None,
        Ok(Err(error)) => Some(format!("the state of its target is unknown: {error}")),
        Err(_) => Some(
            "the leading metaserver has not reached the target yet: check 'quarry status'".into(),
        ),
    }
}

impl Schedule {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Add(add) => add.run(context).await,
            Action::Set(set) => set.run(context).await,
            Action::List { dir } => list(context, dir.as_ref()).await,
            Action::Remove(which) => which.remove(context).await,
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

    /// Removes a schedule. That of a removed directory goes first, because `quarry status` names this command for it.
    async fn remove(&self, context: &Context) -> Result<()> {
        let dir = RemotePath::parse(&self.dir)?;
        let work = async |client: &Client| {
            let mut has_removed = false;
            // Each reply has one schedule for a path.
            while let Some(gap) = client
                .backup_status()
                .await
                .unwrap_or_default()
                .gaps
                .iter()
                .find(|gap| {
                    let is_named = self
                        .number
                        .is_none_or(|number| gap.schedule.1 == Version(number));
                    gap.cause == Cause::Replaced(None) && gap.path == dir.trimmed() && is_named
                })
            {
                client.remove_schedule_of(gap).await?;
                has_removed = true;
            }
            if !has_removed {
                client
                    .change_schedule(&self.find(client).await?, ScheduleChange::Remove)
                    .await?;
            }
            Ok(())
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

/// The newest of a schedule's snapshots that still exists.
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
        &[
            "directory",
            "number",
            "when",
            "keep",
            "zone",
            "last run",
            "",
        ],
        &[1],
    );
    for (path, one) in &all {
        let mut notes = Vec::new();
        if one.paused {
            notes.push("paused".to_owned());
        }
        notes.extend(one.plan.backup_target().map(|target| {
            let target = escaped(target.as_bytes());
            let kept = with_months_as_mo(one.plan.keep_backups.as_deref().unwrap_or("all"));
            format!("with backups in {target}, kept: {kept}")
        }));
        let patterns = one.plan.backup_patterns();
        if !patterns.is_empty() {
            notes.push(format!(
                "patterns: {}",
                listed(patterns.into_iter().map(str::as_bytes))
            ));
        }
        notes.extend(one.failed.as_ref().map(|why| format!("FAILED: {why}")));
        table.row(vec![
            escaped(path),
            one.number.to_string(),
            when(&one.plan.when),
            with_months_as_mo(&without_zone(&one.plan.keep)),
            one.plan.timezone(),
            ran_for(one).map_or("never".into(), local),
            notes.join("; "),
        ]);
    }
    context.print(&table.text())
}

/// A rule without its time zone, which has a column of its own.
fn without_zone(rule: &str) -> String {
    match rule.parse::<Retention>() {
        Ok(rule) => rule.in_zone(&TimeZone::UTC).to_string(),
        Err(_) => rule.to_owned(),
    }
}

/// Spells months as the help does. A stored rule has `12m`, which release 0.1.0 needs but people read as minutes.
fn with_months_as_mo(rule: &str) -> String {
    let terms = rule.split(',').map(|term| match term.strip_suffix('m') {
        Some(count) if count.parse::<usize>().is_ok() => format!("{count}mo"),
        _ => term.to_owned(),
    });
    Vec::from_iter(terms).join(",")
}

/// The scheduled time of the last run.
fn ran_for(one: &Made) -> Option<Nanos> {
    // Until the first run, `ran_for` holds the time of creation.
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
        "timezone": one.plan.timezone(),
        "keep": one.plan.keep,
        "backup": one.plan.backup_target(),
        "patterns": one.plan.backup_patterns(),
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
        assert_eq!(every("every 1h"), Ok(3_600));
        assert!(every("10s").is_err() && every("soon").is_err() && every("2y").is_err());
        assert_eq!(when(&When::Cron("0 1 * * *".into())), "0 1 * * *");
    }

    #[test]
    fn months_are_listed_as_mo() {
        for (stored, listed) in [
            ("24h,7d,4w,12m,3y", "24h,7d,4w,12mo,3y"),
            ("6m,tz=Europe/Amsterdam", "6mo,tz=Europe/Amsterdam"),
            ("all", "all"),
        ] {
            assert_eq!(with_months_as_mo(stored), listed);
        }
    }
}
