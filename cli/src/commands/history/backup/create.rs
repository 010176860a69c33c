//! `quarry backup create`: backs up a snapshot of a directory.

use super::place::{Password, Target};
use super::selection;
use crate::context::Context;
use crate::error::Incomplete;
use crate::output::format::{counted, human, rfc3339};
use crate::output::progress::ProgressDisplay;
use crate::parse::at::wanted;
use crate::parse::exclude::Excludes;
use crate::parse::path::{RemotePath, escaped, json_object};
use anyhow::Result;
use quarry_backup::create::{Created, Request, create_with};
use quarry_backup::format::ids::BackupId;
use quarry_backup::format::manifest::Manifest;
use quarry_client::{Client, Progress};
use quarry_common::note;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::sync::Arc;

/// Back up a directory of the cluster
///
/// The backup is made from a snapshot, so it is consistent however long it takes. The snapshot is kept until the next
/// backup, which reads and stores only the changes since then.
///
/// A backup exists only once this command has completed. After an interruption, the next run reuses the data already
/// stored. Files that cannot be read are reported and keep their last readable version; the exit code is
/// then 3.
///
/// Patterns are those of 'quarry sync', where / is the directory. They apply to this backup only.
#[derive(Debug, clap::Args)]
pub struct Create {
    /// Back up this snapshot, or the newest one taken at or before this time [default: take a new snapshot, which only
    /// the directory's owner may do]
    #[arg(long, value_name = "NAME|TIME")]
    at: Option<OsString>,
    /// List the excluded entries and count the others, without taking a snapshot or storing anything
    #[arg(short = 'n', long)]
    dry_run: bool,
    #[command(flatten)]
    excludes: Excludes,
    #[command(flatten)]
    password: Password,
    /// Directory in the cluster
    directory: OsString,
    /// Backup repository; must not be inside the directory or a mount of it
    target: OsString,
}

impl Create {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster and repository errors; [`Incomplete`] if something could not be read.
    pub async fn run(self, context: &Context) -> Result<()> {
        let path = RemotePath::parse(&self.directory)?.trimmed().to_vec();
        let target = Target::parse(&self.target);
        target.whole()?;
        let at = self.at.as_deref().map(wanted).transpose()?;
        let filter = self.excludes.read()?;
        if self.dry_run {
            let preview = async |client: &Client| {
                target.check_is_outside(context, client, &path).await?;
                Box::pin(target.open(context, &self.password, async |_| Ok(()))).await?;
                let client = match &at {
                    Some(at) => client.locate_snapshot(&path, at).await?.view(client),
                    None => client.clone(),
                };
                Box::pin(selection::print(context, &client, &path, &filter)).await
            };
            return context.with_client(preview).await;
        }
        let progress = Arc::new(Progress::default());
        let shown = ProgressDisplay::start(progress.clone(), !context.json, "backup");
        let made = context
            .with_transfer_client(async |client| {
                target.check_is_outside(context, client, &path).await?;
                let make = async |repository| {
                    let request = Request {
                        path: &path,
                        at: at.as_ref(),
                        filter: &filter,
                        origin: None,
                    };
                    Ok(create_with(&repository, client, request, &progress).await?)
                };
                Box::pin(target.open(context, &self.password, make)).await
            })
            .await;
        shown.clear();
        let Created {
            id,
            manifest,
            warnings,
            ..
        } = made?;
        let printed = if context.json {
            context.print_json(&json(&id, &manifest))
        } else {
            context.print(&format!("{id}\n"))
        };
        if !context.json {
            let below = manifest.below();
            let micros = manifest
                .ended
                .micros()
                .saturating_sub(manifest.begun.micros());
            note!(
                "{}, {} in {:.1} s, {} new",
                counted(below.files, "file", "files"),
                human(below.bytes),
                micros as f64 / 1e6,
                human(manifest.added)
            );
        }
        for warning in warnings {
            note!("quarry: backup: warning: {warning}");
        }
        // Printed last: a metaserver before release 0.5.0 reports the last line of this command.
        for unread in manifest.unreadable() {
            note!("quarry: backup: {}: {}", escaped(&unread.path), unread.why);
        }
        printed?;
        if manifest.unreadable().count() == 0 { Ok(()) } else { Err(Incomplete.into()) }
    }
}

/// The JSON form of a backup.
pub fn json(id: &BackupId, manifest: &Manifest) -> Value {
    let below = manifest.below();
    let unread = manifest.unreadable().map(|unread| {
        let fields = json!({ "why": unread.why });
        json_object(&[("path", &unread.path)], fields)
    });
    let fields = json!({
        "id": id.as_str(),
        "cluster": manifest.cluster.to_string(),
        "begun": rfc3339(manifest.begun),
        "ended": rfc3339(manifest.ended),
        "taken": rfc3339(manifest.snapshot.at.time()),
        "whole": manifest.is_whole(),
        "warnings": manifest.warnings(),
        "schedule": manifest.notes().and_then(|notes| Some(notes.origin?.number)),
        "files": below.files,
        "directories": below.directories,
        "bytes": below.bytes,
        "added": manifest.added,
        "patterns": manifest.patterns().map(String::from_utf8_lossy).collect::<Value>(),
        "unread": unread.collect::<Value>(),
    });
    let names: [(_, &[u8]); 2] = [
        ("path", &manifest.path),
        ("snapshot", &manifest.snapshot.name),
    ];
    json_object(&names, fields)
}
