//! `quarry undelete`: lists, restores and purges deleted or overwritten files.

mod list;
mod report;

use self::report::{Report, Verbosity};
use crate::commands::for_each;
use crate::context::Context;
use crate::error::{Failures, UsageError};
use crate::files::glob::{self, expand};
use crate::files::target::Target;
use crate::output::format::counted;
use crate::parse::path::RemotePath;
use crate::parse::path::escaped;
use crate::parse::pattern::{Pattern, has_wildcards};
use crate::parse::value::past_time;
use anyhow::Result;
use clap::Subcommand;
use quarry_client::{Client, PurgeOptions, UndeleteOptions};
use quarry_common::ids::Version;
use quarry_common::note;
use quarry_common::time::Nanos;
use std::collections::BTreeSet;
use std::ffi::OsString;

/// Restore deleted or overwritten files
///
/// Deleted files and directory trees can be restored, with their names, owners and attributes, for one day or for the
/// period set with 'quarry policy'. The most recently deleted version is restored unless --number selects another. When
/// the cluster needs space, it purges the oldest deleted files first.
///
/// With -R or --since, everything that was deleted below a directory is restored, including deleted subdirectories.
/// Nothing that exists is replaced: such conflicts are reported, and the exit code is then 1.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    override_usage = "quarry undelete [OPTIONS] <FILE>...\n       quarry undelete [-R] [--since <TIME>] <DIR>...\n       quarry undelete list <DIR>...\n       quarry undelete purge [--older-than <TIME>] <PATH>..."
)]
pub struct Undelete {
    #[command(subcommand)]
    action: Option<Action>,
    /// Restore under this name, or into this existing directory
    #[arg(long, value_name = "PATH", conflicts_with_all = ["recursive", "since", "dry_run"])]
    to: Option<OsString>,
    /// Restore the version with this number in 'quarry undelete list'
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["recursive", "since", "dry_run"])]
    number: Option<u64>,
    /// Restore everything that was deleted below each directory
    #[arg(short = 'R', short_alias = 'r', long)]
    recursive: bool,
    /// Like -R, for what was deleted at or after this time, such as 2h, 10:00 or 2026-11-20T10:00
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    since: Option<Nanos>,
    #[command(flatten)]
    verbosity: Verbosity,
    /// Original paths in the cluster
    #[arg(value_name = "FILE")]
    paths: Vec<OsString>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the deleted files that can be restored
    List {
        /// Include all subdirectories
        #[arg(short = 'R', short_alias = 'r', long)]
        recursive: bool,
        /// List only what was deleted at or after this time, such as 2h or 10:00
        #[arg(long, value_name = "TIME", value_parser = past_time)]
        since: Option<Nanos>,
        /// Directories in the cluster
        #[arg(required = true, value_name = "DIR")]
        paths: Vec<OsString>,
    },
    /// Permanently remove deleted files, to free their space
    ///
    /// Purges the deleted versions of each path, and everything that was deleted below it. They can then no longer be
    /// restored. Existing files and snapshots are not affected. You must own the deleted file or its directory, or be an
    /// admin.
    Purge {
        /// Purge only what was deleted before this time, such as 12h or 2026-11-20
        #[arg(long, visible_alias = "before", value_name = "TIME", value_parser = past_time)]
        older_than: Option<Nanos>,
        /// Has no effect: a purge always includes subdirectories
        #[arg(short = 'R', short_alias = 'r', long = "recursive", hide = true)]
        _recursive: bool,
        #[command(flatten)]
        verbosity: Verbosity,
        /// Deleted files, or directories, in the cluster
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<OsString>,
    },
}

impl Undelete {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors, and conflicts with existing files.
    pub async fn run(self, context: &Context) -> Result<()> {
        match &self.action {
            Some(Action::List {
                recursive,
                since,
                paths,
            }) => list::list(context, &RemotePath::parse_all(paths)?, *recursive, *since).await,
            Some(Action::Purge {
                older_than,
                verbosity,
                paths,
                ..
            }) => {
                let paths = RemotePath::parse_all(paths)?;
                purge(context, &paths, *older_than, *verbosity).await
            }
            None if self.paths.is_empty() => {
                Err(UsageError::new("specify the paths to restore").into())
            }
            None if self.recursive || self.since.is_some() => self.restore_below(context).await,
            None if self.verbosity.dry_run => {
                let text =
                    "--dry-run needs -R or --since; 'quarry undelete list' shows single files";
                Err(UsageError::new(text).into())
            }
            None => self.restore_each(context).await,
        }
    }

    async fn restore_below(&self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let options = UndeleteOptions {
            since: self.since,
            dry_run: self.verbosity.dry_run,
        };
        let mut report = Report::new(context, self.verbosity);
        let result = context
            .with_transfer_client(async |client| {
                let paths = expand_deleted(client, &paths, true).await?;
                for_each(context, &paths, async |path| {
                    let add = |event| report.add(event);
                    Ok(client.undelete_below(path.trimmed(), options, add).await?)
                })
                .await
            })
            .await;
        let summary = report.restored();
        report.end(result, &summary)
    }

    async fn restore_each(&self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let check_count = |paths: &[RemotePath]| {
            if paths.len() > 1 && (self.to.is_some() || self.number.is_some()) {
                Err(UsageError::new("--to and --number accept only one path"))
            } else {
                Ok(())
            }
        };
        check_count(&paths)?;
        let to = self.to.as_ref().map(RemotePath::parse).transpose()?;
        context
            .with_transfer_client(async |client| {
                let paths = expand_deleted(client, &paths, false).await?;
                check_count(&paths)?;
                for_each(context, &paths, async |path| {
                    self.restore_one(context, client, path, to.as_ref()).await
                })
                .await
            })
            .await
    }

    async fn restore_one(
        &self,
        context: &Context,
        client: &Client,
        path: &RemotePath,
        to: Option<&RemotePath>,
    ) -> Result<()> {
        let target = match to {
            None => path.clone(),
            Some(to) => {
                let into = Target::find(client, to, false).await?;
                into.path_of(path.name().unwrap_or_default())
            }
        };
        let at = self.number.map(Version);
        let restored = client
            .undelete(path.trimmed(), at, target.trimmed())
            .await?;
        let mut failures = Failures::new(context.command);
        for error in restored.failed {
            failures.report(&error.into());
        }
        if self.verbosity.verbose && !context.json {
            context.print(&format!("restored {}\n", target.shown()))?;
        }
        if restored.names > 0 && context.terminal {
            let names = counted(restored.names, "entry", "entries");
            note!("{}: restored with {names}", target.shown());
        }
        failures.end()
    }
}

async fn purge(
    context: &Context,
    paths: &[RemotePath],
    before: Option<Nanos>,
    verbosity: Verbosity,
) -> Result<()> {
    let dry_run = verbosity.dry_run;
    let options = PurgeOptions { before, dry_run };
    let mut report = Report::new(context, verbosity);
    let result = context
        .with_transfer_client(async |client| {
            let paths = expand_deleted(client, paths, true).await?;
            for_each(context, &paths, async |path| {
                let add = |event| report.add(event);
                client.purge_deleted(path.trimmed(), options, add).await?;
                for dir in client.watched_around(path.trimmed()).await? {
                    let dir = escaped(&dir);
                    note!(
                        "{dir} has a cursor, which keeps purged files until its next batch: see 'quarry watch --list {dir}'"
                    );
                }
                Ok(())
            })
            .await
        })
        .await;
    let summary = report.purged();
    report.end(result, &summary)
}

/// Expands quoted globs. The last component matches deleted names, and with `existing` also existing ones. A name that
/// exists or was deleted as typed is not a pattern, and a pattern without a match stays as typed.
async fn expand_deleted(
    client: &Client,
    paths: &[RemotePath],
    existing: bool,
) -> Result<Vec<RemotePath>> {
    let mut all = Vec::new();
    for path in paths {
        let is_pattern = !glob::is_off() && has_wildcards(path.trimmed());
        let Some(name) = path.name().filter(|_| is_pattern) else {
            all.push(path.clone());
            continue;
        };
        let parent = &path.trimmed()[..path.trimmed().len() - name.len()];
        let parent = RemotePath::from_bytes(parent.to_vec())?;
        let before = all.len();
        for dir in expand(client, &[parent]).await? {
            // The command reports why a directory cannot be read.
            let names = names_in(client, &dir, existing).await.unwrap_or_default();
            let pattern = Pattern::new(name);
            let is_literal = names.contains(name);
            let matches = |one: &&Vec<u8>| {
                if is_literal {
                    *one == name
                } else {
                    pattern.matches(one) && (name[0] == b'.' || one[0] != b'.')
                }
            };
            all.extend(names.iter().filter(matches).map(|one| dir.join(one)));
        }
        if all.len() == before {
            all.push(path.clone());
        }
    }
    Ok(all)
}

/// The deleted names of a directory, and with `existing` also its current ones.
async fn names_in(client: &Client, dir: &RemotePath, existing: bool) -> Result<BTreeSet<Vec<u8>>> {
    let removed = client.removed(dir.bytes()).await?;
    let mut names: BTreeSet<_> = removed.into_iter().map(|one| one.name).collect();
    if existing {
        let mut entries = client.list(client.stat(dir.bytes()).await?.inode, false);
        while let Some(entry) = entries.next().await? {
            names.insert(entry.name);
        }
    }
    Ok(names)
}
