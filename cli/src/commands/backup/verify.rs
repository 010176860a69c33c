//! `quarry backup verify`.

use super::place::{Password, Target};
use crate::context::Context;
use crate::error::Reported;
use crate::output::format::{counted, human};
use crate::output::progress::ProgressDisplay;
use crate::parse::path::{escaped, json_object};
use anyhow::Result;
use quarry_backup::verify::{Verified, verify};
use quarry_client::Progress;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::sync::Arc;

/// Look whether all backups can be restored
///
/// Everything that they need must be there, in its length. What is damaged is named, with what it costs: the files of which backups.
#[derive(Debug, clap::Args)]
pub struct Verify {
    /// Read and check every byte
    #[arg(long)]
    deep: bool,
    #[command(flatten)]
    password: Password,
    /// Where backups are kept
    target: OsString,
}

impl Verify {
    /// Runs it.
    ///
    /// # Errors
    /// What the target says; [`Reported`] if anything is damaged.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        let progress = Arc::new(Progress::default());
        let shown = ProgressDisplay::start(progress.clone(), self.deep && !context.json, "verify");
        let look = async |repository| Ok(verify(&repository, self.deep, &progress).await?);
        let verified = target.whole()?.open(context, &self.password, look).await;
        shown.clear();
        let verified = verified?;
        match context.json {
            true => context.print_json(&json(&verified))?,
            false => context.print(&text(&verified))?,
        }
        match verified.is_clean() {
            true => Ok(()),
            false => Err(Reported.into()),
        }
    }
}

fn text(verified: &Verified) -> String {
    let mut text = String::new();
    for (name, why) in &verified.damaged {
        text.push_str(&format!("damaged: {name}: {why}\n"));
    }
    for (id, lost) in &verified.lost {
        let files = counted(lost.files, "file", "files");
        let folders = counted(lost.folders, "directory", "directories");
        text.push_str(&format!("backup {id} lacks {files} and {folders}:\n"));
        for path in &lost.paths {
            text.push_str(&format!("  /{}\n", escaped(path)));
        }
        let more = (lost.files + lost.folders).saturating_sub(lost.paths.len() as u64);
        if more > 0 {
            text.push_str(&format!("  and {more} more\n"));
        }
    }
    let (backups, packs) = (verified.backups as u64, verified.packs as u64);
    let end = match verified.is_clean() {
        true => "all is well",
        false => "the rest is well",
    };
    text.push_str(&format!(
        "{} in {} ({}): {end}\n",
        counted(backups, "backup", "backups"),
        counted(packs, "pack", "packs"),
        human(verified.bytes)
    ));
    text
}

fn json(verified: &Verified) -> Value {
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
