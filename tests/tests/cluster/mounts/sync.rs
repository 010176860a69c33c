//! Data is durable after sync(2). That call waits for every mount on the machine, so this test runs alone.

use anyhow::{Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::mounts::{Mount, require_linux};
use quarry_tests::run::{tool, wait_until};
use std::fs::File;
use std::io::Write;

/// The number of loop devices through which mounts detect sync(2).
fn listeners() -> Result<usize> {
    Ok(tool("losetup", ["--all"])?.matches("quarry-sync").count())
}

#[test]
fn writes_before_sync_survive_a_killed_mount() -> Result<()> {
    require_linux(6, 18)?;
    let scratch = tempfile::tempdir()?;
    let mut dev = Dev::start(&scratch.path().join("cluster"), 3)?;
    let before = listeners()?;
    for len in [10, 5_000, 3_000_000] {
        let mount = Mount::new(dev.quarry(["mount"]), &scratch.path().join("mount"))?;
        // Idle data is flushed after a second anyway, so the next sync(2) must finish sooner.
        rustix::fs::sync();
        let mut file = File::create(mount.at("open"))?;
        file.write_all(&vec![7; len])?;
        rustix::fs::sync();
        mount.kill()?;
        drop(file);
        let found = dev.ok(["cat", "/open"])?.stdout;
        ensure!(found == vec![7; len], "{} of {len} bytes", found.len());
    }
    wait_until("killed mounts leave no loop device", || {
        Ok(listeners()? <= before)
    })?;
    dev.stop()
}
