//! After finalizing, servers of the first release are refused with the cause and the remedy, and nothing is lost.

use super::{Release, Released};
use crate::upgrades::{LATEST, finalize};
use anyhow::{Result, ensure};
use quarry_tests::processes::Processes;
use quarry_tests::run::{ok, quarry, wait_until};
use std::fs::{self, File};
use std::process::Stdio;

/// Runs a stopped server with an earlier release, which must fail. Returns its log.
pub fn exits(cluster: &mut Processes<'_>, server: &str, release: Release) -> Result<String> {
    cluster.set_program(release.binary()?);
    let mut command = cluster.command(server);
    cluster.set_program(quarry());
    let log = cluster.folder(server).join("refused.log");
    command.stdout(Stdio::null()).stderr(File::create(&log)?);
    let mut process = command.spawn()?;
    let exited = wait_until("the old server exits", || Ok(process.try_wait()?.is_some()));
    process.kill()?;
    let (status, log) = (process.wait()?, fs::read_to_string(log)?);
    ensure!(exited.is_ok() && !status.success(), "{status}: {log}");
    Ok(log)
}

fn contents() -> Vec<u8> {
    b"kept ".repeat(100_000)
}

fn nothing_is_lost(cluster: &Processes<'_>) -> Result<()> {
    ensure!(cluster.ok(["cat", "/file"])?.stdout == contents());
    Ok(())
}

/// A cluster at level 2 with one file that the first release stored.
fn finalized() -> Result<Released> {
    let mut released = Released::start(Release::V0_1)?;
    let client = released.client(Release::V0_1.binary()?);
    fs::write(client.dir.join("file"), contents())?;
    ok(&mut client.quarry(&["put", "file", "/"]))?;
    released.restart_with(quarry())?;
    finalize(&released.cluster, Release::V0_1)?;
    Ok(released)
}

fn status_reports(cluster: &Processes<'_>, part: &str) -> Result<bool> {
    let problems = &cluster.json(&["status"])?["problems"];
    Ok(problems.to_string().contains(part))
}

#[test]
fn an_old_metaserver_does_not_open_a_finalized_state() -> Result<()> {
    let mut released = finalized()?;
    let cluster = &mut released.cluster;
    // After a kill, the new level may be only in the log. The old release stops at that entry.
    cluster.kill("metaserver-1")?;
    let log = exits(cluster, "metaserver-1", Release::V0_1)?;
    ensure!(log.contains("use a newer quarry"), "{log}");
    cluster.start("metaserver-1")?;

    cluster.stop("metaserver-1")?;
    let log = exits(cluster, "metaserver-1", Release::V0_1)?;
    ensure!(
        log.contains(&format!("raft/applied has format {LATEST}")),
        "{log}"
    );
    ensure!(log.contains("use a newer quarry"), "{log}");
    cluster.start("metaserver-1")?;
    nothing_is_lost(cluster)
}

#[test]
fn an_old_dataserver_exits_with_the_reason_and_status_shows_it() -> Result<()> {
    let mut released = finalized()?;
    let cluster = &mut released.cluster;
    cluster.stop("dataserver-2")?;
    let log = exits(cluster, "dataserver-2", Release::V0_1)?;
    let reason = "dataserver 2 is too old: quarry 0.1.0";
    ensure!(log.contains(reason) && log.contains("install"), "{log}");
    ensure!(status_reports(cluster, reason)?);
    cluster.start("dataserver-2")?;
    ensure!(!status_reports(cluster, reason)?);
    nothing_is_lost(cluster)
}

#[test]
fn an_old_metaserver_cannot_join() -> Result<()> {
    let mut released = finalized()?;
    let cluster = &mut released.cluster;
    let address = Processes::free_addresses(1)?.remove(0);
    let mut add = cluster.quarry(["metaserver", "add", &address, "--out"]);
    ok(add.arg(cluster.folder("metaserver-2")))?;
    cluster.set_program(Release::V0_1.binary()?);
    cluster.start("metaserver-2")?;
    let reason = "metaserver 2 is too old: quarry 0.1.0";
    wait_until("status names it", || status_reports(cluster, reason))?;
    ensure!(cluster.json(&["status"])?["metaservers"][1]["votes"] == false);

    cluster.stop("metaserver-2")?;
    cluster.set_program(quarry());
    cluster.start("metaserver-2")?;
    wait_until("it votes", || {
        Ok(cluster.json(&["status"])?["metaservers"][1]["votes"] == true)
    })
}
