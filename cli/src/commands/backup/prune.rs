//! `quarry backup forget` and `prune`.

use super::place::{Password, Target};
use crate::context::Context;
use crate::output::format::{counted, human};
use crate::parse::path::RemotePath;
use anyhow::Result;
use quarry_backup::format::ids::BackupId;
use quarry_backup::repository::Repository;
use quarry_backup::repository::collect::{Directory, Keep, prune};
use quarry_client::ClientFile;
use quarry_common::retention::Retention;
use serde_json::json;
use std::ffi::OsString;
use std::sync::Arc;

/// Forget a backup
///
/// It is listed no more. 'quarry backup prune' gives the room back that only it needs.
#[derive(Debug, clap::Args)]
pub struct Forget {
    #[command(flatten)]
    password: Password,
    /// Where backups are kept, with the :ID of the backup
    target: OsString,
}

impl Forget {
    /// Runs it.
    ///
    /// # Errors
    /// There is no such backup; what the target says.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        let backup = target.backup()?;
        let forget = async |repository: Arc<Repository>| {
            // Also one that can not be read.
            let id = BackupId::find(backup, repository.ids().await?.iter())?;
            repository.forget(vec![id.clone()]).await?;
            Ok(id)
        };
        let id = target.open(context, &self.password, forget).await?;
        match context.json {
            true => context.print_json(&json!({ "forgotten": [id.as_str()] })),
            false => Ok(()),
        }
    }
}

/// Remove what no backup needs
///
/// What is found to be needed no more is removed by the first prune a day later. Backups may be made and restored meanwhile.
#[derive(Debug, clap::Args)]
pub struct Prune {
    /// Forget backups of which more than enough are there: 24h,7d,4w,12m,3y keeps the newest of each of the last 24 hours, 7 days, 4
    /// weeks, 12 months and 3 years that have one, for each directory
    #[arg(long, value_name = "PERIODS")]
    keep: Option<Retention>,
    /// Forget only backups of this directory of the cluster, whose client file is needed: of the one that was last backed up from there
    #[arg(long, value_name = "DIR", requires = "keep")]
    directory: Option<OsString>,
    /// Remove it at once, for a target that is full; a restore of a backup that was just forgotten may then fail
    #[arg(long)]
    now: bool,
    #[command(flatten)]
    password: Password,
    /// Where backups are kept
    target: OsString,
}

impl Prune {
    /// Runs it.
    ///
    /// # Errors
    /// What the target says.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        let only = match &self.directory {
            Some(typed) => Some(Directory {
                cluster: ClientFile::find(context.cluster.as_deref())?.1.cluster,
                path: RemotePath::parse(typed)?.trimmed().to_vec(),
            }),
            None => None,
        };
        let keep = self.keep.map(|retention| Keep { retention, only });
        let work = async |repository| Ok(prune(&repository, keep.as_ref(), self.now).await?);
        let collected = target.whole()?.open(context, &self.password, work).await?;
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
            let when = match collected.at_work.is_empty() {
                true => "by the first prune a day from now".to_owned(),
                false => format!("when {} has ended", collected.at_work.join(" and ")),
            };
            text.push_str(&format!(", {waiting} to be removed {when}"));
        }
        context.print(&format!("{text}\n"))
    }
}
