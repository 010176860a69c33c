//! Floods that last until the servers refuse requests.

use super::crowd::{Crowd, Operation};
use super::{refused, start, status};
use anyhow::{Result, ensure};
use quarry_tests::processes::Processes;
use quarry_tests::run::wait_until;
use serde_json::Value;
use std::time::Duration;

/// The leader's term and the epoch of the map, which change if Raft or a heartbeat is starved.
fn term_and_epoch(cluster: &Processes) -> Result<(u64, Value)> {
    let file = quarry_client::ClientFile::load(&cluster.client_file())?;
    let metaservers = tokio::runtime::Runtime::new()?.block_on(async {
        quarry_client::Client::connect(file)
            .await?
            .metaservers()
            .await
    })?;
    let progress = metaservers.into_iter().filter_map(|one| one.standing);
    let term = progress.map(|progress| progress.term).max().unwrap_or(0);
    Ok((term, status(cluster)?["epoch"].clone()))
}

#[test]
fn a_flooded_cluster_keeps_its_leader_its_disks_and_its_sessions() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let (cluster, file) = start(
        scratch.path(),
        3,
        3,
        &[("QUARRY_SESSION_LEASE_SECONDS", "10")],
    )?;
    let (greedy, modest) = (Crowd::connect(&file, 4)?, Crowd::connect(&file, 1)?);
    modest.prepare(Operation::List)?;
    modest.repeat(Operation::SmallWrite, 1)?;
    let writers = greedy.start(Operation::SmallWrite, 4, 1);
    wait_until("the cluster has settled", || {
        let status = status(&cluster)?;
        Ok(status["pools"][0]["unclean"] == 0 && status["sessions"] == 5)
    })?;
    writers.finish_after(Duration::ZERO);
    let before = term_and_epoch(&cluster)?;

    let floods = [
        greedy.start(Operation::List, 4, 1_000),
        greedy.start(Operation::SmallWrite, 4, 200),
    ];
    wait_until("a server refuses requests", || {
        modest.repeat(Operation::List, 2)?;
        modest.repeat(Operation::SmallWrite, 2)?;
        Ok(refused(&status(&cluster)?) > 0)
    })?;
    // Longer than a lease.
    for outcome in floods.map(|flood| flood.finish_after(Duration::from_secs(12))) {
        println!("{} done and {} failed", outcome.done, outcome.errors.len());
        let other = outcome.errors.iter().find(|error| {
            !error.contains("is overloaded") && !error.contains("too many requests in flight")
        });
        ensure!(outcome.done > 0 && other.is_none(), "{other:?}");
    }
    let after = term_and_epoch(&cluster)?;
    ensure!(after == before, "{before:?} became {after:?}");
    ensure!(status(&cluster)?["sessions"] == 5, "a session has expired");
    greedy.repeat(Operation::SmallWrite, 10)
}

#[test]
fn many_writers_of_one_client_abandon_no_chunk() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let (cluster, _) = start(scratch.path(), 1, 3, &[])?;
    let mut bench = cluster.quarry(["bench", "write", "--writers", "96", "--size", "768M"]);
    bench.env("QUARRY_LOG", "quarry_client=debug");
    let log = String::from_utf8(quarry_tests::run::ok(&mut bench)?.stderr)?;
    // A refusal comes before any work, and a new cluster changes its map.
    let is_stall =
        |line: &&str| line.contains("abandoned a chunk") && line.contains("Disconnected");
    let stalls: Vec<&str> = log.lines().filter(is_stall).collect();
    ensure!(stalls.is_empty(), "{stalls:#?}");
    Ok(())
}
