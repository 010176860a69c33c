//! Servers that are short of CPU stall again and again. Their peers must not add many handshakes to their load.
//! The seed draws the servers, and the length of their stalls.

use super::{SECOND, put, random_bytes, shape};
use crate::world::{World, block_on};
use quarry_client::Options;
use quarry_simulator::{now, run_in_child};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

const SIMULATION: &str = "scripts::stalls::stalling_servers_get_few_handshakes";

/// The log filter that prints one line for each handshake that a server works on.
const HANDSHAKE_LOG: &str = "quarry_common::net::endpoint::accept";

/// The peers have this long to adapt, and then the handshakes are counted for as long as `COUNTED_FOR`.
const ADAPTATION: Duration = Duration::from_secs(15);
const COUNTED_FOR: Duration = Duration::from_secs(40);
const COUNT_STARTS: &str = "the count starts";

/// Two handshakes per second in the whole cluster. A peer that seldom calls has to adapt again.
const HANDSHAKES_MAX: usize = 80;

async fn simulate() {
    let world = World::start(shape(3, 4)).await;
    let mut tasks = JoinSet::new();
    for number in 0..4 {
        let name = format!("client-{number}");
        let (machine, client) = world.cluster.add_client(&name, Options::default()).await;
        machine.spawn(async move {
            loop {
                // The stalls may make a call fail.
                drop(put(&client, &format!("/{name}"), &random_bytes(20_000)).await);
                sleep(SECOND / 5).await;
            }
        });
    }
    sleep(3 * SECOND).await;

    let (metaservers, dataservers) = (world.cluster.metaservers(), world.cluster.dataservers());
    let servers = match world.number(0..3) {
        0 => metaservers,
        1 => dataservers,
        _ => [metaservers, dataservers].concat(),
    };
    let longest = world.number(700..1_400);
    println!("{} servers stall for up to {longest} ms", servers.len());
    let end = now() + ADAPTATION + COUNTED_FOR;
    for server in servers {
        let world = Arc::clone(&world);
        tasks.spawn(async move {
            while now() < end {
                let stall = world.millis(longest / 2..longest);
                server.host.pause(stall);
                sleep(stall + world.millis(50..200)).await;
            }
        });
    }
    sleep(ADAPTATION).await;
    println!("{COUNT_STARTS}");
    tasks.join_all().await;
}

#[test]
fn stalling_servers_get_few_handshakes() {
    quarry_simulator::run(|_| block_on(Box::pin(simulate())));
    for seed in 1..=8 {
        let run = run_in_child(SIMULATION, seed, &format!("{HANDSHAKE_LOG}=debug"));
        assert!(run.passed, "{}\nseed {seed} has failed", run.output);
        let (before, counted) = run.output.split_once(COUNT_STARTS).unwrap();
        assert!(before.contains(HANDSHAKE_LOG), "no handshake is logged");
        let handshakes = counted.matches(HANDSHAKE_LOG).count();
        assert!(
            handshakes <= HANDSHAKES_MAX,
            "{counted}\nseed {seed} has {handshakes} handshakes"
        );
    }
}
