//! The coordinator of a rename across shards is killed or cut off between the steps of its commit protocol.
//!
//! Shard 2 coordinates. A file that was created in `/two` and moves to `/one` involves two shards. One that was created
//! in `/one`, and moves from `/two` to `/zero`, involves three.

use anyhow::{Context, Result, ensure};
use quarry_tests::drill::{Drill, Fault, Setup, run};
use quarry_tests::load::Plan;
use quarry_tests::processes::CLIENTS;
use quarry_tests::run::wait_until;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

/// A light load in shard 0, which must not notice anything but the elections.
const LOAD: Plan = Plan {
    readers: 1,
    files: 1,
    writers: 0,
    names: 1,
    trees: 0,
    ..Plan::MIXED
};

/// The time for the coordinator's messages that are not held to take effect.
const SETTLE: Duration = Duration::from_millis(200);

/// Participants that can finish a transaction have done so by this age: they start a recovery after about 2 s.
const RECOVERED_WITHIN_MS: u64 = 6_000;

/// Runs a drill on three shards. `members` are the metaservers of shards 1 and 2.
fn run_sharded(
    name: &'static str,
    protocol: &'static str,
    members: [&str; 2],
    body: impl FnOnce(&mut Drill, &Path) -> Result<()>,
) -> Result<()> {
    let points = tempfile::tempdir()?;
    let path: &'static str = points.path().display().to_string().leak();
    let settings = vec![
        ("QUARRY_TEST_FAULT_POINTS", path),
        ("QUARRY_COMMIT_PROTOCOL", protocol),
    ];
    let setup = Setup {
        name,
        metaservers: 3,
        dataservers: 3,
        plan: LOAD,
        settings: settings.leak(),
    };
    run(setup, |drill| {
        drill.cluster.wait_until_all_vote()?;
        for on in members {
            drill.cluster.ok(["shard", "add", "--on", on])?;
        }
        for (shard, dir) in [("0", "/zero"), ("1", "/one"), ("2", "/two")] {
            drill.cluster.ok(["mkdir", "--shard", shard, dir])?;
        }
        body(drill, points.path())
    })
}

/// A rename whose coordinator is held at some fault points.
struct HeldRename {
    /// The file's name, and its contents.
    name: String,
    target: String,
    client: Child,
    /// The metaserver that coordinates it.
    coordinator: String,
    held: Vec<PathBuf>,
}

impl HeldRename {
    fn start(drill: &Drill, dir: &Path, shards: u32, points: &[&str]) -> Result<HeldRename> {
        let name = format!("{shards}-{}", points.join("-"));
        let (local, source) = (drill.local().join(&name), format!("/two/{name}"));
        fs::write(&local, &name)?;
        let local = local.to_str().context("the path is not UTF-8")?;
        let mut target = format!("/one/{name}");
        if shards == 2 {
            drill.cluster.ok(["put", local, &source])?;
        } else {
            drill.cluster.ok(["put", local, &target])?;
            drill.cluster.ok(["mv", &target, &source])?;
            target = format!("/zero/{name}");
        }
        for point in points {
            fs::write(dir.join(point), "")?;
        }
        let client = drill.cluster.quarry(["mv", &source, &target]).spawn()?;
        let held = Vec::from_iter(points.iter().map(|point| dir.join(format!("{point}.held"))));
        let holder = |file: &PathBuf| fs::read_to_string(file).ok()?.parse::<u32>().ok();
        wait_until(&format!("the coordinator reaches {points:?}"), || {
            Ok(held.iter().all(|file| holder(file).is_some()))
        })?;
        std::thread::sleep(SETTLE);
        let mut servers = drill.metaservers().into_iter();
        let coordinator = servers.find(|server| drill.cluster.pid(server).ok() == holder(&held[0]));
        let coordinator = coordinator.context("no metaserver holds the fault point")?;
        drill.say(&format!(
            "{shards} shards: {coordinator} is held at {points:?}"
        ));
        Ok(HeldRename {
            name,
            target,
            client,
            coordinator,
            held,
        })
    }

    fn is_at_target(&self, drill: &Drill) -> Result<bool> {
        let read = drill.cluster.quarry(["cat", &self.target]).output()?;
        Ok(read.status.success() && read.stdout == self.name.as_bytes())
    }

    /// Releases the coordinator. The client must succeed, which it could not if its rename ran twice.
    fn finish(mut self, drill: &Drill) -> Result<()> {
        self.held.iter().try_for_each(fs::remove_file)?;
        let status = self.client.wait()?;
        ensure!(status.success(), "mv of {} failed: {status}", self.name);
        ensure!(self.is_at_target(drill)?, "{} is lost", self.target);
        let left = drill.cluster.ok(["ls", "/two"])?.stdout;
        ensure!(left.is_empty(), "{} has two names", self.name);
        wait_until("no transaction is in doubt", || {
            Ok(in_doubt(drill)?.is_some_and(|listed| listed.is_empty()))
        })
    }
}

/// The entries of `quarry txn list`, which reports on the shards that respond.
fn in_doubt(drill: &Drill) -> Result<Option<Vec<Value>>> {
    let listed = drill.cluster.quarry(["txn", "list", "--json"]).output()?;
    Ok(serde_json::from_slice(&listed.stdout).ok())
}

/// Cuts the coordinator off from all other hosts while `during` runs. It is the only member of its shard.
fn cut_off(
    drill: &mut Drill,
    rename: &HeldRename,
    during: impl FnOnce(&Drill) -> Result<()>,
) -> Result<()> {
    let coordinator = &rename.coordinator;
    // A dataserver would relay to the coordinator.
    let mut others = [drill.metaservers(), drill.dataservers()].concat();
    others.retain(|server| server != coordinator);
    others.push(CLIENTS.to_owned());
    let fault = Fault::cut(std::slice::from_ref(coordinator), &others);
    // However long the switch takes, no recovery reaches the coordinator first.
    drill.cluster.signal(coordinator, Signal::STOP)?;
    let injected = drill.inject(&fault)?;
    drill.cluster.signal(coordinator, Signal::CONT)?;
    during(drill)?;
    drill.heal(&fault, injected)
}

fn check_consistency(drill: &Drill) -> Result<()> {
    drill.wait_until_clean()?;
    drill.cluster.ok(["fsck"]).map(drop)
}

#[test]
fn coordinators_are_killed_at_each_step() -> Result<()> {
    let steps: [(u32, &[&str]); 12] = [
        (2, &["prepare-1"]),
        (2, &["prepare-2"]),
        (2, &["commit-2"]),
        (2, &["commit-1"]),
        (2, &["answer"]),
        (3, &["prepare-0"]),
        (3, &["pre-commit-0", "pre-commit-1", "pre-commit-2"]),
        (3, &["pre-commit-0", "pre-commit-1"]),
        (3, &["pre-commit-1", "pre-commit-2"]),
        (3, &["commit-0", "commit-1", "commit-2"]),
        (3, &["commit-0", "commit-2"]),
        (3, &["answer"]),
    ];
    let name = "coordinators_are_killed_at_each_step";
    run_sharded(name, "three-phase", ["1,2,3"; 2], |drill, dir| {
        for (shards, points) in steps {
            let rename = HeldRename::start(drill, dir, shards, points)?;
            let fault = Fault::Killed(vec![rename.coordinator.clone()]);
            let injected = drill.inject(&fault)?;
            rename.finish(drill)?;
            drill.heal(&fault, injected)?;
            drill.wait_until_clean()?;
        }
        check_consistency(drill)
    })
}

#[test]
fn three_phase_commit_finishes_without_the_coordinator() -> Result<()> {
    let name = "three_phase_commit_finishes_without_the_coordinator";
    run_sharded(name, "three-phase", ["2", "3"], |drill, dir| {
        // Only shard 0 has the pre-commit, so the other two commit.
        let rename = HeldRename::start(drill, dir, 3, &["pre-commit-1", "pre-commit-2"])?;
        cut_off(drill, &rename, |drill| {
            wait_until("the other shards commit", || rename.is_at_target(drill))
        })?;
        rename.finish(drill)?;

        // Only the coordinator has it, so they abort, and the name can be taken.
        let rename = HeldRename::start(drill, dir, 3, &["pre-commit-0", "pre-commit-1"])?;
        cut_off(drill, &rename, |drill| {
            drill.cluster.ok(["mkdir", &rename.target])?;
            drill.cluster.ok(["rmdir", &rename.target]).map(drop)
        })?;
        rename.finish(drill)?;
        check_consistency(drill)
    })
}

#[test]
fn two_phase_commit_waits_for_the_coordinator() -> Result<()> {
    let name = "two_phase_commit_waits_for_the_coordinator";
    run_sharded(name, "two-phase", ["2", "3"], |drill, dir| {
        let rename = HeldRename::start(drill, dir, 3, &["commit-0", "commit-1"])?;
        let waits = |entry: &Value| {
            entry["phase"] == "prepared"
                && entry["waits_for"] == json!([2])
                && entry["age_ms"].as_u64() > Some(RECOVERED_WITHIN_MS)
        };
        cut_off(drill, &rename, |drill| {
            wait_until("both other shards wait for shard 2", || {
                let listed = in_doubt(drill)?.unwrap_or_default();
                Ok(listed.len() == 2 && listed.iter().all(waits))
            })
        })?;
        rename.finish(drill)?;
        check_consistency(drill)
    })
}
