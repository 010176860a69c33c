//! Servers are killed and the power is cut at each step of a conversion to erasure coding, and of the way back.

use anyhow::{Context, Result, ensure};
use quarry_tests::drill::{Drill, Fault, Setup, run};
use quarry_tests::erasure::{self, Admin, CONVERTIBLE_LEN, content, poll_until};
use quarry_tests::load::Plan;
use quarry_tests::run::wait_until;
use std::fs;
use std::path::{Path, PathBuf};

/// A light load outside the converted directory, which must not notice anything but the faults.
const LOAD: Plan = Plan {
    readers: 1,
    files: 1,
    writers: 0,
    names: 1,
    trees: 0,
    ..Plan::MIXED
};

/// The worker's fault points: before any fragment is stored, while one is held back, before the verification, and
/// before the leader's command.
const POINTS: [&str; 4] = [
    "convert-encoded",
    "convert-storing",
    "convert-stored",
    "convert-verified",
];

/// The part of the cluster that fails.
#[derive(Clone, Copy, Debug)]
enum Victim {
    Worker,
    OtherDataserver,
    Leader,
    Power,
}

/// The files of a drill. The contents of each follow from its number.
struct Files {
    fault_points: PathBuf,
    count: u64,
}

impl Files {
    fn path(number: u64) -> String {
        format!("/cold/{number}")
    }

    fn put(&mut self, drill: &Drill) -> Result<String> {
        let (local, path) = (drill.local().join("upload"), Files::path(self.count));
        fs::write(&local, content(self.count, CONVERTIBLE_LEN))?;
        let local = local.to_str().context("the path is not UTF-8")?;
        drill.cluster.ok(["put", local, &path])?;
        self.count += 1;
        Ok(path)
    }

    fn check(&self, drill: &Drill) -> Result<()> {
        for number in 0..self.count {
            let path = Files::path(number);
            let read = drill.cluster.ok(["cat", &path])?.stdout;
            ensure!(read == content(number, CONVERTIBLE_LEN), "{path} differs");
        }
        Ok(())
    }

    /// Interrupts the conversion of a new file at a fault point. It must complete afterwards.
    fn interrupt(&mut self, drill: &mut Drill, point: &str, victim: Victim) -> Result<()> {
        fs::write(self.fault_points.join(point), "")?;
        let path = self.put(drill)?;
        let held = self.fault_points.join(format!("{point}.held"));
        let worker = wait_for_holder(drill, &held)?;
        drill.say(&format!("{worker} is held at {point}"));
        ensure!(erasure::coded(drill, &path)?.is_empty(), "{path} is coded");

        let killed = match victim {
            Victim::Worker => Some(worker),
            Victim::OtherDataserver => drill.dataservers().into_iter().find(|one| *one != worker),
            Victim::Leader => Some(drill.leader()?.0),
            Victim::Power => None,
        };
        if let Some(server) = killed {
            let fault = Fault::Killed(vec![server]);
            let injected = drill.inject(&fault)?;
            fs::remove_file(&held)?;
            self.check(drill)?;
            drill.heal(&fault, injected)?;
        } else {
            drill.cut_power()?;
            fs::remove_file(&held)?;
        }
        drill.wait_until_clean()?;
        if drill.is_long {
            // Disks return only after minutes, and the retries have backed off for as long.
            erasure::set_policy(drill, "/cold", "2+2")?;
        }
        erasure::wait_converted(drill, &path)?;
        self.check(drill)
    }
}

/// The dataserver that reaches a fault point.
fn wait_for_holder(drill: &Drill, held: &Path) -> Result<String> {
    let holder = || fs::read_to_string(held).ok()?.parse::<u32>().ok();
    wait_until(
        "a worker reaches the fault point",
        || Ok(holder().is_some()),
    )?;
    let mut servers = drill.dataservers().into_iter();
    let worker = servers.find(|server| drill.cluster.pid(server).ok() == holder());
    worker.context("no dataserver holds the fault point")
}

/// Runs a drill in which `/cold` is converted to 2+2 on four dataservers, so each of them is a member of every group.
fn run_converting(
    name: &'static str,
    body: impl FnOnce(&mut Drill, &mut Files) -> Result<()>,
) -> Result<()> {
    let points = tempfile::tempdir()?;
    let path: &'static str = points.path().display().to_string().leak();
    let setup = Setup {
        name,
        metaservers: 3,
        dataservers: 4,
        plan: LOAD,
        settings: vec![("QUARRY_TEST_FAULT_POINTS", path)].leak(),
    };
    run(setup, |drill| {
        drill.cluster.wait_until_all_vote()?;
        erasure::create_pool(drill, "2+2")?;
        drill.cluster.ok(["mkdir", "/cold"])?;
        erasure::set_policy(drill, "/cold", "2+2")?;
        let mut files = Files {
            fault_points: points.path().to_owned(),
            count: 0,
        };
        body(drill, &mut files)?;
        drill.wait_until_clean()?;
        files.check(drill)?;
        drill.cluster.ok(["fsck"]).map(drop)
    })
}

#[test]
fn servers_are_killed_at_each_step_of_a_conversion() -> Result<()> {
    let name = "servers_are_killed_at_each_step_of_a_conversion";
    run_converting(name, |drill, files| {
        for point in POINTS {
            for victim in [Victim::Worker, Victim::OtherDataserver, Victim::Leader] {
                files.interrupt(drill, point, victim)?;
            }
        }
        Ok(())
    })
}

#[test]
fn power_is_cut_at_each_step_of_a_conversion() -> Result<()> {
    let name = "power_is_cut_at_each_step_of_a_conversion";
    run_converting(name, |drill, files| {
        for point in POINTS {
            files.interrupt(drill, point, Victim::Power)?;
        }
        // The last file has just been committed, and its replicas wait for their deletion.
        drill.cut_power()?;
        drill.wait_until_clean()?;
        files.check(drill)?;

        drill.cluster.ok(["convert", "/cold", "--to", "replicas"])?;
        let converted = |drill: &Drill| -> Result<Option<u64>> {
            Ok(drill.quarry_json(&["convert", "status"])?["converted_chunks"].as_u64())
        };
        wait_until("the first chunk is converted back", || {
            Ok(converted(drill)? < Some(files.count))
        })?;
        drill.cut_power()?;
        drill.wait_until_clean()?;
        poll_until("all chunks are converted back", || {
            Ok(converted(drill)? == Some(0))
        })
    })
}
