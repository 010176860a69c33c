//! Progress while one link of the data path stays broken, and the leader still hears every server.

use super::{MINUTE, SECOND, check_contents, put, random_bytes, script, shape};
use crate::world::{World, within};
use anyhow::Result;
use quarry_client::{Client, Options};
use quarry_simulator::Host;
use std::time::Duration;

/// Cuts each link between two dataservers, and between the client and one, in each direction and in both.
async fn cut_each_link(world: &World) -> Result<()> {
    let servers = world.cluster.dataservers().into_iter();
    let hosts: Vec<Host> = servers
        .map(|server| server.host)
        .chain([Host::TEST])
        .collect();
    for (at, &one) in hosts.iter().enumerate() {
        for &other in &hosts[..at] {
            for cuts in [
                &[(one, other)][..],
                &[(other, one)],
                &[(one, other), (other, one)],
            ] {
                Box::pin(work_despite(world, cuts)).await?;
            }
        }
    }
    Ok(())
}

async fn work_despite(world: &World, cuts: &[(Host, Host)]) -> Result<()> {
    let client =
        Client::connect_with(world.cluster.client_file("admin"), Options::default()).await?;
    // Sometimes the connections exist before the fault, and sometimes not.
    let healthy = world.number(0..2) * 4;
    for round in 0..healthy + 6 {
        if round == healthy {
            cuts.iter()
                .for_each(|(from, to)| from.cut(*to, 10 * MINUTE));
        }
        let bytes = random_bytes(if world.chance(50) { 20_000 } else { 70_000 });
        let what = |call| format!("a {call} of {} bytes without {cuts:?}", bytes.len());
        within(10 * SECOND, &what("write"), put(&client, "/file", &bytes)).await?;
        within(
            10 * SECOND,
            &what("read"),
            check_contents(&client, "/file", &bytes),
        )
        .await?;
    }
    // Every group still has all its members, and a commit needs a receipt from each.
    world.cluster.check_health().await?;
    cuts.iter()
        .for_each(|(from, to)| from.cut(*to, Duration::ZERO));
    client.close().await?;
    tokio::time::sleep(15 * SECOND).await;
    Ok(())
}

#[test]
fn three_dataservers_serve_with_any_one_link_broken() {
    script(shape(1, 3), cut_each_link);
}

#[test]
fn five_dataservers_serve_with_any_one_link_broken() {
    script(shape(1, 5), cut_each_link);
}
