//! Programs on every host keep working while the network has a lasting fault. The seed draws the layout and the fault.
//!
//! Host N has dataserver N and a client, and the first three also have a metaserver. One more client stands outside.

use super::{MINUTE, SECOND, check_contents, put, random_bytes, shape};
use crate::cluster::{Machine, Shape};
use crate::world::{World, block_on, eventually};
use anyhow::{Context, Result, ensure};
use quarry_admin::health::Condition;
use quarry_admin::status::ClusterReport;
use quarry_client::{Client, Options};
use quarry_common::wire::health::disks;
use quarry_common::wire::meta::Liveness;
use quarry_simulator::{Host, now, run_in_child};
use std::sync::Arc;
use tokio::time::{sleep, timeout};

const SIMULATION: &str = "scripts::reachability::calls_succeed_on_every_host";

/// A link of 1 Mbit/s, in bytes per second.
const SLOW_RATE: u64 = 125_000;

/// A fault, with the indexes of its hosts.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// No packet gets from the first host to the second.
    OneWay(usize, usize),
    BothWays(usize, usize),
    /// The dataservers of two hosts reach only the metaservers.
    Firewalled(usize, usize),
    /// A host loses a fifth of the packets that it receives.
    Lossy(usize),
    /// The path from the outside client to a host is slow.
    SlowPath(usize),
}

struct Site {
    world: Arc<World>,
    /// The client of each host, and then the outside one.
    clients: Vec<(Machine, Client)>,
}

impl Site {
    fn host_count(&self) -> usize {
        self.clients.len() - 1
    }

    /// The simulated hosts of the processes that share a machine.
    fn processes(&self, index: usize) -> Vec<Host> {
        let cluster = &self.world.cluster;
        let mut all = vec![self.clients[index].0.host];
        if index < self.host_count() {
            all.push(cluster.dataservers()[index].host);
            all.extend(cluster.metaservers().get(index).map(|server| server.host));
        }
        all
    }

    fn draw_fault(&self) -> Fault {
        let count = self.host_count();
        let one = self.world.number(0..count as u64) as usize;
        let other = (one + self.world.number(1..count as u64) as usize) % count;
        match self.world.number(0..9) {
            0 | 1 if count >= 4 => Fault::Firewalled(one, other),
            2 => Fault::Lossy(one),
            3 => Fault::SlowPath(one),
            4 | 5 => Fault::OneWay(one, other),
            _ => Fault::BothWays(one, other),
        }
    }

    fn set(&self, fault: Fault, is_on: bool) {
        let degrade = |from: &[Host], to: &[Host], loss: f64, rate: Option<u64>| {
            for (from, to) in from
                .iter()
                .flat_map(|from| to.iter().map(move |to| (from, to)))
            {
                if from != to {
                    from.degrade(*to, if is_on { loss } else { 0.0 }, rate.filter(|_| is_on));
                }
            }
        };
        let dataservers = self.world.cluster.dataservers();
        match fault {
            Fault::OneWay(from, to) => {
                degrade(&self.processes(from), &self.processes(to), 1.0, None)
            }
            Fault::BothWays(one, other) => {
                self.set(Fault::OneWay(one, other), is_on);
                self.set(Fault::OneWay(other, one), is_on);
            }
            Fault::Firewalled(one, other) => {
                let clients = self.clients.iter().map(|(machine, _)| machine.host);
                let senders = Vec::from_iter(clients.chain(dataservers.iter().map(|it| it.host)));
                degrade(
                    &senders,
                    &[one, other].map(|at| dataservers[at].host),
                    1.0,
                    None,
                );
            }
            Fault::Lossy(to) => {
                for from in (0..self.clients.len()).filter(|from| *from != to) {
                    degrade(&self.processes(from), &self.processes(to), 0.2, None);
                }
            }
            Fault::SlowPath(to) => {
                let outside = self.processes(self.host_count());
                degrade(&outside, &self.processes(to), 0.0, Some(SLOW_RATE));
            }
        }
    }

    /// Writes a file and reads it on a host, each within ten seconds. A new client connects first, as a command does.
    async fn write_and_read(&self, index: usize, len: usize, is_new: bool) -> Result<()> {
        let (machine, client) = self.clients[index].clone();
        let file = self.world.cluster.client_file("admin");
        let working = machine.spawn(async move {
            let (path, bytes) = (format!("/file-{index}"), random_bytes(len));
            let writing = async {
                let client = match is_new {
                    true => Client::connect_on_demand(file, Options::default()).await?,
                    false => client,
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
        let describe = || format!("{len} bytes on host {index}, new client: {is_new}");
        working.await?.with_context(describe)
    }

    async fn messages(&self) -> Result<String> {
        let report = ClusterReport::polled(self.world.cluster.admin()).await?;
        let messages = Vec::from_iter(report.health().conditions.iter().map(Condition::message));
        Ok(messages.join("\n"))
    }

    async fn check_verdict(&self, fault: Fault) -> Result<()> {
        let said = self.messages().await?;
        let is_named = |index: usize| said.contains(&format!("dataserver {}", index + 1));
        let (named, may_be_down) = match fault {
            Fault::OneWay(one, other) | Fault::BothWays(one, other) => (vec![one, other], vec![]),
            Fault::Firewalled(one, other) => (vec![one, other], vec![one, other]),
            Fault::Lossy(index) => (vec![index], vec![index]),
            // The servers cannot see that path.
            Fault::SlowPath(_) => (vec![], vec![]),
        };
        ensure!(named.into_iter().all(is_named), "the verdict is {said:?}");
        for (server, disk) in disks(&self.world.cluster.admin().status().await?) {
            let is_excused = may_be_down.contains(&(server.server.0 as usize - 1));
            let is_up = disk.serves == Liveness::Up;
            ensure!(is_up || is_excused, "{} is down: {said:?}", server.host);
        }
        Ok(())
    }
}

async fn simulate() -> Result<()> {
    let hosts = rand::random_range(3..=6);
    let shape = Shape {
        replicas_max: rand::random_range(2..=3),
        ..shape(3, hosts)
    };
    let world = World::start(shape.clone()).await;
    let mut clients = Vec::new();
    for index in 0..=hosts {
        let name = format!("client-{index}");
        clients.push(world.cluster.add_client(&name, Options::default()).await);
    }
    let site = Site { world, clients };
    for index in 0..site.clients.len() {
        site.write_and_read(index, 100_000, false).await?;
    }
    let (world, fault) = (&site.world, site.draw_fault());
    let leader = world.cluster.admin().status().await?.leader;
    println!(
        "{fault:?}, {hosts} hosts, {} replicas, leader {leader}",
        shape.replicas_max
    );
    let usual = site.messages().await?;
    site.set(fault, true);
    let end = now() + 50 * SECOND;
    while now() < end {
        let (index, len) = match fault {
            Fault::SlowPath(_) => (site.host_count(), 2_000_000),
            Fault::OneWay(one, other) | Fault::BothWays(one, other) if world.chance(70) => (
                world.pick(&[one, other]).unwrap(),
                world.pick(&[20_000, 100_000]).unwrap(),
            ),
            _ => (
                world.number(0..u64::from(hosts) + 1) as usize,
                world.pick(&[20_000, 100_000]).unwrap(),
            ),
        };
        site.write_and_read(index, len, world.chance(30)).await?;
        sleep(2 * SECOND).await;
    }
    site.check_verdict(fault).await?;
    site.set(fault, false);
    eventually(5 * MINUTE, || async {
        let said = site.messages().await?;
        ensure!(said == usual, "after the fault: {said:?}");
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
    fn a_hundred_seeds_pass_with_a_network_fault() {
        super::check_seeds(5..=100);
    }
}
