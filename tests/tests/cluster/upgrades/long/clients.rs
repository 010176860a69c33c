//! The commands and mounts of each release work with the servers of the other.

use super::{Release, Released};
use crate::upgrades::contents::Contents;
use crate::upgrades::finalize;
use anyhow::{Result, ensure};
use quarry_tests::compare::assert_same;
use quarry_tests::generator::{Scale, make};
use quarry_tests::mounts::Mount;
use quarry_tests::run::{ok, quarry};
use std::fs::{self, File};
use std::io::Write;
use std::process::Command;

/// Writes with the commands and the mount of `writer`, and reads it back with both releases.
fn exercise(released: &Released, writer: &Contents) -> Result<()> {
    let release = released.release;
    let (old, new) = (
        released.client(release.binary()?),
        released.client(quarry()),
    );
    writer.run(&["create"])?;
    writer.run(&["change"])?;
    old.run(&["describe", "manifest"])?;
    new.verify()?;
    writer.undelete()?;
    for query in [
        &["status"][..],
        &["metaserver", "status"],
        &["disk", "list"],
    ] {
        ok(&mut writer.quarry(query))?;
    }

    let tree = writer.dir.join("tree");
    make(&tree, 2, Scale::Small)?;
    let mount = Mount::new(writer.quarry(&["mount"]), &writer.dir.join("mnt"))?;
    ok(Command::new("cp").arg("-a").arg(&tree).arg(mount.path()))?;
    mount.end()?;
    for reader in [old, new] {
        let mount = Mount::new(reader.quarry(&["mount"]), &reader.dir.join("mnt"))?;
        assert_same(&tree, &mount.at("tree"))?;
        mount.end()?;
    }
    Ok(())
}

fn old_clients_work_with_new_servers_before_finalizing(release: Release) -> Result<()> {
    let mut released = Released::start(release)?;
    released.restart_with(quarry())?;
    exercise(&released, &released.client(release.binary()?))
}

fn old_clients_work_with_new_servers_after_finalizing(release: Release) -> Result<()> {
    let mut released = Released::start(release)?;
    released.restart_with(quarry())?;
    finalize(&released.cluster, release)?;
    exercise(&released, &released.client(release.binary()?))
}

fn new_clients_work_with_old_servers(release: Release) -> Result<()> {
    let released = Released::start(release)?;
    exercise(&released, &released.client(quarry()))?;
    let status = released.cluster.json(&["status"])?;
    ensure!(status["feature_level"] == release.level, "{status}");
    ensure!(
        status["metaservers"][0]["version"] == release.version,
        "{status}"
    );
    Ok(())
}

fn an_old_mount_keeps_its_open_file_and_sees_changes_throughout_an_upgrade(
    release: Release,
) -> Result<()> {
    let mut released = Released::start(release)?;
    let (old, new) = (
        released.client(release.binary()?),
        released.client(quarry()),
    );
    let mount = Mount::new(old.quarry(&["mount"]), &old.dir.join("mnt"))?;
    let mut file = File::create(mount.at("open"))?;
    let mut written = Vec::new();
    let mut step = |number: u8| -> Result<()> {
        let piece = vec![number; 100_000];
        file.write_all(&piece)?;
        file.sync_all()?;
        written.extend(piece);
        ensure!(ok(&mut new.quarry(&["cat", "/open"]))?.stdout == written);
        // The mount has cached that the name does not exist.
        let name = format!("copy-{number}");
        ensure!(!mount.at(&name).exists());
        ok(&mut new.quarry(&["cp", "/open", &format!("/{name}")]))?;
        ensure!(fs::read(mount.at(&name))? == written);
        Ok(())
    };
    step(1)?;
    released.restart_with(quarry())?;
    step(2)?;
    finalize(&released.cluster, release)?;
    step(3)?;
    drop(file);
    mount.end()
}

quarry_tests::for_each_release!(
    old_clients_work_with_new_servers_before_finalizing,
    old_clients_work_with_new_servers_after_finalizing,
    new_clients_work_with_old_servers,
    an_old_mount_keeps_its_open_file_and_sees_changes_throughout_an_upgrade,
);
