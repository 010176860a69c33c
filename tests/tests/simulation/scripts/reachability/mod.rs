//! Programs on every host keep working while the network has lasting faults. The seed draws the layout, one or two faults,
//! and whether data is being rebuilt or drained. The [network] computes which calls must succeed, and what must be named.

mod network;

use self::network::{Effect, Fault, METASERVERS, Network, Process};
use super::{MINUTE, SECOND, check_contents, put, random_bytes, shape};
use crate::cluster::{Machine, Shape};
use crate::world::{World, block_on, eventually};
use anyhow::{Context, Result, ensure};
use quarry_admin::health::Condition;
use quarry_admin::status::ClusterReport;
use quarry_client::{Client, Options};
use quarry_common::wire::health::disks;
use quarry_common::wire::meta::Liveness;
use quarry_common::wire::meta::retirement::Device;
use quarry_simulator::{Crash, Host, now, run_in_child};
use std::sync::Arc;
use tokio::time::{sleep, timeout};

const SIMULATION: &str = "scripts::reachability::calls_succeed_on_every_host";

/// A link of 1 Mbit/s, in bytes per second.
const SLOW_RATE: u64 = 125_000;

/// The share of the packets that a lossy host loses.
const LOSS: f64 = 0.2;

/// The files that exist before the faults.
const OLD_FILES: usize = 8;

/// What the cluster does when the faults begin.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Activity {
    Rest,
    /// The dataserver of this index has stopped for good.
    Rebuild(usize),
    Drain(usize),
}

struct Site {
    world: Arc<World>,
    network: Network,
    /// The client of each host.
    clients: Vec<(Machine, Client)>,
    old_contents: Arc<Vec<u8>>,
}

impl Site {
    fn host(&self, process: Process) -> Host {
        match process {
            Process::Metaserver(index) => self.world.cluster.metaservers()[index].host,
            Process::Dataserver(index) => self.world.cluster.dataservers()[index].host,
            Process::Client(index) => self.clients[index].0.host,
        }
    }

    /// Makes the simulated links those of the network.
    fn apply_faults(&self) {
        let processes = self.network.processes();
        for from in &processes {
            for to in processes.iter().filter(|to| *to != from) {
                let (loss, rate) = match self.network.effect(*from, *to) {
                    None => (0.0, None),
                    Some(Effect::Slow) => (0.0, Some(SLOW_RATE)),
                    Some(Effect::Lossy) => (LOSS, None),
                    Some(Effect::Cut) => (1.0, None),
                };
                self.host(*from).degrade(self.host(*to), loss, rate);
            }
        }
    }

    /// Writes a file and reads it on a host, each within ten seconds. A new client connects first, as a command does.
    async fn write_and_read(&self, host: usize, len: usize, is_new: bool) -> Result<()> {
        let (machine, client) = self.clients[host].clone();
        let file = self.world.cluster.client_file("admin");
        let working = machine.spawn(async move {
            let path = format!("/file-{host}");
            let bytes = random_bytes(len);
            let writing = async {
                let client = if is_new {
                    Client::connect_on_demand(file, Options::default()).await?
                } else {
                    client
                };
                put(&client, &path, &bytes).await.map(|()| client)
            };
            let client = timeout(10 * SECOND, writing).await.context("a write")??;
            let reading = check_contents(&client, &path, &bytes);
            timeout(10 * SECOND, reading).await.context("a read")??;
            if is_new {
                client.close().await?;
            }
            anyhow::Ok(())
        });
        let describe = || format!("{len} bytes on host {host}, new client: {is_new}");
        working.await?.with_context(describe)
    }

    /// Reads a file from before the faults on a host, within ten seconds.
    async fn read_old(&self, host: usize, number: usize) -> Result<()> {
        let (machine, client) = self.clients[host].clone();
        let contents = Arc::clone(&self.old_contents);
        let reading = machine.spawn(async move {
            let path = format!("/old-{number}");
            timeout(10 * SECOND, check_contents(&client, &path, &contents)).await?
        });
        (reading.await?).with_context(|| format!("old file {number} on host {host}"))
    }

    /// Makes calls for 50 s, mostly on the hosts that the faults touch.
    async fn work(&self) -> Result<()> {
        let (world, network) = (&self.world, &self.network);
        let mut hosts = network.affected_hosts().repeat(3);
        hosts.extend(0..=network.outside());
        hosts.retain(|host| network.must_succeed(*host));
        // An old chunk can be on any dataserver.
        let reads_old = network.usable_dataservers().len() + 1 >= network.dataservers;
        let end = now() + 50 * SECOND;
        while now() < end {
            if let Some(host) = world.pick(&hosts) {
                // The slow path would need 16 s for the long file.
                let len = match network.faults[..] {
                    [Fault::SlowPath(_)] if host == network.outside() => 2_000_000,
                    _ => world.pick(&[20_000, 100_000]).unwrap(),
                };
                self.write_and_read(host, len, world.chance(30)).await?;
                if reads_old {
                    self.read_old(host, rand::random_range(0..OLD_FILES))
                        .await?;
                }
            }
            sleep(2 * SECOND).await;
        }
        Ok(())
    }

    async fn conditions(&self) -> Result<Vec<String>> {
        let report = ClusterReport::polled(self.world.cluster.admin()).await?;
        Ok(report
            .health()
            .conditions
            .iter()
            .map(Condition::message)
            .collect())
    }

    async fn check_verdict(&self, activity: Activity) -> Result<()> {
        let (network, said) = (&self.network, self.conditions().await?.join("\n"));
        let is_named = |index: &usize| said.contains(&format!("dataserver {}", index + 1));
        for suspects in network.suspects() {
            ensure!(
                suspects.iter().any(is_named),
                "{suspects:?} is not named: {said:?}"
            );
        }
        for index in (0..network.dataservers).filter(is_named) {
            let is_drained = activity == Activity::Drain(index);
            ensure!(
                is_drained || !network.is_sound(index),
                "{index} is named: {said:?}"
            );
        }
        for index in (0..METASERVERS).filter(|index| network.is_metaserver_reachable(*index)) {
            let subject = format!("metaserver {} (", index + 1);
            let is_down = |line: &str| line.starts_with(&subject) && line.contains("start it");
            ensure!(
                !said.lines().any(is_down),
                "a running metaserver is down: {said:?}"
            );
        }
        for (server, disk) in disks(&self.world.cluster.admin().status().await?) {
            let is_excused = network.may_be_down(server.server.0 as usize - 1);
            let is_up = disk.serves == Liveness::Up;
            ensure!(is_up || is_excused, "{} is down: {said:?}", server.host);
        }
        Ok(())
    }

    /// Succeeds if every chunk has as many replicas as the dataservers allow that must be up.
    async fn check_repaired(&self, activity: Activity) -> Result<()> {
        let network = &self.network;
        let admin = self.world.cluster.admin();
        let must_hold =
            |index: &usize| !network.may_be_down(*index) && activity != Activity::Drain(*index);
        let holders = (0..network.dataservers).filter(must_hold).count();
        let replicas = self.world.cluster.shape.replicas_max as usize;
        // As with stopped servers, no disk goes out while several hosts are down.
        let down = (0..network.dataservers).filter(|index| network.may_be_down(*index));
        if holders < replicas || down.count() > 1 {
            return Ok(());
        }
        for (_, _, groups) in admin.status().await?.pools {
            let is_whole = groups.copies[..replicas].iter().all(|count| *count == 0);
            ensure!(
                is_whole && groups.rebuilding == 0,
                "not repaired: {groups:?}"
            );
        }
        Ok(())
    }
}

async fn start() -> Result<Site> {
    let network = Network {
        dataservers: rand::random_range(3..=6),
        is_apart: rand::random_ratio(1, 4),
        stopped: None,
        faults: Vec::new(),
    };
    let shape = Shape {
        replicas_max: rand::random_range(2..=3),
        shards: if rand::random_ratio(1, 4) { 3 } else { 1 },
        out_after_seconds: 20,
        ..shape(METASERVERS as u32, network.dataservers as u32)
    };
    let world = World::start(shape).await;
    let mut clients = Vec::new();
    for host in 0..=network.outside() {
        let name = format!("client-{host}");
        clients.push(world.cluster.add_client(&name, Options::default()).await);
    }
    let old_contents = Arc::new(random_bytes(70_000));
    for number in 0..OLD_FILES {
        put(
            world.cluster.admin(),
            &format!("/old-{number}"),
            &old_contents,
        )
        .await?;
    }
    let site = Site {
        world,
        network,
        clients,
        old_contents,
    };
    for host in 0..site.clients.len() {
        site.write_and_read(host, 100_000, false).await?;
    }
    Ok(site)
}

async fn simulate() -> Result<()> {
    let mut site = start().await?;
    let world = Arc::clone(&site.world);
    let (cluster, admin) = (&world.cluster, world.cluster.admin());
    let usual = site.conditions().await?;
    let index = rand::random_range(0..site.network.dataservers);
    let server = cluster.dataservers()[index];
    let has_spare = site.network.dataservers > cluster.shape.replicas_max as usize;
    let activity = match rand::random_range(0..4) {
        0 => Activity::Rebuild(index),
        1 if has_spare => Activity::Drain(index),
        _ => Activity::Rest,
    };
    match activity {
        Activity::Rest => {}
        Activity::Rebuild(_) => {
            server.host.crash(Crash::PowerCut);
            site.network.stopped = Some(index);
        }
        Activity::Drain(_) => drop(admin.drain(Device::Server(server.id)).await?),
    }
    for _ in 0..rand::random_range(1..=2) {
        site.network.draw_fault();
    }
    let leader = admin.status().await?.leader;
    let (replicas, shards) = (cluster.shape.replicas_max, cluster.shape.shards);
    println!(
        "{:?}, {activity:?}, {replicas} replicas, {shards} shards, leader {leader}",
        site.network
    );

    site.apply_faults();
    site.work().await?;
    site.check_verdict(activity).await?;
    eventually(2 * MINUTE, || site.check_repaired(activity)).await;

    site.network.faults.clear();
    site.apply_faults();
    match activity {
        Activity::Rest => {}
        Activity::Rebuild(_) => cluster.boot(server),
        Activity::Drain(_) => {
            eventually(MINUTE, || admin.undrain(Device::Server(server.id))).await;
        }
    }
    eventually(5 * MINUTE, || async {
        let said = site.conditions().await?;
        ensure!(said == usual, "after the faults: {said:?}");
        Ok(())
    })
    .await;
    Ok(())
}

fn check_seeds(seeds: impl Iterator<Item = u64>) {
    for seed in seeds {
        let run = run_in_child(SIMULATION, seed, "off");
        assert!(run.passed, "{}\nseed {seed} has failed", run.output);
    }
}

#[test]
fn calls_succeed_on_every_host() {
    quarry_simulator::run(|_| block_on(async { Box::pin(simulate()).await.unwrap() }));
    check_seeds(1..=4);
}

mod long {
    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn a_hundred_seeds_pass_with_network_faults() {
        super::check_seeds(5..=100);
    }
}
