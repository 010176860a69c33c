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

/// Each of `groups` is a number of metaservers, a number of shards, and a weight. Large clusters cost more, and so are rarer.
fn shape(groups: &[(u32, u32, u32)], dataservers: &[u32]) -> Shape {
    let random = &mut rand::rng();
    let &(metaservers, shards, _) = groups.choose_weighted(random, |group| group.2).unwrap();
    Shape {
        metaservers,
        shards,
        dataservers: *dataservers.choose(random).unwrap(),
        commit_protocol: *[Protocol::ThreePhase, Protocol::TwoPhase]
            .choose(random)
            .unwrap(),
        heartbeat_interval_ms: *[100, 200, 230].choose(random).unwrap(),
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
        0 => run!(
            namespace,
            shape(
                &[
                    (1, 2, 4),
                    (1, 3, 4),
                    (1, 4, 1),
                    (3, 1, 7),
                    (3, 2, 2),
                    (3, 3, 1),
                    (5, 1, 1)
                ],
                &[3]
            )
        ),
        1 => run!(
            data,
            shape(&[(1, 1, 7), (1, 2, 2), (3, 1, 1)], &[3, 4, 5, 6])
        ),
        _ => run!(
            sharing,
            shape(&[(1, 1, 8), (1, 2, 4), (3, 1, 7), (3, 2, 1)], &[3])
        ),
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
