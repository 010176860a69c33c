//! `quarry disk list`, and the disk usage calculations that `quarry status` shares.

use crate::context::Context;
use crate::output::format::{grouped, human};
use crate::output::table::Table;
use crate::parse::path::escaped;
use anyhow::Result;
use clap::Subcommand;
use quarry_common::limits::kept_from_clients;
use quarry_common::map::DiskState;
use quarry_common::wire::meta::{DiskStatus, Liveness, ServerStatus, Status};
use serde_json::{Value, json};

/// Inspect the cluster's disks
#[derive(Debug, clap::Args)]
pub struct Disk {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List all disks with their state and usage
    ///
    /// A replaced disk stays in the list with the state 'replaced'. Disk ids are never
    /// reused.
    #[command(verbatim_doc_comment)]
    List,
}

impl Disk {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::List => {
                let ask = async |client: &quarry_client::Client| Ok(client.status().await?);
                let status = context.ask(ask).await?;
                match context.json {
                    true => context.print_json(&json(&status)),
                    false => context.print(&text(&status)),
                }
            }
        }
    }
}

/// Each disk with its server.
pub fn disks(status: &Status) -> impl Iterator<Item = (&ServerStatus, &DiskStatus)> {
    let servers = status.servers.iter();
    servers.flat_map(|server| server.disks.iter().map(move |disk| (server, disk)))
}

/// Bytes in use, and their share of the disk's capacity in per cent.
pub fn used(disk: &DiskStatus) -> (u64, u64) {
    let used = disk.report.total.saturating_sub(disk.report.free);
    let share = (u128::from(used) * 100).checked_div(u128::from(disk.report.total));
    (used, share.unwrap_or(0) as u64)
}

/// Bytes that clients may still write to it.
pub fn available(disk: &DiskStatus) -> u64 {
    let kept = kept_from_clients(disk.report.total);
    disk.report.free.saturating_sub(kept)
}

/// Whether the disk is out and a newer disk uses its directory.
pub fn is_replaced(server: &ServerStatus, disk: &DiskStatus) -> bool {
    let newer =
        |other: &DiskStatus| other.disk > disk.disk && other.report.path == disk.report.path;
    disk.state == DiskState::Out && server.disks.iter().any(newer)
}

/// A disk's state in a word or two.
fn state(server: &ServerStatus, disk: &DiskStatus) -> String {
    if is_replaced(server, disk) {
        return "replaced".to_owned();
    }
    let serves = match (&disk.report.failed, disk.serves, disk.returns_in_ms) {
        (Some(_), ..) => "failed".to_owned(),
        (None, Liveness::Up, _) => "up".to_owned(),
        (None, Liveness::Unknown, _) => "unknown".to_owned(),
        (None, Liveness::Down, Some(ms)) => format!("up in {} s", ms.div_ceil(1000)),
        (None, Liveness::Down, None) => "down".to_owned(),
    };
    match disk.state {
        DiskState::In => serves,
        DiskState::Draining => format!("{serves}, draining"),
        DiskState::Out => format!("{serves}, out"),
    }
}

fn text(status: &Status) -> String {
    let head = [
        "disk",
        "state",
        "server",
        "host",
        "used",
        "capacity",
        "full",
        "chunks",
        "PGs",
        "directory",
    ];
    let mut table = Table::new(&head, &[0, 2, 4, 5, 6, 7, 8]);
    for (server, disk) in disks(status) {
        let (bytes, share) = used(disk);
        table.row(vec![
            disk.disk.to_string(),
            state(server, disk),
            server.server.to_string(),
            server.host.clone(),
            human(bytes),
            human(disk.report.total),
            format!("{share}%"),
            grouped(disk.report.chunks),
            disk.groups.to_string(),
            escaped(disk.report.path.as_bytes()),
        ]);
    }
    let mut text = table.text();
    for (_, disk) in disks(status) {
        if let Some(why) = &disk.report.failed {
            text.push_str(&format!("  disk {} has failed: {why}\n", disk.disk));
        }
    }
    text
}

fn json(status: &Status) -> Value {
    let disk = |(server, disk): (&ServerStatus, &DiskStatus)| {
        json!({
            "disk": disk.disk,
            "server": server.server,
            "host": server.host,
            "address": server.address,
            "up": disk.serves == Liveness::Up,
            "state": state(server, disk),
            "returns_in_ms": disk.returns_in_ms,
            "failed": disk.report.failed,
            "lost": disk.report.lost,
            "total": disk.report.total,
            "free": disk.report.free,
            "chunks": disk.report.chunks,
            "groups": disk.groups,
            "path": disk.report.path,
        })
    };
    disks(status).map(disk).collect()
}
