//! Injects a fault at the leader while calls are in progress.

use super::{MINUTE, SECOND};
use crate::cluster::Server;
use crate::world::{World, eventually};
use anyhow::{Context, Result, ensure};
use quarry_simulator::{Crash, Host, now};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;

/// The length of a pause or a partition, which outlasts an election.
const OUTAGE: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    Kill,
    PowerCut,
    Pause,
    /// A pause of a second, after which it may still lead.
    Stall,
    /// Cuts it off from its peers. Clients still reach it, so it could give them stale answers.
    Isolate,
    /// The leader's entries still reach its peers, which may commit them later, but neither they nor clients reach it.
    Deafen,
}

impl Fault {
    fn inject(self, world: &World, leader: Host) {
        let hosts = world
            .cluster
            .metaservers()
            .into_iter()
            .map(|server| server.host);
        let peers = hosts.filter(|host| *host != leader);
        match self {
            Fault::Kill => leader.crash(Crash::Kill),
            Fault::PowerCut => leader.crash(Crash::PowerCut),
            Fault::Pause => leader.pause(OUTAGE),
            Fault::Stall => leader.pause(SECOND),
            Fault::Isolate => peers.for_each(|peer| {
                peer.cut(leader, OUTAGE);
                leader.cut(peer, OUTAGE);
            }),
            Fault::Deafen => peers
                .chain([Host::TEST])
                .for_each(|host| host.cut(leader, OUTAGE)),
        }
    }
}

pub async fn leader(world: &World) -> Result<Server> {
    let id = Box::pin(world.cluster.admin().status()).await?.leader;
    let mut servers = world.cluster.metaservers().into_iter();
    servers
        .find(|server| server.id == id)
        .context("the leader is unknown")
}

/// Repeats a burst of calls, and injects the fault during one. Then heals the cluster.
///
/// Returns the time from the fault to the end of the first burst that began after it.
pub async fn strike(
    world: &World,
    fault: Fault,
    mut burst: impl AsyncFnMut() -> Result<()>,
) -> Result<Duration> {
    let (old, struck) = (leader(world).await?, Cell::new(None));
    let inject = async {
        world.pause(1..5).await;
        fault.inject(world, old.host);
        struck.set(Some(now()));
    };
    let load = async {
        loop {
            let struck = struck.get();
            Box::pin(burst()).await?;
            if let Some(at) = struck {
                return anyhow::Ok(now() - at);
            }
        }
    };
    let took = tokio::join!(inject, load).1?;
    tracing::info!(
        "{fault:?} of metaserver {}: calls ended after {took:?}",
        old.id
    );
    ensure!(
        matches!(fault, Fault::Stall) || leader(world).await? != old,
        "{fault:?} did not depose the leader"
    );
    match fault {
        Fault::Kill | Fault::PowerCut => world.cluster.boot(old),
        Fault::Pause | Fault::Isolate | Fault::Deafen => sleep(OUTAGE.saturating_sub(took)).await,
        Fault::Stall => {}
    }
    eventually(MINUTE, || world.cluster.check_health()).await;
    world.pause(500..1_000).await;
    Ok(took)
}
