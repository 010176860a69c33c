//! Clients of release 0.1.0 keep working while placement groups split and their children move apart.

use super::{Release, Released};
use crate::storage::splitting::{add_disk, groups, siblings_apart};
use crate::upgrades::{finalize, refused};
use anyhow::{Context, Result, ensure};
use quarry_tests::mounts::Mount;
use quarry_tests::run::{ok, quarry, wait_until};
use std::fs::{self, File};
use std::io::Write;

const FILES: u8 = 60;

fn contents(number: u8) -> Vec<u8> {
    vec![number; 1_000 + 2_000 * usize::from(number)]
}

fn write_files(mount: &Mount, dir: &str) -> Result<()> {
    fs::create_dir(mount.at(dir))?;
    for number in 0..FILES {
        let mut file = File::create(mount.at(format!("{dir}/{number}")))?;
        file.write_all(&contents(number))?;
        file.sync_all()?;
    }
    Ok(())
}

fn check_files(mount: &Mount, dir: &str) -> Result<()> {
    for number in 0..FILES {
        let found = fs::read(mount.at(format!("{dir}/{number}")))?;
        ensure!(found == contents(number), "{dir}/{number} differs");
    }
    Ok(())
}

#[test]
fn old_mounts_and_commands_work_across_splits() -> Result<()> {
    let mut released = Released::start(Release::V0_1)?;
    released.restart_with(quarry())?;
    let said = refused(&released.cluster, &["pg", "split"])?;
    ensure!(said.contains("quarry upgrade finalize"), "{said}");
    finalize(&released.cluster, Release::V0_1)?;

    let old = released.client(Release::V0_1.binary()?);
    let mount = |name: &str| Mount::new(old.quarry(&["mount"]), &old.dir.join(name));
    // The reader has the map from before the splits, and none of the data in its cache.
    let (writer, reader) = (mount("writer")?, mount("reader")?);
    let mut log = File::create(writer.at("log"))?;
    let mut appended = Vec::new();
    let mut append = |number: u8| -> Result<()> {
        appended.extend(contents(number));
        log.write_all(&contents(number))?;
        Ok(log.sync_all()?)
    };
    write_files(&writer, "before")?;
    append(50)?;

    let cluster = &mut released.cluster;
    let done = cluster.json(&["pg", "split", "--to", "256"])?;
    ensure!(done["previous_pg_count"] == 64, "{done}");
    write_files(&writer, "between")?;
    append(51)?;

    add_disk(cluster, "dataserver-1")?;
    add_disk(cluster, "dataserver-2")?;
    cluster.ok(["balance", "status", "--wait"])?;
    wait_until("the old members have deleted their replicas", || {
        let disks = cluster.json(&["disk", "list"])?;
        let disks = disks.as_array().context("a list")?;
        let counts = disks
            .iter()
            .map(|disk| disk["chunks"].as_u64().unwrap_or(0));
        // Two replicas of each file, and of a few chunks of the log.
        let at_most = 2 * (2 * u64::from(FILES) + 4);
        Ok(counts.clone().all(|count| count > 0) && counts.sum::<u64>() <= at_most)
    })?;
    ensure!(siblings_apart(&groups(cluster)?, 64) > 0);
    write_files(&writer, "after")?;
    append(52)?;

    for dir in ["before", "between", "after"] {
        check_files(&reader, dir)?;
    }
    ensure!(ok(&mut old.quarry(&["cat", "/log"]))?.stdout == appended);
    ok(&mut old.quarry(&["status"]))?;
    let listed = ok(&mut old.quarry(&["pg", "list", "--json"]))?;
    ensure!(serde_json::from_slice::<Vec<serde_json::Value>>(&listed.stdout)?.len() == 256);
    drop(log);
    writer.end()?;
    reader.end()
}
