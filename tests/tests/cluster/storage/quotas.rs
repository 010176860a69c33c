//! Quotas as the command line and a mount show them.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::mounts::Mount;
use quarry_tests::run::wait_until;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

const MIB: usize = 1 << 20;

fn quotas(dev: &Dev, args: &[&str]) -> Result<Value> {
    let output = dev.ok([&["quota"], args, &["--json"]].concat())?;
    Ok(serde_json::from_slice::<Value>(&output.stdout)?["quotas"].take())
}

fn commands_set_show_and_obey_quotas(dev: &Dev, scratch: &Path) -> Result<()> {
    let local = scratch.join("local");
    fs::write(&local, vec![7; MIB])?;
    let local = local.to_str().context("utf-8")?;
    dev.ok(["mkdir", "/team"])?;
    dev.ok(["mkdir", "--shard", "1", "/team/far", "/apart"])?;
    dev.ok(["quota", "set", "/team", "--bytes", "1.5M"])?;
    dev.ok(["quota", "set", "/team", "--files", "1M"])?;
    dev.ok(["quota", "set", "/apart", "--files", "0"])?;
    dev.ok(["put", local, "/team/far/first"])?;
    for dir in ["/team", "/team/far"] {
        let second = format!("{dir}/second");
        for command in [["put", local], ["cp", "/team/far/first"]] {
            let said = dev.refused([&command[..], &[second.as_str()]].concat())?;
            ensure!(said.contains("quota of '/team' exceeded"), "{said}");
        }
    }
    let said = dev.refused(["mv", "/team/far/first", "/apart/first"])?;
    ensure!(said.contains("quota of '/apart' exceeded"), "{said}");

    for path in ["/team", "/team/far/first"] {
        let space: Value = serde_json::from_slice(&dev.ok(["df", "--json", "/", path])?.stdout)?;
        let shown = json!([space["total"], space["used"], space["available"]]);
        assert_eq!(shown, json!([3 * MIB / 2, MIB, MIB / 2]));
    }
    let table = String::from_utf8(dev.ok(["df", "-i", "/", "/team"])?.stdout)?;
    ensure!(
        table.lines().count() == 3 && table.contains(" 999998 "),
        "{table}"
    );

    dev.ok(["quota", "set", "/team", "--bytes", "0.5M"])?;
    let team = json!({
        "path": "/team",
        "bytes_limit": MIB / 2,
        "bytes_used": MIB,
        "files_limit": 1_000_000,
        "files_used": 2,
        "spans_shards": true,
    });
    assert_eq!(quotas(dev, &["get", "/team/far"])?, json!([team]));
    let all = quotas(dev, &["list"])?;
    assert_eq!((&all[0]["path"], &all[1]), (&json!("/apart"), &team));
    let table = String::from_utf8(dev.ok(["quota", "list"])?.stdout)?;
    ensure!(table.contains("/team  (over quota)"), "{table}");

    dev.ok(["quota", "remove", "/team"])?;
    dev.ok(["put", local, "/team/far/second"])?;
    dev.ok(["rmdir", "/apart"])?;
    assert_eq!(quotas(dev, &["list"])?, json!([]));
    Ok(())
}

fn write(path: &Path, len: usize) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(&vec![7; len])?;
    file.sync_all()
}

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err()?.raw_os_error()
}

/// With `-o writeback`, new directories would otherwise be changed without asking the cluster.
fn a_mount_shows_and_obeys_its_quota(dev: &Dev, scratch: &Path) -> Result<()> {
    dev.ok(["mkdir", "/mounted"])?;
    dev.ok(["quota", "set", "/mounted", "--bytes", "2M", "--files", "3"])?;
    let command = dev.quarry(["mount", "--subdir", "/mounted", "-o", "writeback"]);
    let mount = Mount::new(command, &scratch.join("mnt"))?;
    fs::create_dir(mount.at("dir"))?;
    write(&mount.at("dir/first"), MIB)?;
    wait_until("df shows the quota", || {
        let df = rustix::fs::statvfs(mount.path())?;
        let bytes = [df.f_blocks, df.f_bavail].map(|blocks| blocks * df.f_frsize);
        Ok(bytes == [2 << 20, 1 << 20] && (df.f_files, df.f_ffree) == (3, 1))
    })?;

    assert_eq!(
        errno(write(&mount.at("dir/second"), MIB + 1)),
        Some(libc::EDQUOT)
    );
    assert_eq!(
        errno(fs::create_dir(mount.at("dir/third"))),
        Some(libc::EDQUOT)
    );
    fs::remove_file(mount.at("dir/first"))?;
    fs::remove_file(mount.at("dir/second"))?;
    write(&mount.at("dir/full"), 2 * MIB)?;
    ensure!(fs::read(mount.at("dir/full"))? == vec![7; 2 * MIB]);
    mount.end()
}

#[test]
fn quotas_limit_commands_and_mounts() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut dev = Dev::start_with(&scratch.path().join("cluster"), 1, &["--shards", "2"])?;
    commands_set_show_and_obey_quotas(&dev, scratch.path())?;
    a_mount_shows_and_obeys_its_quota(&dev, scratch.path())?;
    dev.stop()
}
