//! `quarry backup verify`: checks a repository for damage.

use super::place::{Password, Target};
use crate::context::Context;
use crate::error::Reported;
use crate::output::format::{counted, human};
use crate::output::progress::ProgressDisplay;
use crate::parse::path::{escaped, json_object};
use anyhow::Result;
use quarry_backup::verify::{VerifyReport, verify};
use quarry_client::Progress;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::sync::Arc;

/// Check that all backups can be restored
///
/// Checks that every object the backups need exists and has the right size. Lists damaged objects and the files that
/// each backup has lost.
#[derive(Debug, clap::Args)]
pub struct Verify {
    /// Read and check every byte
    #[arg(long)]
    deep: bool,
    #[command(flatten)]
    password: Password,
    /// Backup repository
    target: OsString,
}

impl Verify {
    /// Runs the command.
    ///
    /// # Errors
    /// Repository errors; [`Reported`] if anything is damaged.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        let progress = Arc::new(Progress::default());
        let shown = ProgressDisplay::start(progress.clone(), self.deep && !context.json, "verify");
        let look = async |repository| Ok(verify(&repository, self.deep, &progress).await?);
        let verified = target.whole()?.open(context, &self.password, look).await;
        shown.clear();
        let verified = verified?;
        if context.json {
            context.print_json(&json(&verified))?
        } else {
            context.print(&text(&verified))?
        }
        if verified.is_clean() { Ok(()) } else { Err(Reported.into()) }
    }
}

fn text(verified: &VerifyReport) -> String {
    let mut text = String::new();
    for (name, why) in &verified.damaged {
        text.push_str(&format!("damaged: {name}: {why}\n"));
    }
    for (id, lost) in &verified.lost {
        let files = counted(lost.files, "file", "files");
        let folders = counted(lost.folders, "directory", "directories");
        text.push_str(&format!("backup {id} has lost {files} and {folders}:\n"));
        for path in &lost.paths {
            text.push_str(&format!("  /{}\n", escaped(path)));
        }
        let more = (lost.files + lost.folders).saturating_sub(lost.paths.len() as u64);
        if more > 0 {
            text.push_str(&format!("  and {more} more\n"));
        }
    }
    let (backups, packs) = (verified.backups as u64, verified.packs as u64);
    let end = if verified.is_clean() { "no damage found" } else { "no other damage found" };
    text.push_str(&format!(
        "{} in {} ({}): {end}\n",
        counted(backups, "backup", "backups"),
        counted(packs, "pack", "packs"),
        human(verified.bytes)
    ));
    text
}

fn json(verified: &VerifyReport) -> Value {
    let lost = verified.lost.iter().map(|(id, lost)| {
        let paths = lost.paths.iter().map(|path| {
            let path = [b"/", &path[..]].concat();
            json_object(&[("path", &path)], json!({}))
        });
        json!({
            "id": id.as_str(),
            "files": lost.files,
            "directories": lost.folders,
            "paths": paths.collect::<Value>(),
        })
    });
    json!({
        "backups": verified.backups,
        "packs": verified.packs,
        "bytes": verified.bytes,
        "damaged": verified.damaged,
        "lost": lost.collect::<Value>(),
    })
}
