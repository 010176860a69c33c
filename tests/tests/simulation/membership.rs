//! Replaces a metaserver or drains a dataserver, as an operator would: each step is repeated until it has worked.

use crate::cluster::{Server, new_host};
use crate::world::{World, eventually, lock};
use anyhow::{Result, ensure};
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::retirement::Device;
use quarry_simulator::Crash;
use std::sync::Arc;
use std::time::Duration;

/// Longer than the faults last.
const STEP_MAX: Duration = Duration::from_secs(600);

pub async fn change(world: Arc<World>) {
    world.pause(0..50_000).await;
    let shape = &world.cluster.shape;
    if shape.metaservers > 1 && world.chance(30) {
        Box::pin(replace_metaserver(&world)).await;
    } else if shape.dataservers > 3 && world.chance(50) {
        Box::pin(drain(&world)).await;
    }
}

async fn drain(world: &World) {
    let admin = world.cluster.admin();
    let device = Device::Server(world.pick(&world.cluster.dataservers()).unwrap().id);
    // It is refused if the other disks do not suffice.
    let drained = admin.drain(device).await.map(|_| world.count("drains"));
    tracing::info!("draining {device:?}: {drained:?}");
    world.pause(0..40_000).await;
    eventually(STEP_MAX, || admin.undrain(device)).await;
}

async fn replace_metaserver(world: &World) {
    let (cluster, admin) = (&world.cluster, world.cluster.admin());
    let old = world.pick(&cluster.metaservers()).unwrap();
    let mut new = Server {
        host: new_host("meta-new"),
        ..old
    };
    let address = new.address().to_string();
    new.id = eventually(STEP_MAX, || invite(admin, &address)).await;
    tracing::info!("replacing metaserver {} by {}", old.id, new.id);
    lock(&cluster.servers).push(new);
    cluster.boot(new);
    eventually(STEP_MAX, || hand_over(admin, old.id, new.id)).await;
    // A removed server that runs on must not disturb the others.
    lock(&cluster.servers).retain(|server| *server != old);
    world.pause(0..10_000).await;
    old.host.crash(Crash::Kill);
    world.count("replaced-metaservers");
}

async fn invite(admin: &Client, address: &str) -> Result<ServerId> {
    let members = admin.metaservers().await?;
    match members.iter().find(|member| member.address == address) {
        Some(invited) => Ok(invited.id),
        None => Ok(admin.add_metaserver(address.to_owned()).await?.id),
    }
}

async fn hand_over(admin: &Client, old: ServerId, new: ServerId) -> Result<()> {
    let members = admin.metaservers().await?;
    ensure!(
        members
            .iter()
            .any(|member| member.id == new && member.votes),
        "metaserver {new} does not vote: {members:?}"
    );
    for mut shard in admin.shard_status().await?.into_iter().skip(1) {
        if let Some(place) = shard.info.target.iter_mut().find(|id| **id == old) {
            *place = new;
            admin.move_shard(shard.shard, &shard.info.target).await?;
        }
    }
    match admin.remove_metaserver(old).await {
        Err(error) if error.code != Code::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}
