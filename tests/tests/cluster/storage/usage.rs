//! `df` and `status` account for used space, and warn before the loss of a host would not fit.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::erasure::{self, Admin, CONVERTIBLE_LEN, poll_until};
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use serde_json::Value;
use std::fs;

const MIB: u64 = 1 << 20;

fn put(cluster: &impl Admin, path: &str, len: u64) -> Result<()> {
    let local = tempfile::NamedTempFile::new()?;
    fs::write(&local, vec![7; len as usize])?;
    cluster.quarry_output(&["put", local.path().to_str().context("utf-8")?, path])?;
    Ok(())
}

/// Waits until the key `space` of a command's output meets a condition, and returns the output.
fn wait_for(cluster: &impl Admin, command: &str, is_met: impl Fn(&Value) -> bool) -> Result<Value> {
    let mut last = Value::Null;
    let waited = poll_until("the space is as expected", || {
        last = cluster.quarry_json(&[command])?;
        Ok(is_met(&last["space"]))
    });
    waited.with_context(|| format!("{command}: {last}"))?;
    Ok(last)
}

#[test]
fn used_space_is_accounted_for_over_all_shards_and_pools() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 4 << 30)?;
    let mut dev = Dev::start_with(&disk.path().join("cluster"), 4, &["--shards", "3"])?;
    for (shard, len) in [("0", MIB), ("1", 2 * MIB), ("2", 4 * MIB)] {
        dev.ok(["mkdir", "--shard", shard, &format!("/{shard}")])?;
        put(&dev, &format!("/{shard}/a"), len)?;
    }
    dev.ok(["cp", "/0/a", "/0/clone"])?;
    dev.ok(["rm", "/1/a"])?;
    dev.ok(["snapshot", "create", "/2", "before"])?;
    dev.ok(["truncate", "-s", "0", "/2/a"])?;
    for command in ["df", "status"] {
        wait_for(&dev, command, |space| {
            let kinds = [
                "live",
                "undelete",
                "snapshots",
                "overwritten",
                "garbage",
                "other",
            ];
            let bytes = kinds.map(|kind| space[kind].as_u64().unwrap_or(0));
            bytes[..3] == [3 * MIB, 6 * MIB, 12 * MIB] && space["used"] == bytes.iter().sum::<u64>()
        })?;
    }
    dev.ok(["snapshot", "delete", "/2", "before"])?;
    wait_for(&dev, "df", |space| {
        space["snapshots"] == 0
            && space["garbage"].as_u64().max(space["trash"].as_u64()) >= Some(12 * MIB)
    })?;

    erasure::convert_files(&dev, "2+2", &[("a", &erasure::content(1, CONVERTIBLE_LEN))])?;
    let stored = dev.quarry_json(&["du", "--stored", "/cold"])?;
    let df = wait_for(&dev, "df", |space| {
        space["pools"][0]["stored"]["live"] == 3 * MIB
            && space["pools"][1]["stored"]["live"] == stored[0]["stored_bytes"]
    })?;
    ensure!(
        df["available"] == df["space"]["pools"][0]["available"],
        "{df}"
    );

    let plain = String::from_utf8(dev.ok(["df"])?.stdout)?;
    ensure!(plain.lines().count() == 2, "{plain}");
    for args in [&["df", "-h", "--detail"][..], &["status"]] {
        let text = String::from_utf8(dev.ok(args)?.stdout)?;
        ensure!(text.contains("waiting for collection"), "{text}");
    }
    dev.stop()
}

#[test]
fn status_warns_when_the_loss_of_a_host_would_not_fit() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let small = LoopDisk::new(scratch.path(), "small", 256 << 20)?;
    let place = LoopDisk::new(scratch.path(), "place", 4 << 30)?;
    let addresses = Processes::free_addresses(5)?;
    let mut cluster = Processes::init(&place.path().join("cluster"), &addresses, None)?;
    let config = cluster.folder("dataserver-4").join("dataserver.toml");
    let path = small.path().join("quarry");
    let text = fs::read_to_string(&config)?.replace("disk-1", path.to_str().context("utf-8")?);
    fs::write(&config, text)?;
    cluster.start_all(4)?;
    erasure::wait_clean(&cluster)?;
    put(&cluster, "/a", 32 * MIB)?;

    // After the loss of a large host, the small one must take a replica of everything. Another program fills it.
    let foreign = fs::File::create(small.path().join("foreign"))?;
    for (free, expected) in [(128 * MIB, "fits"), (24 * MIB, "does_not_fit")] {
        let found = rustix::fs::statvfs(small.path())?;
        let (end, more) = (
            foreign.metadata()?.len(),
            found.f_bavail * found.f_frsize - free,
        );
        rustix::fs::fallocate(&foreign, rustix::fs::FallocateFlags::empty(), end, more)?;
        let status = wait_for(&cluster, "status", |space| {
            let pool = &space["pools"][0];
            space["live"] == 96 * MIB && pool["host_loss"] == expected
        })?;
        let warns = status.to_string().contains("would not fit");
        ensure!(warns == (expected != "fits"), "{status}");
    }
    Ok(())
}
