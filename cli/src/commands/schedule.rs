//! `quarry schedule`.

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

/// How long 'run' waits for the metaserver to have done it.
const RUN_WITHIN: Duration = Duration::from_secs(30);

/// Snapshots that the cluster takes by itself
///
/// Whichever metaserver leads takes them. What was missed while none did is made up once. That one failed shows in 'quarry status'.
#[derive(Debug, clap::Args)]
pub struct Schedule {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Take snapshots of a directory by schedule
    Add {
        /// A directory of the cluster that you own
        dir: OsString,
        /// 15m, 1h, 1d: whenever that many hours or days have passed since midnight UTC
        #[arg(long, value_name = "TIME", value_parser = every, required_unless_present = "cron")]
        every: Option<u32>,
        /// As in cron(8), in UTC and without seconds: '30 2 * * *' is half past two each day
        #[arg(long, value_name = "EXPRESSION", conflicts_with = "every")]
        cron: Option<String>,
        /// Which of its snapshots are kept: the newest of each of the last 24 hours, 7 days, 4 weeks, 12 months and 3 years. All schedules of a directory
        /// together keep 4095 at most
        #[arg(long, value_name = "COUNTS", default_value = "24h,7d,4w,12m,3y", value_parser = keep)]
        keep: String,
        /// Back the newest of them up, as 'quarry backup create' does, from the metaserver that leads, which makes two backups at a time: with
        /// its environment, and for admins
        #[arg(long, value_name = "TARGET")]
        backup: Option<String>,
        /// Which backups of the directory are kept there, as with --keep: after each new one the others go, and so does what only they need,
        /// a day later. Backups of other directories stay [default: all are kept, until 'quarry backup prune']
        #[arg(long, value_name = "COUNTS", requires = "backup", value_parser = keep)]
        keep_backups: Option<String>,
    },
    /// List the schedules of a directory, or all (for admins)
    List {
        /// A directory of the cluster
        dir: Option<OsString>,
    },
    /// Remove a schedule; its snapshots stay
    Remove(Which),
    /// Take no snapshots until 'resume'
    Pause(Which),
    /// Take them again
    Resume(Which),
    /// Take one now
    Run(Which),
}

/// A schedule.
#[derive(Debug, clap::Args)]
struct Which {
    /// A directory of the cluster that you own
    dir: OsString,
    /// The number that 'quarry schedule list' shows, if the directory has several
    number: Option<u64>,
}

fn every(typed: &str) -> std::result::Result<u32, String> {
    let wrong = || format!("{typed}: is no time from a minute to a year: 15m, 1h, 1d would be");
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
    /// Runs it.
    ///
    /// # Errors
    /// What the cluster says.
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
                    _ => return Err(UsageError::new("say when: --every or --cron").into()),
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
                "{0}: has several schedules: name one by its number, which 'quarry schedule list {0}' shows",
                dir.shown()
            ))
            .into()),
            (None, _) => Err(anyhow!(
                "{0}: has no such schedule: 'quarry schedule list {0}' shows those that it has",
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

    /// Lets it run, and waits until it has. What is told of it then may be about its backups, also of earlier snapshots: the run failed if
    /// there is no newer snapshot.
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
                    bail!(
                        "the metaserver has not taken a snapshot yet: 'quarry status' shows how it is"
                    );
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
        &["directory", "number", "when", "keep", "ran for", ""],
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
