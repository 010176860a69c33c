//! Disks are removed, emptied, rolled back and swapped. No data is lost, and every placement group becomes clean.

use anyhow::{Context, Result, bail, ensure};
use quarry_tests::drill::{Disks, Drill, Fault, GAP_MAX, Setup, run_with};
use quarry_tests::load::Plan;
use quarry_tests::run::tool;
use rand::seq::SliceRandom;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

fn disk_of(drill: &Drill, server: &str) -> PathBuf {
    drill.cluster.folder(server).join("disk-1")
}

/// Starts a server that must refuse its disk with this message.
fn start_is_refused(drill: &mut Drill, server: &str, words: &str) -> Result<()> {
    ensure!(drill.cluster.start(server).is_err(), "{server} started");
    let log = fs::read_to_string(drill.cluster.folder(server).join("log"))?;
    let last: Vec<&str> = log.lines().rev().take(5).collect();
    let said = last.iter().find(|line| line.contains(words));
    let said = said.with_context(|| format!("{server} did not say {words:?}, but {last:?}"))?;
    drill.say(&format!("{server} refuses: {said}"));
    Ok(())
}

/// Starts a server whose old disk the operator has declared lost.
fn start_with_a_new_disk(drill: &mut Drill, server: &str) -> Result<()> {
    let disk = disk_of(drill, server);
    let disk = disk.to_str().context("utf-8")?;
    drill
        .cluster
        .start_with(server, &["--replace-disk", disk])?;
    drill.say(&format!("{server} started with a new disk"));
    Ok(())
}

/// Copies a disk's directory.
fn copy(from: &Path, to: &Path) -> Result<()> {
    let args = ["-a", "--sparse=always"]
        .map(Path::new)
        .into_iter()
        .chain([from, to]);
    tool("cp", args).map(drop)
}

/// A disk is away until its groups have moved, and returns with all its data.
fn returns_after_its_groups_moved(drill: &mut Drill, one: &str) -> Result<()> {
    drill.strike_and(&Fault::Killed(vec![one.to_owned()]), |drill| {
        drill.wait_until_clean_without(one)?;
        Ok(GAP_MAX)
    })?;
    drill.wait_until_clean()
}

fn is_emptied(drill: &mut Drill, one: &str) -> Result<()> {
    drill.cluster.kill(one)?;
    let disk = disk_of(drill, one);
    fs::remove_dir_all(&disk)?;
    fs::create_dir(&disk)?;
    drill.say(&format!("the disk of {one} is emptied"));
    start_is_refused(drill, one, "is empty, but it held disk")?;
    start_with_a_new_disk(drill, one)?;
    drill.wait_until_clean()
}

/// One is already away, because losing two at once could take the second replica of a chunk.
fn are_swapped(drill: &mut Drill, one: &str, other: &str) -> Result<()> {
    drill.cluster.kill(one)?;
    drill.wait_until_clean_without(one)?;
    drill.cluster.kill(other)?;
    let aside = drill.cluster.folder(one).join("aside");
    let (disk, other_disk) = (disk_of(drill, one), disk_of(drill, other));
    let swap = || -> Result<()> {
        fs::rename(&disk, &aside)?;
        fs::rename(&other_disk, &disk)?;
        Ok(fs::rename(&aside, &other_disk)?)
    };
    swap()?;
    drill.say(&format!("the disks of {one} and {other} are swapped"));
    start_is_refused(drill, one, "copied or moved to a second server")?;
    start_is_refused(drill, other, "copied or moved to a second server")?;
    swap()?;
    drill.cluster.start_several(&[one, other])?;
    drill.wait_until_clean()
}

fn is_rolled_back_to_an_older_copy(drill: &mut Drill, one: &str) -> Result<()> {
    let (disk, older) = (disk_of(drill, one), drill.cluster.folder(one).join("older"));
    drill.cluster.kill(one)?;
    copy(&disk, &older)?;
    drill.say(&format!("the disk of {one} is copied"));
    drill.cluster.start(one)?;
    drill.load.wait_for_progress(10, Duration::from_secs(60))?;
    drill.cluster.kill(one)?;
    fs::remove_dir_all(&disk)?;
    fs::rename(&older, &disk)?;
    drill.say(&format!("the disk of {one} is the older copy"));
    start_is_refused(drill, one, "rolled back to an older copy")?;
    fs::remove_dir_all(&disk)?;
    start_with_a_new_disk(drill, one)?;
    drill.wait_until_clean()
}

fn is_lost_for_good(drill: &mut Drill, one: &str) -> Result<()> {
    drill.cluster.kill(one)?;
    fs::remove_dir_all(disk_of(drill, one))?;
    drill.say(&format!("{one} and its disk are gone"));
    drill.wait_until_clean_without(one)
}

/// The faults run in sequence, each on another dataserver. All groups become clean in between.
#[test]
fn no_byte_is_lost_whatever_happens_to_a_disk() -> Result<()> {
    let setup = Setup {
        name: "no_byte_is_lost_whatever_happens_to_a_disk",
        metaservers: 3,
        dataservers: 5,
        plan: Plan::MIXED,
        settings: &[("QUARRY_OUT_AFTER_SECONDS", "2")],
    };
    run_with(
        quarry_tests::run::quarry(),
        Disks::OneDirectory,
        setup,
        |drill| {
            let mut servers = drill.dataservers();
            servers.shuffle(&mut drill.random);
            let [a, b, c, d, e] = &servers[..] else {
                bail!("five dataservers");
            };
            returns_after_its_groups_moved(drill, a)?;
            is_emptied(drill, b)?;
            is_rolled_back_to_an_older_copy(drill, c)?;
            are_swapped(drill, d, e)?;
            if drill.is_long {
                // The same with the replicas that repair has built.
                is_emptied(drill, a)?;
                is_rolled_back_to_an_older_copy(drill, b)?;
                are_swapped(drill, a, c)?;
            }
            drill.load.begin_period();
            is_lost_for_good(drill, e)?;
            drill.end_period(GAP_MAX)
        },
    )
}
