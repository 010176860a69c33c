//! Lossy and slow networks.

use super::leaders::leader;
use super::{SECOND, check_contents, put, random_bytes, script, shape};
use crate::world::{World, block_on};
use anyhow::{Result, ensure};
use quarry_simulator::{Crash, Host, Links, set_links};
use std::time::Duration;
use tokio::time::timeout;

/// Runs a transfer at 30% loss, and cuts the client off for five seconds in its middle.
async fn with_a_cut(world: &World, transfer: impl Future<Output = Result<()>>) -> Result<()> {
    let (mut transfer, cut) = (Box::pin(transfer), 5 * SECOND);
    let ethernet = Links {
        delay: Duration::from_millis(5),
        mtu: 1_500,
        ..Links::default()
    };
    set_links(Links {
        loss: 0.3,
        ..ethernet
    });
    let early = timeout(SECOND / 5, &mut transfer).await;
    ensure!(
        early.is_err(),
        "the transfer ended before the cut: {early:?}"
    );
    for server in [world.cluster.metaservers(), world.cluster.dataservers()].concat() {
        server.host.cut(Host::TEST, cut);
        Host::TEST.cut(server.host, cut);
    }
    let early = timeout(cut, &mut transfer).await;
    ensure!(
        early.is_err(),
        "the transfer ended during the cut: {early:?}"
    );
    transfer.await?;
    set_links(ethernet);
    Ok(())
}

#[test]
fn a_transfer_survives_lost_packets_and_a_cut_cable() {
    script(shape(1, 3), async |world| {
        let (client, bytes) = (world.cluster.admin(), random_bytes(1_000_000));
        with_a_cut(world, put(client, "/file", &bytes)).await?;
        check_contents(client, "/file", &bytes).await?;
        with_a_cut(world, check_contents(client, "/file", &bytes)).await
    });
}

#[test]
fn the_defaults_serve_and_fail_over_at_110_ms_each_way() {
    quarry_simulator::test(|| {
        set_links(Links {
            delay: Duration::from_millis(110),
            ..Links::default()
        });
        block_on(async {
            let world = World::start(shape(3, 1)).await;
            let (client, bytes) = (world.cluster.admin(), random_bytes(120_000));
            leader(&world).await.unwrap().host.crash(Crash::PowerCut);
            put(client, "/after", &bytes).await.unwrap();
            check_contents(client, "/after", &bytes).await.unwrap();
        });
    });
}
