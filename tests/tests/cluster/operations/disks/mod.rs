//! Disks that hang, slow down, fill up, and come and go while their dataserver runs. Each script has a cluster and a mount
//! namespace of its own.

use anyhow::{Context, Result, ensure};
use quarry_tests::processes::Processes;
use quarry_tests::run::quarry;
use std::fs::{self, File};
use std::process::{Command, Stdio};

fn run(script: &str) -> Result<()> {
    let (work, binary) = (tempfile::tempdir()?, quarry());
    let binaries = binary.parent().context("the binary is in a directory")?;
    let log = work.path().join("output");
    let output = File::create(&log)?;
    let status = Command::new("unshare")
        .args(["--mount", "bash", "-c"])
        .arg(format!("{}{script}", include_str!("prelude.sh")))
        .current_dir(work.path())
        .env_clear()
        .env("HOME", work.path())
        .env("PATH", format!("{}:/usr/sbin:/usr/bin", binaries.display()))
        .env("ADDRESSES", Processes::free_addresses(5)?.join(" "))
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .status()?;
    ensure!(status.success(), "{status}:\n{}", fs::read_to_string(log)?);
    Ok(())
}

#[test]
fn an_idle_disk_that_hangs_is_out_of_service_until_it_responds() -> Result<()> {
    run(include_str!("hung.sh"))
}

#[test]
fn disks_are_mounted_late_added_and_replaced_without_a_restart() -> Result<()> {
    run(include_str!("reload.sh"))
}

mod long {
    use super::*;

    #[test]
    fn a_retired_machine_joins_again_with_a_new_token() -> Result<()> {
        run(include_str!("rejoin.sh"))
    }

    #[test]
    fn a_file_takes_about_its_length_on_btrfs() -> Result<()> {
        run(include_str!("btrfs.sh"))
    }

    #[test]
    fn backfill_leaves_space_for_clients_and_resumes_when_there_is_more() -> Result<()> {
        run(include_str!("space.sh"))
    }

    #[test]
    fn a_hung_disk_does_not_keep_its_dataserver_from_starting_or_stopping() -> Result<()> {
        run(include_str!("hung_restart.sh"))
    }

    #[test]
    fn a_slow_disk_is_reported_and_gets_no_new_data() -> Result<()> {
        run(include_str!("slow.sh"))
    }
}
