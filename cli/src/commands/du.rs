//! `quarry du`: shows the space used by directories and their snapshots.

use super::for_each;
use super::ls::JsonList;
use crate::context::Context;
use crate::output::format::{counted, human};
use crate::output::table::Table;
use crate::parse::at::At;
use crate::parse::path::{RemotePath, escaped, json_object};
use anyhow::Result;
use quarry_client::Client;
use serde_json::{Value, json};
use std::ffi::OsString;

/// Show the space used by directories
///
/// Sizes are logical file sizes. They come from counters, so the tree is not walked, except with --at for a
/// subdirectory of the snapshotted directory.
///
/// Deleted files that can still be undeleted are counted separately. Once they are purged, any of their data that a
/// snapshot still references counts toward that snapshot; this takes up to a minute.
#[derive(Debug, clap::Args)]
pub struct Du {
    /// Show the space held only by the directory's snapshots, for each snapshot and in total, and by deleted files that
    /// can be undeleted
    #[arg(long, conflicts_with = "at")]
    snapshots: bool,
    #[command(flatten)]
    at: At,
    /// Directories in the cluster
    #[arg(default_value = "/", value_name = "DIR")]
    paths: Vec<OsString>,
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
                for_each(context, &paths, async |path| match self.snapshots {
                    true => snapshots(context, client, path, &mut list).await,
                    false => {
                        let client = self.at.client(client, path).await?;
                        usage(context, &client, path, &mut list).await
                    }
                })
                .await
            })
            .await;
        list.end()?;
        done
    }
}

async fn usage(
    context: &Context,
    client: &Client,
    path: &RemotePath,
    list: &mut JsonList,
) -> Result<()> {
    let usage = client.usage(path.bytes()).await?;
    if context.json {
        let fields = json!({
            "bytes": usage.bytes,
            "files": usage.files,
            "directories": usage.directories,
        });
        return list.add(&json_object(&[("path", path.bytes())], fields));
    }
    context.print(&format!(
        "{}\t{} in {}\t{}\n",
        human(usage.bytes),
        counted(usage.files, "file", "files"),
        counted(usage.directories, "directory", "directories"),
        path.shown()
    ))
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
