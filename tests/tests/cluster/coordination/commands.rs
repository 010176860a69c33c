//! Runs the shell scripts in this directory, each against a cluster with a mount.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Sandbox;
use quarry_tests::mounts::Mount;
use quarry_tests::run::quarry;
use std::fs::{self, File};
use std::process::{Command, Stdio};

fn run(script: &str) -> Result<()> {
    let sandbox = Sandbox::start(3)?;
    let (work, log) = (
        sandbox.scratch.path().join("work"),
        sandbox.scratch.path().join("log"),
    );
    fs::create_dir(&work)?;
    let mount = Mount::new(
        sandbox.dev.quarry(["mount"]),
        &sandbox.scratch.path().join("mount"),
    )?;
    let binary = quarry();
    let binaries = binary.parent().context("the binary is in a directory")?;
    // A file instead of a pipe, which a background job of a failed script would keep open.
    let output = File::create(&log)?;
    let status = Command::new("bash")
        .args(["-c", &format!("{}{script}", include_str!("prelude.sh"))])
        .current_dir(&work)
        .env("PATH", format!("{}:/usr/sbin:/usr/bin", binaries.display()))
        .env("QUARRY_CLUSTER", sandbox.dev.client_file())
        .env("XDG_CONFIG_HOME", work.join("xdg"))
        .env("M", mount.path())
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .status()?;
    ensure!(
        status.success(),
        "{status}:\n{}",
        String::from_utf8_lossy(&fs::read(log)?)
    );
    mount.end()?;
    sandbox.end()
}

#[test]
fn transactions_apply_completely_or_not_at_all() -> Result<()> {
    run(include_str!("transactions.sh"))
}

#[test]
fn counters_are_files_that_add_atomically() -> Result<()> {
    run(include_str!("counters.sh"))
}

#[test]
fn a_command_runs_only_while_it_has_its_lock() -> Result<()> {
    run(include_str!("locks.sh"))
}

#[test]
fn clients_are_listed_named_and_evicted() -> Result<()> {
    run(include_str!("sessions.sh"))
}
