//! `quarry scrub`: verifies all stored data, and shows when that last happened.

use crate::context::Context;
use crate::error::Reported;
use crate::output::format::{counted, exactly};
use crate::parse::{id, value};
use anyhow::Result;
use clap::Subcommand;
use quarry_admin::subsystems::scrub::{self, Report};
use quarry_client::Client;
use quarry_common::ids::DiskId;
use quarry_common::note;
use quarry_common::wire::meta::scrub::{ScrubChange, ScrubStatus, check_interval};

/// Verify all stored data, and repair bad replicas
///
/// Each disk does this by itself, so that every chunk is verified within 14 days. It reads its chunks from the device,
/// compares them with the metadata, and replaces bad replicas from other disks. It reads at full speed while its
/// dataserver is idle, and yields to clients otherwise.
#[derive(Debug, clap::Args)]
pub struct Scrub {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Verify everything now
    ///
    /// The scrub continues after restarts, and a disk that is down begins when it returns.
    Start {
        /// Wait until everything is verified and repaired. Exits with 1 if a disk was not verified or a bad replica remains
        #[arg(long)]
        wait: bool,
        /// Scrub only this disk
        #[arg(long, value_name = "ID", value_parser = id::disk)]
        disk: Option<DiskId>,
    },
    /// Show when each disk was last verified, its progress and its bad replicas
    Status,
    /// Cancel a scrub that was started by hand. Automatic scrubbing continues
    Stop {
        /// Cancel it only on this disk
        #[arg(long, value_name = "ID", value_parser = id::disk)]
        disk: Option<DiskId>,
    },
    /// Change how often everything is verified
    Set {
        /// Verify every chunk within this time [initially: 14d]
        #[arg(long, value_name = "DURATION", value_parser = interval)]
        every: u32,
    },
}

fn interval(text: &str) -> Result<u32, String> {
    let seconds = value::whole_seconds(text)?;
    check_interval(seconds).map_err(|error| error.text)?;
    Ok(seconds)
}

impl Scrub {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors; [`Reported`] if a scrub that was waited for leaves something unverified or bad.
    pub async fn run(self, context: &Context) -> Result<()> {
        let change = match self.action {
            Action::Start { wait: true, disk } => return start_and_wait(context, disk).await,
            Action::Start { disk, .. } => ScrubChange::Start(disk),
            Action::Stop { disk } => ScrubChange::Stop(disk),
            Action::Set { every } => ScrubChange::SetInterval(every),
            Action::Status => {
                let ask = async |client: &Client| Ok(client.scrub_status().await?);
                let status = context.ask(ask).await?;
                return if context.json {
                    context.print_json(&Report(&status).json())
                } else {
                    context.print(&Report(&status).text())
                };
            }
        };
        let ask = async |client: &Client| Ok(client.change_scrub(change).await?);
        let status = context.with_client(ask).await?;
        if context.json {
            context.print_json(&Report(&status).json())
        } else {
            context.print(&confirmation(change, &status))
        }
    }
}

fn confirmation(change: ScrubChange, status: &ScrubStatus) -> String {
    match change {
        ScrubChange::Start(disk) => {
            let all = || counted(status.disks.len() as u64, "disk", "disks");
            let disks = disk.map_or_else(all, |disk| format!("disk {disk}"));
            format!("started a scrub of {disks}: 'quarry scrub status' shows its progress\n")
        }
        ScrubChange::Stop(_) => {
            "the scrub is cancelled; automatic scrubbing continues\n".to_owned()
        }
        ScrubChange::SetInterval(seconds) => {
            format!("every chunk is now verified within {}\n", exactly(seconds))
        }
    }
}

async fn start_and_wait(context: &Context, disk: Option<DiskId>) -> Result<()> {
    let scrub = async |client: &Client| scrub::start_and_wait(client, disk, !context.json).await;
    let outcome = context.with_transfer_client(scrub).await?;
    if context.json {
        context.print_json(&outcome.json())?
    } else {
        context.print(&outcome.text())?
    }
    let problems = outcome.problems();
    for problem in &problems {
        note!("quarry: scrub: {problem}");
    }
    if problems.is_empty() { Ok(()) } else { Err(Reported.into()) }
}
