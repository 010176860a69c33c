//! Servers that are short of CPU stall again and again. Their peers must not add many handshakes to their load, and must
//! still get around a link that breaks afterwards. The seed draws the servers, the length of their stalls, and the link.

use super::{MINUTE, SECOND, check_contents, put, random_bytes, shape};
use crate::cluster::Machine;
use crate::world::{World, block_on, eventually};
use quarry_client::{Client, Options};
use quarry_simulator::{now, run_in_child};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The log filter that prints one line for each handshake that a server works on.
const HANDSHAKE_LOG: &str = "quarry_common::net::endpoint::accept";

/// The peers have this long to adapt, and then the handshakes are counted for as long as `COUNTED_FOR`.
const ADAPTATION: Duration = Duration::from_secs(15);
const COUNTED_FOR: Duration = Duration::from_secs(40);
const COUNT_STARTS: &str = "the count starts";

/// Two handshakes per second in the whole cluster. A peer that seldom calls has to adapt again.
const HANDSHAKES_MAX: usize = 80;

/// The time that one broken link may cost a call. The manual promises ten seconds, and a call may meet two such links.
const LIMIT_PER_LINK: Duration = Duration::from_secs(5);

/// Adds four clients that keep writing small files.
async fn start_clients(world: &World) -> Vec<(Machine, Client)> {
    let mut clients = Vec::new();
    for number in 0..4 {
        let name = format!("client-{number}");
        let (machine, client) = world.cluster.add_client(&name, Options::default()).await;
        clients.push((machine.clone(), client.clone()));
        machine.spawn(async move {
            loop {
                // The stalls may make a call fail.
                drop(put(&client, &format!("/{name}"), &random_bytes(20_000)).await);
                sleep(SECOND / 5).await;
            }
        });
    }
    sleep(3 * SECOND).await;
    clients
}

/// Makes the metaservers, the dataservers or both stall for up to `longest` ms at a time, for about `duration`.
fn stall_servers(world: &Arc<World>, longest: u64, duration: Duration) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let (metaservers, dataservers) = (world.cluster.metaservers(), world.cluster.dataservers());
    let servers = match world.number(0..3) {
        0 => metaservers,
        1 => dataservers,
        _ => [metaservers, dataservers].concat(),
    };
    println!("{} servers stall for up to {longest} ms", servers.len());
    let end = now() + duration;
    for server in servers {
        let world = Arc::clone(world);
        tasks.spawn(async move {
            while now() < end {
                let stall = world.millis(longest / 2..longest);
                server.host.pause(stall);
                sleep(stall + world.millis(50..200)).await;
            }
        });
    }
    tasks
}

async fn count_handshakes() {
    let world = World::start(shape(3, 4)).await;
    start_clients(&world).await;
    let stalls = stall_servers(&world, world.number(700..1_400), ADAPTATION + COUNTED_FOR);
    sleep(ADAPTATION).await;
    println!("{COUNT_STARTS}");
    stalls.join_all().await;
}

#[test]
fn stalling_servers_get_few_handshakes() {
    const SIMULATION: &str = "scripts::stalls::stalling_servers_get_few_handshakes";
    quarry_simulator::run(|_| block_on(Box::pin(count_handshakes())));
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

async fn break_links_after_stalls() {
    let world = World::start(shape(3, 3)).await;
    let clients = start_clients(&world).await;
    // These stalls give a server the longest grace period.
    let stalls = stall_servers(&world, world.number(1_600..2_900), 8 * SECOND);
    stalls.join_all().await;
    let status = eventually(MINUTE, || world.cluster.admin().status()).await;

    // As on a host with a server of each kind, a broken link may affect the leader and a dataserver together.
    let leader = world.cluster.metaservers()[status.leader.0 as usize - 1].host;
    let dataserver = world.pick(&world.cluster.dataservers()).unwrap().host;
    let mut writes = JoinSet::new();
    for (number, (machine, client)) in clients.into_iter().enumerate() {
        let servers = match world.number(0..3) {
            0 => vec![leader],
            1 => vec![dataserver],
            _ => vec![leader, dataserver],
        };
        let directions = [(1.0, 0.0), (0.0, 1.0), (1.0, 1.0)];
        let (outgoing_loss, incoming_loss) = world.pick(&directions).unwrap();
        let host = machine.host;
        let count = servers.len();
        println!(
            "client {number} loses {outgoing_loss} to {count} servers, and {incoming_loss} from them"
        );
        let limit = count as u32 * LIMIT_PER_LINK;
        // The link breaks during a call of the client's other task.
        sleep(world.millis(0..200)).await;
        for server in servers {
            host.degrade(server, outgoing_loss, None);
            server.degrade(host, incoming_loss, None);
        }
        writes.spawn(machine.spawn(async move {
            for round in 0..4 {
                let path = format!("/file-{number}-{round}");
                let bytes = random_bytes(100_000);
                let written = timeout(limit, put(&client, &path, &bytes)).await;
                written.expect("a write ends in time").unwrap();
                let read = timeout(limit, check_contents(&client, &path, &bytes)).await;
                read.expect("a read ends in time").unwrap();
            }
        }));
    }
    for outcome in writes.join_all().await {
        outcome.unwrap();
    }
}

#[test]
fn calls_get_around_a_link_that_breaks_after_stalls() {
    const SIMULATION: &str = "scripts::stalls::calls_get_around_a_link_that_breaks_after_stalls";
    quarry_simulator::run(|_| block_on(Box::pin(break_links_after_stalls())));
    for seed in 1..=6 {
        let run = run_in_child(SIMULATION, seed, "off");
        assert!(run.passed, "{}\nseed {seed} has failed", run.output);
    }
}
