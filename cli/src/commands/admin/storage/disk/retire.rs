//! `drain`, `undrain` and `remove`, of a disk or of a dataserver.

use crate::context::Context;
use anyhow::{Context as _, Result, bail};
use quarry_admin::subsystems::drains::{DrainProgress, command, name_device};
use quarry_client::Client;
use quarry_common::map::Topology;
use quarry_common::wire::meta::retirement::{Device, DrainPhase, Retirements};
use serde_json::json;
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

/// The interval between requests while waiting.
const POLL_EVERY: Duration = Duration::from_millis(250);

/// The interval between lines of progress when standard error is not a terminal.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// After an undrain, data has stopped moving when no group has been backfilling for this long.
const IDLE_FOR: Duration = Duration::from_secs(3);

/// Starts a drain and reports how far it is.
///
/// # Errors
/// The cluster refuses it, or it is cancelled during the wait.
pub async fn drain(context: &Context, device: Device, wait: bool) -> Result<()> {
    let work = async |client: &Client| {
        let mut list = client.drain(device).await?;
        let disks = DrainProgress::of(&list, device).disks();
        let mut line = ProgressLine::new();
        loop {
            let progress = DrainProgress::of(&list, device);
            if progress.disks() < disks {
                drop(line);
                return report_ended(context, client, device, "drain").await;
            }
            if !wait || progress.phase() == DrainPhase::Drained {
                drop(line);
                return report(context, &progress);
            }
            line.show_drain(&progress);
            list = poll(client, device).await?;
        }
    };
    context.with_transfer_client(work).await
}

/// Requests a removal. Even without `wait`, it stays for the few seconds that one takes with no data left to move.
///
/// # Errors
/// The cluster refuses it, or it is cancelled during the wait.
pub async fn remove(context: &Context, device: Device, force: bool, wait: bool) -> Result<()> {
    let work = async |client: &Client| {
        let mut list = client.remove_device(device, force).await?;
        let mut line = ProgressLine::new();
        loop {
            let progress = DrainProgress::of(&list, device);
            if !progress.removes() {
                drop(line);
                return report_ended(context, client, device, "removal").await;
            }
            let is_slow = progress.phase() == DrainPhase::Moving || progress.obstacle().is_some();
            if is_slow && !wait {
                drop(line);
                return report(context, &progress);
            }
            if wait {
                line.show_drain(&progress);
            }
            list = poll(client, device).await?;
        }
    };
    context.with_transfer_client(work).await
}

/// Cancels a drain or a pending removal.
///
/// # Errors
/// The cluster refuses it.
pub async fn undrain(context: &Context, device: Device, wait: bool) -> Result<()> {
    let work = async |client: &Client| {
        client.undrain(device).await?;
        if wait {
            wait_until_settled(client).await?;
        }
        let text =
            format!("{device} is not draining, and takes its share of the data when it is up\n");
        report_state(context, device, "in", &text)
    };
    context.with_transfer_client(work).await
}

async fn poll(client: &Client, device: Device) -> Result<Retirements> {
    tokio::time::sleep(POLL_EVERY).await;
    let list = client.retirements().await;
    list.with_context(|| format!("cannot follow the drain of {device}, which continues"))
}

async fn wait_until_settled(client: &Client) -> Result<()> {
    let mut line = ProgressLine::new();
    let mut busy_at = Instant::now();
    loop {
        tokio::time::sleep(POLL_EVERY).await;
        let pools = client.status().await?.pools;
        let moving: u32 = pools.iter().map(|(.., counts)| counts.rebuilding).sum();
        if moving > 0 {
            busy_at = Instant::now();
            line.show(&format!("{moving} placement groups are moving"));
        } else if busy_at.elapsed() >= IDLE_FOR {
            return Ok(());
        }
    }
}

fn report(context: &Context, progress: &DrainProgress<'_>) -> Result<()> {
    if context.json {
        return context.print_json(&progress.json());
    }
    let mut text = format!("{}\n", progress.text());
    if let Some(obstacle) = progress.obstacle() {
        text.push_str(&format!("waiting: {obstacle}\n"));
    }
    if progress.phase() < DrainPhase::Drained {
        text.push_str(
            "keep it running; 'quarry status' shows the progress, and --wait follows it\n",
        );
    }
    context.print(&text)
}

/// Reports on a device that is no longer being drained: it was removed, or an admin undrained it.
async fn report_ended(
    context: &Context,
    client: &Client,
    device: Device,
    what: &str,
) -> Result<()> {
    if is_in(&client.refresh_map().await?.topology, device) {
        let undrain = command("undrain", device);
        bail!("the {what} of {device} was cancelled with {undrain}");
    }
    let next = match device {
        Device::Disk(_) => "take its directory out of its dataserver's configuration",
        Device::Server(_) => "its certificate is revoked, and its process can be stopped",
    };
    report_state(
        context,
        device,
        "removed",
        &format!("{device} is removed: {next}\n"),
    )
}

fn is_in(topology: &Topology, device: Device) -> bool {
    match device {
        Device::Disk(disk) => topology.disks.contains_key(&disk),
        Device::Server(server) => topology.servers.contains_key(&server),
    }
}

fn report_state(context: &Context, device: Device, state: &str, text: &str) -> Result<()> {
    if !context.json {
        return context.print(text);
    }
    let mut value = json!({ "state": state });
    name_device(&mut value, device);
    context.print_json(&value)
}

/// Progress on standard error: one line that is redrawn on a terminal, and otherwise a line from time to time.
pub struct ProgressLine {
    bar: Option<indicatif::ProgressBar>,
    logged_at: Option<Instant>,
    obstacle: Option<String>,
}

impl ProgressLine {
    pub fn new() -> ProgressLine {
        let bar = std::io::stderr().is_terminal().then(|| {
            let style = indicatif::ProgressStyle::with_template("{wide_msg}");
            indicatif::ProgressBar::no_length().with_style(style.expect("the template is valid"))
        });
        ProgressLine {
            bar,
            logged_at: None,
            obstacle: None,
        }
    }

    pub fn show(&mut self, text: &str) {
        if let Some(bar) = &self.bar {
            bar.set_message(text.to_owned());
        } else if self.logged_at.is_none_or(|at| at.elapsed() >= LOG_EVERY) {
            self.logged_at = Some(Instant::now());
            self.log(text);
        }
    }

    fn show_drain(&mut self, progress: &DrainProgress<'_>) {
        self.show(&progress.text());
        if let (None, Some(obstacle)) = (&self.obstacle, progress.obstacle()) {
            self.log(&format!("waiting: {obstacle}"));
        }
        self.obstacle = progress.obstacle().map(str::to_owned);
    }

    fn log(&self, text: &str) {
        // A closed standard error must not end the wait.
        let write = || writeln!(std::io::stderr(), "{text}").ok();
        match &self.bar {
            Some(bar) => bar.suspend(write),
            None => write(),
        };
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
