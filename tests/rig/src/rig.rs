//! A running cluster of real metaservers and hollow peers, and the checks that follow every step.

use crate::clients::Crowd;
use crate::hosts::Fleet;
use crate::meter::{Cost, Sample};
use crate::scenarios::Args;
use crate::site::{DISKS, Setup, Site, wait_for};
use anyhow::{Result, ensure};
use quarry_client::Client;
use quarry_common::ids::{DiskId, Epoch};
use quarry_common::wire::meta::Liveness;
use quarry_common::wire::meta::balance::BalanceOp;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

pub struct Rig {
    pub args: Args,
    pub admin: Client,
    pub fleet: Fleet,
    pub crowd: Crowd,
    pub site: Site,
    /// The number of files, of one chunk each.
    pub files: usize,
    /// The leader's CPU seconds per second in the latest idle step.
    pub idle_rate: Option<f64>,
    /// The disks that may be marked down, because they were stopped since the cluster was last clean.
    stopped: BTreeSet<DiskId>,
    /// The checked length of each metaserver's log.
    checked_log: BTreeMap<u32, usize>,
}

/// A step that is being measured.
pub struct Step {
    pub start: Sample,
    pub details: BTreeMap<&'static str, u64>,
    name: &'static str,
    epoch: Epoch,
    host_bytes: u64,
}

impl Rig {
    /// Starts the metaservers, and no host yet.
    pub async fn start(setup: &Setup, args: Args) -> Result<Rig> {
        let mut site = Site::init(setup, args.metaservers, args.hosts)?;
        site.flags = vec![
            format!("--down-after-seconds={}", args.down_after),
            format!("--election-timeout-ms={}", args.election_timeout_ms),
            "--out-after-seconds=3600".to_owned(),
            "--flap-wait-seconds=1".to_owned(),
            "--doom-grace-seconds=1".to_owned(),
        ];
        for id in 1..=args.metaservers {
            site.start_metaserver(id)?;
        }
        // Unlike a client, this fails at once if a metaserver has exited.
        Sample::take(&site).await?;
        Ok(Rig {
            admin: site.client().await?,
            fleet: Fleet::new(&site, args.hosts)?,
            crowd: Crowd::default(),
            site,
            args,
            files: 0,
            idle_rate: None,
            stopped: BTreeSet::new(),
            checked_log: BTreeMap::new(),
        })
    }

    pub async fn begin(&self, name: &'static str) -> Result<Step> {
        Ok(Step {
            start: Sample::take(&self.site).await?,
            details: BTreeMap::new(),
            name,
            epoch: self.fleet.world.map().epoch,
            host_bytes: self.fleet.world.bytes.load(Ordering::Relaxed),
        })
    }

    /// Prints the cost of a step, and checks that it has harmed no disk or client.
    pub async fn end(&mut self, step: Step) -> Result<Cost> {
        let mut cost = Sample::take(&self.site).await?.since(&step.start);
        (cost.step, cost.details) = (step.name, step.details);
        cost.epochs = self.fleet.world.map().epoch.0 - step.epoch.0;
        cost.host_bytes = self.fleet.world.bytes.load(Ordering::Relaxed) - step.host_bytes;
        cost.leader_cpu_net = self
            .idle_rate
            .map(|rate| cost.leader_cpu - rate * cost.seconds);
        if self.args.json {
            println!("{}", serde_json::to_string(&cost)?)
        } else {
            println!("{cost}")
        }
        self.marked_down()?;
        self.crowd.check()?;
        Ok(cost)
    }

    /// Counts the disks that were marked down since the last call, and fails if one of them was running.
    pub fn marked_down(&mut self) -> Result<usize> {
        let mut count = 0;
        for id in 1..=self.args.metaservers {
            let log = std::fs::read(self.site.log("metaserver", id))?;
            let checked = self.checked_log.insert(id, log.len()).unwrap_or(0);
            for line in String::from_utf8_lossy(&log[checked..]).lines() {
                let disks = down_disks(line)?;
                ensure!(
                    disks.iter().all(|disk| self.stopped.contains(disk)),
                    "a healthy disk was marked down (on an overloaded machine, raise --down-after): {line}"
                );
                count += disks.len();
            }
        }
        Ok(count)
    }

    pub async fn stop_hosts(&mut self, hosts: &[u32], is_clean: bool) -> Result<()> {
        self.stopped.extend(self.fleet.disks_of(hosts));
        self.fleet.stop(hosts, is_clean).await
    }

    /// Waits until substitutes have replaced the disks of these hosts, and all other hosts know that.
    pub async fn await_substitutes(&self, hosts: &[u32]) -> Result<()> {
        let gone = BTreeSet::from_iter(self.fleet.disks_of(hosts));
        wait_for("substitutes", async || {
            let map = self.fleet.world.map();
            let mut members = map.rows.values().flatten().flat_map(|row| row.chain());
            Ok(self.fleet.is_current() && !members.any(|disk| gone.contains(&disk)))
        })
        .await
    }

    /// Waits until the cluster is clean and balanced, and checks that each file has its replicas.
    pub async fn settle(&mut self) -> Result<()> {
        let (world, hosts) = (&self.fleet.world, self.fleet.hosts().len());
        wait_for("a clean cluster", async || {
            // These cost the leader nothing.
            let looks_clean = world.view.borrow().filling.is_empty() && self.fleet.is_current();
            Ok(looks_clean
                && clean_at(&self.admin, hosts).await? == Some(world.map().epoch)
                && self.fleet.is_current())
        })
        .await?;
        let complete = world
            .clean_up()
            .into_values()
            .filter(|replicas| *replicas == 3)
            .count();
        ensure!(
            complete >= self.files,
            "only {complete} of {} chunks have three replicas",
            self.files
        );
        self.marked_down()?;
        self.stopped.clear();
        Ok(())
    }
}

/// The disks of a log line such as `disks 1-12, 40 are down, were up`.
fn down_disks(line: &str) -> Result<Vec<DiskId>> {
    let start = line.split_once(" down, w").map(|(start, _)| start);
    let Some((_, list)) = start.and_then(|start| start.rsplit_once(" disk")) else {
        return Ok(Vec::new());
    };
    let mut disks = Vec::new();
    for run in list.trim_matches(|c: char| !c.is_ascii_digit()).split(", ") {
        let (first, last) = run.split_once('-').unwrap_or((run, run));
        disks.extend((first.parse()?..=last.parse()?).map(DiskId));
    }
    Ok(disks)
}

/// The map's epoch, if the disks of all `hosts` are up, all groups are clean, and the balancer has finished.
pub async fn clean_at(admin: &Client, hosts: usize) -> Result<Option<Epoch>> {
    if !admin.balance(BalanceOp::Status).await?.is_settled() {
        return Ok(None);
    }
    let status = admin.polled_status().await?;
    let disks = status.servers.iter().flat_map(|server| &server.disks);
    let serving = disks.filter(|disk| disk.serves == Liveness::Up && disk.groups > 0);
    let is_clean = status
        .pools
        .iter()
        .all(|(_, pool, groups)| groups.clean == pool.pg_count);
    Ok((is_clean && serving.count() == hosts * DISKS as usize).then_some(status.epoch))
}
