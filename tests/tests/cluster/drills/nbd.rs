//! Volumes that are attached through NBD, while gateways and servers are killed or paused.

use crate::nbd::run_script;
use anyhow::Result;
use quarry_tests::cluster::Dev;
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;

#[test]
fn ext4_keeps_flushed_files_when_the_gateway_a_dataserver_and_the_leader_die() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
    let more = ["--metaservers", "3", "--processes"];
    let mut dev = Dev::start_with(&disk.path().join("cluster"), 4, &more)?;
    run_script(include_str!("../nbd/ext4.sh"), &dev.client_file())?;
    dev.stop()
}

#[test]
fn a_paused_writer_cannot_change_a_volume_that_another_has_attached() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
    let addresses = Processes::free_addresses(4)?;
    let mut cluster = Processes::init(&disk.path().join("cluster"), &addresses, None)?;
    cluster.set("QUARRY_SESSION_LEASE_SECONDS", "6");
    cluster.start_all(3)?;
    run_script(include_str!("../nbd/fencing.sh"), &cluster.client_file())
}
