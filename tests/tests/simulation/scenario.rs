//! One run: starts a cluster, lets clients work under faults, waits until it has healed, and checks everything.

use crate::cluster::Shape;
use crate::world::{World, eventually, lock, set_hook, within};
use crate::{data, faults, namespace, sharing};
use quarry_metaserver::commit::Protocol;
use rand::seq::IndexedRandom;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Once faults have stopped, all calls end within this time.
const CALLS_END_WITHIN: Duration = Duration::from_secs(180);

/// And redundancy returns within this. A disk that has failed repeatedly must first stay healthy for minutes.
const HEALED_WITHIN: Duration = Duration::from_secs(900);

/// The events that each workload must produce in ten seeds. A seed runs the workload at its remainder.
pub const COVERAGE: [&[(&str, u64)]; 3] = [namespace::COVERAGE, data::COVERAGE, sharing::COVERAGE];

fn shape(metaservers: &[u32], shards: &[u32], dataservers: &[u32]) -> Shape {
    let pick = |choices: &[u32]| *choices.choose(&mut rand::rng()).unwrap();
    let metaservers = pick(metaservers);
    Shape {
        metaservers,
        // The cost of a run follows the number of replicas.
        shards: pick(shards).min(9 / metaservers),
        dataservers: pick(dataservers),
        commit_protocol: if rand::random_bool(0.75) {
            Protocol::ThreePhase
        } else {
            Protocol::TwoPhase
        },
        ..Shape::default()
    }
}

pub async fn simulate(seed: u64) -> BTreeMap<&'static str, u64> {
    macro_rules! run {
        ($module:ident, $shape:expr) => {{
            let world = World::start($shape).await;
            let mut workload = Box::pin($module::Workload::prepare(&world)).await;
            with_faults(&world, Box::pin(workload.run())).await;
            Box::pin(workload.check()).await;
            world
        }};
    }
    if rand::random_bool(0.3) {
        set_hook("SNAPSHOT_ENTRIES", "100");
    }
    let world = match seed % 3 {
        0 => run!(namespace, shape(&[1, 1, 3, 3, 3, 5], &[1, 2, 3, 4], &[3])),
        1 => run!(data, shape(&[1, 1, 1, 3], &[1, 1, 1, 2], &[3, 4, 5, 6])),
        _ => run!(sharing, shape(&[1, 3, 3], &[1, 1, 2], &[3])),
    };
    let mut counts = lock(&world.counts).clone();
    counts.insert("seconds", quarry_simulator::now().as_secs());
    counts
}

async fn with_faults(
    world: &Arc<World>,
    mut work: std::pin::Pin<Box<dyn Future<Output = ()> + '_>>,
) {
    world.set_faults(true);
    let mut faults = Box::pin(faults::inject(world, world.millis(60_000..200_000)));
    let changes = tokio::select! {
        changes = &mut faults => {
            within(CALLS_END_WITHIN, "a call after the last fault", work).await;
            changes
        }
        () = &mut work => faults.await,
    };
    within(HEALED_WITHIN, "a change of members", changes.join_all()).await;
    eventually(HEALED_WITHIN, || world.cluster.check_health()).await;
}
