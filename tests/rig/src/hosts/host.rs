//! One running hollow dataserver.

use super::backfill::Backfill;
use super::serve;
use super::world::{View, World};
use crate::site::TIMEOUT;
use anyhow::Result;
use quarry_common::identity::{Identity, PeerName};
use quarry_common::ids::{Epoch, ServerId};
use quarry_common::limits::{GC_CHUNKS_MAX, HEARTBEAT_EVERY};
use quarry_common::net::Endpoint;
use quarry_common::sync::lock;
use quarry_common::task::Stop;
use quarry_common::wire::meta::{MetaBody, MetaReply, Registration};
use quarry_common::worker::Pace;
use quarry_dataserver::server::hollow::Hollow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The timeout for a reply from the leader.
pub const ANSWER_WAIT: Duration = Duration::from_secs(5);

/// The workers of a real disk, which appear in its server's reports.
const PERIODIC_WORKERS: [&str; 3] = [
    "garbage collection",
    "trash and compaction",
    "surplus replicas",
];
const OTHER_WORKERS: [&str; 3] = ["backfill", "repair", "scrub"];
const WORKERS_EVERY: Duration = Duration::from_secs(5);

pub struct Host {
    pub server: Arc<Hollow>,
    /// The epoch up to which this host has fetched the map.
    pub epoch: watch::Receiver<Epoch>,
    world: Arc<World>,
    tasks: Stop,
}

impl Host {
    /// Registers, and starts all tasks.
    pub async fn start(
        world: Arc<World>,
        identity: Arc<Identity>,
        metaservers: Vec<(ServerId, String)>,
        registration: Registration,
        tasks: Stop,
    ) -> Result<Host> {
        let endpoint = listen(identity, &registration.address).await?;
        tasks.spawn_cancellable(
            "accept",
            serve::accept(Arc::clone(&world), endpoint.clone(), tasks.clone()),
        );
        let server =
            Arc::new(Box::pin(Hollow::register(&endpoint, metaservers, registration)).await?);
        let views = watch::Sender::default();
        for disk in server.disks() {
            lock(&world.servers).insert(disk, Arc::clone(&server));
            let (world, server) = (Arc::clone(&world), Arc::clone(&server));
            let backfill = Backfill {
                world: Arc::clone(&world),
                server: Arc::clone(&server),
                disk,
                tasks: tasks.clone(),
            };
            tasks.spawn_cancellable("backfill", backfill.run(views.subscribe()));
            tasks.spawn_cancellable("collect", async move {
                server
                    .collect(disk, |chunks| world.delete(disk, chunks))
                    .await;
            });
        }
        let (fetched, epoch) = watch::channel(Epoch::ZERO);
        tasks.spawn_cancellable(
            "heartbeats",
            heartbeats(Arc::clone(&world), Arc::clone(&server), fetched, views),
        );
        tasks.spawn_cancellable("workers", imitate_workers(Arc::clone(&server)));
        let polling = Arc::clone(&server);
        tasks.spawn_cancellable("polls", async move { polling.poll().await });
        Ok(Host {
            server,
            epoch,
            world,
            tasks,
        })
    }

    /// Stops all tasks. Unless `is_clean`, the leader has to notice the silence.
    pub async fn stop(self, is_clean: bool) -> Result<()> {
        self.tasks.stop().await;
        for disk in self.server.disks() {
            lock(&self.world.servers).remove(&disk);
        }
        if is_clean {
            self.server
                .metaservers
                .call(MetaBody::Goodbye, TIMEOUT)
                .await?;
        }
        self.server
            .node
            .dial
            .endpoint()
            .close("the dataserver is stopping")
            .await;
        Ok(())
    }
}

/// The socket of the previous run closes only after its connections have drained.
async fn listen(identity: Arc<Identity>, address: &str) -> Result<Endpoint> {
    let began = Instant::now();
    loop {
        match Hollow::listen(Arc::clone(&identity), address.parse()?) {
            Err(_) if began.elapsed() < TIMEOUT / 10 => sleep(Duration::from_millis(50)).await,
            endpoint => return Ok(endpoint?),
        }
    }
}

async fn heartbeats(
    world: Arc<World>,
    server: Arc<Hollow>,
    fetched: watch::Sender<Epoch>,
    views: watch::Sender<Arc<View>>,
) {
    let (mut epoch, mut counted) = (Epoch::ZERO, BTreeMap::new());
    loop {
        let next_at = Instant::now() + HEARTBEAT_EVERY;
        match Box::pin(server.beat(epoch, world.map())).await {
            Ok(newest) => epoch = newest,
            Err(error) => tracing::info!("heartbeat failed: {error}"),
        }
        let is_behind = views.borrow().map.epoch < epoch;
        if is_behind && let Ok(view) = timeout(HEARTBEAT_EVERY / 2, world.view_of(epoch)).await {
            views.send_replace(view);
        }
        count_bytes(&world, &server, &mut counted);
        fetched.send_replace(epoch);
        sleep_until(next_at).await;
    }
}

/// Adds the traffic with each metaserver since the last call.
fn count_bytes(world: &World, server: &Hollow, counted: &mut BTreeMap<ServerId, u64>) {
    for id in world.map().topology.metaservers.keys() {
        let peer = server
            .node
            .dial
            .connected(&PeerName::metaserver(server.node.cluster, *id));
        let stats = peer.map(|peer| peer.connection.stats());
        let total = stats.map_or(0, |stats| stats.udp_rx.bytes + stats.udp_tx.bytes);
        let before = counted.insert(*id, total).unwrap_or(0);
        // A lower total belongs to a new connection.
        world.bytes.fetch_add(
            total.checked_sub(before).unwrap_or(total),
            Ordering::Relaxed,
        );
    }
}

async fn imitate_workers(server: Arc<Hollow>) {
    let register = |names: [&'static str; 3], pace| -> Vec<_> {
        let of_disk =
            |disk| names.map(|name| server.node.workers.register_for_disk(name, disk, pace));
        server.disks().flat_map(of_disk).collect()
    };
    let _idle = register(OTHER_WORKERS, Pace::OnDemand);
    let periodic = register(PERIODIC_WORKERS, Pace::Every(WORKERS_EVERY));
    loop {
        periodic.iter().for_each(|worker| worker.record(Ok(())));
        sleep(WORKERS_EVERY).await;
    }
}

/// Reports the replicas that the leader has not confirmed yet, as each real disk does once an hour.
pub async fn report_unconfirmed(world: &World, server: &Hollow) {
    for disk in server.disks() {
        let names = world.with_disk(disk, |disk| {
            Vec::from_iter(disk.unconfirmed.iter().copied())
        });
        for page in names.chunks(GC_CHUNKS_MAX) {
            let request = MetaBody::Unconfirmed {
                disk,
                chunks: page.to_vec(),
            };
            // After a failure the replicas stay unconfirmed.
            if let Ok(MetaReply::Verdicts {
                confirmed,
                unwanted,
            }) = server.metaservers.call(request, TIMEOUT).await
            {
                world.delete(disk, &unwanted);
                world.with_disk(disk, |disk| {
                    disk.unconfirmed.retain(|name| !confirmed.contains(name))
                });
            }
        }
    }
}
