//! A disk with fragments is lost. At each step of the rebuild, the rebuilding dataserver is killed or the power is cut.

use anyhow::{Context, Result, ensure};
use quarry_tests::drill::{Drill, Fault, Setup, run};
use quarry_tests::erasure::{self, CONVERTIBLE_LEN};
use quarry_tests::load::Plan;
use quarry_tests::run::wait_until;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Part of a fragment is written; all of it is, but not synced; it is in place; the group is done, but not reported.
const POINTS: [&str; 4] = [
    "rebuild-writing",
    "rebuild-written",
    "rebuild-stored",
    "rebuild-complete",
];

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

const LOAD: Plan = Plan {
    readers: 1,
    files: 1,
    writers: 0,
    names: 1,
    trees: 0,
    ..Plan::MIXED
};

/// Replaces the disks of the host with one fragment of the first file, and returns the dataserver that is then held
/// at the fault point `armed`.
fn lose_disk(drill: &mut Drill, index: usize, armed: &Path) -> Result<String> {
    let chunk = erasure::coded(&*drill, "/cold/a")?.pop();
    let (_, server) = chunk.context("no coded chunk")?.members[index];
    let server = format!("dataserver-{server}");
    drill.cluster.kill(&server)?;
    let (disks, mut replace) = (drill.disks_of(&server), Vec::new());
    for disk in &disks {
        drill.install_drive(disk)?;
        replace.extend(["--replace-disk", disk.to_str().context("not UTF-8")?]);
    }
    drill.say(&format!("the disks of {server} are lost"));
    fs::write(armed, "")?;
    drill.cluster.start_with(&server, &replace)?;
    let held = armed.with_extension("held");
    let holder = || fs::read_to_string(&held).ok()?.parse::<u32>().ok();
    wait_until(&format!("a rebuild reaches {armed:?}"), || {
        Ok(holder().is_some())
    })?;
    let mut servers = drill.dataservers().into_iter();
    let rebuilder = servers.find(|server| drill.cluster.pid(server).ok() == holder());
    rebuilder.context("no dataserver holds the fault point")
}

fn interrupt_rebuilds(
    name: &'static str,
    interrupt: impl Fn(&mut Drill, String) -> Result<()>,
) -> Result<()> {
    let points = tempfile::tempdir()?;
    let path: &'static str = points.path().display().to_string().leak();
    let settings = vec![
        ("QUARRY_TEST_FAULT_POINTS", path),
        ("QUARRY_OUT_AFTER_SECONDS", "5"),
    ];
    let setup = Setup {
        name,
        metaservers: 3,
        dataservers: 5,
        plan: LOAD,
        settings: settings.leak(),
    };
    run(setup, |drill| {
        let contents = [0, 1, 2, 3].map(|seed| erasure::content(seed, CONVERTIBLE_LEN));
        let files = NAMES.into_iter().zip(contents.iter().map(Vec::as_slice));
        let files: Vec<(&str, &[u8])> = files.collect();
        erasure::convert_files(&*drill, "2+2", &files)?;
        for (index, point) in POINTS.into_iter().enumerate() {
            let rebuilder = lose_disk(drill, index, &points.path().join(point))?;
            drill.say(&format!("{rebuilder} is held at {point}"));
            interrupt(drill, rebuilder)?;
            drill.wait_until_clean()?;
            drill
                .cluster
                .ok(["fsck", "--deep", "--no-counts", "/cold"])?;
            for (name, bytes) in &files {
                let read = drill.cluster.ok(["cat", &format!("/cold/{name}")])?.stdout;
                ensure!(read == *bytes, "{name} has wrong bytes after {point}");
            }
        }
        Ok(())
    })
}

#[test]
fn the_rebuilder_is_killed_at_each_step() -> Result<()> {
    interrupt_rebuilds(
        "the_rebuilder_is_killed_at_each_step",
        |drill, rebuilder| drill.strike(&Fault::Killed(vec![rebuilder]), Duration::ZERO),
    )
}

#[test]
fn power_is_cut_at_each_step_of_a_rebuild() -> Result<()> {
    interrupt_rebuilds("power_is_cut_at_each_step_of_a_rebuild", |drill, _| {
        drill.cut_power()
    })
}
