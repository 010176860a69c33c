//! `quarry disk`: lists, drains and removes disks.

pub mod retire;

use crate::context::Context;
use crate::output::format::{grouped, human};
use crate::output::table::Table;
use crate::parse::id;
use crate::parse::path::escaped;
use anyhow::Result;
use clap::Subcommand;
use quarry_admin::subsystems::drains::{self, DrainProgress};
use quarry_admin::subsystems::encryption;
use quarry_common::Code;
use quarry_common::encryption::Encryption;
use quarry_common::ids::DiskId;
use quarry_common::map::DiskState;
use quarry_common::wire::health::{disks, has_reported, is_replaced, used, used_percent};
use quarry_common::wire::meta::pools::Classes;
use quarry_common::wire::meta::retirement::{Device, Retirements};
use quarry_common::wire::meta::servers::ServerRole;
use quarry_common::wire::meta::workers::EncryptionStatus;
use quarry_common::wire::meta::{DiskStatus, Liveness, ServerStatus, Status};
use serde_json::{Value, json};

/// List, drain and remove the cluster's disks
#[derive(Debug, clap::Args)]
pub struct Disk {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List all disks with their state and usage
    ///
    /// A replaced disk stays in the list with the state 'replaced' until you remove it.
    /// Disk ids are never reused.
    #[command(verbatim_doc_comment)]
    List,
    /// Move all data off a disk while the cluster serves
    ///
    /// The disk keeps each replica until its replacement is complete. The drain is refused
    /// if too few hosts would remain or the data would not fit. For a disk that is down, it
    /// starts the rebuild at once.
    #[command(verbatim_doc_comment)]
    Drain {
        /// The disk, as 'quarry disk list' shows it
        #[arg(value_parser = id::disk)]
        id: DiskId,
        /// Show the progress, and return when the disk is drained
        #[arg(long)]
        wait: bool,
    },
    /// Cancel a drain or a pending removal, and use the disk again
    Undrain {
        /// The disk, as 'quarry disk list' shows it
        #[arg(value_parser = id::disk)]
        id: DiskId,
        /// Return when data has stopped moving
        #[arg(long)]
        wait: bool,
    },
    /// Drain a disk, and then take it out of the cluster for good
    ///
    /// A dead disk is removed once its data is rebuilt. A removed disk is never admitted
    /// again; its emptied directory becomes a new disk.
    #[command(verbatim_doc_comment)]
    Remove {
        /// The disk, as 'quarry disk list' shows it
        #[arg(value_parser = id::disk)]
        id: DiskId,
        /// Show the progress, and return when the disk is removed
        #[arg(long)]
        wait: bool,
        /// Remove a dead disk even if it may have the last replica of some data, which is then lost
        #[arg(long)]
        force: bool,
    },
}

impl Disk {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::List => {
                let ask = async |client: &quarry_client::Client| {
                    let status = client.status().await?;
                    let drains = match client.retirements().await {
                        // The leader runs the first release.
                        Err(error) if error.code == Code::NotSupported => Retirements::default(),
                        drains => drains?,
                    };
                    Ok((
                        status,
                        drains,
                        client.device_classes().await?,
                        encryption::status(client).await?,
                    ))
                };
                let (status, drains, classes, at_rest) = Box::pin(context.ask(ask)).await?;
                if context.json {
                    context.print_json(&json(&status, &drains, &classes, &at_rest))
                } else {
                    context.print(&text(&status, &drains, &classes, &at_rest))
                }
            }
            Action::Drain { id, wait } => retire::drain(context, Device::Disk(id), wait).await,
            Action::Undrain { id, wait } => retire::undrain(context, Device::Disk(id), wait).await,
            Action::Remove { id, wait, force } => {
                retire::remove(context, Device::Disk(id), force, wait).await
            }
        }
    }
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

fn encryption_of(
    at_rest: &EncryptionStatus,
    server: &ServerStatus,
    disk: &DiskStatus,
) -> Option<&'static str> {
    let wanted = (ServerRole::Dataserver, server.server, &disk.report.path);
    let found = at_rest
        .directories
        .iter()
        .find(|one| (one.role, one.server, &one.path) == wanted);
    found.map(|one| one.encryption.name())
}

fn text(
    status: &Status,
    drains: &Retirements,
    classes: &Classes,
    at_rest: &EncryptionStatus,
) -> String {
    let mut head = vec![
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
    let has_classes = !classes.disks.is_empty();
    head.extend(has_classes.then_some("class"));
    let has_encryption = at_rest
        .directories
        .iter()
        .any(|one| one.encryption != Encryption::None);
    head.extend(has_encryption.then_some("encryption"));
    let mut table = Table::new(&head, &[0, 2, 4, 5, 6, 7, 8]);
    for (server, disk) in disks(status) {
        let (bytes, share) = (used(disk), used_percent(disk));
        let reported = |text| if has_reported(disk) { text } else { "-".to_owned() };
        let mut row = vec![
            disk.disk.to_string(),
            state(server, disk),
            server.server.to_string(),
            server.host.clone(),
            reported(human(bytes)),
            reported(human(disk.report.total)),
            reported(format!("{share}%")),
            reported(grouped(disk.report.chunks)),
            disk.groups.to_string(),
            escaped(disk.report.path.as_bytes()),
        ];
        if has_classes {
            row.push(
                classes
                    .disks
                    .get(&disk.disk)
                    .map_or("-", String::as_str)
                    .to_owned(),
            );
        }
        row.extend(has_encryption.then(|| {
            encryption_of(at_rest, server, disk)
                .unwrap_or("-")
                .to_owned()
        }));
        table.row(row);
    }
    let mut text = table.text();
    for (_, disk) in disks(status) {
        if let Some(why) = &disk.report.failed {
            text.push_str(&format!("  disk {} has failed: {why}\n", disk.disk));
        }
    }
    let section = drains::section(drains);
    for line in [section.notices(), section.problems()].concat() {
        text.push_str(&format!("  {line}\n"));
    }
    text
}

fn json(
    status: &Status,
    drains: &Retirements,
    classes: &Classes,
    at_rest: &EncryptionStatus,
) -> Value {
    let disk = |(server, disk): (&ServerStatus, &DiskStatus)| {
        let drain = DrainProgress::of(drains, Device::Disk(disk.disk));
        json!({
            "disk": disk.disk,
            "server": server.server,
            "host": server.host,
            "address": server.address,
            "up": disk.serves == Liveness::Up,
            "state": state(server, disk),
            "returns_in_ms": disk.returns_in_ms,
            "failed": disk.report.failed,
            "reported": has_reported(disk),
            "lost": disk.report.lost,
            "total": disk.report.total,
            "free": disk.report.free,
            "chunks": disk.report.chunks,
            "groups": disk.groups,
            "class": classes.disks.get(&disk.disk),
            "encryption": encryption_of(at_rest, server, disk),
            "path": disk.report.path,
            "drain": (drain.disks() > 0).then(|| drain.json()),
        })
    };
    disks(status).map(disk).collect()
}
