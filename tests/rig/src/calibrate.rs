//! Compares the load that hollow dataservers put on the leader with that of real ones.

use crate::hosts::{Fleet, rack_of};
use crate::meter::{Cost, Sample};
use crate::process::Process;
use crate::rig::clean_at;
use crate::site::{Setup, Site, wait_for};
use anyhow::{Result, ensure};
use quarry_client::PublishOptions;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The greatest relative difference that passes.
const TOLERANCE: f64 = 0.25;

/// Hosts start this far apart. Requests that arrive together cost the leader less, so both kinds must be spread alike.
const START_EVERY: Duration = Duration::from_millis(150);

/// A restarting host is away for this long.
const ABSENCE: Duration = Duration::from_secs(3);

#[derive(clap::Args)]
pub struct Args {
    /// Dataservers, of twelve disks each
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(4..=100))]
    hosts: u32,
    /// The length of each step
    #[arg(long, default_value_t = 20)]
    seconds: u64,
}

enum Hosts {
    Real(BTreeMap<u32, Process>),
    Hollow(Box<Fleet>),
}

impl Hosts {
    async fn start(&mut self, site: &Site, host: u32, count: u32) -> Result<()> {
        match self {
            Hosts::Real(running) => {
                let labels = [
                    format!("--host=host-{host}"),
                    format!("--rack=rack-{}", rack_of(host, count)),
                ];
                running.insert(host, site.spawn("dataserver", host + 1, &labels)?);
                Ok(())
            }
            Hosts::Hollow(fleet) => fleet.start([host]).await,
        }
    }

    async fn stop(&mut self, host: u32) -> Result<()> {
        match self {
            Hosts::Real(running) => running.remove(&host).map_or(Ok(()), Process::stop),
            Hosts::Hollow(fleet) => fleet.stop(&[host], true).await,
        }
    }
}

pub async fn run(setup: &Setup, args: Args) -> Result<()> {
    let mut setup = setup.clone();
    setup.dir.get_or_insert_with(|| "/dev/shm".into());
    println!("real dataservers\n{}", Cost::HEADER);
    let real = measure(&setup, &args, true).await?;
    println!("hollow dataservers");
    let hollow = measure(&setup, &args, false).await?;
    let mut worst: f64 = 0.0;
    for (real, hollow) in real.iter().zip(&hollow) {
        let requests = hollow.requests as f64 / real.requests as f64;
        let cpu = hollow.leader_cpu / real.leader_cpu;
        println!(
            "{}, hollow / real: requests {requests:.2}, leader CPU time {cpu:.2}",
            real.step
        );
        worst = worst.max((requests - 1.0).abs()).max((cpu - 1.0).abs());
    }
    ensure!(
        worst <= TOLERANCE,
        "the rig is off by {:.0}%",
        worst * 100.0
    );
    Ok(())
}

async fn measure(setup: &Setup, args: &Args, is_real: bool) -> Result<Vec<Cost>> {
    let mut site = Site::init(setup, 1, args.hosts)?;
    site.flags.push("--down-after-seconds=60".to_owned());
    site.start_metaserver(1)?;
    let admin = site.client().await?;
    let mut hosts = if is_real {
        Hosts::Real(BTreeMap::new())
    } else {
        Hosts::Hollow(Box::new(Fleet::new(&site, args.hosts)?))
    };
    for host in 0..args.hosts {
        hosts.start(&site, host, args.hosts).await?;
        sleep(START_EVERY).await;
    }
    let is_clean = async || Ok(clean_at(&admin, args.hosts as usize).await?.is_some());
    wait_for("a clean cluster", &is_clean).await?;
    // Members backfill only in a pool that has been written to.
    admin
        .publish(b"/file", &[1; 1024][..], PublishOptions::default())
        .await?;
    admin.close().await?;
    // The requests that follow a start belong to no step.
    sleep(Duration::from_secs(5)).await;

    let mut costs = Vec::new();
    for (step, restarts) in [("idle", false), ("restart", true)] {
        let epoch = admin.update_map().await?.epoch;
        let start = Sample::take(&site).await?;
        let end = Instant::now() + Duration::from_secs(args.seconds);
        if restarts {
            hosts.stop(0).await?;
            sleep(ABSENCE).await;
            hosts.start(&site, 0, args.hosts).await?;
        }
        sleep_until(end).await;
        let mut cost = Sample::take(&site).await?.since(&start);
        ensure!(
            is_clean().await?,
            "the cluster is not clean after the step: raise --seconds"
        );
        (cost.step, cost.epochs) = (step, admin.update_map().await?.epoch.0 - epoch.0);
        println!("{cost}");
        costs.push(cost);
    }
    Ok(costs)
}
