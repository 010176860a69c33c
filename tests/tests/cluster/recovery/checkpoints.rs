//! Checkpoints are written and refused, and the runbooks restore a cluster that has lost its metadata or its quorum.

use anyhow::{Context, Result, ensure};
use quarry_tests::processes::{Net, Processes};
use quarry_tests::run::{refused, utf8, wait_until};
use quarry_tests::runbook::Runbook;
use std::fs;
use std::path::Path;

const DATASERVERS: [&str; 3] = ["dataserver-1", "dataserver-2", "dataserver-3"];

fn start(dir: &Path, metaservers: &[String], dataservers: &[String]) -> Result<Processes<'static>> {
    let mut cluster = Processes::init_several(
        &dir.join("cluster"),
        metaservers,
        dataservers,
        Net::Here,
        &[],
    )?;
    cluster.keep_logs();
    cluster.start_metaservers()?;
    cluster.start_dataservers()?;
    Ok(cluster)
}

fn contents(name: &str) -> Vec<u8> {
    name.repeat(30_000).into_bytes()
}

fn put(cluster: &Processes, dir: &Path, name: &str) -> Result<()> {
    let local = dir.join("upload");
    fs::write(&local, contents(name))?;
    cluster.ok(["put", utf8(&local)?, name]).map(drop)
}

fn check(cluster: &Processes, name: &str) -> Result<()> {
    ensure!(
        cluster.ok(["cat", name])?.stdout == contents(name),
        "{name} has other bytes"
    );
    Ok(())
}

#[test]
fn the_runbook_restores_a_checkpoint_at_a_new_address() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let (dir, addresses) = (scratch.path(), Processes::free_addresses(6)?);
    let mut cluster = start(dir, &addresses[..1], &addresses[1..4])?;
    let (checkpoints, out) = (
        dir.join("checkpoints"),
        cluster.folder("metaserver-restored"),
    );
    put(&cluster, dir, "/before")?;

    let unwritable = dir.join("upload/checkpoints");
    refused(
        &mut cluster.quarry([
            "metaserver",
            "checkpoint",
            utf8(&unwritable)?,
            "--every",
            "1h",
        ]),
        "failed",
    )?;
    ensure!(String::from_utf8(cluster.ok(["status"])?.stdout)?.contains("checkpoint failed"));
    cluster.ok([
        "metaserver",
        "checkpoint",
        utf8(&checkpoints)?,
        "--every",
        "1h",
    ])?;
    let written = cluster.json(&["metaserver", "checkpoint", utf8(&checkpoints)?])?;
    ensure!(cluster.json(&["status"])?["checkpoints"]["newest"]["path"] == written["path"]);
    let file = written["path"].as_str().context("no path")?;
    put(&cluster, dir, "/after")?;

    let restore = |source, out| ["metaserver", "restore", source, "--out", out];
    refused(
        &mut cluster.quarry(restore(file, utf8(&out)?)),
        "still has a leader",
    )?;
    cluster.kill_all(&cluster.running())?;
    fs::remove_dir_all(cluster.folder("metaserver-1"))?;
    let (cut, bytes) = (dir.join("cut.checkpoint"), fs::read(file)?);
    fs::write(&cut, &bytes[..bytes.len() - 1])?;
    refused(
        &mut cluster.quarry(restore(utf8(&cut)?, utf8(&out)?)),
        "damaged",
    )?;
    refused(&mut cluster.quarry(restore(file, utf8(dir)?)), "not empty")?;
    ensure!(!out.exists(), "a refused restore has created its directory");

    let book = Runbook::open("lost-metadata")?
        .set("CHECKPOINTS", file)
        .set("ADDRESS", &addresses[4])
        .set("NEW_ADDRESS", &addresses[5])
        .set("DIR", &out);
    ensure!(
        book.run_section("Restore")?
            .contains("restored metaserver 102")
    );
    cluster.start("metaserver-restored")?;
    fs::copy(out.join("client.toml"), cluster.client_file())?;
    refused(
        &mut cluster.quarry(["metaserver", "confirm-restore"]),
        "not been searched",
    )?;
    for server in DATASERVERS {
        cluster.start_with(server, &["--metaservers", &format!("102={}", addresses[4])])?;
    }
    let report = book.run_section("Check")?;
    ensure!(
        report.contains("3 searched") && report.contains("lost files  0"),
        "{report}"
    );
    check(&cluster, "/before")?;
    refused(&mut cluster.quarry(["cat", "/after"]), "/after")?;
    put(&cluster, dir, "/new")?;
    check(&cluster, "/new")?;
    ensure!(cluster.json(&["status"])?["restore"]["confirmed"] == false);

    let book = book
        .cluster(&cluster.client_file())
        .set("CHECKPOINTS", &checkpoints);
    for section in ["Confirm", "Add metaservers", "Verify"] {
        book.run_section(section)?;
    }
    ensure!(cluster.json(&["status"])?["restore"]["confirmed"] == true);
    Ok(())
}

#[test]
fn the_runbook_restores_a_survivor_and_former_metaservers_stop() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let (dir, addresses) = (scratch.path(), Processes::free_addresses(7)?);
    let mut cluster = start(dir, &addresses[..3], &addresses[3..6])?;
    put(&cluster, dir, "/last")?;
    let members = cluster.json(&["metaserver", "status"])?;
    let mut members = members.as_array().context("no metaservers")?.iter();
    let leader = members
        .find(|one| one["leads"] == true)
        .context("no leader")?;
    let survivor = format!("metaserver-{}", leader["server"]);
    let (config, out) = (
        cluster.folder(&survivor).join("metaserver.toml"),
        cluster.folder("metaserver-restored"),
    );
    refused(
        &mut cluster.quarry([
            "metaserver",
            "restore",
            utf8(&config)?,
            "--out",
            utf8(&out)?,
        ]),
        "stop",
    )?;
    let mut former = vec!["metaserver-1", "metaserver-2", "metaserver-3"];
    cluster.kill_all(&former)?;
    former.retain(|name| *name != survivor);

    let book = Runbook::open("lost-quorum")?
        .cluster(&cluster.client_file())
        .set("SURVIVOR", &config)
        .set("DIR", &out)
        .set("ADDRESS", &addresses[6]);
    book.run_section("Choose the survivor")?;
    book.run_section("Restore")?;
    cluster.start("metaserver-restored")?;
    let report = book.run_section("Check")?;
    ensure!(
        report.contains("3 searched") && report.contains("lost files  0"),
        "{report}"
    );
    check(&cluster, "/last")?;

    // They may be ordered to stop before they are ready.
    cluster.start_several(&former).ok();
    for name in former {
        let marker = cluster.folder(name).join("state/superseded");
        wait_until("a former metaserver has stopped", || Ok(marker.exists()))?;
        let again = cluster.command(name).output()?;
        ensure!(
            String::from_utf8_lossy(&again.stderr).contains("must not run again"),
            "{again:?}"
        );
    }

    // The new member's state can only come from a snapshot of the restored one.
    book.run_section("Confirm")?;
    book.run_section("Add metaservers")?;
    fs::rename(
        book.dir().join("new-metaserver"),
        cluster.folder("metaserver-new"),
    )?;
    cluster.start("metaserver-new")?;
    // It is a voter a moment before it has caught up and can lead.
    wait_until("the new metaserver votes", || {
        Ok(cluster.json(&["metaserver", "status"])?[1]["role"] == "follows")
    })?;
    book.run_section("Verify")?;
    cluster.ok(["metaserver", "transfer-leader"])?;
    check(&cluster, "/last")?;
    put(&cluster, dir, "/new")?;
    check(&cluster, "/new")
}
