//! `quarry du`: shows the space used by directories and their snapshots.

mod by_owner;
mod stored;

use super::ls::JsonList;
use crate::commands::for_each;
use crate::context::Context;
use crate::error::Failures;
use crate::files::glob::expand_at;
use crate::output::format::{counted, human};
use crate::output::table::Table;
use crate::parse::at::At;
use crate::parse::path::{RemotePath, escaped, json_object};
use anyhow::Result;
use quarry_client::{Client, Step, Usage, Walk, WalkDir, WalkEntry};
use quarry_common::wire::meta::FileKind;
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// Show the space used by files and directories
///
/// Without flags, prints the size and the number of files of each operand. With any flag of du(1), prints the format
/// of du(1): a size and a path for every subdirectory, unless -s or -d limits the depth.
///
/// Sizes are logical file sizes. They come from counters, so the tree is not walked, except with --at for a
/// subdirectory of the snapshotted directory. --stored walks the tree, and shows the space on the disks.
///
/// Deleted files that can still be undeleted are counted separately. Once they are purged, any of their data that a
/// snapshot still references counts toward that snapshot; this takes up to a minute.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true, args_override_self = true)]
pub struct Du {
    /// Show the space held only by the directory's snapshots, for each snapshot and in total, and by deleted files that
    /// can be undeleted
    #[arg(long, conflicts_with_all = ["at", "all", "max_depth", "total", "bytes", "kibibytes", "mebibytes"])]
    snapshots: bool,
    /// Show the disk space of the files with all their replicas and fragments, and how much of their data is
    /// erasure-coded. Data that files share counts for each
    #[arg(long, conflicts_with_all = ["snapshots", "all", "max_depth", "total"])]
    #[arg(conflicts_with_all = ["bytes", "kibibytes", "mebibytes", "apparent_size"])]
    stored: bool,
    /// Show the size and the number of files of each owner. The metaservers walk the tree
    #[arg(long, conflicts_with_all = ["snapshots", "stored", "all", "max_depth", "total"])]
    #[arg(conflicts_with_all = ["bytes", "kibibytes", "mebibytes"])]
    by_owner: bool,
    #[command(flatten)]
    unix: UnixFlags,
    #[command(flatten)]
    at: At,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// Files or directories in the cluster
    #[arg(default_value = "/", value_name = "FILE")]
    paths: Vec<OsString>,
}

/// The flags of du(1). Any of them selects its format.
#[derive(Debug, Default, PartialEq, Eq, clap::Args)]
struct UnixFlags {
    /// Print only the operands
    #[arg(short, long, conflicts_with_all = ["all", "max_depth"])]
    summarize: bool,
    /// Print files too, not only directories
    #[arg(short, long)]
    all: bool,
    /// Print only what is at most N levels below an operand
    #[arg(short = 'd', long, value_name = "N")]
    max_depth: Option<usize>,
    /// Print the total of all operands last
    #[arg(short = 'c', long)]
    total: bool,
    /// Print human-readable sizes, such as 1.2K or 64M
    #[arg(short = 'h', long = "human-readable", overrides_with_all = ["bytes", "kibibytes", "mebibytes"])]
    human: bool,
    /// Print sizes in bytes
    #[arg(short, long, overrides_with_all = ["kibibytes", "mebibytes"])]
    bytes: bool,
    /// Print sizes in KiB, rounded up, which is the default
    #[arg(short = 'k', overrides_with = "mebibytes")]
    kibibytes: bool,
    /// Print sizes in MiB, rounded up
    #[arg(short = 'm')]
    mebibytes: bool,
    /// Print logical sizes, which is the default
    #[arg(long)]
    apparent_size: bool,
    /// Stay in one file system, which a cluster always is
    #[arg(short = 'x', long)]
    one_file_system: bool,
    /// Follow symbolic links that are given as operands
    #[arg(short = 'D', long, visible_short_alias = 'H')]
    dereference_args: bool,
}

impl UnixFlags {
    fn is_used(&self) -> bool {
        *self != UnixFlags::default()
    }

    fn depth(&self) -> usize {
        if self.summarize || !self.is_used() {
            0
        } else {
            self.max_depth.unwrap_or(usize::MAX)
        }
    }

    fn size(&self, bytes: u64) -> String {
        match (self.human, self.bytes, self.mebibytes) {
            (true, ..) => human(bytes),
            (_, true, _) => bytes.to_string(),
            (.., true) => bytes.div_ceil(1 << 20).to_string(),
            _ => bytes.div_ceil(1 << 10).to_string(),
        }
    }
}

impl Du {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let mut list = JsonList::new(context.json);
        let done = context
            .with_client(async |client| {
                let paths = expand_at(client, &self.at, &paths).await?;
                let mut operands = BTreeMap::new();
                let done = for_each(context, &paths, async |path| {
                    if self.snapshots {
                        snapshots(context, client, path, &mut list).await
                    } else if self.by_owner {
                        let client = self.at.client(client, path).await?;
                        Box::pin(by_owner::print(context, &client, path, &mut list)).await
                    } else if self.stored {
                        let client = self.at.client(client, path).await?;
                        Box::pin(stored::print(context, &client, path, &mut list)).await
                    } else {
                        Box::pin(self.operand(context, client, path, &mut operands, &mut list))
                            .await
                    }
                })
                .await;
                if self.unix.total {
                    self.print(context, b"total", total(&operands), &mut list)?;
                }
                done
            })
            .await;
        list.end()?;
        done
    }

    /// Prints one operand, after its contents, and adds its usage to `operands`.
    async fn operand(
        &self,
        context: &Context,
        client: &Client,
        path: &RemotePath,
        operands: &mut BTreeMap<PathBuf, Usage>,
        list: &mut JsonList,
    ) -> Result<()> {
        let client = &self.at.client(client, path).await?;
        let attr = if self.unix.dereference_args || !self.unix.is_used() {
            client.stat(path.bytes()).await?
        } else {
            client.lstat(path.bytes()).await?
        };
        let top = WalkEntry::top(path.bytes(), attr);
        let usage = usage_of(client, &top).await?;
        operands.insert(OsStr::from_bytes(path.bytes()).into(), usage);
        let mut failures = Failures::new(context.command);
        if top.attr.kind == FileKind::Directory && self.unix.depth() > 0 {
            self.below(context, client, top, &mut failures, list)
                .await?;
        }
        self.print(context, path.bytes(), usage, list)?;
        failures.end()
    }

    /// Prints the entries below `top`, each directory after its contents.
    async fn below(
        &self,
        context: &Context,
        client: &Client,
        top: WalkEntry,
        failures: &mut Failures,
        list: &mut JsonList,
    ) -> Result<()> {
        let mut walk = Walk::new(WalkDir::new(client, top));
        let mut linked = HashSet::new();
        while let Some(step) = walk.next().await {
            let entry = match step {
                Step::Entry(Err(error)) | Step::Leave(_, Err(error)) => {
                    failures.report(&error.into());
                    continue;
                }
                Step::Entry(Ok(entry)) if entry.attr.kind != FileKind::Directory => {
                    let attr = &entry.attr;
                    if !self.unix.all || (attr.links > 1 && !linked.insert(attr.inode)) {
                        continue;
                    }
                    entry
                }
                Step::Entry(Ok(dir)) if walk.depth() < self.unix.depth() => {
                    walk.enter(WalkDir::new(client, dir));
                    continue;
                }
                Step::Entry(Ok(dir)) => dir,
                Step::Leave(..) if walk.depth() == 0 => break,
                Step::Leave(dir, Ok(())) => dir.directory().clone(),
            };
            match usage_of(client, &entry).await {
                Ok(usage) => self.print(context, &entry.path, usage, list)?,
                Err(error) => failures.report(&error),
            }
        }
        Ok(())
    }

    fn print(
        &self,
        context: &Context,
        path: &[u8],
        usage: Usage,
        list: &mut JsonList,
    ) -> Result<()> {
        if context.json {
            let fields = json!({
                "bytes": usage.bytes,
                "files": usage.files,
                "directories": usage.directories,
            });
            return list.add(&json_object(&[("path", path)], fields));
        }
        if self.unix.is_used() {
            let size = self.unix.size(usage.bytes);
            return context
                .print_bytes(&[size.as_bytes(), b"\t", &context.name(path), b"\n"].concat());
        }
        context.print(&format!(
            "{}\t{} in {}\t{}\n",
            human(usage.bytes),
            counted(usage.files, "file", "files"),
            counted(usage.directories, "directory", "directories"),
            escaped(path)
        ))
    }
}

/// Reads the counters of a directory, or counts a file as they do: only regular files have a size.
async fn usage_of(client: &Client, entry: &WalkEntry) -> Result<Usage> {
    let bytes = match entry.attr.kind {
        FileKind::Directory => return Ok(client.usage(&entry.path).await?),
        FileKind::File => entry.attr.size,
        _ => 0,
    };
    Ok(Usage {
        bytes,
        files: 1,
        ..Usage::default()
    })
}

/// Adds up the operands, except those whose path is inside another one.
fn total(operands: &BTreeMap<PathBuf, Usage>) -> Usage {
    let mut total = Usage::default();
    for (path, usage) in operands {
        if !path
            .ancestors()
            .skip(1)
            .any(|dir| operands.contains_key(dir))
        {
            total.bytes = total.bytes.saturating_add(usage.bytes);
            total.files += usage.files;
            total.directories += usage.directories;
        }
    }
    total
}

async fn snapshots(
    context: &Context,
    client: &Client,
    path: &RemotePath,
    list: &mut JsonList,
) -> Result<()> {
    let all = client.snapshots(path.bytes()).await?;
    let usage = client.snapshot_usage(path.bytes()).await?;
    let removed = client.usage(path.bytes()).await?.removed;
    let alone = |at| {
        let found = usage.alone.iter().find(|(one, _)| *one == at);
        found.map_or(0, |(_, bytes)| *bytes)
    };
    if context.json {
        let each = all.iter().map(|one| {
            let fields = json!({ "alone": alone(one.at) });
            json_object(&[("name", &one.name)], fields)
        });
        let fields = json!({
            "snapshots": each.collect::<Value>(),
            "together": usage.together,
            "undelete": removed,
        });
        return list.add(&json_object(&[("path", path.bytes())], fields));
    }
    let mut table = Table::new(&["snapshot", "exclusive"], &[1]);
    for one in &all {
        table.row(vec![escaped(&one.name), human(alone(one.at))]);
    }
    table.row(vec!["all snapshots".into(), human(usage.together)]);
    table.row(vec!["deleted, restorable".into(), human(removed)]);
    context.print(&format!("{}\n{}", path.shown(), table.text()))
}
