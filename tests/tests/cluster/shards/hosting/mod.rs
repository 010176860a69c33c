//! Metaservers host several shards: adding and moving them, their status, and checkpoints of all of them.

mod long;
mod restore;

use anyhow::{Context, Result, ensure};
use quarry_tests::processes::{Net, Processes};
use quarry_tests::run::{feed, wait_until};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

const DATASERVERS: [&str; 3] = ["dataserver-1", "dataserver-2", "dataserver-3"];

/// A running cluster. Each metaserver keeps an audit log in its folder.
struct Site {
    cluster: Processes<'static>,
    scratch: tempfile::TempDir,
}

fn metaserver(id: impl std::fmt::Display) -> String {
    format!("metaserver-{id}")
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("a temporary path is not UTF-8")
}

/// Long enough to be stored in a chunk.
fn contents(name: &str) -> String {
    name.repeat(1_000)
}

impl Site {
    fn start(metaservers: usize) -> Result<Site> {
        let scratch = tempfile::tempdir()?;
        let addresses = Processes::free_addresses(metaservers + DATASERVERS.len())?;
        let (meta, data) = addresses.split_at(metaservers);
        let dir = scratch.path().join("cluster");
        let mut cluster = Processes::init_several(&dir, meta, data, Net::Here, &[])?;
        cluster.keep_logs();
        cluster.set("QUARRY_CACHE_MIB", "16");
        let names: Vec<String> = (1..=metaservers).map(metaserver).collect();
        for name in &names {
            let folder = cluster.folder(name);
            let (path, log) = (folder.join("metaserver.toml"), folder.join("audit.log"));
            let config = fs::read_to_string(&path)?;
            fs::write(&path, format!("audit_log = '{}'\n{config}", log.display()))?;
        }
        cluster.start_several(&names)?;
        cluster.start_several(&DATASERVERS)?;
        cluster.wait_until_all_vote()?;
        Ok(Site { cluster, scratch })
    }

    /// Runs `body`, and prints the metaservers' logs if it fails.
    fn run(mut self, body: impl FnOnce(&mut Site) -> Result<()>) -> Result<()> {
        body(&mut self).inspect_err(|_| {
            for id in ["1", "2", "3", "restored"] {
                eprintln!("{}", self.cluster.end_of_log(&metaserver(id)));
            }
        })
    }

    /// The output of a command with `--json`, whatever its exit code.
    fn json(&self, args: &[&str]) -> Result<Value> {
        let output = self.cluster.quarry([args, &["--json"]].concat()).output()?;
        serde_json::from_slice(&output.stdout).with_context(|| format!("{args:?}: {output:?}"))
    }

    fn refused(&self, args: &[&str], expected: &str) -> Result<()> {
        let output = self.cluster.quarry(args).output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(
            !output.status.success() && said.contains(expected),
            "{args:?}: {said}"
        );
        Ok(())
    }

    /// Stores a file whose contents follow from `name`.
    fn put(&self, path: &str, name: &str) -> Result<()> {
        feed(
            &mut self.cluster.quarry(["put", "-", path]),
            &contents(name),
        )
        .map(drop)
    }

    fn check(&self, path: &str, name: &str) -> Result<()> {
        let found = self.cluster.ok(["cat", path])?.stdout;
        ensure!(found == contents(name).as_bytes(), "{path} has other bytes");
        Ok(())
    }

    /// The leader of each shard. It is null for a shard without one, and there are none while shard 0 has none.
    fn leaders(&self) -> Vec<Value> {
        let shards = self.json(&["shard", "status"]).unwrap_or_default();
        let shards = shards.as_array().into_iter().flatten();
        shards.map(|shard| shard["leader"].clone()).collect()
    }

    fn wait_until_leaders_differ(&self, count: usize) -> Result<Vec<Value>> {
        let mut leaders = Vec::new();
        wait_until("each shard has a leader of its own", || {
            leaders = self.leaders();
            Ok(BTreeSet::from_iter(leaders.iter().filter_map(Value::as_u64)).len() == count)
        })?;
        Ok(leaders)
    }

    fn replica(&self, server: &str, shard: u32) -> PathBuf {
        self.cluster
            .folder(server)
            .join(format!("state/shards/{shard}"))
    }

    /// Restores `source` at the address of metaserver 1, after all servers have ended, and starts the cluster.
    fn restore(&mut self, source: &Path) -> Result<()> {
        let out = self.cluster.folder("metaserver-restored");
        self.cluster
            .ok(["metaserver", "restore", text(source)?, "--out", text(&out)?])?;
        self.cluster.start("metaserver-restored")?;
        self.cluster.start_several(&DATASERVERS)?;
        self.cluster
            .ok(["metaserver", "restore-status", "--wait"])?;
        self.cluster.ok(["metaserver", "confirm-restore"]).map(drop)
    }
}

fn bad_requests_are_refused(site: &Site) -> Result<()> {
    site.refused(&["shard", "add", "--on", "1,9"], "no metaserver 9")?;
    site.refused(&["shard", "add", "--on", "2,2"], "named twice")?;
    site.refused(&["shard", "move", "0", "--on", "1"], "every metaserver")?;
    site.refused(&["shard", "move", "7", "--on", "1"], "no shard 7")?;
    site.refused(&["metaserver", "remove", "3"], "quarry shard move 1")?;
    let anna = site.scratch.path().join("anna.toml");
    site.cluster.ok([
        "user",
        "add",
        "anna",
        "--uid",
        "2000",
        "--out",
        text(&anna)?,
    ])?;
    site.refused(&["--cluster", text(&anna)?, "shard", "add"], "admin")?;
    let listed = site.json(&["--cluster", text(&anna)?, "shard", "list"])?;
    ensure!(listed.as_array().map(Vec::len) == Some(3), "{listed}");
    Ok(())
}

/// Moves shard 1 to metaserver 2 alone, takes that down, and moves the shard back.
fn a_shard_moves_and_its_outage_is_reported(site: &mut Site) -> Result<()> {
    let moved = site.json(&["shard", "move", "1", "--on", "2"])?;
    ensure!(moved["members"] == json!([2]), "{moved}");
    wait_until("the former members have deleted their replicas", || {
        Ok([1, 3]
            .iter()
            .all(|id| !site.replica(&metaserver(id), 1).exists()))
    })?;
    site.check("/one/a", "a")?;

    site.cluster.kill("metaserver-2")?;
    site.put("/two/during", "during")?;
    site.refused(&["shard", "status"], "shard 1 has no leader")?;
    let problems = site.json(&["status"])?["problems"].to_string();
    ensure!(problems.contains("shard 1 are unavailable"), "{problems}");
    site.cluster.ok(["scrub", "start"])?;
    wait_until("the scrub reports the missing shard", || {
        let status = site.cluster.quarry(["scrub", "status"]).output()?;
        let said = String::from_utf8_lossy(&status.stdout);
        Ok(said.contains("stalled") && said.contains(": shard 1 "))
    })?;
    site.cluster.start("metaserver-2")?;

    let moved = site.json(&["shard", "move", "1", "--on", "1,3"])?;
    ensure!(moved["members"] == json!([1, 3]), "{moved}");
    site.check("/one/a", "a")
}

#[test]
fn shards_are_added_spread_and_moved_and_survive_their_leaders() -> Result<()> {
    Site::start(3)?.run(|site| {
        ensure!(site.json(&["shard", "add", "--on", "1,2,3"])?["shard"] == 1);
        ensure!(site.json(&["shard", "add"])?["members"] == json!([1, 2, 3]));
        site.wait_until_leaders_differ(3)?;
        bad_requests_are_refused(site)?;

        let before = site.json(&["shard", "status"])?;
        site.cluster.ok(["mkdir", "--shard", "1", "/one"])?;
        site.cluster.ok(["mkdir", "--shard", "2", "/two"])?;
        site.put("/one/a", "a")?;
        site.put("/two/b", "b")?;
        site.put("/two/c", "c")?;
        let shards = site.json(&["shard", "status"])?;
        for (shard, files, directories) in [(0, 0, 0), (1, 1, 1), (2, 2, 1)] {
            let added =
                |key: &str| Some(shards[shard][key].as_u64()? - before[shard][key].as_u64()?);
            ensure!(
                (added("files"), added("directories")) == (Some(files), Some(directories)),
                "{shards}"
            );
        }
        let status = site.json(&["status"])?;
        ensure!(
            status["files"] == 3 && status["shards"][2]["files"] == 2,
            "{status}"
        );
        ensure!(site.json(&["txn", "list"])?.is_array());
        let log = site
            .cluster
            .folder("metaserver-3")
            .join("audit.log.shard-2");
        wait_until("the shard's audit log has the file", || {
            Ok(fs::read_to_string(&log)?.contains("/two/c"))
        })?;

        let leader = metaserver(&site.wait_until_leaders_differ(3)?[1]);
        site.cluster.kill(&leader)?;
        site.cluster.ok(["mv", "/two/b", "/one/b"])?;
        site.check("/one/b", "b")?;
        site.cluster.start(&leader)?;
        site.cluster.wait_until_all_vote()?;
        a_shard_moves_and_its_outage_is_reported(site)
    })
}

#[test]
fn a_checkpoint_during_renames_across_shards_restores_each_file_once() -> Result<()> {
    const FILES: [&str; 3] = ["a", "b", "c"];
    Site::start(1)?.run(|site| {
        for (shard, dir) in [("1", "/one"), ("2", "/two")] {
            site.cluster.ok(["shard", "add"])?;
            site.cluster.ok(["mkdir", "--shard", shard, dir])?;
        }
        for name in FILES {
            site.put(&format!("/one/{name}"), name)?;
        }
        let checkpoints = site.scratch.path().join("checkpoints");
        let (is_done, renames) = (AtomicBool::new(false), AtomicUsize::new(0));
        let rename = |name: &str| -> Result<()> {
            let (mut from, mut to) = (format!("/one/{name}"), format!("/two/{name}"));
            while !is_done.load(Ordering::Relaxed) {
                site.cluster.ok(["mv", &from, &to])?;
                renames.fetch_add(1, Ordering::Relaxed);
                std::mem::swap(&mut from, &mut to);
            }
            Ok(())
        };
        let checkpoint = || -> Result<()> {
            wait_until("files are moving", || {
                Ok(renames.load(Ordering::Relaxed) >= 6)
            })?;
            let command = ["metaserver", "checkpoint", text(&checkpoints)?];
            site.cluster
                .ok([&command[..], &["--every", "1h"]].concat())?;
            site.cluster.ok(command).map(drop)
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
        site.put("/two/later", "later")?;

        site.cluster.kill_all(&site.cluster.running())?;
        // Without its archive, the checkpoint alone must be consistent.
        fs::remove_dir_all(checkpoints.join("archive")).ok();
        site.restore(&checkpoints)?;
        wait_until("no transaction is in doubt", || {
            Ok(site.json(&["txn", "list"])? == json!([]))
        })?;
        let mut found = Vec::new();
        for dir in ["/one", "/two"] {
            for name in String::from_utf8(site.cluster.ok(["ls", dir])?.stdout)?.lines() {
                site.check(&format!("{dir}/{name}"), name)?;
                found.push(name.to_owned());
            }
        }
        found.sort();
        ensure!(found == FILES, "{found:?}");
        site.put("/two/new", "new")?;
        site.cluster.ok(["mv", "/two/new", "/one/new"])?;
        site.check("/one/new", "new")?;
        site.cluster.ok(["fsck"]).map(drop)
    })
}
