//! A policy converts files to erasure coding in all shards, every feature keeps working, and a command converts them
//! back.

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile, OpenOptions};
use quarry_tests::erasure::{self, Admin, CONVERTIBLE_LEN, coded, content, poll_until};
use quarry_tests::processes::Processes;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;

const DATASERVERS: u32 = 4;

/// The files that the policy selects. The second one is in shard 1.
const COLD: [&str; 2] = ["/cold/a", "/cold/other/b"];

/// A file that is too small, and one whose directory overrides the policy.
const REPLICATED: [&str; 2] = ["/cold/small", "/cold/hot/c"];

/// A cluster, and what its files must contain.
struct Site {
    cluster: Processes<'static>,
    files: BTreeMap<&'static str, Vec<u8>>,
}

impl Site {
    fn start() -> Result<Site> {
        let mut cluster = Processes::temporary(1, DATASERVERS as usize, &[])?;
        cluster.set("QUARRY_DOOM_GRACE_SECONDS", "1");
        let fault_points = cluster.scratch().display().to_string();
        cluster.set("QUARRY_TEST_FAULT_POINTS", fault_points.leak());
        cluster.start_all(DATASERVERS)?;
        cluster.ok(["shard", "add", "--on", "1"])?;
        cluster.ok(["mkdir", "-p", "/cold/hot"])?;
        cluster.ok(["mkdir", "--shard", "1", "/cold/other"])?;
        Ok(Site {
            cluster,
            files: BTreeMap::new(),
        })
    }

    fn local(&self, name: &str) -> String {
        self.cluster.scratch().join(name).display().to_string()
    }

    fn put(&mut self, path: &'static str, len: usize) -> Result<()> {
        let (local, bytes) = (self.local("upload"), content(self.files.len() as u64, len));
        fs::write(&local, &bytes)?;
        self.cluster.ok(["put", &local, path])?;
        self.files.insert(path, bytes);
        Ok(())
    }

    /// Expects `copy` to have the present contents of `of` from now on.
    fn note_copy(&mut self, copy: &'static str, of: &str) {
        let bytes = self.files[of].clone();
        self.files.insert(copy, bytes);
    }

    fn check_files(&self) -> Result<()> {
        for (path, bytes) in &self.files {
            let read = self.cluster.ok(["cat", path])?.stdout;
            ensure!(read == *bytes, "{path} has other bytes than were written");
        }
        Ok(())
    }

    fn status(&self) -> Result<Value> {
        self.cluster.quarry_json(&["convert", "status"])
    }

    fn refusal(&self, client_file: Option<&str>, args: &[&str]) -> Result<String> {
        let mut command = self.cluster.quarry(args);
        command.envs(client_file.map(|file| ("QUARRY_CLUSTER", file)));
        let output = command.output()?;
        ensure!(!output.status.success(), "{args:?}: {output:?}");
        Ok(String::from_utf8(output.stderr)?)
    }

    /// The replicas and fragments on all disks.
    fn stored(&self) -> Result<u64> {
        let disks = self.cluster.quarry_json(&["disk", "list"])?;
        let disks = disks.as_array().context("a list of disks")?.iter();
        Ok(disks.filter_map(|disk| disk["chunks"].as_u64()).sum())
    }
}

#[test]
fn files_are_converted_stay_usable_and_are_converted_back() -> Result<()> {
    let mut site = Site::start()?;
    a_policy_needs_a_pool_and_the_owner(&site)?;
    for path in [COLD[0], COLD[1], REPLICATED[1]] {
        site.put(path, CONVERTIBLE_LEN)?;
    }
    site.put(REPLICATED[0], 1 << 20)?;
    site.cluster.ok(["cp", COLD[0], "/early-clone"])?;
    site.cluster.ok(["snapshot", "create", "/cold", "early"])?;
    site.note_copy("/early-clone", COLD[0]);
    site.note_copy("/cold/.snapshot/early/a", COLD[0]);

    young_files_wait(&site)?;
    a_faulty_encoder_is_caught(&site)?;
    replicas_give_way_to_fragments(&site)?;
    converted_files_are_changed_copied_and_backed_up(&mut site)?;
    files_are_converted_back(&site)
}

fn a_policy_needs_a_pool_and_the_owner(site: &Site) -> Result<()> {
    let set = ["policy", "set", "/cold", "redundancy=2+2"];
    let said = site.refusal(None, &set)?;
    ensure!(said.contains("quarry pool create"), "{said}");
    erasure::create_pool(&site.cluster, "2+2")?;

    let (cluster, bob) = (&site.cluster, site.local("bob.toml"));
    cluster.ok(["user", "add", "bob", "--out", &bob])?;
    let said = site.refusal(Some(&bob), &set)?;
    ensure!(said.contains("owner"), "{said}");
    let said = site.refusal(Some(&bob), &["convert", "/cold", "--to", "replicas"])?;
    ensure!(said.contains("quarry-admin"), "{said}");
    let mut own = cluster.quarry(["policy", "set", "/home/bob", "redundancy=2+2"]);
    quarry_tests::run::ok(own.env("QUARRY_CLUSTER", &bob)).map(drop)
}

fn young_files_wait(site: &Site) -> Result<()> {
    let cluster = &site.cluster;
    cluster.ok(["policy", "set", "/cold/hot", "redundancy=replicas"])?;
    cluster.ok(["policy", "set", "/cold", "redundancy=2+2", "after=1h"])?;
    let shown = cluster.quarry_json(&["policy", "get", "/cold/other"])?;
    ensure!(shown["redundancy"] == "2+2", "{shown}");
    ensure!(shown["after_seconds"] == 3_600, "{shown}");
    ensure!(shown["redundancy_inherited"] == true, "{shown}");
    poll_until("both shards have found their file", || {
        Ok(site.status()?["waiting_bytes"] == 2 * CONVERTIBLE_LEN)
    })?;
    let status = site.status()?;
    ensure!(status["converted_chunks"] == 0, "{status}");
    ensure!(status["policies"][0]["path"] == "/cold", "{status}");
    Ok(())
}

fn a_faulty_encoder_is_caught(site: &Site) -> Result<()> {
    let fault = site.local("convert-wrong-parity");
    fs::write(&fault, "")?;
    erasure::set_policy(&site.cluster, "/cold", "2+2")?;
    poll_until("the verification fails", || {
        let status = site.status()?;
        let error = status["last_error"].as_str();
        Ok(error.is_some_and(|error| error.contains("parity")))
    })?;
    let status = site.status()?;
    ensure!(status["converted_chunks"] == 0, "{status}");
    Ok(fs::remove_file(fault)?)
}

fn replicas_give_way_to_fragments(site: &Site) -> Result<()> {
    for path in COLD {
        erasure::wait_converted(&site.cluster, path)?;
    }
    poll_until("the replicas and the faulty fragments are deleted", || {
        Ok(site.stored()? == 2 * 4 + 2 * 3)
    })?;
    for path in REPLICATED {
        ensure!(
            coded(&site.cluster, path)?.is_empty(),
            "{path} was converted"
        );
    }
    ensure!(coded(&site.cluster, "/early-clone")? == coded(&site.cluster, COLD[0])?);
    poll_until("conversion is idle", || {
        let status = site.status()?;
        Ok(status["state"] == "idle" && status["last_error"].is_null())
    })?;
    let (status, len) = (site.status()?, 2 * CONVERTIBLE_LEN as u64);
    let fragments = status["fragment_bytes"].as_u64().context("a number")?;
    ensure!(status["converted_bytes"] == len, "{status}");
    ensure!((2 * len..21 * len / 10).contains(&fragments), "{status}");
    ensure!(status["saved_bytes"] == 3 * len - fragments, "{status}");
    site.check_files()
}

fn converted_files_are_changed_copied_and_backed_up(site: &mut Site) -> Result<()> {
    site.cluster.ok(["cp", COLD[0], "/late-clone"])?;
    site.cluster.ok(["snapshot", "create", "/cold", "late"])?;
    site.note_copy("/late-clone", COLD[0]);
    site.note_copy("/cold/.snapshot/late/other/b", COLD[1]);

    let (local, patch) = (site.local("patch"), content(99, 70_000));
    fs::write(&local, &patch)?;
    site.cluster.ok(["append", COLD[1], &local])?;
    let appended = site.files.get_mut(COLD[1]).context("a file")?;
    appended.extend_from_slice(&patch);

    let at = (1 << 20) + 1;
    let overwritten = site.files.get_mut(COLD[0]).context("a file")?;
    overwritten[at..at + patch.len()].copy_from_slice(&patch);
    let client_file = ClientFile::load(&site.cluster.client_file())?;
    tokio::runtime::Runtime::new()?.block_on(Box::pin(async {
        let client = Client::connect(client_file).await?;
        let options = OpenOptions {
            write: true,
            ..OpenOptions::default()
        };
        let mut file = client.open(COLD[0].as_bytes(), options).await?;
        file.write_at(at as u64, patch.into()).await?;
        file.close().await?;
        client.close().await
    }))?;
    site.check_files()?;

    let (repository, restored) = (site.local("backups"), site.local("restored"));
    site.cluster.ok(["backup", "init", &repository])?;
    site.cluster
        .ok(["backup", "create", "/cold", &repository])?;
    site.cluster
        .ok(["backup", "restore", &repository, &restored])?;
    for path in COLD {
        let bytes = fs::read(path.replacen("/cold", &restored, 1))?;
        ensure!(bytes == site.files[path], "{path} differs in the backup");
    }
    Ok(())
}

fn files_are_converted_back(site: &Site) -> Result<()> {
    let cluster = &site.cluster;
    let chunks = [coded(cluster, COLD[0])?, coded(cluster, COLD[1])?].concat();
    ensure!(chunks.len() == 2, "{chunks:?}");
    cluster.ok(["convert", "/cold", "--to", "replicas", "--wait"])?;
    let status = site.status()?;
    ensure!(status["converted_chunks"] == 0, "{status}");
    let policies = status["policies"].as_array().context("a list")?;
    ensure!(policies.len() == 2, "/cold/hot keeps its policy: {status}");
    ensure!(policies[0]["redundancy"] == "replicas", "{status}");
    for chunk in &chunks {
        poll_until("the fragments are deleted", || {
            Ok(erasure::fragment_files(site.cluster.scratch(), chunk)?.is_empty())
        })?;
    }
    site.check_files()?;
    cluster.ok(["fsck"]).map(drop)
}

#[test]
fn a_stuck_conversion_holds_up_no_other_and_survives_a_pause() -> Result<()> {
    let mut site = Site::start()?;
    let paths = ["/cold/1", "/cold/2", "/cold/3", "/cold/4"];
    for path in paths {
        site.put(path, CONVERTIBLE_LEN)?;
    }
    let cluster = &site.cluster;
    let wait_for = |key: &str, value: usize| poll_until(key, || Ok(site.status()?[key] == value));
    erasure::create_pool(cluster, "2+2")?;
    cluster.ok(["policy", "set", "/cold", "redundancy=2+2", "after=1h"])?;
    wait_for("waiting_bytes", paths.len() * CONVERTIBLE_LEN)?;
    fs::write(site.local("convert-encoded"), "")?;
    erasure::set_policy(cluster, "/cold", "2+2")?;
    wait_for("converted_chunks", paths.len() - 1)?;
    wait_for("due_bytes", CONVERTIBLE_LEN)?;
    cluster.ok(["convert", "pace", "0"])?;
    fs::remove_file(site.local("convert-encoded.held"))?;
    wait_for("converted_chunks", paths.len())
}
