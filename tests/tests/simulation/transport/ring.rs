//! The seeded scenario: each of two or three nodes calls the next one, under random faults.

use super::echo::{self, Node};
use crate::world::{eventually, runtime, within};
use quarry_common::net::Peers;
use quarry_common::{Code, Result, task};
use quarry_simulator::{Crash, Links, set_links};
use rand::{random_bool, random_range};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tracing::info;

const FAULTS: u32 = 5;

/// After the last fault has begun, all calls must end and new ones must succeed within this time.
const RECOVERY: Duration = Duration::from_secs(120);

static HAS_FAULTS: AtomicBool = AtomicBool::new(true);

#[derive(Clone, Copy, Debug)]
enum Call {
    Request,
    Stream,
    RefusedStream,
}

fn up_to(millis: u64) -> Duration {
    Duration::from_micros(random_range(100..millis * 1_000))
}

pub async fn simulate(seed: u64) {
    let nodes = echo::nodes(random_range(2..=3));
    let next = |at: usize| &nodes[(at + 1) % nodes.len()];
    // Filling a window costs more than the rest of a run.
    let fills_window = seed.is_multiple_of(5);
    let start = |at: usize| boot(nodes[at].clone(), next(at).clone(), fills_window && at == 0);
    let mut running: Vec<_> = (0..nodes.len()).map(start).collect();
    for _ in 0..FAULTS {
        let [loss, duplication, reordering] =
            [0.3, 0.2, 0.3].map(
                |most| {
                    if random_bool(0.5) { random_range(0.0..most) } else { 0.0 }
                },
            );
        let delay = up_to(if fills_window { 2 } else { 50 });
        let links = Links {
            delay,
            loss,
            duplication,
            reordering,
            ..Links::default()
        };
        info!("{links:?}");
        set_links(links);
        sleep(up_to(700)).await;

        let at = random_range(0..nodes.len());
        let (host, other) = (nodes[at].host, next(at).host);
        // Some faults outlast the idle timeout.
        let duration = up_to(if random_bool(0.25) { 20_000 } else { 500 });
        match random_range(0..6) {
            0 => {
                let crash = if random_bool(0.5) { Crash::Kill } else { Crash::PowerCut };
                info!("{crash:?} of {host:?}");
                host.crash(crash);
                sleep(up_to(500)).await;
                running[at] = start(at);
            }
            1 | 2 => {
                info!("pause of {host:?} for {duration:?}");
                host.pause(duration);
            }
            _ => {
                let (from, to) = if random_bool(0.5) { (host, other) } else { (other, host) };
                info!("partition from {from:?} to {to:?} for {duration:?}");
                from.cut(to, duration);
            }
        }
    }
    set_links(Links::default());
    HAS_FAULTS.store(false, Relaxed);
    let all = async {
        for finished in running {
            finished.await.unwrap();
        }
    };
    within(RECOVERY, "a call", all).await;
}

/// Starts a node, which reports when it has finished its own calls.
fn boot(node: Node, target: Node, fills_window: bool) -> oneshot::Receiver<()> {
    let (finish, finished) = oneshot::channel();
    node.host.spawn(move || {
        runtime().block_on(async {
            work(node.listen(), target, fills_window).await;
            let _crashed = finish.send(());
            std::future::pending::<()>().await;
        });
    });
    finished
}

async fn work(peers: Peers, target: Node, fills_window: bool) {
    let start = |kind| task::spawn(call(peers.clone(), target.clone(), kind));
    let mut calls = Vec::new();
    while HAS_FAULTS.load(Relaxed) {
        sleep(up_to(800)).await;
        if fills_window && calls.is_empty() {
            calls.push(start(Call::RefusedStream));
        }
        calls.extend([Call::Request, Call::Stream, Call::Request].map(start));
    }
    for call in calls {
        if let Err(error) = call.await.unwrap() {
            assert!(
                matches!(error.code, Code::Disconnected | Code::Unreachable),
                "{error:?}"
            );
        }
    }
    for kind in [Call::Request, Call::Stream] {
        eventually(RECOVERY, || call(peers.clone(), target.clone(), kind)).await;
    }
}

async fn call(peers: Peers, target: Node, kind: Call) -> Result<()> {
    let attempt = async {
        let peer = target.dial_from(&peers).await?;
        let len = random_range(0..40_000usize) >> random_range(0..5u32);
        match kind {
            Call::Request => echo::request(&peer, len / 4).await,
            Call::Stream => echo::stream(&peer, len).await,
            Call::RefusedStream => Err(echo::refused_stream(&peer).await?),
        }
    };
    let result = attempt.await;
    match &result {
        Ok(()) => info!("{kind:?} succeeded"),
        Err(error) => info!("{kind:?} failed: {error}"),
    }
    result
}
