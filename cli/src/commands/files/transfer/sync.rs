//! `quarry sync`: makes one tree equal to another by copying the differences.

use crate::context::Context;
use crate::error::{Exit, Interrupted, Reported, UsageError, report_one};
use crate::output::format::{counted, grouped, human, kind_word};
use crate::output::progress::ProgressDisplay;
use crate::parse::at::At;
use crate::parse::exclude::Excludes;
use crate::parse::location::{Operand, with_clients};
use crate::parse::path::{escaped, json_object};
use crate::parse::value;
use anyhow::Result;
use quarry_client::{
    Client, Progress, SyncAction, SyncChange, SyncOptions, SyncReport, Transfer, TransferEvent,
    TreeOptions,
};
use quarry_common::note;
use quarry_common::wire::meta::FileKind;
use serde_json::json;
use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

/// The exit code if `--max-delete` kept entries and nothing failed, as in rsync.
const DELETE_LIMIT_REACHED: u8 = 25;

/// Make a directory equal to another one, copying only the differences
///
/// Write a path in the cluster as a URL, such as quarry:///data. One side or both
/// are in a cluster. quarry://NAME/data is in the cluster whose client file is
/// ~/.config/quarry/NAME.toml.
///
/// DST becomes a copy of SRC's contents. Unlike in rsync, a trailing slash makes no
/// difference: 'quarry sync photos quarry:///p' stores photos/a.jpg as /p/a.jpg.
///
/// Files with the same size and modification time count as equal. Each file appears
/// atomically, and running the command again continues an interrupted sync.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment, disable_help_flag = true)]
pub struct Sync {
    /// Delete entries of DST that SRC does not have, after copying
    #[arg(long, alias = "delete-after")]
    delete: bool,
    /// Like --delete, and also delete the excluded entries of DST
    #[arg(long)]
    delete_excluded: bool,
    /// Delete at most N entries, and exit with code 25 if there are more
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = deletion_limit)]
    max_delete: Option<u64>,
    /// List the changes without making them
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Also compare the contents of files with the same size and modification time
    #[arg(short, long)]
    checksum: bool,
    #[command(flatten)]
    excludes: Excludes,
    /// Limit the transfer to RATE per second, such as 10M. A plain number is in KiB, as in rsync; 0 means no limit
    #[arg(long, value_name = "RATE", value_parser = bandwidth)]
    bwlimit: Option<u64>,
    /// List each change
    #[arg(short, long, short_alias = 'i', alias = "itemize-changes", action = clap::ArgAction::Count)]
    verbose: u8,
    /// Print only errors and warnings
    #[arg(short, long, conflicts_with = "verbose")]
    quiet: bool,
    /// Preserve owners, groups and ACLs (requires root, or an administrator in the cluster)
    #[arg(long)]
    owners: bool,
    /// Like --owners if you may set owners in DST. Everything else of rsync's -a is always on
    #[arg(short, long)]
    archive: bool,
    /// Accepted for rsync users, like -l, -p, -t, -D, -H, -S, -X, -P, -h and -z. They change nothing
    #[arg(
        short,
        long,
        short_aliases = ['l', 'p', 't', 'D', 'H', 'S', 'X', 'P', 'h', 'z'],
        aliases = ["links", "perms", "times", "hard-links", "sparse", "xattrs", "progress", "human-readable", "compress"],
        action = clap::ArgAction::Count
    )]
    recursive: u8,
    /// Number of files to transfer concurrently
    #[arg(short, long, alias = "transfers", value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: u16,
    #[command(flatten)]
    at: At,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// The source: a local path or a quarry:///path URL
    #[arg(value_name = "SRC")]
    source: OsString,
    /// The destination: a local path or a quarry:///path URL
    #[arg(value_name = "DST")]
    target: OsString,
}

/// Parses `--max-delete`. It refuses -1, which means no deletions in rsync and no limit in rclone.
fn deletion_limit(typed: &str) -> Result<u64, &'static str> {
    let limit = typed.trim().parse();
    limit.map_err(|_| "expected a number of entries, such as 1000, or 0 to delete nothing")
}

/// Parses `--bwlimit` into bytes per second, where 0 means no limit.
pub fn bandwidth(typed: &str) -> Result<u64, String> {
    let typed = typed.trim();
    if typed.eq_ignore_ascii_case("off") {
        return Ok(0);
    }
    if typed.is_empty()
        || !typed
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte == b'.')
    {
        return value::rate(typed);
    }
    let rate = value::rate(&format!("{typed}K"))?;
    if rate > 0 {
        value::note(&format!(
            "--bwlimit {typed} means {typed} KiB per second, as in rsync; write {typed}B for bytes"
        ));
    }
    Ok(rate)
}

impl Sync {
    /// Runs the command.
    ///
    /// # Errors
    /// The sync cannot start, or an entry did not arrive.
    pub async fn run(self, context: &Context) -> Result<()> {
        let (source, target) = self.operands()?;
        let mut options = SyncOptions::default();
        options.delete = self.delete || self.delete_excluded;
        options.delete_excluded = self.delete_excluded;
        options.max_delete = self.max_delete;
        options.dry_run = self.dry_run;
        options.checksum = self.checksum;
        options.exclude = self.excludes.filter()?;
        let progress = Arc::new(Progress::default());
        let wants_bar = !context.json && !self.quiet && !self.dry_run;
        let display = Arc::new(ProgressDisplay::start(
            progress.clone(),
            wants_bar,
            context.command,
        ));
        let mut output = Output {
            context,
            display: &display,
            is_listing: self.verbose > 0 || self.dry_run && !self.quiet,
            listed: 0,
            failure: None,
        };
        let started = Instant::now();
        let done = with_clients(context, [&source, &target], async |reader, client| {
            // Copies within the cluster keep the owners of files if they may, so directories do the same.
            let wants_owners = self.archive || !source.is_local() && !target.is_local();
            let owners = self.owners || wants_owners && may_set_owners(client, &target).await?;
            let tree_options = TreeOptions {
                jobs: usize::from(self.jobs),
                owners,
                replace: true,
            };
            let display = display.clone();
            let command = context.command;
            let mut transfer = Transfer::new(tree_options, progress)
                .with_listener(move |event| display.above(|| report_event(command, event)));
            transfer = transfer.with_rate_limit(self.bwlimit.unwrap_or(0));
            if self.archive && !self.owners {
                transfer = transfer.with_refusals_as_warnings();
            }
            let source = source.locate(reader, &self.at).await?;
            let target = target.locate(client, &At::default()).await?;
            let transfer = Arc::new(transfer);
            let changed = |change: SyncChange<'_>| output.change(&change);
            Ok(quarry_client::sync(&source, &target, &options, &transfer, changed).await?)
        });
        let done = Box::pin(done).await;
        display.clear();
        let report = match done {
            Ok(report) => report,
            Err(error) => {
                if context.json && output.listed > 0 {
                    output.write(b"\n]}\n");
                }
                if error.is::<Interrupted>() && !self.dry_run {
                    note!(
                        "{}; run the same command again to continue",
                        display.summary("copied")
                    );
                }
                return Err(error);
            }
        };
        self.finish(&report, started, output)
    }

    fn operands(&self) -> Result<(Operand, Operand)> {
        let (source, target) = (Operand::parse(&self.source)?, Operand::parse(&self.target)?);
        if source.is_local() && target.is_local() {
            let absolute = [&self.target, &self.source]
                .into_iter()
                .find(|path| path.as_bytes().starts_with(b"/"));
            let example = absolute.map_or("/data".into(), |path| escaped(path.as_bytes()));
            let text = format!(
                "both paths are local: write the cluster's side as a URL, such as quarry://{example}"
            );
            return Err(UsageError::new(text).into());
        }
        if source.is_local() && self.at.is_set() {
            return Err(
                UsageError::new("--at selects a snapshot of SRC, but SRC is a local path").into(),
            );
        }
        Ok((source, target))
    }

    fn finish(&self, report: &SyncReport, started: Instant, mut output: Output<'_>) -> Result<()> {
        let context = output.context;
        let is_complete = report.failed + report.skipped == 0;
        if report.deletions_withheld {
            note!(
                "quarry: {}: deletions were skipped because of the errors above",
                context.command
            );
        }
        if report.deletions_over_limit > 0 {
            note!(
                "quarry: {}: the limit of --max-delete is reached: {} not deleted",
                context.command,
                counted(report.deletions_over_limit, "entry", "entries")
            );
        }
        if context.json {
            let totals = json!({
                "files": report.files,
                "bytes": report.bytes,
                "directories": report.directories,
                "updated": report.updated,
                "deleted": report.deleted,
                "unchanged": report.unchanged,
                "skipped": report.skipped,
                "failed": report.failed,
                "warnings": report.warnings,
                "deletions_withheld": report.deletions_withheld,
                "deletions_over_limit": report.deletions_over_limit,
                "dry_run": self.dry_run,
                "seconds": started.elapsed().as_secs_f64(),
            });
            let head = match (output.is_listing, output.listed) {
                (false, _) => "{",
                (true, 0) => "{\"changes\":[],",
                (true, _) => "\n],",
            };
            output.write(format!("{head}{}\n", &totals.to_string()[1..]).as_bytes());
        } else if !self.quiet && (context.terminal || output.is_listing || !is_complete) {
            note!("{}", summary(report, self.dry_run));
        }
        match (is_complete, output.failure) {
            (false, _) => Err(Reported.into()),
            (true, Some(error)) => {
                Err(anyhow::Error::from(error).context("cannot write to standard output"))
            }
            (true, None) if report.deletions_over_limit > 0 => {
                Err(Exit(DELETE_LIMIT_REACHED).into())
            }
            (true, None) => Ok(()),
        }
    }
}

async fn may_set_owners(client: &Client, target: &Operand) -> Result<bool> {
    if target.is_local() {
        return Ok(rustix::process::geteuid().is_root());
    }
    let accounts = client.accounts().await?;
    let identity = client.file().identity()?;
    Ok(accounts
        .user(identity.name().id())
        .is_some_and(|user| user.admin))
}

/// Prints a failure or a warning of a transfer.
pub fn report_event(command: &str, event: TransferEvent<'_>) {
    let escape = |path: &Path| escaped(path.as_os_str().as_bytes());
    match event {
        TransferEvent::Failed(path, error) => {
            report_one(
                command,
                &anyhow::Error::new(error.clone()).context(escape(path)),
            );
        }
        TransferEvent::Skipped(path, why) => {
            note!("quarry: {command}: skipped {}: {why}", escape(path))
        }
        TransferEvent::Warning(path, text) => {
            note!("quarry: {command}: {}: {text}", escape(path))
        }
    }
}

fn summary(report: &SyncReport, dry_run: bool) -> String {
    let mut text = format!(
        "{} {} ({})",
        if dry_run { "dry run: would copy" } else { "copied" },
        counted(report.files, "file", "files"),
        human(report.bytes)
    );
    if report.directories > 0 {
        text += &format!(
            ", {}",
            counted(report.directories, "new directory", "new directories")
        );
    }
    for (count, word) in [
        (
            report.updated,
            if dry_run { "to update" } else { "updated" },
        ),
        (
            report.deleted,
            if dry_run { "to delete" } else { "deleted" },
        ),
        (report.unchanged, "unchanged"),
        (report.skipped, "skipped"),
        (report.failed, "failed"),
        (report.warnings, "with different metadata"),
    ] {
        if count > 0 {
            text += &format!(", {} {word}", grouped(count));
        }
    }
    text
}

/// The list of changes on standard output. A write error does not stop the sync, and is reported at its end.
struct Output<'a> {
    context: &'a Context,
    display: &'a ProgressDisplay,
    is_listing: bool,
    listed: u64,
    failure: Option<std::io::Error>,
}

impl Output<'_> {
    fn change(&mut self, change: &SyncChange<'_>) {
        if !self.is_listing {
            return;
        }
        let action = match change.action {
            SyncAction::Create => "create",
            SyncAction::Replace => "replace",
            SyncAction::Attributes => "update",
            SyncAction::Link => "link",
            SyncAction::Delete => "delete",
        };
        let path: &[u8] = if change.path.is_empty() { b"." } else { change.path };
        let line = if self.context.json {
            let fields =
                json!({ "action": action, "kind": kind_word(change.kind), "bytes": change.bytes });
            let head = if self.listed == 0 { "{\"changes\":[" } else { "," };
            format!("{head}\n{}", json_object(&[("path", path)], fields)).into_bytes()
        } else {
            let end = if change.kind == FileKind::Directory { "/\n" } else { "\n" };
            [
                format!("{action:<8}").as_bytes(),
                &self.context.name(path),
                end.as_bytes(),
            ]
            .concat()
        };
        self.listed += 1;
        self.write(&line);
    }

    fn write(&mut self, bytes: &[u8]) {
        if self.failure.is_none() {
            let mut out = std::io::stdout();
            self.display
                .above(|| self.failure = out.write_all(bytes).and_then(|()| out.flush()).err());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_bandwidth_is_in_kib_as_in_rsync() {
        for (typed, rate) in [
            ("100", 100 << 10),
            ("100B", 100),
            ("1.5M", 3 << 19),
            ("2M/s", 2 << 20),
            ("0", 0),
            ("off", 0),
        ] {
            assert_eq!(bandwidth(typed), Ok(rate), "{typed}");
        }
        assert!(bandwidth("fast").is_err() && bandwidth("").is_err());
    }
}
