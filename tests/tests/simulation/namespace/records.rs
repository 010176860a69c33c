//! Checks the servers' records once the clients have stopped.

use crate::cluster::Server;
use crate::world::{World, eventually};
use anyhow::{Context, Result, ensure};
use quarry_client::{FsckEvent, FsckOptions};
use quarry_common::ids::ShardId;
use quarry_metaserver::kv::{Family, Kv, Rocks, RocksOptions, read_all};
use quarry_metaserver::raft::replay;
use quarry_metaserver::state::apply::Machine;
use quarry_metaserver::state::{commit, prepared};
use quarry_simulator::Host;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Garbage is gone within this time, even if a clock that was minutes ahead has dated it.
const COLLECTED_WITHIN: Duration = Duration::from_secs(600);

/// Finished transactions are forgotten within this time, and followers catch up.
const FORGOTTEN_WITHIN: Duration = Duration::from_secs(60);

/// Waits until all garbage is gone and every transaction is forgotten, and compares the replicas and the shards.
pub async fn check(world: &World) {
    eventually(COLLECTED_WITHIN, || check_at_rest(world)).await;
    for shard in (0..world.cluster.shape.shards).map(ShardId) {
        eventually(FORGOTTEN_WITHIN, || compare_replicas(world, shard)).await;
    }
    let handle = |event: FsckEvent<'_>| {
        assert!(
            matches!(event, FsckEvent::Progress(_)),
            "fsck has found {event:?}"
        )
    };
    let report = Box::pin(world.cluster.admin().fsck(&FsckOptions::default(), handle))
        .await
        .unwrap();
    assert!(report.is_clean(), "{report:?}");
}

async fn check_at_rest(world: &World) -> Result<()> {
    let admin = world.cluster.admin();
    for status in Box::pin(admin.shard_status()).await? {
        let (shard, totals) = (status.shard, status.report?.totals);
        let garbage = totals.orphans + totals.unreferenced_chunks + totals.doomed_chunks;
        ensure!(garbage == 0, "shard {shard} has garbage: {totals:?}");
        let in_doubt = Box::pin(admin.transactions_in_doubt(shard)).await?;
        ensure!(
            in_doubt.is_empty(),
            "shard {shard} has not finished {in_doubt:?}"
        );
    }
    Ok(())
}

/// No request shows a follower's state or a finished transaction, so this reads the members' disks.
async fn compare_replicas(world: &World, shard: ShardId) -> Result<()> {
    let (leader, followers) = super::faults::roles(world, shard)
        .await
        .context("a shard has no leader")?;
    let state = copy_of_state(leader, shard)?;
    let (known, prepared) = (commit::unforgotten(&*state)?, prepared::all(&*state)?);
    ensure!(
        known.is_empty() && prepared.is_empty(),
        "shard {shard} has not forgotten {known:?} and {prepared:?}"
    );
    for follower in followers {
        let other = copy_of_state(follower, shard)?;
        // That family has the position in the log, which moves on between the copies.
        for &family in Family::ALL
            .iter()
            .filter(|family| **family != Family::System)
        {
            let records = |state: &dyn Kv| {
                read_all(state, family, &[], |key, value| {
                    Ok((key.to_vec(), value.to_vec()))
                })
            };
            ensure!(
                records(&*state)? == records(&*other)?,
                "metaservers {} and {} differ in the {family:?} of shard {shard}",
                leader.id,
                follower.id
            );
        }
    }
    Ok(())
}

/// Copies a replica and applies the rest of its log, like a restore from a survivor.
fn copy_of_state(server: Server, shard: ShardId) -> Result<Arc<dyn Kv>> {
    let dir = match shard {
        ShardId::FIRST => server.dir(),
        _ => server.dir().join(format!("shards/{shard}")),
    };
    tracing::info!("reading {}", dir.display());
    let copy = Host::TEST
        .disk()
        .join(format!("replica-{}", rand::random::<u64>()));
    for part in ["state", "log", "snapshots"] {
        copy_tree(&dir.join(part), &copy.join(part))?;
    }
    let state: Arc<dyn Kv> = Arc::new(Rocks::open(&copy.join("state"), RocksOptions::default())?);
    replay(&copy, Arc::clone(&state), Arc::new(Machine::new()))?;
    Ok(state)
}

fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_tree(&from, &to)?
        } else {
            fs::write(to, fs::read(from)?)?
        }
    }
    Ok(())
}
