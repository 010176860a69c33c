//! Runs the runbook for a full cluster.

use anyhow::{Context, Result, ensure};
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use quarry_tests::runbook::Runbook;
use std::fs;

#[test]
fn the_runbook_makes_a_full_cluster_take_files_again() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 200 << 20)?;
    let place = LoopDisk::new(scratch.path(), "place", 4 << 30)?;
    let addresses = Processes::free_addresses(2)?;
    let mut cluster = Processes::init(&place.path().join("cluster"), &addresses, None)?;
    cluster.set("QUARRY_DOOM_GRACE_SECONDS", "2");
    cluster.set("QUARRY_SESSION_LEASE_SECONDS", "6");
    let config = cluster.folder("dataserver-1").join("dataserver.toml");
    let path = disk.path().join("quarry");
    let text = fs::read_to_string(&config)?.replace("disk-1", path.to_str().context("utf-8")?);
    fs::write(&config, text)?;
    cluster.start_all(1)?;

    let (local, contents) = (scratch.path().join("local"), vec![7; 20 << 20]);
    fs::write(&local, &contents)?;
    let local = local.to_str().context("utf-8")?;
    cluster.ok(["mkdir", "-p", "/logs/2025"])?;
    cluster.ok(["put", local, "/logs/kept"])?;
    let put = |name: &str| cluster.quarry(["put", local, name]).output();
    let mut stored = 0;
    let refusal = loop {
        let output = put(&format!("/logs/2025/{stored}"))?;
        if !output.status.success() {
            break String::from_utf8(output.stderr)?;
        }
        stored += 1;
        ensure!(stored < 20, "the disk is never full");
    };
    ensure!(
        stored > 1 && refusal.contains("has a full disk"),
        "{stored}: {refusal}"
    );
    cluster.ok(["snapshot", "create", "/logs", "before-cleanup"])?;

    let book = Runbook::open("full-cluster")?.cluster(&cluster.client_file());
    let book = book.stub("sleep", "[ $SECONDS -lt 120 ] && command sleep 0.5");
    quarry_tests::run::wait_until("the status shows the full disk", || {
        Ok(book.run_section("Symptoms")?.contains("is full"))
    })?;
    book.run()?;
    ensure!(put("/again")?.status.success(), "the cluster is still full");
    ensure!(cluster.ok(["cat", "/logs/kept"])?.stdout == contents);
    Ok(())
}
