//! Additions and moves that cannot finish are given up.

use super::Site;
use anyhow::{Result, ensure};
use quarry_tests::processes::Processes;
use quarry_tests::run::wait_until;
use std::fs;
use std::process::{Child, Stdio};

/// Starts a command in the background, and waits until shard 1 is in `state`.
fn begin(site: &Site, line: &str, state: &str) -> Result<Child> {
    let child = site
        .cluster
        .quarry(line.split(' '))
        .stderr(Stdio::piped())
        .spawn()?;
    wait_until(state, || Ok(site.json("shard list")?[1]["state"] == state))?;
    Ok(child)
}

fn cancel(site: &Site, waiting: Child) -> Result<()> {
    site.refused("metaserver remove 3", "quarry shard cancel 1")?;
    site.ok("shard cancel")?;
    let output = waiting.wait_with_output()?;
    ensure!(
        !output.status.success() && format!("{output:?}").contains("was cancelled"),
        "{output:?}"
    );
    Ok(())
}

#[test]
fn a_pending_shard_is_cancelled_and_its_number_is_used_again() -> Result<()> {
    let mut site = Site::new(3)?;
    site.start_metaservers()?;
    site.refused("shard cancel", "no shard is starting or moving")?;
    // A file in place of the directory keeps metaserver 2 from starting its replica.
    let obstacle = site.path("metaserver-2/state/shards");
    fs::write(&obstacle, "")?;
    let adding = begin(&site, "shard add --on 2,3", "starting")?;
    let leftover = site.cluster.folder("metaserver-3/state/shards/1");
    wait_until("metaserver 3 has a replica", || {
        Ok(leftover.join("synced").exists())
    })?;
    site.cluster.kill("metaserver-3")?;
    cancel(&site, adding)?;

    fs::remove_file(obstacle)?;
    site.ok("shard add --on 1,2")?;
    site.ok("mkdir --shard 1 /one")?;
    site.ok("mkdir /one/kept")?;
    site.refused("shard cancel 1", "neither starting nor moving")?;
    site.refused("shard move 1 --on 3", "has not yet deleted its replica")?;
    site.cluster.start("metaserver-3")?;
    wait_until("the leftover is deleted", || Ok(!leftover.exists()))?;
    wait_until("the shard has moved", || {
        Ok(site.ok("shard move 1 --on 3").is_ok())
    })?;
    site.ok("stat /one/kept").map(drop)
}

#[test]
fn a_move_to_a_dead_metaserver_and_an_unused_invitation_are_undone() -> Result<()> {
    let mut site = Site::new(3)?;
    site.start_metaservers()?;
    site.ok("shard add --on 1")?;
    site.cluster.kill("metaserver-3")?;
    cancel(&site, begin(&site, "shard move 1 --on 3", "moving")?)?;
    site.ok("metaserver remove 3")?;

    let address = Processes::free_addresses(1)?.remove(0);
    site.ok(&format!(
        "metaserver add {address} --out {}",
        site.path("unused")
    ))?;
    site.ok("metaserver remove 4")?;
    site.cluster.wait_until_all_vote()?;
    site.ok("mkdir --shard 1 /one").map(drop)
}
