//! `quarry backup drill`.

use super::place::{Password, Target};
use crate::context::Context;
use crate::error::{Reported, report_one};
use crate::output::format::counted;
use crate::output::progress::ProgressDisplay;
use crate::parse::path::{escaped, json_object};
use anyhow::{Result, anyhow};
use quarry_backup::drill::{Drilled, drill};
use quarry_client::{Client, ClientFile, Progress};
use serde_json::json;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

/// Restore the newest backup to see that it works
///
/// It goes to a scratch directory, which is removed afterwards, and is compared with the snapshot that it is of: every byte, and all else
/// that 'quarry backup restore' brings back, which is more if root does it. Where the snapshot can not be reached, hashes tell whether
/// every byte is right.
#[derive(Debug, clap::Args)]
pub struct Drill {
    /// Where there is room for the scratch directory [default: $TMPDIR, else /tmp]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    #[command(flatten)]
    password: Password,
    /// Where backups are kept, with :ID for another one than the newest of all directories
    target: OsString,
}

impl Drill {
    /// Runs it.
    ///
    /// # Errors
    /// What the target says; [`Reported`] if something was not restored as it was.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        let scratch = self.scratch.clone().unwrap_or_else(std::env::temp_dir);
        let progress = Arc::new(Progress::default());
        let shown = ProgressDisplay::start(progress.clone(), !context.json, "drill");
        let work = async |repository| {
            let chosen = target.find_any(&repository).await?;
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
            Ok((chosen, drilled?))
        };
        let drilled = target.open(context, &self.password, work).await;
        shown.clear();
        let (chosen, drilled) = drilled?;
        let (id, path) = (&chosen.id, &chosen.manifest.path);
        for (path, why) in &drilled.wrong {
            report_one(context.command, &anyhow!("{}: {why}", escaped(path)));
        }
        match context.json {
            true => {
                let fields = json!({
                    "id": id.as_str(),
                    "files": drilled.files,
                    "compared": drilled.compared,
                    "wrong": drilled.wrong.len(),
                });
                context.print_json(&json_object(&[("path", path)], fields))?;
            }
            false => context.print(&format!("{id} of {}: {}\n", escaped(path), text(&drilled)))?,
        }
        if chosen.directories.len() > 1 {
            eprintln!(
                "this is the newest of the backups of {}: {}:ID names another one, 'quarry backup list' shows them",
                chosen.directories.join(", "),
                target.shown()
            );
        }
        match drilled.wrong.is_empty() {
            true => Ok(()),
            false => Err(Reported.into()),
        }
    }
}

/// The cluster, if there is one: a backup can be tried without it.
async fn source(context: &Context) -> Option<Client> {
    let found = ClientFile::find(context.cluster.as_deref()).ok()?;
    match crate::context::connect(found, quarry_client::Options::default()).await {
        Ok(client) => Some(client),
        Err(error) => {
            eprintln!("quarry: backup: the cluster can not be reached: {error}");
            None
        }
    }
}

fn text(drilled: &Drilled) -> String {
    let files = counted(drilled.files, "file", "files");
    let with = match drilled.compared {
        true => "compared with its snapshot",
        false => "compared with its hashes alone: its snapshot is not there",
    };
    let wrong = match drilled.wrong.len() as u64 {
        0 => "all is as it was".to_owned(),
        wrong => format!("{} wrong", counted(wrong, "thing", "things")),
    };
    format!("{files} restored, {with}: {wrong}")
}
