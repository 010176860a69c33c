//! `quarry df`: shows the capacity and free space of the cluster, or of a quota.

use crate::commands::admin::storage::pool;
use crate::context::Context;
use crate::files::glob::expand;
use crate::output::format::human;
use crate::output::table::Table;
use crate::parse::path::RemotePath;
use anyhow::Result;
use clap::ArgAction;
use quarry_admin::subsystems::space::SpaceReport;
use quarry_client::{Client, Space};
use quarry_common::note;
use quarry_common::wire::capacity::Raw;
use quarry_common::wire::health::awaits_reports;
use quarry_common::wire::meta::FileKind;
use serde_json::json;
use std::ffi::OsString;

/// Show the capacity and free space, in bytes of file data before replication
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true, args_override_self = true)]
pub struct Df {
    /// Print sizes such as 1.5G
    #[arg(short = 'h', long, overrides_with_all = ["kibibytes", "mebibytes"])]
    human_readable: bool,
    /// Print sizes in units of 1,024 bytes (the default)
    #[arg(short = 'k', short_alias = 'P', overrides_with = "mebibytes")]
    kibibytes: bool,
    /// Print sizes in units of 1,048,576 bytes
    #[arg(short = 'm')]
    mebibytes: bool,
    /// Show the number of files instead of space
    #[arg(short, long)]
    inodes: bool,
    /// Count file data as this pool stores it, by name or number [default: the replicated pool]
    #[arg(long, conflicts_with = "paths")]
    pool: Option<String>,
    /// Also show each pool and device class, and what the disks hold: live data, undelete, snapshots, garbage, trash
    #[arg(long, conflicts_with = "inodes")]
    detail: bool,
    /// Print help
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
    /// Files in the cluster. Below a quota, its limit is shown as the capacity. --json shows the one with the least
    /// space left
    #[arg(value_name = "FILE")]
    paths: Vec<OsString>,
}

impl Df {
    /// The space of the chosen pool. Only the options need the status of every disk.
    async fn space(&self, client: &Client, report: Option<&SpaceReport>) -> Result<Space> {
        let (space, is_partial) = if report.is_none() && self.pool.is_none() {
            let space = client.cluster_space().await?;
            (
                Space::of_cluster(space),
                space.awaits_reports || space.size == 0,
            )
        } else {
            let status = match report {
                Some(report) => report.status.clone(),
                None => client.status().await?,
            };
            let map = client.map_for(&status).await?;
            let space = match &self.pool {
                Some(wanted) => {
                    Space::in_pool(&status, &map.topology, pool::find(&status, wanted)?)
                }
                None => Space::for_new_data(&status, &map.topology),
            };
            (
                space,
                awaits_reports(&status) || Raw::of_cluster(&status).total == 0,
            )
        };
        if is_partial {
            note!(
                "quarry: df: warning: disks that are not reporting are left out: see 'quarry status'"
            );
        }
        Ok(space)
    }

    /// Runs the command.
    ///
    /// # Errors
    /// A file does not exist, or a request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let space = context.ask(async |client| {
            let mut operands = Vec::new();
            for path in expand(client, &paths).await? {
                let attr = client.stat(path.bytes()).await?;
                let dir = match attr.kind {
                    FileKind::Directory => attr.inode,
                    _ => client.resolve(path.bytes(), true).await?.parent.inode,
                };
                operands.push((path.shown().to_string(), client.visible_quotas(dir).await?));
            }
            let report = if self.detail || context.json {
                Some(SpaceReport::fetch(client).await?)
            } else {
                None
            };
            let space = self.space(client, report.as_ref()).await?;
            Ok((space, operands, report))
        });
        let (cluster, operands, report) = Box::pin(space).await?;
        let mut rows: Vec<(String, Space)> = Vec::new();
        for (path, quotas) in &operands {
            let path = if quotas.is_empty() { "" } else { path.trim_start_matches('/') };
            let row = (format!("quarry:///{path}"), cluster.within(quotas));
            if !rows.contains(&row) {
                rows.push(row);
            }
        }
        if rows.is_empty() {
            rows.push(("quarry:///".to_owned(), cluster));
        }
        if context.json {
            let spaces = rows.iter().map(|(_, space)| *space);
            let space = spaces.min_by_key(|space| space.free).unwrap_or(cluster);
            return context.print_json(&json!({
                "total": space.total,
                "used": space.total.saturating_sub(space.free),
                "available": space.free.min(cluster.free),
                "inodes": space.files - space.files_free,
                "space": report.as_ref().map(SpaceReport::json),
            }));
        }
        let (unit, columns) = match (self.inodes, self.human_readable, self.mebibytes) {
            (true, ..) => (1, ["Inodes", "IUsed", "IFree", "IUse%"]),
            (_, true, _) => (1, ["Size", "Used", "Avail", "Use%"]),
            (.., true) => (1 << 20, ["1M-blocks", "Used", "Available", "Use%"]),
            _ => (1 << 10, ["1K-blocks", "Used", "Available", "Use%"]),
        };
        let number = |value: u64| {
            if self.human_readable {
                human(value)
            } else {
                value.div_ceil(unit).to_string()
            }
        };
        let mut table = Table::new(&[&["Filesystem"], &columns[..]].concat(), &[1, 2, 3, 4]);
        for (name, space) in rows {
            let (total, free, in_cluster) = if self.inodes {
                (space.files, space.files_free, cluster.files_free)
            } else {
                (space.total, space.free, cluster.free)
            };
            let used = total.saturating_sub(free);
            let percent = match total {
                0 => "-".to_owned(),
                _ => format!("{}%", (u128::from(used) * 100).div_ceil(u128::from(total))),
            };
            let available = number(free.min(in_cluster));
            table.row(vec![name, number(total), number(used), available, percent]);
        }
        let mut text = table.text();
        if let Some(report) = report {
            text = format!("{text}\n{}", report.tables(&number));
        }
        let lines: Vec<&str> = text.lines().map(str::trim_start).collect();
        context.print(&(lines.join("\n") + "\n"))
    }
}
