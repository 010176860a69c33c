//! `quarry what-if`: the effect that the loss of disks, dataservers or racks would have on files.

use crate::context::Context;
use crate::output::format::{counted, human};
use crate::parse::id;
use anyhow::Result;
use quarry_client::Client;
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::typed::clean;
use quarry_common::wire::meta::fsck::{FileUse, Kept, Selection};
use quarry_common::wire::meta::retirement::{Device, Impact};
use serde_json::{Value, json};

/// Show what the loss of disks, dataservers or racks would do
///
/// Lists the files that would be degraded (fewer replicas or fragments) or unavailable (no
/// replica that is up, or too few fragments), and says whether the rebuild would fit.
/// Everything named is lost at once, in addition to what is down now. Changes nothing.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
#[command(group = clap::ArgGroup::new("lost").required(true).multiple(true).args(["disk", "server", "rack"]))]
pub struct WhatIf {
    /// A disk; repeat the flag or separate ids by commas
    #[arg(long, value_name = "ID", value_delimiter = ',', value_parser = id::disk)]
    disk: Vec<DiskId>,
    /// A dataserver with all its disks, and the metaserver on its machine
    #[arg(long, visible_alias = "dataserver", value_name = "ID", value_delimiter = ',', value_parser = id::dataserver)]
    server: Vec<ServerId>,
    /// All dataservers with this rack label
    #[arg(long, value_name = "LABEL", value_delimiter = ',')]
    rack: Vec<String>,
    /// Count placement groups only, which saves a scan of all files
    #[arg(long)]
    no_files: bool,
}

/// The numbers of affected files.
#[derive(Default)]
struct Counts {
    degraded: u64,
    unavailable: u64,
}

impl WhatIf {
    /// Runs the command. Files are printed as they are found, also in JSON, so that memory does not grow with them.
    ///
    /// # Errors
    /// Something named does not exist, or a request fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let disks = self.disk.iter().copied().map(Device::Disk);
        let devices = disks.chain(self.server.iter().copied().map(Device::Server));
        let racks = self.rack.iter().map(|rack| clean(rack));
        let devices = devices.collect();
        let racks = Vec::from_iter(racks);
        let work = async |client: &Client| {
            let impact = client.what_if(devices, racks.clone()).await?;
            let quorum = client.quorum_loss(self.server.clone(), racks).await?;
            if context.json {
                context.print("{\n  \"files\": [")?;
            }
            let counts = if self.no_files {
                None
            } else {
                Some(print_files(context, client, &impact).await?)
            };
            if !context.json {
                let heading = self.heading(&impact.disks);
                let text = summary(&impact, counts.as_ref(), quorum);
                return context.print(&format!("{heading}:\n{text}"));
            }
            let rest =
                serde_json::to_string_pretty(&summary_json(&impact, counts.as_ref(), quorum))?;
            context.print(&format!("\n  ],{}\n", rest.trim_start_matches('{')))
        };
        context.with_client(work).await
    }

    /// Names the devices and racks of the command line, and the `lost` disks that they stand for.
    fn heading(&self, lost: &[DiskId]) -> String {
        let ids: Vec<String> = lost.iter().map(DiskId::to_string).collect();
        let lost = match ids.len() {
            0 => return "no disk would be lost".to_owned(),
            1 => format!("disk {}", ids[0]),
            _ => format!("disks {}", ids.join(", ")),
        };
        if self.server.is_empty() && self.rack.is_empty() {
            return format!("without {lost}");
        }
        let disks = self.disk.iter().map(|id| format!("disk {id}"));
        let servers = self.server.iter().map(|id| format!("dataserver {id}"));
        let racks = self.rack.iter().map(|rack| format!("rack {}", clean(rack)));
        let named: Vec<String> = disks.chain(servers).chain(racks).collect();
        format!("without {} ({lost})", named.join(", "))
    }
}

async fn print_files(context: &Context, client: &Client, impact: &Impact) -> Result<Counts> {
    let mut counts = Counts::default();
    let mut printed = Ok(());
    if impact.count(Impact::DEGRADED) + impact.count(Impact::UNAVAILABLE) == 0 {
        return Ok(counts);
    }
    let visit = |file: FileUse| {
        let is_first = counts.degraded + counts.unavailable == 0;
        let (count, state) = match file.rank {
            Impact::UNAVAILABLE => (&mut counts.unavailable, "unavailable"),
            _ => (&mut counts.degraded, "degraded"),
        };
        *count += 1;
        if printed.is_ok() {
            printed = print_file(context, &file, state, is_first);
        }
    };
    let selection = Selection::Groups(impact.groups.clone());
    client.files_using(selection, visit).await?;
    printed.map(|()| counts)
}

fn print_file(context: &Context, file: &FileUse, state: &str, is_first: bool) -> Result<()> {
    if context.json {
        let value = json!({
            "path": String::from_utf8_lossy(&file.path),
            "inode": file.inode,
            "state": state,
            "kept": file.kept.name(),
            "bytes": file.bytes,
        });
        return context.print(&format!("{}\n    {value}", if is_first { "" } else { "," }));
    }
    let remark = match file.kept {
        Kept::Live | Kept::Snapshot => String::new(),
        Kept::Removed => " (removed)".to_owned(),
        Kept::Unnamed => format!("(inode {} without a name)", file.inode),
    };
    let state = format!("{state:<11}  ");
    let name = context.name(&file.path);
    context.print_bytes(&[state.as_bytes(), &name[..], remark.as_bytes(), &b"\n"[..]].concat())
}

fn summary(impact: &Impact, counts: Option<&Counts>, quorum_loss: Option<String>) -> String {
    let mut text = String::new();
    for (label, rank, files) in [
        (
            "unavailable",
            Impact::UNAVAILABLE,
            counts.map(|counts| counts.unavailable),
        ),
        (
            "degraded",
            Impact::DEGRADED,
            counts.map(|counts| counts.degraded),
        ),
    ] {
        let files = files.map(|files| format!("{} in ", counted(files, "file", "files")));
        let groups = counted(
            impact.count(rank) as u64,
            "placement group",
            "placement groups",
        );
        text.push_str(&format!(
            "  {label:<11}  {}{groups}\n",
            files.unwrap_or_default()
        ));
    }
    let writes = match (quorum_loss, impact.writable) {
        (Some(reason), _) => format!("stop, and so do reads: {reason}"),
        (None, true) => "continue".to_owned(),
        (None, false) => "stop: too few disks would remain".to_owned(),
    };
    let mut rebuild = match &impact.obstacle {
        Some(obstacle) => format!("does not fit: {obstacle}"),
        None => format!(
            "fits: about {} to copy, {} available",
            human(impact.rebuild_bytes),
            human(impact.available_bytes)
        ),
    };
    if impact.count(Impact::UNAVAILABLE) > 0 {
        rebuild.push_str("; unavailable data cannot be rebuilt");
    }
    text + &format!("  writes       {writes}\n  rebuild      {rebuild}\n")
}

fn summary_json(impact: &Impact, counts: Option<&Counts>, quorum_loss: Option<String>) -> Value {
    json!({
        "disks": impact.disks,
        "degraded_files": counts.map(|counts| counts.degraded),
        "unavailable_files": counts.map(|counts| counts.unavailable),
        "degraded_groups": impact.count(Impact::DEGRADED),
        "unavailable_groups": impact.count(Impact::UNAVAILABLE),
        "writable": impact.writable,
        "quorum_loss": quorum_loss,
        "rebuild": {
            "fits": impact.obstacle.is_none(),
            "bytes": impact.rebuild_bytes,
            "available_bytes": impact.available_bytes,
            "obstacle": impact.obstacle,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heading_names_the_lost_devices() {
        let mut command = WhatIf {
            disk: vec![DiskId(5)],
            server: Vec::new(),
            rack: Vec::new(),
            no_files: false,
        };
        assert_eq!(command.heading(&[DiskId(5)]), "without disk 5");
        command.disk.clear();
        command.server.push(ServerId(2));
        let lost = [DiskId(3), DiskId(4)];
        assert_eq!(command.heading(&lost), "without dataserver 2 (disks 3, 4)");
        command.rack.push("a".into());
        assert_eq!(
            command.heading(&lost),
            "without dataserver 2, rack a (disks 3, 4)"
        );
    }
}
