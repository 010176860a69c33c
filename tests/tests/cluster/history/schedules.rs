//! Scheduled snapshots and backups.

use super::snapshots::put;
use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::power::LoopDisk;
use quarry_tests::run::wait_until;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// A locked snapshot cannot be deleted, even after a rename.
fn locked_snapshots_stay(dev: &Dev) -> Result<()> {
    dev.ok(["mkdir", "/locked"])?;
    dev.ok(["snapshot", "create", "/locked", "one"])?;
    dev.ok(["snapshot", "lock", "/locked", "one", "--until", "2d"])?;
    dev.refused(["snapshot", "lock", "/locked", "one", "--until", "1d"])?;
    dev.ok(["snapshot", "rename", "/locked", "one", "other"])?;
    dev.refused(["snapshot", "delete", "/locked", "other"])?;
    dev.refused(["rm", "-r", "--snapshots", "/locked"])?;
    ensure!(dev.stdout(&["ls", "/locked/.snapshot"])?.trim() == "other");
    Ok(())
}

/// The metaserver runs a scheduled backup like a manual one, and reports failures.
fn scheduled_backups_run_or_report_failure(dev: &Dev, scratch: &Path) -> Result<()> {
    dev.ok(["mkdir", "/backed-up", "/no-target"])?;
    put(dev, scratch, "of the schedule", "/backed-up/file")?;
    let target = scratch.join("backups");
    let target = target.to_str().context("utf-8")?;
    dev.ok(["backup", "init", target])?;
    let missing = scratch.join("backups/config/none");
    let missing = missing.to_str().context("utf-8")?;
    for (dir, target) in [("/backed-up", target), ("/no-target", missing)] {
        dev.ok([
            "schedule", "add", dir, "--every", "365d", "--backup", target,
        ])?;
        dev.ok(["schedule", "run", dir])?;
    }
    wait_until("a scheduled backup", || {
        let made = dev.parsed(&["backup", "list", "--json", target])?;
        Ok(made.as_array().is_some_and(|made| !made.is_empty()))
    })?;
    let back = scratch.join("restored");
    let to = back.to_str().context("utf-8")?;
    dev.ok(["backup", "restore", target, to])?;
    ensure!(fs::read_to_string(back.join("file"))? == "of the schedule");
    wait_until("the failing schedule is reported", || {
        let status = dev.quarry(["status"]).output()?;
        let said = [status.stdout, status.stderr].concat();
        Ok(String::from_utf8_lossy(&said).contains("the schedule of /no-target"))
    })?;
    // Taking another snapshot does not clear the failure.
    dev.ok(["schedule", "run", "/no-target"])?;
    let listed = dev.parsed(&["schedule", "list", "--json", "/no-target"])?;
    ensure!(listed[0]["failed"].is_string(), "{listed}");
    Ok(())
}

/// Damages the only replica that contains this text.
fn damage(dev: &Dev, text: &str) -> Result<()> {
    let mut grep = std::process::Command::new("grep");
    let found = grep.args(["-rlF", text]).arg(dev.dir()).output()?.stdout;
    let found = String::from_utf8(found)?;
    let path = found.lines().next().context("it is stored nowhere")?;
    let bytes = fs::read(path)?;
    let mut windows = bytes.windows(text.len());
    let at = windows.position(|window| window == text.as_bytes());
    let file = fs::File::options().write(true).open(path)?;
    file.write_all_at(b"#", at.context("it has gone")? as u64)?;
    Ok(())
}

/// An incomplete backup is made once for each snapshot, is reported, and replaces older ones.
fn a_scheduled_backup_may_lack_a_file(dev: &Dev, scratch: &Path) -> Result<()> {
    dev.ok(["mkdir", "/lacks"])?;
    let text = "this file will be made corrupt ".repeat(1_000);
    put(dev, scratch, &text, "/lacks/file")?;
    damage(dev, &text[..1_000])?;
    let target = scratch.join("lacking");
    let target = target.to_str().context("utf-8")?;
    dev.ok(["backup", "init", target])?;
    let add = ["schedule", "add", "/lacks", "--every", "365d"];
    let backup = ["--backup", target, "--keep-backups", "1d"];
    dev.ok([&add[..], &backup].concat())?;
    let mut last = serde_json::Value::Null;
    for _ in 0..2 {
        dev.ok(["schedule", "run", "/lacks"])?;
        wait_until("one backup, and another one than before", || {
            let made = dev.parsed(&["backup", "list", "--json", target])?;
            let is_new = made.as_array().is_some_and(|made| made.len() == 1) && made != last;
            if is_new {
                last = made;
            }
            Ok(is_new)
        })?;
        wait_until("the omitted file is reported", || {
            let listed = dev.parsed(&["schedule", "list", "--json", "/lacks"])?;
            let listed = listed[0]["failed"].as_str().unwrap_or_default();
            Ok(listed.starts_with("the last backup omits") && listed.contains("/lacks/file"))
        })?;
    }
    let create = dev
        .quarry(["backup", "create", "/lacks", target])
        .output()?;
    ensure!(create.status.code() == Some(3), "{}", create.status);
    dev.ok(["schedule", "remove", "/lacks"]).map(drop)
}

/// Pruning keeps the manual backups of another directory.
fn old_scheduled_backups_are_pruned(dev: &Dev, scratch: &Path) -> Result<()> {
    dev.ok(["mkdir", "/pruned", "/by-hand"])?;
    let target = scratch.join("pruned");
    let target = target.to_str().context("utf-8")?;
    dev.ok(["backup", "init", target])?;
    for _ in 0..2 {
        dev.ok(["backup", "create", "/by-hand", target])?;
    }
    let ids = |dir: &str| -> Result<Vec<String>> {
        let list = dev.parsed(&["backup", "list", "--json", target])?;
        let list = list.as_array().context("a list")?;
        let of_dir = list.iter().filter(|backup| backup["path"] == dir);
        Ok(of_dir.map(|backup| backup["id"].to_string()).collect())
    };
    dev.ok([
        "schedule",
        "add",
        "/pruned",
        "--every",
        "365d",
        "--backup",
        target,
        "--keep-backups",
        "1d",
    ])?;
    let schedules = dev.parsed(&["schedule", "list", "--json", "/pruned"])?;
    ensure!(schedules[0]["keep_backups"] == "1d", "{schedules}");
    dev.ok(["schedule", "run", "/pruned"])?;
    wait_until("a backup", || Ok(ids("/pruned")?.len() == 1))?;
    let first = ids("/pruned")?;
    dev.ok(["schedule", "run", "/pruned"])?;
    wait_until("another one in its place", || {
        let left = ids("/pruned")?;
        Ok(left.len() == 1 && left != first)
    })?;
    ensure!(ids("/by-hand")?.len() == 2);
    dev.ok(["schedule", "remove", "/pruned"]).map(drop)
}

#[test]
fn schedules_take_snapshots_and_keep_the_last() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 4 << 30)?;
    let mut dev = Dev::start(&disk.path().join("cluster"), 1)?;
    dev.ok(["mkdir", "/s"])?;
    ensure!(
        dev.refused(["schedule", "add", "/s", "--cron", "soon"])?
            .contains("cron")
    );
    let relative = [
        "schedule", "add", "/s", "--every", "1h", "--backup", "there",
    ];
    ensure!(dev.refused(relative)?.contains("an absolute path"));
    dev.ok(["schedule", "add", "/s", "--every", "365d", "--keep", "1h"])?;
    for _ in 0..3 {
        dev.ok(["schedule", "run", "/s"])?;
    }
    dev.kill()?;
    dev.start_again()?;
    let left = dev.parsed(&["snapshot", "list", "/s", "--json"])?;
    ensure!(left.as_array().context("a list")?.len() == 1, "{left}");
    locked_snapshots_stay(&dev)?;
    scheduled_backups_run_or_report_failure(&dev, disk.path())?;
    old_scheduled_backups_are_pruned(&dev, disk.path())?;
    a_scheduled_backup_may_lack_a_file(&dev, disk.path())?;
    dev.ok(["schedule", "pause", "/s"])?;
    let schedules = dev.parsed(&["schedule", "list", "--json"])?;
    ensure!(schedules[0]["path"] == "/s" && schedules[0]["paused"] == true);
    dev.ok(["schedule", "resume", "/s"])?;
    let schedules = dev.parsed(&["schedule", "list", "--json", "/s"])?;
    ensure!(schedules[0]["paused"] == false, "{schedules}");
    dev.ok(["schedule", "remove", "/s"])?;
    dev.ok(["schedule", "add", "/s", "--cron", "30 2 * * *"])?;
    let schedules = dev.parsed(&["schedule", "list", "--json", "/s"])?;
    ensure!(schedules[0]["cron"] == "30 2 * * *", "{schedules}");
    dev.ok(["schedule", "remove", "/s"])?;
    Ok(())
}
