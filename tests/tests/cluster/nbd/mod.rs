//! The NBD gateway with real clients: qemu-img, qemu-io, nbdcopy, nbdinfo, nbdfuse and fio. The scripts in this folder
//! start their own gateways.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Sandbox;
use quarry_tests::processes::Processes;
use quarry_tests::run::quarry;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};

/// The limit on a script's run time, for timeout(1).
const TIME_LIMIT: &str = "15m";

/// Runs a script in an empty directory, as the user of `client_file`.
pub fn run_script(script: &str, client_file: &Path) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let (work, log) = (scratch.path().join("work"), scratch.path().join("log"));
    fs::create_dir(&work)?;
    let binary = quarry();
    let binaries = binary.parent().context("the binary is in a directory")?;
    // A file instead of a pipe, which a background job of a failed script would keep open.
    let output = File::create(&log)?;
    let status = Command::new("timeout")
        .args(["--kill-after=30", TIME_LIMIT, "bash", "-c"])
        .arg(format!("{}{script}", include_str!("prelude.sh")))
        .current_dir(&work)
        .env_clear()
        .env("HOME", &work)
        .env("PATH", format!("{}:/usr/sbin:/usr/bin", binaries.display()))
        .env("QUARRY_CLUSTER", client_file)
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .status()?;
    ensure!(
        status.success(),
        "{status}:\n{}",
        String::from_utf8_lossy(&fs::read(log)?)
    );
    Ok(())
}

/// Runs a script that starts the servers of a new cluster itself, with the helpers in `servers.sh`.
pub fn run_with_own_servers(script: &str) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let cluster = Processes::init(
        &scratch.path().join("cluster"),
        &Processes::free_addresses(2)?,
        None,
    )?;
    run_script(
        &[include_str!("servers.sh"), script].concat(),
        &cluster.client_file(),
    )
}

/// Returns `restart.sh` with the NBD options of the manual's QEMU line.
fn restart_script() -> Result<String> {
    let manual = include_str!("../../../../docs/connect/volumes.md");
    let line = manual
        .split('`')
        .find_map(|code| code.strip_prefix("-drive "));
    let options = line.context("the manual has no QEMU line")?.split(',');
    let options: Vec<&str> = options
        .filter(|option| option.starts_with("file."))
        .collect();
    let drive = options.join(",").replace("/run/quarry-nbd", "$PWD");
    Ok(format!("drive={drive}\n{}", include_str!("restart.sh")))
}

#[test]
fn qemu_survives_a_restart_and_a_lost_lease_of_its_gateway() -> Result<()> {
    run_with_own_servers(&restart_script()?)
}

#[test]
fn a_full_cluster_loses_no_write_and_the_client_resumes() -> Result<()> {
    run_with_own_servers(include_str!("full.sh"))
}

#[test]
fn standard_clients_use_volumes() -> Result<()> {
    let sandbox = Sandbox::start(3)?;
    let script = concat!(include_str!("clients.sh"), include_str!("access.sh"));
    run_script(script, &sandbox.dev.client_file())?;
    sandbox.end()
}

#[test]
fn the_manual_runs() -> Result<()> {
    crate::manual::run_examples_with("docs/connect/volumes.md", &[], &[])
}

mod long {
    use super::*;

    #[test]
    fn requests_wait_through_an_outage_in_which_the_gateway_can_stop() -> Result<()> {
        run_with_own_servers(&(restart_script()? + include_str!("outage.sh")))
    }
}
