//! Backups, restores and schedules complete correctly while servers are killed.

use anyhow::{Context, Result, ensure};
use quarry_tests::compare::assert_same;
use quarry_tests::drill::{Drill, Fault, GAP_MAX, Setup, run};
use quarry_tests::load::Plan;
use quarry_tests::run::{utf8, wait_until};
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const SETUP: Setup = Setup {
    name: "backups_go_on",
    metaservers: 3,
    dataservers: 5,
    plan: Plan::MIXED,
    settings: &[("QUARRY_OUT_AFTER_SECONDS", "5")],
};

/// The number of files and their maximum length in bytes, for a few seconds of work.
const FILES: usize = 1_500;
const LEN_MAX: usize = 100_000;

fn make_files(drill: &mut Drill, dir: &Path, count: usize) -> Result<()> {
    fs::create_dir_all(dir)?;
    for number in 0..count {
        let mut bytes = vec![0; drill.random.random_range(0..LEN_MAX)];
        drill.random.fill_bytes(&mut bytes);
        fs::write(dir.join(number.to_string()), bytes)?;
    }
    Ok(())
}

/// Whether a directory exists and has entries.
fn has_entries(dir: &Path, name: &str) -> bool {
    fs::read_dir(dir.join(name)).is_ok_and(|mut entries| entries.next().is_some())
}

/// Runs a command that must succeed, and injects a fault once it is under way.
fn in_the_middle(
    drill: &mut Drill,
    args: &[&str],
    mut is_at_work: impl FnMut(&Drill) -> Result<bool>,
    strike: impl FnOnce(&mut Drill) -> Result<()>,
) -> Result<()> {
    let mut command = drill.cluster.quarry(args).spawn()?;
    wait_until("the command is at work", || is_at_work(drill))?;
    std::thread::sleep(Duration::from_millis(drill.random.random_range(0..300)));
    let ended = command.try_wait()?;
    ensure!(
        ended.is_none(),
        "{args:?} was over before anything was done to it: {ended:?}"
    );
    let struck = strike(drill);
    let status = command.wait()?;
    struck?;
    ensure!(status.success(), "{args:?}: {status}");
    drill.say(&format!("{} {} ended well", args[0], args[1]));
    Ok(())
}

/// Kills the leader and a dataserver. Others take over before they return.
fn two_die(drill: &mut Drill) -> Result<()> {
    let (leader, _) = drill.leader()?;
    let all = drill.dataservers();
    let some = all.choose(&mut drill.random).context("dataservers")?;
    let both = vec![leader.clone(), some.clone()];
    drill.strike_and(&Fault::Killed(both), |drill| {
        drill.wait_for_another_leader(&leader)?;
        drill.load.wait_for_progress(3, GAP_MAX)?;
        Ok(GAP_MAX)
    })
}

/// Checks that a directory of the cluster equals a local one.
fn check_equal(drill: &Drill, remote: &str, local: &Path) -> Result<()> {
    let back = drill.local().join("back");
    drill.cluster.ok(["get", "-r", remote, utf8(&back)?])?;
    assert_same(local, &back)?;
    Ok(fs::remove_dir_all(back)?)
}

/// Creates a backup repository.
fn new_target(drill: &mut Drill) -> Result<PathBuf> {
    let name = format!("backups-{:08x}", drill.random.random::<u32>());
    let target = drill.local().join(name);
    drill.cluster.ok(["backup", "init", utf8(&target)?])?;
    Ok(target)
}

#[test]
fn backups_go_on() -> Result<()> {
    run(SETUP, |drill| {
        let tree = drill.local().join("tree");
        for folder in ["a", "b/c", ""] {
            make_files(drill, &tree.join(folder), FILES / 3)?;
        }
        drill.cluster.ok(["put", "-r", utf8(&tree)?, "/"])?;
        for _ in 0..if drill.is_long { 5 } else { 1 } {
            backups_and_restores(drill, &tree)?;
            a_directory_comes_back(drill, &tree)?;
            a_schedule_moves_on(drill)?;
        }
        drill.wait_until_clean()
    })
}

/// Backups and restores survive the loss of the leader and a dataserver, and a power cut.
fn backups_and_restores(drill: &mut Drill, tree: &Path) -> Result<()> {
    let (mut target, strikes) = (PathBuf::new(), [Drill::cut_power, two_die]);
    for strike in strikes {
        // A new repository has no blobs to reuse, so the backup reads every file.
        target = new_target(drill)?;
        let create = ["backup", "create", "/tree", utf8(&target)?];
        let is_begun = |_: &Drill| Ok(has_entries(&target, "running"));
        in_the_middle(drill, &create, is_begun, strike)?;
    }
    let place = utf8(&target)?;

    let back = drill.local().join("restored");
    let restore = ["backup", "restore", place, utf8(&back)?];
    in_the_middle(drill, &restore, |_| Ok(has_entries(&back, "")), two_die)?;
    assert_same(tree, &back)?;
    fs::remove_dir_all(back)?;

    let restore = ["backup", "restore", place, "quarry:///restored"];
    let is_begun = |drill: &Drill| {
        let listed = drill.cluster.quarry(["ls", "/restored"]).output()?;
        Ok(!listed.stdout.is_empty())
    };
    in_the_middle(drill, &restore, is_begun, Drill::cut_power)?;
    check_equal(drill, "/restored", tree)?;
    drill.cluster.ok(["rm", "-r", "/restored"])?;
    drill.cluster.ok(["backup", "verify", "--deep", place])?;
    Ok(fs::remove_dir_all(target)?)
}

/// A restore undoes all changes to a directory since its snapshot.
fn a_directory_comes_back(drill: &mut Drill, tree: &Path) -> Result<()> {
    drill.cluster.ok(["snapshot", "create", "/tree", "good"])?;
    drill.cluster.ok(["rm", "-r", "/tree/a/1", "/tree/b"])?;
    drill.cluster.ok(["put", "/etc/passwd", "/tree/a/2"])?;
    drill.cluster.ok(["put", "/etc/passwd", "/tree/3"])?;
    let is_at_work = |drill: &Drill| {
        let names = drill.cluster.ok(["ls", "-a", "/tree"])?.stdout;
        Ok(String::from_utf8(names)?.contains(".quarry-restore-"))
    };
    let restore = ["snapshot", "restore", "/tree", "--at", "good"];
    in_the_middle(drill, &restore, is_at_work, two_die)?;
    check_equal(drill, "/tree", tree)?;
    let delete = ["snapshot", "delete", "/tree", "good"];
    drill.cluster.ok(delete).map(drop)
}

/// The leader is partitioned during a scheduled backup, and its successor completes it.
fn a_schedule_moves_on(drill: &mut Drill) -> Result<()> {
    let target = new_target(drill)?;
    let place = utf8(&target)?;
    let schedule = ["schedule", "add", "/tree", "--every", "365d", "--backup"];
    drill.cluster.ok(schedule.iter().chain([&place]))?;
    drill.cluster.ok(["schedule", "run", "/tree"])?;
    wait_until("the leader makes a backup", || {
        Ok(has_entries(&target, "running"))
    })?;
    let (leader, _) = drill.leader()?;
    let mut others = drill.cluster.running();
    others.retain(|server| *server != leader);
    let backups = |drill: &Drill| -> Result<usize> {
        let list = drill.cluster.ok(["backup", "list", "--json", place])?;
        let list: serde_json::Value = serde_json::from_slice(&list.stdout)?;
        Ok(list.as_array().context("a list")?.len())
    };
    drill.strike_and(
        &Fault::cut(std::slice::from_ref(&leader), &others),
        |drill| {
            ensure!(backups(drill)? == 0, "the backup was over before");
            drill.wait_for_another_leader(&leader)?;
            wait_until("the next leader makes it", || Ok(backups(drill)? > 0))?;
            Ok(GAP_MAX)
        },
    )?;
    drill.cluster.ok(["backup", "drill", place])?;
    drill.cluster.ok(["schedule", "remove", "/tree"])?;
    Ok(fs::remove_dir_all(target)?)
}
