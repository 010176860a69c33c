//! `quarry backup drill`: test-restores a backup and compares it with its snapshot.

use super::choice::{Choice, Chosen};
use super::place::{Password, Target};
use crate::context::Context;
use crate::error::{Reported, report_one};
use crate::output::format::counted;
use crate::output::progress::ProgressDisplay;
use crate::parse::path::{escaped, json_object};
use anyhow::{Result, anyhow};
use quarry_backup::drill::{DrillReport, drill};
use quarry_backup::format::drill::DrillRecord;
use quarry_backup::repository::{Repository, drills};
use quarry_client::{Client, ClientFile, Progress};
use quarry_common::note;
use quarry_common::time::Nanos;
use serde_json::json;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

/// Test a backup by restoring it
///
/// Restores the newest backup into a scratch directory, compares it with the snapshot it was made from, and removes the
/// scratch directory. The comparison covers every byte and all attributes that 'quarry backup restore' restores (more
/// when run as root). If the snapshot is unavailable, the data is checked against its hashes.
///
/// The result is recorded in the repository, if that is writable, and 'quarry doctor' reports it.
#[derive(Debug, clap::Args)]
pub struct Drill {
    /// Where to create the scratch directory; needs space for the whole backup [default: $TMPDIR, or /tmp]
    #[arg(long, value_name = "DIR", value_parser = crate::parse::local::parser())]
    scratch: Option<PathBuf>,
    #[command(flatten)]
    password: Password,
    #[command(flatten)]
    choice: Choice,
    /// Backup repository; append :ID to select a backup [default: the newest backup of any directory]
    target: OsString,
}

impl Drill {
    /// Runs the command.
    ///
    /// # Errors
    /// Repository errors; [`Reported`] if the restored tree differs.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        let scratch = self.scratch.clone().unwrap_or_else(std::env::temp_dir);
        let progress = Arc::new(Progress::default());
        let shown = ProgressDisplay::start(progress.clone(), !context.json, "drill");
        let work = async |repository| {
            let chosen = self.choice.choose(&target, &repository, true).await?;
            let client = source(context).await;
            let drilled = drill(
                &repository,
                &chosen.manifest,
                client.as_ref(),
                &scratch,
                &progress,
            )
            .await;
            if let Some(client) = client {
                client.close().await?;
            }
            let mut drilled = drilled?;
            // Without the snapshot, nothing else would notice these.
            let unread = chosen.manifest.unreadable().filter(|_| !drilled.compared);
            drilled.wrong.extend(
                unread.map(|one| (one.path.clone(), format!("was not backed up: {}", one.why))),
            );
            if chosen
                .manifest
                .notes()
                .is_some_and(|notes| notes.excludes_all)
            {
                drilled
                    .wrong
                    .insert(b"/".to_vec(), "the patterns exclude every file".into());
            }
            let recorded = record(&repository, &chosen, &drilled).await;
            Ok((chosen, drilled, recorded))
        };
        let drilled = target.open(context, &self.password, work).await;
        shown.clear();
        let (chosen, drilled, recorded) = drilled?;
        let id = &chosen.id;
        let path = &chosen.manifest.path;
        for warning in chosen.manifest.warnings() {
            note!("quarry: backup: warning: {warning}");
        }
        for (path, why) in &drilled.wrong {
            report_one(context.command, &anyhow!("{}: {why}", escaped(path)));
        }
        if context.json {
            let fields = json!({
                "id": id.as_str(),
                "files": drilled.files,
                "compared": drilled.compared,
                "wrong": drilled.wrong.len(),
                "recorded": recorded.is_ok(),
            });
            context.print_json(&json_object(&[("path", path)], fields))?;
        } else {
            context.print(&format!("{id} of {}: {}\n", escaped(path), text(&drilled)))?
        }
        if let Err(error) = recorded {
            note!("this drill was not recorded, so 'quarry doctor' will not see it: {error}");
        }
        if chosen.directories.len() > 1 {
            note!(
                "this is the newest of the backups of {}: select another with {}:ID (see 'quarry backup list')",
                chosen.directories.join(", "),
                target.shown()
            );
        }
        if drilled.wrong.is_empty() { Ok(()) } else { Err(Reported.into()) }
    }
}

/// Records the result in the repository.
async fn record(
    repository: &Repository,
    chosen: &Chosen,
    drilled: &DrillReport,
) -> quarry_common::Result<()> {
    let source = (chosen.manifest.cluster, chosen.manifest.root.inode);
    let outcome = DrillRecord {
        backup: chosen.id.clone(),
        ended: Nanos::now(),
        wrong: drilled.wrong.len() as u64,
    };
    drills::record(&*repository.store, source, &outcome).await
}

/// Connects to the cluster, if there is one. A backup can also be tested without it.
async fn source(context: &Context) -> Option<Client> {
    let found = ClientFile::find(context.cluster.as_deref()).ok()?;
    match crate::context::connect(found, quarry_client::Options::default()).await {
        Ok(client) => Some(client),
        Err(error) => {
            note!("quarry: backup: cannot reach the cluster: {error}");
            None
        }
    }
}

fn text(drilled: &DrillReport) -> String {
    let files = counted(drilled.files, "file", "files");
    let with = if drilled.compared {
        "compared with its snapshot"
    } else {
        "checked against its hashes only (its snapshot is unavailable)"
    };
    let wrong = match drilled.wrong.len() as u64 {
        0 => "no differences".to_owned(),
        wrong => counted(wrong, "problem", "problems"),
    };
    format!("{files} restored, {with}: {wrong}")
}
