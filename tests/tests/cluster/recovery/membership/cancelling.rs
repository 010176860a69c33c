//! Additions and moves that cannot finish are given up.

use super::create;
use anyhow::{Result, ensure};
use quarry_tests::processes::Processes;
use quarry_tests::run::wait_until;
use std::fs;
use std::process::{Child, Stdio};

/// Starts a command in the background, and waits until shard 1 is in `state`.
fn begin(cluster: &Processes<'_>, line: &str, state: &str) -> Result<Child> {
    let child = cluster
        .quarry(line.split(' '))
        .stderr(Stdio::piped())
        .spawn()?;
    wait_until(state, || {
        Ok(cluster.report("shard list").unwrap_or_default()[1]["state"] == state)
    })?;
    Ok(child)
}

fn cancel(cluster: &Processes<'_>, waiting: Child) -> Result<()> {
    cluster.refuses("metaserver remove 3", "quarry shard cancel 1")?;
    cluster.run("shard cancel")?;
    let output = waiting.wait_with_output()?;
    ensure!(
        !output.status.success() && format!("{output:?}").contains("was cancelled"),
        "{output:?}"
    );
    Ok(())
}

#[test]
fn a_pending_shard_is_cancelled_and_its_number_is_used_again() -> Result<()> {
    let mut cluster = create(3)?;
    cluster.start_metaservers()?;
    cluster.wait_until_all_vote()?;
    cluster.refuses("shard cancel", "no shard is starting or moving")?;
    // A file in place of the directory keeps metaserver 2 from starting its replica.
    let obstacle = cluster.path("metaserver-2/state/shards");
    fs::write(&obstacle, "")?;
    let adding = begin(&cluster, "shard add --on 2,3", "starting")?;
    let leftover = cluster.folder("metaserver-3/state/shards/1");
    wait_until("metaserver 3 has a replica", || {
        Ok(leftover.join("synced").exists())
    })?;
    cluster.kill("metaserver-3")?;
    cancel(&cluster, adding)?;

    fs::remove_file(obstacle)?;
    cluster.run("shard add --on 1,2")?;
    cluster.run("mkdir --shard 1 /one")?;
    cluster.run("mkdir /one/kept")?;
    cluster.refuses("shard cancel 1", "neither starting nor moving")?;
    cluster.refuses("shard move 1 --on 3", "has not yet deleted its replica")?;
    cluster.start("metaserver-3")?;
    wait_until("the leftover is deleted", || Ok(!leftover.exists()))?;
    wait_until("the shard has moved", || {
        Ok(cluster.run("shard move 1 --on 3").is_ok())
    })?;
    cluster.run("stat /one/kept").map(drop)
}

#[test]
fn a_move_to_a_dead_metaserver_and_an_unused_invitation_are_undone() -> Result<()> {
    let mut cluster = create(3)?;
    cluster.start_metaservers()?;
    cluster.wait_until_all_vote()?;
    cluster.run("shard add --on 1")?;
    cluster.kill("metaserver-3")?;
    cancel(&cluster, begin(&cluster, "shard move 1 --on 3", "moving")?)?;
    cluster.run("metaserver remove 3")?;

    let address = Processes::free_addresses(1)?.remove(0);
    cluster.run(&format!(
        "metaserver add {address} --out {}",
        cluster.path("unused")
    ))?;
    cluster.run("metaserver remove 4")?;
    cluster.wait_until_all_vote()?;
    cluster.run("mkdir --shard 1 /one").map(drop)
}
