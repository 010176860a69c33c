//! The scenarios. Each begins and ends with a clean cluster, so any selection of them can run.

mod servers;
mod users;

use crate::meter::Cost;
use crate::rig::Rig;
use crate::site::{DISKS, Setup};
use anyhow::{Context, Result, ensure};
use clap::{ValueEnum, value_parser};
use std::num::NonZeroUsize;
use std::time::Duration;

#[derive(Clone, clap::Args)]
pub struct Args {
    /// The scenarios, which run in the listed order; all by default
    scenarios: Vec<Scenario>,
    /// Hollow dataservers, of twelve disks each
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u32).range(4..=5_000))]
    pub hosts: u32,
    /// Real metaservers
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=7))]
    pub metaservers: u32,
    /// Hollow clients per host
    #[arg(long, default_value_t = 10)]
    clients_per_host: usize,
    /// Clients that start or connect at a time; with more, their own handshakes starve a small machine
    #[arg(long, default_value = "100")]
    pub clients_at_once: NonZeroUsize,
    /// One client in this many is active
    #[arg(long, default_value = "10")]
    pub active_one_in: NonZeroUsize,
    /// Files per host, of one chunk each
    #[arg(long, default_value_t = 40, value_parser = value_parser!(u32).range(1..))]
    files_per_host: u32,
    /// Hosts that the rolling restart covers
    #[arg(long, default_value_t = 5)]
    rolling_hosts: u32,
    /// The length of an idle step
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    idle: u64,
    /// The silence after which the leader marks a host down; raise it on an overloaded machine
    #[arg(long, default_value_t = 20, value_name = "SECONDS")]
    pub down_after: u64,
    /// The metaservers' election timeout; raise it on an overloaded machine
    #[arg(long, default_value_t = 3_000, value_name = "MS")]
    pub election_timeout_ms: u64,
    /// Print each step as a line of JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Scenario {
    Idle,
    Stat,
    Restart,
    RollingRestart,
    RackLoss,
    ColdStart,
    Expansion,
    Deletion,
    Clients,
    Failover,
}

pub async fn run(setup: &Setup, args: Args) -> Result<()> {
    let mut scenarios = Scenario::value_variants().to_vec();
    scenarios.retain(|scenario| args.scenarios.is_empty() || args.scenarios.contains(scenario));
    ensure!(
        args.metaservers >= 3 || !scenarios.contains(&Scenario::Failover),
        "failover needs three metaservers"
    );
    ensure!(
        args.hosts >= 10 || !scenarios.contains(&Scenario::RackLoss),
        "rack-loss needs ten hosts"
    );
    if !args.json {
        println!(
            "{} hosts, {} disks\n{}",
            args.hosts,
            args.hosts * DISKS,
            Cost::HEADER
        );
    }
    let rig = &mut Rig::start(setup, args).await?;
    servers::first_start(rig).await?;
    users::write_files(rig).await?;
    for scenario in scenarios {
        let outcome = match scenario {
            Scenario::Idle => idle(rig, "idle").await,
            Scenario::Stat => users::stat(rig).await,
            Scenario::Restart => servers::restart(rig).await,
            Scenario::RollingRestart => servers::rolling_restart(rig).await,
            Scenario::RackLoss => servers::rack_loss(rig).await,
            Scenario::ColdStart => servers::cold_start(rig).await,
            Scenario::Expansion => servers::expansion(rig).await,
            Scenario::Deletion => users::deletion(rig).await,
            Scenario::Clients => users::clients(rig).await,
            Scenario::Failover => users::failover(rig).await,
        };
        outcome.with_context(|| format!("scenario {scenario:?}"))?;
    }
    Ok(())
}

/// Measures the steady load, which later steps subtract.
async fn idle(rig: &mut Rig, name: &'static str) -> Result<()> {
    let step = rig.begin(name).await?;
    tokio::time::sleep(Duration::from_secs(rig.args.idle)).await;
    let cost = rig.end(step).await?;
    rig.idle_rate = Some(cost.leader_cpu / cost.seconds);
    Ok(())
}
