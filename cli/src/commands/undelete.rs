//! `quarry undelete`: lists and restores deleted or overwritten files.

use super::for_each;
use super::ls::{JsonList, attr_json};
use crate::context::Context;
use crate::error::{Failures, UsageError};
use crate::files::walk::walk;
use crate::output::format::{counted, human, kind_letter, local, rfc3339};
use crate::output::table::Table;
use crate::parse::path::{RemotePath, escaped, join, json_object};
use anyhow::Result;
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::ids::Version;
use quarry_common::wire::meta::{Attr, FileKind, Removed};
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::ffi::OsString;

/// Restore deleted or overwritten files
///
/// Deleted files and directory trees can be restored, with their names, owners and attributes, for one day or for the
/// period set with 'quarry policy'. The most recently deleted version is restored unless --number selects another. When
/// the cluster needs space, it purges the oldest deleted files first.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    override_usage = "quarry undelete [OPTIONS] <FILE>...\n       quarry undelete list <DIR>"
)]
pub struct Undelete {
    #[command(subcommand)]
    action: Option<Action>,
    /// Restore under this name, or into this existing directory
    #[arg(long, value_name = "PATH")]
    to: Option<OsString>,
    /// Restore the version with this number in 'quarry undelete list'
    #[arg(long, value_name = "NUMBER")]
    number: Option<u64>,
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
        /// Directories in the cluster
        #[arg(required = true, value_name = "DIR")]
        paths: Vec<OsString>,
    },
}

impl Undelete {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        if let Some(Action::List { recursive, paths }) = &self.action {
            return list(context, &RemotePath::parse_all(paths)?, *recursive).await;
        }
        let paths = RemotePath::parse_all(&self.paths)?;
        let several = paths.len() > 1;
        if paths.is_empty() || (several && (self.to.is_some() || self.number.is_some())) {
            let text = "specify the paths to restore; --to and --number accept only one path";
            return Err(UsageError::new(text).into());
        }
        let to = self.to.as_ref().map(RemotePath::parse).transpose()?;
        let at = self.number.map(Version);
        context
            .with_transfer_client(async |client| {
                for_each(context, &paths, async |path| {
                    let target = match &to {
                        None => path.clone(),
                        Some(to) => {
                            let into =
                                crate::files::target::Target::find(client, to, false).await?;
                            into.path_of(path.name().unwrap_or_default())
                        }
                    };
                    let back = client
                        .undelete(path.trimmed(), at, target.trimmed())
                        .await?;
                    let mut failures = Failures::new(context.command);
                    back.failed
                        .iter()
                        .for_each(|error| failures.report(&error.clone().into()));
                    if back.names > 0 && context.terminal {
                        let names = counted(back.names, "entry", "entries");
                        eprintln!("{}: restored with {names}", target.shown());
                    }
                    failures.end()
                })
                .await
            })
            .await
    }
}

async fn list(context: &Context, paths: &[RemotePath], recursive: bool) -> Result<()> {
    let json = RefCell::new(JsonList::new(context.json));
    let done = context
        .with_client(async |client: &Client| {
            for_each(context, paths, async |path| {
                let found = Cell::new(false);
                let show = async |dir: &[u8], removed: &[Removed]| {
                    found.set(found.get() || !removed.is_empty());
                    if context.json {
                        let mut json = json.borrow_mut();
                        return removed
                            .iter()
                            .try_for_each(|one| json.add(&value(dir, one)));
                    }
                    match removed.is_empty() {
                        true => Ok(()),
                        false => context.print(&format!("{}\n{}", escaped(dir), text(removed))),
                    }
                };
                show(path.bytes(), &client.removed(path.bytes()).await?).await?;
                if recursive {
                    let below = async |dir: &[u8], attr: &Attr| match attr.kind {
                        FileKind::Directory => show(dir, &client.removed(dir).await?).await,
                        _ => Ok(()),
                    };
                    let top = client.stat(path.bytes()).await?.inode;
                    walk(context, client, path.bytes(), top, &below).await?;
                }
                if !found.get() && !context.json {
                    let hint = match recursive {
                        true => "",
                        false => "; use -R to include subdirectories",
                    };
                    eprintln!("{}: no deleted files to restore{hint}", path.shown());
                }
                Ok(())
            })
            .await
        })
        .await;
    json.into_inner().end()?;
    done
}

fn text(removed: &[Removed]) -> String {
    let mut table = Table::new(&["removed", "until", "", "size", "number", "name"], &[3, 4]);
    for one in removed {
        let size = match one.attr.kind {
            FileKind::Directory => String::new(),
            _ => human(one.attr.size),
        };
        table.row(vec![
            local(one.removed_at()),
            local(one.until),
            kind_letter(one.attr.kind).into(),
            size,
            one.at.to_string(),
            escaped(&one.name),
        ]);
    }
    table.text()
}

fn value(dir: &[u8], one: &Removed) -> Value {
    let path = join(dir, &one.name);
    let fields = json!({
        "number": one.at,
        "removed": rfc3339(one.removed_at()),
        "until": rfc3339(one.until),
        "was": attr_json(&path, &one.attr, None),
    });
    json_object(&[("path", &path)], fields)
}
