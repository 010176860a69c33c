//! Floods that last until the servers refuse requests.

use super::crowd::{Crowd, Operation, Running};
use super::{refused, start, status};
use anyhow::{Result, ensure};
use quarry_tests::processes::Processes;
use quarry_tests::run::wait_until;
use serde_json::Value;
use std::time::{Duration, Instant};

const CLIENTS: usize = 8;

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
    let (greedy, modest) = (Crowd::connect(&file, CLIENTS)?, Crowd::connect(&file, 1)?);
    modest.prepare(Operation::List)?;
    modest.repeat(Operation::SmallWrite, 1)?;
    let writers = greedy.start(Operation::SmallWrite, 4, 1);
    wait_until("the cluster has settled", || {
        let status = status(&cluster)?;
        Ok(status["pools"][0]["unclean"] == 0 && status["sessions"] == 5)
    })?;
    writers.finish_after(Duration::ZERO);
    let before = term_and_epoch(&cluster)?;

    // The load doubles until it is too much for this machine, and then stays for longer than a lease.
    let mut floods = vec![greedy.start(Operation::SmallWrite, 4, 8)];
    let (mut callers, mut lease_over_at) = (8, None);
    while lease_over_at.is_none_or(|at| Instant::now() < at) {
        if lease_over_at.is_none() && refused(&status(&cluster)?) > 0 {
            lease_over_at = Some(Instant::now() + Duration::from_secs(12));
        } else if lease_over_at.is_none() {
            ensure!(callers <= 4_096, "no server refuses a request");
            floods.push(greedy.start(Operation::List, CLIENTS, callers));
            callers *= 2;
        }
        let until = Instant::now() + Duration::from_secs(2);
        while Instant::now() < until {
            modest.repeat(Operation::List, 1)?;
            modest.repeat(Operation::SmallWrite, 1)?;
        }
    }
    floods.iter().for_each(Running::stop);
    for flood in floods {
        let outcome = flood.finish_after(Duration::ZERO);
        println!("{} done and {} failed", outcome.done, outcome.errors.len());
        let other = outcome.errors.iter().find(|error| {
            !error.contains("is overloaded") && !error.contains("too many requests in flight")
        });
        ensure!(other.is_none(), "{other:?}");
    }
    let after = term_and_epoch(&cluster)?;
    ensure!(after == before, "{before:?} became {after:?}");
    ensure!(status(&cluster)?["sessions"] == 5, "a session has expired");
    greedy.repeat(Operation::SmallWrite, 10)
}

#[test]
fn no_stream_starves_among_many_writers_of_one_client() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let (cluster, _) = start(scratch.path(), 1, 3, &[])?;
    let mut bench = cluster.quarry(["bench", "write", "--writers", "96", "--size", "384M"]);
    bench.env("QUARRY_LOG", "quarry_client=debug");
    let log = String::from_utf8(quarry_tests::run::ok(&mut bench)?.stderr)?;
    let is_stall = |line: &&str| line.contains("stopped accepting data");
    let stalls: Vec<&str> = log.lines().filter(is_stall).take(5).collect();
    ensure!(stalls.is_empty(), "{stalls:#?}");
    Ok(())
}
