//! `quarry backup forget` and `quarry backup prune`: drop backups and reclaim their space.

use super::dry_run;
use super::place::{Password, Target};
use crate::context::Context;
use crate::output::format::{counted, human};
use crate::parse::path::{RemotePath, escaped};
use crate::parse::{value, zone};
use anyhow::Result;
use jiff::tz::TimeZone;
use quarry_backup::format::ids::BackupId;
use quarry_backup::repository::Repository;
use quarry_backup::repository::gc::{Directory, PrunePolicy, explain, prune_for};
use quarry_client::ClientFile;
use quarry_common::note;
use quarry_common::retention::Retention;
use serde_json::json;
use std::ffi::OsString;
use std::sync::Arc;

/// Forget a backup
///
/// The backup is no longer listed. Run 'quarry backup prune' to reclaim the space that only this backup uses.
#[derive(Debug, clap::Args)]
pub struct Forget {
    #[command(flatten)]
    password: Password,
    /// The backup, as TARGET:ID
    target: OsString,
}

impl Forget {
    /// Runs the command.
    ///
    /// # Errors
    /// The backup does not exist, or the repository fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        let backup = target.backup()?;
        let forget = async |repository: Arc<Repository>| {
            // Matching by id also finds a backup whose manifest is unreadable.
            let id = BackupId::find(backup, repository.ids().await?.iter())?;
            repository.forget(vec![id.clone()]).await?;
            Ok(id)
        };
        let id = target.open(context, &self.password, forget).await?;
        if context.json {
            context.print_json(&json!({ "forgotten": [id.as_str()] }))
        } else {
            Ok(())
        }
    }
}

/// Delete data that no backup needs
///
/// A prune marks unneeded data, and the first prune at least a day later deletes it. Backups and restores can run at
/// the same time.
#[derive(Debug, clap::Args)]
pub struct Prune {
    /// Forget the backups that this retention rule does not keep. For each directory, 24h,7d,4w,12mo,3y keeps the
    /// newest backup in each of the last 24 hours, 7 days, 4 weeks, 12 months and 3 years that have one, and last=N
    /// keeps the newest N. A backup never displaces one that may have more files
    #[arg(long, value_name = "RULE", value_parser = value::retention)]
    keep: Option<Retention>,
    /// Time zone of the days, weeks, months and years in --keep: a name such as Europe/Berlin, an offset such as
    /// +01:00, or local [default: UTC]
    #[arg(long, value_name = "ZONE", requires = "keep", value_parser = value::zone, allow_hyphen_values = true)]
    timezone: Option<TimeZone>,
    /// Forget only backups of the directory that was last backed up from this path (needs the cluster's client file)
    #[arg(long, value_name = "DIR", requires = "keep")]
    directory: Option<OsString>,
    /// Delete unneeded data immediately, for example when the target is full; a running restore of a just-forgotten
    /// backup may fail
    #[arg(long)]
    now: bool,
    /// Show which backups would be kept and why, and change nothing
    #[arg(short = 'n', long)]
    dry_run: bool,
    #[command(flatten)]
    password: Password,
    /// Backup repository
    target: OsString,
}

impl Prune {
    /// Runs the command.
    ///
    /// # Errors
    /// Repository errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        let only = match &self.directory {
            Some(typed) => Some(Directory {
                cluster: ClientFile::find(context.cluster.as_deref())?.1.cluster,
                path: RemotePath::parse(typed)?.trimmed().to_vec(),
            }),
            None => None,
        };
        let zone = zone::named(self.timezone, &self.keep)?;
        if zone.is_none() && self.keep.as_ref().is_some_and(Retention::counts_days) {
            zone::note_utc("the days of --keep");
        }
        let zone = zone.unwrap_or(TimeZone::UTC);
        let keep = self.keep.map(|rule| PrunePolicy {
            retention: rule.in_zone(&zone),
            only,
        });
        if self.dry_run {
            let work = async |repository| Ok(explain(&repository, keep.as_ref()).await?);
            let planned = target.whole()?.open(context, &self.password, work).await?;
            return dry_run::print(context, &planned, &zone);
        }
        let work =
            async |repository| Ok(prune_for(&repository, keep.as_ref(), None, self.now).await?);
        let (collected, decision) = target.whole()?.open(context, &self.password, work).await?;
        for ((path, why), count) in &decision.surplus {
            let backups = counted(*count, "more backup", "more backups");
            note!(
                "{}: {backups} kept ({why}): see --dry-run and 'quarry backup forget'",
                escaped(path)
            );
        }
        if context.json {
            let forgotten = collected.forgotten.iter().map(BackupId::as_str);
            return context.print_json(&json!({
                "forgotten": forgotten.collect::<Vec<_>>(),
                "removed": collected.removed,
                "waiting": collected.waiting,
                "at_work": collected.at_work,
            }));
        }
        let mut text = format!("{} removed", human(collected.removed));
        if !collected.forgotten.is_empty() {
            let count = collected.forgotten.len() as u64;
            let backups = counted(count, "backup", "backups");
            text = format!("{backups} forgotten, {text}");
        }
        if collected.waiting > 0 {
            let waiting = human(collected.waiting);
            let when = if collected.at_work.is_empty() {
                "by the first prune a day from now".to_owned()
            } else {
                format!("when {} has ended", collected.at_work.join(" and "))
            };
            text.push_str(&format!(", {waiting} to be removed {when}"));
        }
        context.print(&format!("{text}\n"))
    }
}
