//! `quarry balance`, and the runbook for growing a cluster.

use anyhow::{Context, Result, ensure};
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use quarry_tests::run::{tool, utf8, wait_until};
use quarry_tests::runbook::Runbook;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;

/// Makes the runbook's dataserver record its process id.
const RECORD_PID: &str = r#"
if [ "$1" = dataserver ]; then
    echo "$BASHPID" > pid
    exec quarry "$@"
fi
command quarry "$@""#;

/// Kills the process whose id is in this file when dropped.
struct Background(PathBuf);

impl Drop for Background {
    fn drop(&mut self) {
        let text = fs::read_to_string(&self.0).unwrap_or_default();
        if let Some(pid) = text.trim().parse().ok().and_then(Pid::from_raw) {
            kill_process(pid, Signal::KILL).ok();
            // Its file system is unmounted next.
            let has_ended = || Ok(fs::read_link(format!("/proc/{}/exe", text.trim())).is_err());
            wait_until("the dataserver has ended", has_ended).ok();
        }
    }
}

fn per_disk(disks: &Value, key: &str) -> Result<Vec<u64>> {
    let disks = disks.as_array().context("a list")?.iter();
    disks
        .map(|disk| disk[key].as_u64().context("a number"))
        .collect()
}

#[test]
fn the_runbook_for_growing_moves_a_share_of_the_data_to_a_new_server() -> Result<()> {
    const FILES: u8 = 40;
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
    let addresses = Processes::free_addresses(4)?;
    let mut cluster = Processes::init(&disk.path().join("cluster"), &addresses, None)?;
    cluster.start_all(3)?;
    let [tree, copy, bob] = ["tree", "copy", "bob.toml"].map(|name| scratch.path().join(name));
    fs::create_dir(&tree)?;
    for number in 0..FILES {
        fs::write(tree.join(number.to_string()), vec![number; 1_000])?;
    }
    cluster.ok(["put", "-r", utf8(&tree)?, "/tree"])?;

    cluster.ok(["user", "add", "bob", "--uid", "1234", "--out", utf8(&bob)?])?;
    cluster.ok(["--cluster", utf8(&bob)?, "balance", "status"])?;
    let refused = cluster
        .quarry(["--cluster", utf8(&bob)?, "balance", "pause"])
        .output()?;
    ensure!(refused.status.code() == Some(1), "{refused:?}");
    ensure!(cluster.json(&["balance", "status"])?["mode"] == "on");

    let book = Runbook::open("growing")?
        .cluster(&cluster.client_file())
        .set("DISK", disk.path().join("new"))
        .set("QUARRY_LISTEN", "127.0.0.1:0")
        .stub("quarry", RECORD_PID);
    let _server = Background(book.dir().join("pid"));
    book.run_section("Before you start")?;
    book.run_section("Add the servers")?;
    let paused = cluster.json(&["balance", "status", "--wait"])?;
    let groups = per_disk(&paused["pools"][0]["disks"], "groups")?;
    ensure!(
        paused["mode"] == "paused" && groups == [64, 64, 64, 0],
        "{paused:#}"
    );
    ensure!(cluster.json(&["status"])?["balance"]["mode"] == "paused");

    ensure!(paused["pace_percent"] == 5, "{paused:#}");
    for bad in ["0", "101", "fast"] {
        let refused = cluster.quarry(["balance", "pace", bad]).output()?;
        let says_range = String::from_utf8_lossy(&refused.stderr).contains("from 1 to 100");
        ensure!(!refused.status.success() && says_range, "{refused:?}");
    }

    book.run_section("Let the data move")?;
    book.run_section("Verify")?;
    let after = cluster.json(&["balance", "status"])?;
    ensure!(after["pace_percent"] == 20, "{after:#}");
    let groups = per_disk(&after["pools"][0]["disks"], "groups")?;
    ensure!(
        after["pools"][0]["pg_count"] == 128 && groups == [96; 4],
        "{after:#}"
    );
    wait_until("the old disks have deleted what moved", || {
        let chunks = per_disk(&cluster.json(&["disk", "list"])?, "chunks")?;
        Ok(chunks[3] > 0 && chunks.iter().sum::<u64>() == 3 * u64::from(FILES))
    })?;
    cluster.ok(["get", "-r", "/tree", utf8(&copy)?])?;
    tool("diff", ["-r", utf8(&tree)?, utf8(&copy)?])?;
    Ok(())
}
