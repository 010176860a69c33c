//! `quarry balance`: shows, paces and pauses the balancing of data across disks.

use crate::context::Context;
use anyhow::Result;
use clap::Subcommand;
use quarry_admin::subsystems::balance::{Report, seconds_left, stall};
use quarry_client::Client;
use quarry_common::note;
use quarry_common::wire::meta::balance::{BalanceOp, BalanceStatus, MovePace};
use std::time::{Duration, Instant};

/// The interval between checks while waiting.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// The shortest interval between two lines of progress.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// Show, pace or pause the balancing of data across disks
#[derive(Debug, clap::Args)]
pub struct Balance {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show how evenly the disks are filled, what is moving, and when that will end
    ///
    /// Balancing is automatic. It keeps the fullest disk within a tenth of the mean, as far as hosts and racks allow.
    /// SHARE is a disk's placement groups per capacity, relative to the mean. USED is how full it is.
    Status {
        /// Wait until nothing is left to move
        #[arg(long)]
        wait: bool,
    },
    /// Stop balancing and splitting
    ///
    /// Moves that have started finish. Rebuilds and drains continue.
    Pause,
    /// Continue balancing after a pause
    Resume,
    /// Set how fast data moves while clients are active, for balancing and drains
    ///
    /// A disk under heavy client load moves data for this share of the time. The share grows as its load falls, up to
    /// full speed without clients. A higher pace finishes sooner and slows clients more. The default is 5%.
    Pace {
        /// From 1 to 100, with or without '%'
        #[arg(value_parser = parse_pace)]
        percent: MovePace,
    },
}

fn parse_pace(text: &str) -> Result<MovePace, &'static str> {
    let text = text.trim();
    let number = text.strip_suffix('%').unwrap_or(text).trim_end();
    // Zero is out of range, so text that is no number gets the same message.
    MovePace::try_from(number.parse::<u8>().unwrap_or(0))
}

impl Balance {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        let op = match self.action {
            Action::Status { .. } => BalanceOp::Status,
            Action::Pause => BalanceOp::Pause,
            Action::Resume => BalanceOp::Resume,
            Action::Pace { percent } => BalanceOp::SetPace(percent),
        };
        let (status, stalled, left) = match self.action {
            Action::Status { wait: true } => {
                (context.with_transfer_client(wait).await?, None, None)
            }
            _ => {
                let ask = async |client: &Client| {
                    let status = client.balance(op).await?;
                    let stalled = stall(client, &status).await?;
                    let left = seconds_left(client, &status)
                        .await?
                        .filter(|_| stalled.is_none());
                    Ok((status, stalled, left))
                };
                context.ask(ask).await?
            }
        };
        match (context.json, op) {
            (true, _) => {
                let mut value = Report(&status).json();
                value["stalled"] = stalled.into();
                value["seconds_left"] = left.into();
                context.print_json(&value)
            }
            (false, BalanceOp::Status) => {
                let stalled = stalled.map(|line| line + "\n").unwrap_or_default();
                let used = async |client: &Client| {
                    Ok(quarry_admin::subsystems::balance::used_percent(client).await?)
                };
                let used = context.ask(used).await?;
                context.print(&(stalled + &Report(&status).text_with_use(left, &used)))
            }
            (false, BalanceOp::Pause) => {
                context.print("balancing is paused: 'quarry balance resume' continues it\n")
            }
            (false, BalanceOp::Resume) => context.print("balancing is on\n"),
            (false, BalanceOp::SetPace(_)) => context.print(&(Report(&status).pace() + "\n")),
        }
    }
}

async fn wait(client: &Client) -> Result<BalanceStatus> {
    let mut reported = (String::new(), Instant::now());
    loop {
        let status = client.balance(BalanceOp::Status).await?;
        if status.is_settled() {
            return Ok(status);
        }
        if reported.0.is_empty() || reported.1.elapsed() >= REPORT_EVERY {
            let stalled = stall(client, &status).await?;
            let left = seconds_left(client, &status).await?;
            let line = stalled.unwrap_or_else(|| Report(&status).outlook(left));
            if line != reported.0 {
                note!("{line}");
            }
            reported = (line, Instant::now());
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}
