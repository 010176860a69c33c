//! Prints what a recursive undelete or a purge did with each entry, and a summary.

use crate::commands::files::inspect::ls::JsonList;
use crate::context::Context;
use crate::error::Failures;
use crate::output::format::{counted, human, kind_word, rfc3339};
use crate::parse::path::{escaped, json_object};
use anyhow::{Result, anyhow};
use quarry_client::{DeletedEntry, UndeleteEvent};
use serde_json::{Value, json};

/// The flags `--dry-run` and `--verbose`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Verbosity {
    /// Print what would be done, and change nothing
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// Print each entry
    #[arg(short, long)]
    pub verbose: bool,
}

/// The output of one command.
pub struct Report<'a> {
    context: &'a Context,
    verbosity: Verbosity,
    json: JsonList,
    failures: Failures,
    /// The first error of standard output. Nothing is printed after it.
    printed: Result<()>,
    /// Entries that were restored or purged.
    done: u64,
    bytes: u64,
    conflicts: u64,
    superseded: u64,
}

impl Report<'_> {
    /// Starts the output.
    pub fn new(context: &Context, verbosity: Verbosity) -> Report<'_> {
        Report {
            context,
            verbosity,
            json: JsonList::new(context.json),
            failures: Failures::new(context.command),
            printed: Ok(()),
            done: 0,
            bytes: 0,
            conflicts: 0,
            superseded: 0,
        }
    }

    /// Prints and counts an event.
    pub fn add(&mut self, event: UndeleteEvent) {
        let (entry, outcome, bytes) = match event {
            UndeleteEvent::Restored(entry) => {
                self.done += 1;
                self.line(("restored", "would restore"), &entry);
                (entry, "restored", None)
            }
            UndeleteEvent::Purged { entry, bytes } => {
                self.done += 1;
                self.bytes = self.bytes.saturating_add(bytes);
                self.line(("purged", "would purge"), &entry);
                (entry, "purged", Some(bytes))
            }
            UndeleteEvent::Superseded(entry) => {
                self.superseded += 1;
                (entry, "superseded", None)
            }
            UndeleteEvent::Conflict(entry) => {
                self.conflicts += 1;
                let path = escaped(&entry.path);
                let error = anyhow!("{path}: exists, so its deleted version is not restored");
                self.failures.report(&error);
                (entry, "conflict", None)
            }
            UndeleteEvent::Failed { path, error } => {
                let fields = json!({ "outcome": "failed", "error": error.text });
                self.value(&path, fields);
                return self.failures.report(&error.into());
            }
        };
        let mut fields = json!({
            "outcome": outcome,
            "type": kind_word(entry.attr.kind),
            "number": entry.at,
            "removed": rfc3339(entry.removed_at()),
        });
        if let Some(bytes) = bytes {
            fields["bytes"] = bytes.into();
        }
        self.value(&entry.path, fields);
    }

    fn line(&mut self, (did, would): (&str, &str), entry: &DeletedEntry) {
        let Verbosity { dry_run, verbose } = self.verbosity;
        if (dry_run || verbose) && !self.context.json && self.printed.is_ok() {
            let verb = if dry_run { would } else { did };
            let more = if entry.is_whole_tree() { " and its contents" } else { "" };
            let line = format!("{verb} {}{more}\n", escaped(&entry.path));
            self.printed = self.context.print(&line);
        }
    }

    fn value(&mut self, path: &[u8], mut fields: Value) {
        if self.context.json && self.printed.is_ok() {
            fields["dry_run"] = self.verbosity.dry_run.into();
            self.printed = self.json.add(&json_object(&[("path", path)], fields));
        }
    }

    /// The summary of a restore.
    pub fn restored(&self) -> String {
        let verb = if self.verbosity.dry_run { "would restore" } else { "restored" };
        let mut text = format!("{verb} {}", counted(self.done, "entry", "entries"));
        for (count, one, many) in [
            (self.conflicts, "conflict", "conflicts"),
            (self.superseded, "older version", "older versions"),
        ] {
            if count > 0 {
                text += &format!(", skipped {}", counted(count, one, many));
            }
        }
        if self.conflicts + self.superseded > 0 {
            text += "; restore those with 'quarry undelete FILE --to NEW_NAME'";
        }
        text
    }

    /// The summary of a purge.
    pub fn purged(&self) -> String {
        let entries = counted(self.done, "entry", "entries");
        let size = human(self.bytes);
        match (self.verbosity.dry_run, self.bytes) {
            (true, _) => format!("would purge {entries} ({size})"),
            (false, 0) => format!("purged {entries} ({size})"),
            (false, _) => format!(
                "purged {entries} ({size}); the disks free what no snapshot or copy uses within minutes"
            ),
        }
    }

    /// Ends the output with `summary`. `result` is that of the command's operands.
    ///
    /// # Errors
    /// That result, or [`crate::error::Reported`] if an entry failed or had a conflict.
    pub fn end(mut self, result: Result<()>, summary: &str) -> Result<()> {
        self.printed?;
        self.json.end()?;
        if !self.context.json && (result.is_ok() || self.done > 0) {
            self.context.print(&format!("{summary}\n"))?;
        }
        result.and(self.failures.end())
    }
}
