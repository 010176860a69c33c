//! Each release opens the other's data intact.

use super::{Release, Released, SERVERS};
use crate::upgrades::contents::Contents;
use crate::upgrades::{LATEST, finalize};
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

fn upgrade_after(
    release: Release,
    end: impl FnOnce(&mut Processes<'_>) -> Result<()>,
) -> Result<()> {
    let mut released = Released::start(release)?;
    let (old, new) = (
        released.client(release.binary()?),
        released.client(quarry()),
    );
    store(&old)?;
    end(&mut released.cluster)?;
    released.restart_with(quarry())?;
    verify(&new)?;
    finalize(&released.cluster, release)?;
    released.restart_with(quarry())?;
    verify(&new)?;
    new.undelete()
}

fn a_stopped_cluster_opens_whole(release: Release) -> Result<()> {
    upgrade_after(release, |cluster| {
        SERVERS.iter().try_for_each(|server| cluster.stop(server))
    })
}

fn a_killed_cluster_opens_whole(release: Release) -> Result<()> {
    upgrade_after(release, |cluster| cluster.kill_all(&SERVERS))
}

fn the_release_opens_what_this_one_stored_before_finalizing(release: Release) -> Result<()> {
    let mut released = Released::start(release)?;
    let (old, new) = (
        released.client(release.binary()?),
        released.client(quarry()),
    );
    released.restart_with(quarry())?;
    // The first part reaches the databases, and the second is replayed from the logs.
    make(&new.dir.join("tree"), 1, Scale::Medium)?;
    ok(&mut new.quarry(&["put", "-r", "tree", "/"]))?;
    new.run(&["create"])?;
    released.restart_with(quarry())?;
    new.run(&["change"])?;
    old.run(&["describe", "manifest"])?;
    released.cluster.kill_all(&SERVERS)?;
    released.restart_with(release.binary()?)?;
    verify(&old)?;
    old.undelete()
}

fn a_dev_cluster_keeps_its_level_until_it_is_finalized(release: Release) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
    let old = Contents::new(release.binary()?, disk.path());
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
    finalize(&cluster, release)?;
    dev.stop()?;
    dev.start_again()?;
    ensure!(cluster.json(&["status"])?["feature_level"] == LATEST);
    old.verify()?;
    dev.stop()
}

quarry_tests::for_each_release!(
    a_stopped_cluster_opens_whole,
    a_killed_cluster_opens_whole,
    the_release_opens_what_this_one_stored_before_finalizing,
    a_dev_cluster_keeps_its_level_until_it_is_finalized,
);
