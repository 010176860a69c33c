//! A cluster that is filled through a mount.

use crate::mounts::locks::program::Program;
use crate::mounts::mounted;
use anyhow::{Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::power::LoopDisk;
use quarry_tests::run::wait_until;
use std::fs;
use std::path::Path;

const DISK_LEN: u64 = 512 << 20;
const FILE_LEN: u64 = 16 << 20;

/// The tolerance for statfs(2): the refused file, and the metadata on the same disk.
const SLACK: u64 = 3 * FILE_LEN;

fn free(path: &Path) -> Result<u64> {
    let space = rustix::fs::statvfs(path)?;
    Ok(space.f_bavail * space.f_frsize)
}

/// The free space of statfs(2) can be filled. Then close(2) returns ENOSPC, and all accepted files are intact.
pub fn a_full_cluster_says_so(dir: &Path) -> Result<()> {
    let disk = LoopDisk::new(dir, "disk", DISK_LEN)?;
    let mut dev = Dev::start(&disk.path().join("cluster"), 1)?;
    let mount = mounted(&dev, &dir.join("mount"), &[])?;
    let promised = free(mount.path())?;
    ensure!(promised > 2 * SLACK && promised < DISK_LEN, "{promised}");
    let mut program = Program::start(mount.path())?;
    let mut count = 0;
    let refusal = loop {
        ensure!(count * FILE_LEN < DISK_LEN, "more was accepted than fits");
        program.says(&format!("file = opened('{count}')"), "None")?;
        // Either call may report the failure, and close(2) must.
        program.does(&format!("os.write(file, bytes([{count}]) * {FILE_LEN})"))?;
        match program.does("os.close(file)")?.as_str() {
            "None" => count += 1,
            other => break other.to_owned(),
        }
    };
    ensure!(refusal == format!("errno {}", libc::ENOSPC), "{refusal}");
    let stored = count * FILE_LEN;
    ensure!(stored.abs_diff(promised) <= SLACK, "{stored} of {promised}");
    wait_until("statfs says so", || Ok(free(mount.path())? <= SLACK))?;
    // Files can be removed from a full cluster.
    fs::remove_file(mount.at(count.to_string()))?;
    drop(program);
    mount.end()?;
    for number in 0..count {
        let found = dev.ok(["cat", &format!("/{number}")])?.stdout;
        ensure!(found == vec![number as u8; FILE_LEN as usize], "{number}");
    }
    dev.stop()
}
