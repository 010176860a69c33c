//! Metaservers host several shards: adding and moving them, their status, and checkpoints of all of them.

mod long;
mod restore;

use anyhow::{Result, ensure};
use quarry_tests::processes::Processes;
use quarry_tests::run::{feed, utf8, wait_until};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

const DATASERVERS: [&str; 3] = ["dataserver-1", "dataserver-2", "dataserver-3"];

fn metaserver(id: impl std::fmt::Display) -> String {
    format!("metaserver-{id}")
}

/// Long enough to be stored in a chunk.
fn contents(name: &str) -> String {
    name.repeat(1_000)
}

/// Runs `body` on a new cluster, and prints the metaservers' logs if it fails. Each metaserver keeps an audit log in
/// its directory.
fn with_cluster(
    metaservers: usize,
    body: impl FnOnce(&mut Processes<'static>) -> Result<()>,
) -> Result<()> {
    let mut cluster = Processes::temporary(metaservers, DATASERVERS.len(), &[])?;
    cluster.keep_logs();
    cluster.set("QUARRY_CACHE_MIB", "16");
    for id in 1..=metaservers {
        let folder = cluster.folder(&metaserver(id));
        let (path, log) = (folder.join("metaserver.toml"), folder.join("audit.log"));
        let config = fs::read_to_string(&path)?;
        fs::write(&path, format!("audit_log = '{}'\n{config}", log.display()))?;
    }
    cluster.start_metaservers()?;
    cluster.start_dataservers()?;
    cluster.wait_until_all_vote()?;
    body(&mut cluster).inspect_err(|_| {
        for id in ["1", "2", "3", "restored"] {
            eprintln!("{}", cluster.end_of_log(&metaserver(id)));
        }
    })
}

/// Stores a file whose contents follow from `name`.
fn put(cluster: &Processes<'_>, path: &str, name: &str) -> Result<()> {
    feed(&mut cluster.quarry(["put", "-", path]), &contents(name)).map(drop)
}

fn check(cluster: &Processes<'_>, path: &str, name: &str) -> Result<()> {
    let found = cluster.ok(["cat", path])?.stdout;
    ensure!(found == contents(name).as_bytes(), "{path} has other bytes");
    Ok(())
}

/// The leader of each shard. It is null for a shard without one, and there are none while shard 0 has none.
fn shard_leaders(cluster: &Processes<'_>) -> Vec<Value> {
    let shards = cluster.report("shard status").unwrap_or_default();
    let shards = shards.as_array().into_iter().flatten();
    shards.map(|shard| shard["leader"].clone()).collect()
}

fn wait_until_leaders_differ(cluster: &Processes<'_>, count: usize) -> Result<Vec<Value>> {
    let mut leaders = Vec::new();
    wait_until("each shard has a leader of its own", || {
        leaders = shard_leaders(cluster);
        Ok(BTreeSet::from_iter(leaders.iter().filter_map(Value::as_u64)).len() == count)
    })?;
    Ok(leaders)
}

fn replica_dir(cluster: &Processes<'_>, server: &str, shard: u32) -> PathBuf {
    cluster.folder(server).join(format!("state/shards/{shard}"))
}

/// Restores `source` at the address of metaserver 1, after all servers have ended, and starts the cluster.
fn restore_from(cluster: &mut Processes<'_>, source: &Path) -> Result<()> {
    let out = cluster.folder("metaserver-restored");
    cluster.ok(["metaserver", "restore", utf8(source)?, "--out", utf8(&out)?])?;
    cluster.start("metaserver-restored")?;
    cluster.start_dataservers()?;
    cluster.ok(["metaserver", "restore-status", "--wait"])?;
    cluster.ok(["metaserver", "confirm-restore"]).map(drop)
}

fn bad_requests_are_refused(cluster: &Processes<'_>) -> Result<()> {
    cluster.refuses("shard add --on 1,9", "no metaserver 9")?;
    cluster.refuses("shard add --on 2,2", "named twice")?;
    cluster.refuses("shard move 0 --on 1", "every metaserver")?;
    cluster.refuses("shard move 7 --on 1", "no shard 7")?;
    cluster.refuses("metaserver remove 3", "quarry shard move 1")?;
    let anna = cluster.scratch().join("anna.toml");
    cluster.ok([
        "user",
        "add",
        "anna",
        "--uid",
        "2000",
        "--out",
        utf8(&anna)?,
    ])?;
    let as_anna = format!("--cluster {}", anna.display());
    cluster.refuses(&format!("{as_anna} shard add"), "admin")?;
    let listed = cluster.report(&format!("{as_anna} shard list"))?;
    ensure!(listed.as_array().map(Vec::len) == Some(3), "{listed}");
    Ok(())
}

/// Moves shard 1 to metaserver 2 alone, takes that down, and moves the shard back.
fn a_shard_moves_and_its_outage_is_reported(cluster: &mut Processes<'_>) -> Result<()> {
    let moved = cluster.report("shard move 1 --on 2")?;
    ensure!(moved["members"] == json!([2]), "{moved}");
    wait_until("the former members have deleted their replicas", || {
        Ok([1, 3]
            .iter()
            .all(|id| !replica_dir(cluster, &metaserver(id), 1).exists()))
    })?;
    check(cluster, "/one/a", "a")?;

    cluster.kill("metaserver-2")?;
    put(cluster, "/two/during", "during")?;
    cluster.refuses("shard status", "shard 1 has no leader")?;
    let problems = cluster.report("status")?["problems"].to_string();
    ensure!(problems.contains("shard 1 are unavailable"), "{problems}");
    cluster.ok(["scrub", "start"])?;
    wait_until("the scrub reports the missing shard", || {
        let status = cluster.quarry(["scrub", "status"]).output()?;
        let said = String::from_utf8_lossy(&status.stdout);
        Ok(said.contains("stalled") && said.contains(": shard 1 "))
    })?;
    cluster.start("metaserver-2")?;

    let moved = cluster.report("shard move 1 --on 1,3")?;
    ensure!(moved["members"] == json!([1, 3]), "{moved}");
    check(cluster, "/one/a", "a")
}

#[test]
fn shards_are_added_spread_and_moved_and_survive_their_leaders() -> Result<()> {
    with_cluster(3, |cluster| {
        ensure!(cluster.report("shard add --on 1,2,3")?["shard"] == 1);
        ensure!(cluster.report("shard add")?["members"] == json!([1, 2, 3]));
        wait_until_leaders_differ(cluster, 3)?;
        bad_requests_are_refused(cluster)?;

        let before = cluster.report("shard status")?;
        cluster.ok(["mkdir", "--shard", "1", "/one"])?;
        cluster.ok(["mkdir", "--shard", "2", "/two"])?;
        put(cluster, "/one/a", "a")?;
        put(cluster, "/two/b", "b")?;
        put(cluster, "/two/c", "c")?;
        let shards = cluster.report("shard status")?;
        for (shard, files, directories) in [(0, 0, 0), (1, 1, 1), (2, 2, 1)] {
            let added =
                |key: &str| Some(shards[shard][key].as_u64()? - before[shard][key].as_u64()?);
            ensure!(
                (added("files"), added("directories")) == (Some(files), Some(directories)),
                "{shards}"
            );
        }
        let status = cluster.report("status")?;
        ensure!(
            status["files"] == 3 && status["shards"][2]["files"] == 2,
            "{status}"
        );
        ensure!(cluster.report("txn list")?.is_array());
        let log = cluster.folder("metaserver-3").join("audit.log.shard-2");
        wait_until("the shard's audit log has the file", || {
            Ok(fs::read_to_string(&log)?.contains("/two/c"))
        })?;

        let leader = metaserver(&wait_until_leaders_differ(cluster, 3)?[1]);
        cluster.kill(&leader)?;
        cluster.ok(["mv", "/two/b", "/one/b"])?;
        check(cluster, "/one/b", "b")?;
        cluster.start(&leader)?;
        cluster.wait_until_all_vote()?;
        a_shard_moves_and_its_outage_is_reported(cluster)
    })
}

#[test]
fn a_checkpoint_during_renames_across_shards_restores_each_file_once() -> Result<()> {
    const FILES: [&str; 3] = ["a", "b", "c"];
    with_cluster(1, |cluster| {
        for (shard, dir) in [("1", "/one"), ("2", "/two")] {
            cluster.ok(["shard", "add"])?;
            cluster.ok(["mkdir", "--shard", shard, dir])?;
        }
        for name in FILES {
            put(cluster, &format!("/one/{name}"), name)?;
        }
        let checkpoints = cluster.scratch().join("checkpoints");
        let (is_done, renames) = (AtomicBool::new(false), AtomicUsize::new(0));
        let rename = |name: &str| -> Result<()> {
            let (mut from, mut to) = (format!("/one/{name}"), format!("/two/{name}"));
            while !is_done.load(Ordering::Relaxed) {
                cluster.ok(["mv", &from, &to])?;
                renames.fetch_add(1, Ordering::Relaxed);
                std::mem::swap(&mut from, &mut to);
            }
            Ok(())
        };
        let checkpoint = || -> Result<()> {
            wait_until("files are moving", || {
                Ok(renames.load(Ordering::Relaxed) >= 6)
            })?;
            let command = ["metaserver", "checkpoint", utf8(&checkpoints)?];
            cluster.ok([&command[..], &["--every", "1h"]].concat())?;
            cluster.ok(command).map(drop)
        };
        std::thread::scope(|scope| {
            let rename = &rename;
            let movers = FILES.map(|name| scope.spawn(move || rename(name)));
            let written = checkpoint();
            is_done.store(true, Ordering::Relaxed);
            let mut moved = movers
                .into_iter()
                .map(|mover| mover.join().expect("it returns errors"));
            moved.try_for_each(|moved| moved).and(written)
        })?;
        put(cluster, "/two/later", "later")?;

        cluster.kill_all(&cluster.running())?;
        // Without its archive, the checkpoint alone must be consistent.
        fs::remove_dir_all(checkpoints.join("archive")).ok();
        restore_from(cluster, &checkpoints)?;
        wait_until("no transaction is in doubt", || {
            Ok(cluster.report("txn list")? == json!([]))
        })?;
        let mut found = Vec::new();
        for dir in ["/one", "/two"] {
            for name in String::from_utf8(cluster.ok(["ls", dir])?.stdout)?.lines() {
                check(cluster, &format!("{dir}/{name}"), name)?;
                found.push(name.to_owned());
            }
        }
        found.sort();
        ensure!(found == FILES, "{found:?}");
        put(cluster, "/two/new", "new")?;
        cluster.ok(["mv", "/two/new", "/one/new"])?;
        check(cluster, "/one/new", "new")?;
        cluster.ok(["fsck"]).map(drop)
    })
}
