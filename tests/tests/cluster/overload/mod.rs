//! Background workers in `quarry status`, fairness among clients, and service under overload.

mod crowd;
mod figures;
mod long;
mod users;

use anyhow::{Context, Result, ensure};
use crowd::{Crowd, Operation};
use quarry_client::ClientFile;
use quarry_tests::processes::Processes;
use quarry_tests::run::wait_until;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::time::Duration;

fn start(
    dir: &Path,
    metaservers: usize,
    dataservers: usize,
    settings: &[(&'static str, &'static str)],
) -> Result<(Processes<'static>, ClientFile)> {
    let mut cluster =
        Processes::on_free_ports(&dir.join("cluster"), metaservers, dataservers, &[])?;
    for (variable, value) in settings {
        cluster.set(variable, value);
    }
    cluster.start_metaservers()?;
    cluster.start_dataservers()?;
    let file = ClientFile::load(&cluster.client_file())?;
    Ok((cluster, file))
}

/// Adds an ordinary user, and returns the path of its client file.
fn add_user(cluster: &Processes, name: &str, uid: u32) -> Result<PathBuf> {
    let path = cluster.client_file().with_file_name(format!("{name}.toml"));
    let mut add = cluster.quarry(["user", "add", name, "--uid", &uid.to_string(), "--out"]);
    quarry_tests::run::ok(add.arg(&path))?;
    Ok(path)
}

fn status(cluster: &Processes) -> Result<Value> {
    let output = cluster.ok(["status", "--json"])?;
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// The requests that all servers have refused.
fn refused(status: &Value) -> u64 {
    let servers = status["overload"].as_array().into_iter().flatten();
    servers
        .filter_map(|one| one["refused_requests"].as_u64())
        .sum()
}

#[test]
fn status_shows_the_workers_of_leaders_followers_and_disks() -> Result<()> {
    const NAMES: [&str; 4] = ["trash and compaction", "key rotation", "backfill", "scrub"];
    let scratch = tempfile::tempdir()?;
    let (cluster, _) = start(scratch.path(), 2, 1, &[])?;
    wait_until("every server has reported finished rounds", || {
        let status = status(&cluster)?;
        let workers = status["workers"].as_array().context("no workers")?;
        let count = |role: &str, name: &str| {
            let named = workers
                .iter()
                .filter(|w| w["role"] == role && w["name"] == name);
            named.filter(|w| w["rounds"].as_u64() > Some(0)).count()
        };
        let found = [
            count("metaserver", "clock"),
            count("metaserver", "placement"),
            count("dataserver", "surplus replicas"),
        ];
        // A dataserver's first report can precede the start of some of its workers.
        let have_started = NAMES.map(|name| workers.iter().any(|w| w["name"] == name));
        Ok(found == [2, 1, 1] && !have_started.contains(&false))
    })?;
    let brief = String::from_utf8(cluster.ok(["status"])?.stdout)?;
    ensure!(
        brief.contains("\nworkers: ") && !brief.contains("compaction"),
        "{brief}"
    );
    let full = String::from_utf8(cluster.ok(["status", "--workers"])?.stdout)?;
    for part in NAMES.into_iter().chain(["every 5s"]) {
        ensure!(full.contains(part), "{part}: {full}");
    }
    Ok(())
}

#[test]
fn a_listing_does_not_wait_for_the_backlog_of_another_client() -> Result<()> {
    const BACKLOG: usize = 120;
    const LISTINGS: u64 = 10;
    let scratch = tempfile::tempdir()?;
    let (_cluster, file) = start(scratch.path(), 1, 1, &[])?;
    let (greedy, modest) = (Crowd::connect(&file, 1)?, Crowd::connect(&file, 1)?);
    modest.prepare(Operation::List)?;
    let running = greedy.start(Operation::List, 1, BACKLOG);
    wait_until("the greedy client is served", || Ok(running.done() > 0))?;
    let before = running.done();
    modest.repeat(Operation::List, LISTINGS)?;
    let overtaking = (running.done() - before) / LISTINGS;
    let outcome = running.finish_after(Duration::ZERO);
    println!("{overtaking} listings of the greedy client for each of the other");
    // In the order of arrival it would be the whole backlog.
    ensure!(overtaking < BACKLOG as u64 / 4, "{overtaking}");
    ensure!(outcome.errors.is_empty(), "{:?}", outcome.errors);
    Ok(())
}
