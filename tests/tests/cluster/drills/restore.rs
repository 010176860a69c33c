//! The loss of the quorum and of all metaservers under load, and the restore.

use anyhow::{Context, Result, ensure};
use quarry_client::Client;
use quarry_tests::cluster::start_and_wait;
use quarry_tests::drill::{Drill, GAP_MAX, Setup, run};
use quarry_tests::load::Plan;
use quarry_tests::processes::CLIENTS;
use quarry_tests::run::{feed, ok, quarry, tool, utf8, wait_until};
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// Restores `source` into the folder of `server`, at its former address, and starts it. Returns the command's report.
fn restore(drill: &mut Drill, source: &Path, server: &str) -> Result<Value> {
    let mut command = drill.hosts.on(server, &quarry());
    command
        .args(["metaserver", "restore", "--json"])
        .arg(source);
    command.arg("--out").arg(drill.cluster.folder(server));
    command.args(["--address", &drill.hosts.address(server)?]);
    let report: Value = serde_json::from_slice(&ok(&mut command)?.stdout)?;
    drill.cluster.start(server)?;
    drill.say(&format!(
        "{server} is restored: incarnation {}, log {}",
        report["incarnation"], report["log"]
    ));
    Ok(report)
}

fn searched(drill: &Drill) -> Result<Value> {
    let report = drill
        .cluster
        .json(&["metaserver", "restore-status", "--wait"])?;
    drill.say(&format!("searched: {report}"));
    Ok(report)
}

#[test]
fn the_quorum_is_lost() -> Result<()> {
    let setup = Setup {
        name: "the_quorum_is_lost",
        metaservers: 3,
        dataservers: 4,
        plan: Plan::MIXED,
        settings: &[],
    };
    run(setup, |drill| {
        drill.load.wait_for_progress(3, 2 * GAP_MAX)?;
        // Only the leader is certain to have every acknowledged entry.
        let (survivor, _) = drill.leader()?;
        let mut former = drill.metaservers();
        drill.cluster.kill_all(&former)?;
        former.retain(|name| *name != survivor);
        drill.say(&format!(
            "SIGKILL of all metaservers; only {survivor} keeps its directory"
        ));
        let old = drill.cluster.folder("survivor");
        fs::rename(drill.cluster.folder(&survivor), &old)?;
        let report = restore(drill, &old, &survivor)?;
        ensure!(
            report["log"]["replayed"].as_u64() > Some(0),
            "no entry was only in the log"
        );
        ensure!(searched(drill)?["lost_file_count"] == 0);
        drill.load.wait_for_progress(3, 2 * GAP_MAX)?;

        // They may be ordered to stop before they are ready.
        drill.cluster.start_several(&former).ok();
        for name in &former {
            let marker = drill.cluster.folder(name).join("state/superseded");
            wait_until("a former metaserver has stopped", || Ok(marker.exists()))?;
        }
        drill.say("the two others came back, and were ordered to stop");
        drill.cluster.ok(["metaserver", "confirm-restore"])?;
        drill.load.wait_for_progress(3, 2 * GAP_MAX)?;
        drill.wait_until_clean()
    })
}

/// The contents of the file with this number. Odd ones are large chunks, and even ones records of segments.
fn contents(number: u64) -> String {
    format!("{number:9}\n").repeat(if number % 2 == 1 { 10_000 } else { 100 })
}

fn put(drill: &Drill, dir: &str, number: u64) -> Result<()> {
    feed(
        &mut drill
            .cluster
            .quarry(["put", "-", &format!("{dir}/{number}")]),
        &contents(number),
    )
    .map(drop)
}

/// Downloads a directory, checks that it has files `0..count` with the right bytes and no others, and returns `count`.
fn count_files(drill: &Drill, dir: &str) -> Result<u64> {
    let local = tempfile::tempdir_in(drill.local())?;
    let copy = local.path().join("copy");
    drill.cluster.ok(["get", "-r", dir, utf8(&copy)?])?;
    let count = fs::read_dir(&copy)?.count() as u64;
    for number in 0..count {
        ensure!(
            fs::read_to_string(copy.join(number.to_string()))? == contents(number),
            "{dir}/{number} has other bytes"
        );
    }
    Ok(count)
}

/// Writes the files `0`, `1` and so on to a directory until it is dropped or a write fails.
struct Stream {
    acknowledged: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    ended: mpsc::Receiver<()>,
}

impl Stream {
    fn start(drill: &Drill, dir: &'static str) -> Stream {
        let (acknowledged, stop) = (
            Arc::new(AtomicU64::new(0)),
            Arc::new(AtomicBool::new(false)),
        );
        let (count, stopped, (running, ended)) =
            (acknowledged.clone(), stop.clone(), mpsc::channel());
        let (hosts, file) = (drill.hosts.clone(), drill.cluster.client_file());
        std::thread::spawn(move || {
            let _running = running;
            while !stopped.load(Ordering::Acquire) {
                let number = count.load(Ordering::Acquire);
                let mut command = hosts.on(CLIENTS, &quarry());
                command
                    .env("QUARRY_CLUSTER", &file)
                    .args(["put", "-", &format!("{dir}/{number}")]);
                if let Err(error) = feed(&mut command, &contents(number)) {
                    println!("the stream ends: {error}");
                    return;
                }
                count.store(number + 1, Ordering::Release);
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        Stream {
            acknowledged,
            stop,
            ended,
        }
    }

    fn count(&self) -> u64 {
        self.acknowledged.load(Ordering::Acquire)
    }

    fn wait_for(&self, more: u64) -> Result<()> {
        let goal = self.count() + more;
        wait_until("files are written", || Ok(self.count() >= goal))
    }

    /// Waits for the write in progress, and returns the number of files.
    fn end(self) -> u64 {
        self.stop.store(true, Ordering::Release);
        self.ended.recv().ok();
        self.count()
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
    }
}

/// A dataserver that joined with a token. It is killed when dropped.
struct Joined(Child);

impl Joined {
    fn start(drill: &Drill) -> Result<Joined> {
        let token = String::from_utf8(drill.cluster.ok(["cluster", "join-token"])?.stdout)?;
        let mut command: Command = drill.cluster.quarry([
            "dataserver",
            "run",
            "--host",
            "joined",
            "--join",
            token.trim(),
        ]);
        command.arg("--disk").arg(drill.cluster.folder("joined"));
        command.env("QUARRY_LOG", "error");
        Ok(Joined(start_and_wait(&mut command)?))
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

fn replicas(drill: &Drill) -> Result<u64> {
    let servers = drill.status()?.servers;
    Ok(servers
        .iter()
        .flat_map(|server| &server.disks)
        .map(|disk| disk.report.chunks)
        .sum())
}

/// Waits until the disks have reported the same number of replicas for a few heartbeats, and returns it.
fn settled_replicas(drill: &Drill) -> Result<u64> {
    let mut last = None;
    wait_until("the number of replicas is steady", || {
        std::thread::sleep(Duration::from_secs(2));
        let now = Some(replicas(drill)?);
        Ok(std::mem::replace(&mut last, now) == now)
    })?;
    last.context("no count")
}

/// Removes a directory with this many files, and waits until the disks have deleted their chunks.
fn delete(drill: &Drill, dir: &str, files: u64) -> Result<()> {
    let before = settled_replicas(drill)?;
    drill.cluster.ok(["rm", "-r", dir])?;
    wait_until("the chunks are deleted", || {
        Ok(replicas(drill)? <= before - 3 * files)
    })
}

/// Makes a checkpoint outdated in every way that a cluster can.
fn change_the_cluster(drill: &mut Drill) -> Result<Joined> {
    delete(drill, "/gone", 1)?;
    let root = drill.cluster.folder("");
    let emptied = tool(
        "find",
        [
            "-L",
            utf8(&root)?,
            "-path",
            "*/trash/*",
            "-print",
            "-delete",
        ],
    )?;
    ensure!(
        emptied.lines().count() >= 3,
        "the trash did not have the deleted file"
    );
    delete(drill, "/deleted", 6)?;
    drill.say("files are deleted, and the trash has lost one of them");
    drill.cluster.ok(["keys", "rotate"])?;
    drill.cluster.kill("dataserver-2")?;
    drill.cluster.start("dataserver-2")?;
    let joined = Joined::start(drill)?;
    drill.cluster.ok(["pg", "split"])?;
    drill.cluster.ok(["dataserver", "remove", "1", "--wait"])?;
    drill.cluster.kill("dataserver-1")?;
    fs::remove_dir_all(drill.cluster.folder("dataserver-1"))?;
    drill.say("keys are rotated, the groups are split, one dataserver has restarted, one has joined and one is gone");
    Ok(joined)
}

fn lose_metaservers(drill: &mut Drill) -> Result<()> {
    let mut running = drill.cluster.running();
    running.retain(|name| name.starts_with("metaserver"));
    drill.cluster.kill_all(&running)?;
    running
        .iter()
        .try_for_each(|name| fs::remove_dir_all(drill.cluster.folder(name)))?;
    drill.say(&format!(
        "SIGKILL of {running:?}, and their directories are gone"
    ));
    Ok(())
}

/// Checks the files of the checkpoint, and returns how many of the stream it has.
fn check_restored(drill: &Drill) -> Result<u64> {
    let report = searched(drill)?;
    ensure!(report["unsearched_disks"].as_array().map(Vec::len) == Some(2));
    ensure!(count_files(drill, "/deleted")? == 6);
    ensure!(
        drill.status()?.servers.len() == 4,
        "the new dataserver was not admitted"
    );
    count_files(drill, "/stream")
}

#[test]
fn all_metaservers_are_lost() -> Result<()> {
    let setup = Setup {
        name: "all_metaservers_are_lost",
        metaservers: 3,
        dataservers: 3,
        // The ledger of other workers would miss the changes after the checkpoint. `Stream` writes instead.
        plan: Plan {
            files: 0,
            writers: 0,
            names: 0,
            trees: 0,
            ..Plan::MIXED
        },
        settings: &[
            ("QUARRY_DOOM_GRACE_SECONDS", "1"),
            ("QUARRY_SESSION_LEASE_SECONDS", "6"),
            ("QUARRY_OUT_AFTER_SECONDS", "5"),
            ("QUARRY_COLLECT_EVERY_SECONDS", "2"),
        ],
    };
    run(setup, |drill| {
        drill
            .cluster
            .ok(["mkdir", "/stream", "/deleted", "/gone"])?;
        let client: Client = drill.load.client();
        drill
            .load
            .on_host(async move { client.set_undelete(b"/", Some(0)).await })??;
        (0..6).try_for_each(|number| put(drill, "/deleted", number))?;
        put(drill, "/gone", 1)?;

        let stream = Stream::start(drill, "/stream");
        stream.wait_for(6)?;
        let (checkpoints, at_least) = (drill.local().join("checkpoints"), stream.count());
        let written = drill
            .cluster
            .json(&["metaserver", "checkpoint", utf8(&checkpoints)?])?;
        let at_most = stream.count() + 1;
        let copy = drill.local().join("copy.checkpoint");
        fs::copy(written["path"].as_str().context("no path")?, &copy)?;
        stream.wait_for(4)?;
        let written = stream.end();
        let _joined = change_the_cluster(drill)?;
        drill.cluster.ok(["mkdir", "/late"])?;
        let late = Stream::start(drill, "/late");
        late.wait_for(2)?;
        lose_metaservers(drill)?;

        ensure!(restore(drill, &checkpoints, "metaserver-2")?["incarnation"] == 1);
        late.end();
        let count = check_restored(drill)?;
        ensure!(
            (at_least..=at_most).contains(&count) && count < written,
            "{count} files of the stream"
        );
        (count..count + 2).try_for_each(|number| put(drill, "/stream", number))?;

        // The copy does not know of the first restore, and the dataservers correct its number.
        lose_metaservers(drill)?;
        ensure!(restore(drill, &copy, "metaserver-2")?["incarnation"] == 1);
        ensure!(check_restored(drill)? == count);
        (count..count + 2).try_for_each(|number| put(drill, "/stream", number))?;
        let report = searched(drill)?;
        ensure!(report["incarnation"] == 2);

        wait_until("the removed disk is out and its groups are rebuilt", || {
            let (_, pool, counts) = drill.status()?.pools.swap_remove(0);
            Ok(counts.clean == pool.pg_count)
        })?;
        let report = searched(drill)?;
        ensure!(report["lost_file_count"] == 1 && report["lost_files"][0]["path"] == "/gone/1");
        let held = settled_replicas(drill)?;
        drill.cluster.ok(["rm", "-r", "/gone"])?;
        // Several times as long as a lease, the grace period and a pass of garbage collection.
        std::thread::sleep(Duration::from_secs(15));
        ensure!(
            replicas(drill)? >= held,
            "replicas were deleted before the confirmation"
        );
        ensure!(
            !drill
                .cluster
                .quarry(["metaserver", "confirm-restore"])
                .output()?
                .status
                .success()
        );
        drill
            .cluster
            .ok(["metaserver", "confirm-restore", "--force"])?;
        let garbage = 3 * (written - count);
        wait_until("the data of the lost history is deleted", || {
            Ok(replicas(drill)? <= held - garbage)
        })?;
        drill.say(&format!("{held} replicas were kept until the confirmation, and at least {garbage} deleted after it"));
        ensure!(
            count_files(drill, "/stream")? == count + 2 && count_files(drill, "/deleted")? == 6
        );
        wait_until("the lost file is purged", || {
            Ok(drill.cluster.quarry(["fsck"]).output()?.status.success())
        })?;
        drill.cluster.ok(["fsck", "--deep"])?;
        drill.load.wait_for_progress(3, GAP_MAX)
    })
}
