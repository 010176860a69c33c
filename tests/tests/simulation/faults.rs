//! Injects random faults, which may overlap. Each run uses a random subset of the kinds, so that some runs have many of one.

use crate::cluster::Server;
use crate::membership;
use crate::world::{World, lock};
use quarry_simulator::{Crash, Host, Links, now, set_links};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Crash,
    /// Of all servers, or all of one role.
    PowerCut,
    Pause,
    Isolation,
    /// Cuts random links, each in one direction.
    Partition,
    BadLinks,
    SlowDisk,
    ClockStep,
}

const KINDS: [Kind; 10] = {
    use Kind::*;
    [
        Crash, Crash, PowerCut, Pause, Isolation, Isolation, Partition, BadLinks, SlowDisk,
        ClockStep,
    ]
};

struct Faults {
    world: Arc<World>,
    links: Links,
    sync_time: Duration,
    down: Mutex<BTreeSet<Host>>,
}

/// Returns when all faults are over, with the changes of members that may still be in progress.
pub async fn inject(world: &Arc<World>, duration: Duration) -> JoinSet<()> {
    let micros = |choices: &[u64]| Duration::from_micros(world.pick(choices).unwrap());
    let faults = Arc::new(Faults {
        world: Arc::clone(world),
        links: Links {
            delay: micros(&[50, 200, 1_000, 5_000]),
            ..Links::default()
        },
        sync_time: micros(&[300, 3_000, 20_000]),
        down: Mutex::default(),
    });
    set_links(faults.links);
    faults
        .hosts()
        .into_iter()
        .for_each(|host| set_sync_time(host, faults.sync_time));
    let mut changes = JoinSet::new();
    changes.spawn(Box::pin(membership::change(Arc::clone(world))));

    let kinds: Vec<Kind> = KINDS.into_iter().filter(|_| world.chance(60)).collect();
    let (end, mut running) = (now() + duration, JoinSet::new());
    while now() < end {
        world
            .pause(if world.chance(30) { 0..1_500 } else { 1_500..18_000 })
            .await;
        world.fault_ahead.notify_waiters();
        sleep((faults.sync_time + 2 * faults.links.delay) * world.number(0..100) as u32 / 10).await;
        running.spawn(Arc::clone(&faults).run(world.pick(&kinds).unwrap_or(Kind::Crash)));
    }
    running.join_all().await;
    tracing::info!("the faults are over");
    world.set_faults(false);
    world.fault_ahead.notify_waiters();
    changes
}

fn set_sync_time(host: Host, longest: Duration) {
    host.set_sync_time(longest / 10..=longest);
}

impl Faults {
    fn hosts(&self) -> Vec<Host> {
        let cluster = &self.world.cluster;
        let mut hosts = lock(&cluster.client_hosts).clone();
        hosts.extend(lock(&cluster.servers).iter().map(|server| server.host));
        hosts
    }

    async fn run(self: Arc<Self>, kind: Kind) {
        let (world, hosts) = (&self.world, self.hosts());
        // Below an election timeout, around the leases, or until disks are out.
        let duration = world.millis(
            world
                .pick(&[0..700, 700..6_000, 700..6_000, 6_000..35_000])
                .unwrap(),
        );
        let (metaservers, dataservers) = (world.cluster.metaservers(), world.cluster.dataservers());
        let role = if world.chance(50) { &metaservers } else { &dataservers };
        let server = world.pick(role).unwrap();
        let host = if world.chance(40) { server.host } else { world.pick(&hosts).unwrap() };
        let announce = |name, target: String| {
            tracing::info!("fault: {kind:?} of {target} for {duration:?}");
            world.count(name);
        };
        match kind {
            Kind::Crash => {
                self.crash(
                    &[server],
                    world.pick(&[Crash::Kill, Crash::PowerCut]).unwrap(),
                    duration,
                )
                .await
            }
            Kind::PowerCut if world.chance(70) => {
                self.crash(role, Crash::PowerCut, duration / 4).await
            }
            Kind::PowerCut => {
                self.crash(
                    &[metaservers, dataservers].concat(),
                    Crash::PowerCut,
                    duration / 4,
                )
                .await
            }
            Kind::Pause => {
                announce("pauses", host.name());
                host.pause(duration);
                sleep(duration).await;
            }
            Kind::Isolation => {
                // A metaserver that its clients still reach must not serve them stale data.
                let (sends, receives) = world
                    .pick(&[(false, false), (false, false), (true, false), (false, true)])
                    .unwrap();
                let others = if world.chance(50) {
                    hosts
                } else {
                    metaservers.iter().map(|other| other.host).collect()
                };
                announce(
                    "isolations",
                    format!(
                        "{} from {} hosts (sends: {sends}, receives: {receives})",
                        host.name(),
                        others.len()
                    ),
                );
                for other in others.into_iter().filter(|other| *other != host) {
                    if !sends {
                        host.cut(other, duration);
                    }
                    if !receives {
                        other.cut(host, duration);
                    }
                }
                sleep(duration).await;
            }
            Kind::Partition => {
                let pairs = hosts
                    .iter()
                    .flat_map(|from| hosts.iter().map(move |to| (*from, *to)));
                let cuts: Vec<_> = pairs
                    .filter(|(from, to)| from != to && world.chance(15))
                    .collect();
                let names = cuts
                    .iter()
                    .map(|(from, to)| format!("{}>{}", from.name(), to.name()));
                announce("partitions", names.collect::<Vec<_>>().join(" "));
                cuts.into_iter()
                    .for_each(|(from, to)| from.cut(to, duration));
                sleep(duration).await;
            }
            Kind::BadLinks => {
                let share = || world.pick(&[0.0, 0.01, 0.1, 0.3]).unwrap();
                let links = Links {
                    loss: share(),
                    duplication: share(),
                    reordering: share(),
                    lateness: world.millis(1..1_500),
                    ..self.links
                };
                announce("bad-links", format!("{links:?}"));
                set_links(links);
                sleep(duration).await;
                set_links(self.links);
            }
            Kind::SlowDisk => {
                let time = world.millis(50..3_000);
                announce("slow-disks", format!("{} ({time:?})", server.host.name()));
                set_sync_time(server.host, time);
                sleep(duration).await;
                set_sync_time(server.host, self.sync_time);
            }
            Kind::ClockStep => {
                let limit = world.pick(&[1_000, 10_000, 240_000]).unwrap();
                let millis = world.number(0..2 * limit) as i64 - limit as i64;
                announce("clock-steps", format!("{} ({millis} ms)", host.name()));
                host.set_clock_offset(millis);
                sleep(duration).await;
                host.set_clock_offset(0);
            }
        }
    }

    async fn crash(&self, servers: &[Server], crash: Crash, duration: Duration) {
        let world = &self.world;
        // A crash does most harm during a sync.
        let deadline = now() + world.millis(0..100);
        while now() < deadline && !servers.iter().any(|server| server.host.is_syncing()) {
            world.pause(1..3).await;
        }
        let mut servers = servers.to_vec();
        servers.retain(|server| lock(&self.down).insert(server.host));
        for server in &servers {
            tracing::info!(
                "fault: {crash:?} of {} for {duration:?}",
                server.host.name()
            );
            world.count(if server.host.is_syncing() {
                "crashes-in-syncs"
            } else {
                "other-crashes"
            });
            server.host.crash(crash);
        }
        sleep(duration).await;
        for server in servers {
            lock(&self.down).remove(&server.host);
            if lock(&world.cluster.servers).contains(&server) {
                world.cluster.boot(server);
            }
        }
    }
}
