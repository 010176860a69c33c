//! What one release has stored, the other opens whole.

use super::{Released, SERVERS, first_release};
use crate::upgrades::contents::Contents;
use crate::upgrades::{finalize, json};
use anyhow::{Result, ensure};
use quarry_tests::cluster::{Dev, start_and_wait};
use quarry_tests::compare::assert_same;
use quarry_tests::generator::{Scale, make};
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::{Net, Processes};
use quarry_tests::run::{ok, quarry};
use std::fs;

/// Stores the generated tree and everything else.
fn store(client: &Contents) -> Result<()> {
    make(&client.dir.join("tree"), 1, Scale::Medium)?;
    ok(&mut client.quarry(&["put", "-r", "tree", "/"]))?;
    client.fill()
}

fn verify(client: &Contents) -> Result<()> {
    client.verify()?;
    ok(&mut client.quarry(&["get", "-r", "/tree", "fetched"]))?;
    let fetched = client.dir.join("fetched");
    assert_same(&client.dir.join("tree"), &fetched)?;
    Ok(fs::remove_dir_all(fetched)?)
}

fn upgrade_after(end: impl FnOnce(&mut Processes<'_>) -> Result<()>) -> Result<()> {
    let mut released = Released::start()?;
    let (old, new) = (released.client(first_release()?), released.client(quarry()));
    store(&old)?;
    end(&mut released.cluster)?;
    released.restart_with(quarry())?;
    verify(&new)?;
    finalize(&released.cluster)?;
    released.restart_with(quarry())?;
    verify(&new)?;
    new.undelete()
}

#[test]
fn a_stopped_cluster_opens_whole() -> Result<()> {
    upgrade_after(|cluster| SERVERS.iter().try_for_each(|server| cluster.stop(server)))
}

#[test]
fn a_killed_cluster_opens_whole() -> Result<()> {
    upgrade_after(|cluster| cluster.kill_all(&SERVERS))
}

#[test]
fn the_first_release_opens_what_this_one_stored_before_finalizing() -> Result<()> {
    let mut released = Released::start()?;
    let (old, new) = (released.client(first_release()?), released.client(quarry()));
    released.restart_with(quarry())?;
    // The first part reaches the databases, and the second is replayed from the logs.
    make(&new.dir.join("tree"), 1, Scale::Medium)?;
    ok(&mut new.quarry(&["put", "-r", "tree", "/"]))?;
    new.run(&["create"])?;
    released.restart_with(quarry())?;
    new.run(&["change"])?;
    old.run(&["describe", "manifest"])?;
    released.cluster.kill_all(&SERVERS)?;
    released.restart_with(first_release()?)?;
    verify(&old)?;
    old.undelete()
}

#[test]
fn a_dev_cluster_keeps_its_level_until_it_is_finalized() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
    let old = Contents::new(first_release()?, disk.path());
    let dir = disk.path().join("cluster");
    let mut process = start_and_wait(&mut old.quarry(&["dev", "--dir", "cluster"]))?;
    let filled = old.fill();
    process.kill()?;
    process.wait()?;
    filled?;

    let mut dev = Dev::start(&dir, 3)?;
    // Only for the commands of its admin.
    let cluster = Processes::open(&dir, Net::Here);
    old.verify()?;
    finalize(&cluster)?;
    dev.stop()?;
    dev.start_again()?;
    ensure!(json(&cluster, &["status"])?["feature_level"] == 2);
    old.verify()?;
    dev.stop()
}
