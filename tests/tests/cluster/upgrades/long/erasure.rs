//! Clients of release 0.1.0, which know nothing about fragments, keep working with erasure-coded files.

use super::{Release, Released};
use crate::upgrades::contents::Contents;
use crate::upgrades::{finalize, refused};
use anyhow::{Result, ensure};
use quarry_tests::erasure::{self, CONVERTIBLE_LEN, content};
use quarry_tests::mounts::Mount;
use quarry_tests::run::{feed, ok, quarry};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

fn check(client: &Contents, path: &str, expected: &[u8]) -> Result<()> {
    let found = ok(&mut client.quarry(&["cat", path]))?.stdout;
    ensure!(
        found == expected,
        "{path} differs for {}",
        client.program.display()
    );
    Ok(())
}

#[test]
fn old_clients_read_change_and_back_up_converted_files() -> Result<()> {
    let mut released = Released::start_with(Release::V0_1, 5)?;
    let (old, new) = (
        released.client(Release::V0_1.binary()?),
        released.client(quarry()),
    );
    let original = content(1, CONVERTIBLE_LEN);
    fs::write(old.dir.join("local"), &original)?;
    ok(&mut old.quarry(&["mkdir", "/cold"]))?;
    ok(&mut old.quarry(&["put", "local", "/cold/file"]))?;
    released.restart_with(quarry())?;
    let said = refused(
        &released.cluster,
        &["pool", "create", "cold", "--erasure", "2+2"],
    )?;
    ensure!(said.contains("quarry upgrade finalize"), "{said}");
    finalize(&released.cluster, Release::V0_1)?;

    // The mount has a map without the pool, and none of the data in its cache.
    let mount = Mount::new(old.quarry(&["mount"]), &old.dir.join("mnt"))?;
    ensure!(fs::metadata(mount.at("cold/file"))?.len() == original.len() as u64);
    erasure::create_pool(&released.cluster, "2+2")?;
    erasure::set_policy(&released.cluster, "/cold", "2+2")?;
    let chunks = erasure::wait_converted(&released.cluster, "/cold/file")?;
    ensure!(fs::read(mount.at("cold/file"))? == original);
    check(&old, "/cold/file", &original)?;
    let queries: [&[&str]; 4] = [
        &["status"],
        &["du", "/cold"],
        &["pg", "list"],
        &["locate", "/cold/file"],
    ];
    for query in queries {
        ok(&mut old.quarry(query))?;
    }

    ok(&mut old.quarry(&["cp", "/cold/file", "/cold/clone"]))?;
    feed(&mut old.quarry(&["append", "/cold/clone"]), "appended")?;
    let file = File::options().write(true).open(mount.at("cold/clone"))?;
    file.write_all_at(&[7; 100_000], 1_000_001)?;
    file.sync_all()?;
    drop(file);
    mount.end()?;
    let mut changed = [&original[..], b"appended"].concat();
    changed[1_000_001..1_100_001].fill(7);
    check(&old, "/cold/clone", &changed)?;
    check(&new, "/cold/clone", &changed)?;

    ok(&mut old.quarry(&["backup", "init", "backups"]))?;
    ok(&mut old.quarry(&["backup", "create", "/cold", "backups"]))?;
    ok(&mut old.quarry(&["backup", "restore", "backups", "restored"]))?;
    ensure!(fs::read(old.dir.join("restored/file"))? == original);
    ensure!(fs::read(old.dir.join("restored/clone"))? == changed);

    // Only the parity fragments are left.
    let data_members = chunks[0].members[..2].iter();
    let servers: Vec<String> = data_members
        .map(|(_, server)| format!("dataserver-{}", server.0))
        .collect();
    released.cluster.kill_all(&servers)?;
    check(&old, "/cold/file", &original)
}
