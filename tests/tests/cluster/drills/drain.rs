//! Dataservers are drained under load, with kills and a power cut in the middle. Redundancy never drops by itself, every
//! drain ends, and nothing is lost.

use anyhow::{Context, Result, bail, ensure};
use quarry_common::ids::ServerId;
use quarry_common::map::DiskState;
use quarry_common::wire::meta::retirement::{Device, DrainPhase, DrainStatus};
use quarry_common::wire::meta::{DiskStatus, Liveness};
use quarry_tests::drill::{Drill, Fault, GAP_MAX, Setup, run};
use quarry_tests::load::Plan;
use rand::seq::SliceRandom;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

/// The time for a drain, with the faults in it. Moves get a twentieth of the time while clients are active.
const WITHIN: Duration = Duration::from_secs(480);

fn name(server: ServerId) -> String {
    format!("dataserver-{server}")
}

fn wait_for<T>(what: &str, mut find: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let begun = Instant::now();
    loop {
        if let Some(found) = find()? {
            return Ok(found);
        }
        ensure!(begun.elapsed() < WITHIN, "not within {WITHIN:?}: {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn progress(drill: &Drill, server: ServerId) -> Result<Option<DrainStatus>> {
    let client = drill.load.client();
    let list = drill
        .load
        .on_host(async move { client.retirements().await })??;
    let found = list
        .drains_of(Device::Server(server))
        .max_by_key(|drain| drain.groups_left)
        .cloned();
    Ok(found)
}

fn disk_state(drill: &Drill, server: ServerId) -> Result<Option<DiskState>> {
    let status = drill.status()?;
    let found = status.servers.iter().find(|one| one.server == server);
    Ok(found.map(|found| found.disks[0].state))
}

/// `quarry dataserver VERB ID --wait`, which is killed if the drill fails.
struct Waiting(Child);

impl Waiting {
    /// Starts the command, and returns when the drain is under way and has groups left.
    fn start(drill: &Drill, verb: &str, server: ServerId) -> Result<Waiting> {
        let mut command = drill
            .cluster
            .quarry(["dataserver", verb, &server.to_string(), "--wait"]);
        let mut waiting = Waiting(command.stdout(Stdio::null()).spawn()?);
        let begun = wait_for("the drain begins", || {
            ensure!(waiting.0.try_wait()?.is_none(), "{command:?} ended early");
            let is_copying = drill.status()?.pools[0].2.rebuilding > 0;
            Ok(progress(drill, server)?.filter(|_| is_copying))
        })?;
        ensure!(
            begun.phase == DrainPhase::Moving,
            "the drain is over: {begun:?}"
        );
        drill.say(&format!(
            "{verb} {}: {} groups left",
            name(server),
            begun.groups_left
        ));
        Ok(waiting)
    }

    fn finish(mut self, drill: &Drill) -> Result<()> {
        let status = wait_for("--wait returns", || Ok(self.0.try_wait()?))?;
        ensure!(status.success(), "--wait ended with {status}");
        drill.say("--wait has returned");
        Ok(())
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        // It has usually ended by itself.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Follows a drain until a tenth of its groups have moved, and checks that every group has three replicas meanwhile.
fn redundancy_stays_full(drill: &Drill, server: ServerId) -> Result<()> {
    let mut samples = 0;
    wait_for("the drain makes progress", || {
        let drain = progress(drill, server)?;
        let (_, pool, counts) = drill.status()?.pools.remove(0);
        ensure!(
            counts.copies[3..].iter().sum::<u32>() == pool.pg_count,
            "{counts:?}"
        );
        samples += 1;
        Ok(drain.filter(|drain| drain.percent >= 10))
    })?;
    drill.say(&format!(
        "all groups had three replicas in {samples} samples"
    ));
    Ok(())
}

/// Fails unless the drain has groups left, so that the next fault strikes in its middle.
fn ensure_unfinished(drill: &Drill, server: ServerId) -> Result<()> {
    let left = progress(drill, server)?
        .context("there is no drain")?
        .groups_left;
    ensure!(left > 0, "the drain was over before the fault");
    drill.say(&format!("{left} groups left"));
    Ok(())
}

fn a_receiver_is_killed_and_power_is_cut(
    drill: &mut Drill,
    server: ServerId,
    receiver: ServerId,
) -> Result<()> {
    let waiting = Waiting::start(drill, "drain", server)?;
    redundancy_stays_full(drill, server)?;
    drill.cluster.kill(&name(receiver))?;
    drill.say(&format!("SIGKILL of {}", name(receiver)));
    drill.wait_until_down(&name(receiver))?;
    ensure_unfinished(drill, server)?;
    drill.cut_power()?;
    waiting.finish(drill)
}

fn the_source_and_the_leader_are_killed(drill: &mut Drill, server: ServerId) -> Result<()> {
    let (leader, _) = drill.leader()?;
    let waiting = Waiting::start(drill, "drain", server)?;
    drill.strike_and(
        &Fault::Killed(vec![name(server), leader.clone()]),
        |drill| {
            drill.wait_for_another_leader(&leader)?;
            let is_out = || Ok(disk_state(drill, server)?.filter(|state| *state == DiskState::Out));
            wait_for("the draining disk goes out", is_out)?;
            Ok(GAP_MAX)
        },
    )?;
    let is_back = || Ok(disk_state(drill, server)?.filter(|state| *state != DiskState::Out));
    let state = wait_for("the disk returns", is_back)?;
    ensure!(
        state == DiskState::Draining,
        "the disk returned as {state:?}"
    );
    waiting.finish(drill)
}

/// Puts a drained dataserver back into service under load, and checks that its moves follow the pace that was set.
fn is_refilled_at_a_higher_pace(drill: &Drill, server: ServerId) -> Result<()> {
    drill.cluster.ok(["balance", "pace", "80%"])?;
    drill
        .cluster
        .ok(["dataserver", "undrain", &server.to_string()])?;
    wait_for("the moves run at the new pace", || {
        let workers = drill.cluster.ok(["status", "--workers"])?;
        Ok(String::from_utf8(workers.stdout)?
            .contains("80%")
            .then_some(()))
    })?;
    wait_for("the disk is refilled", || {
        let status = drill.cluster.ok(["balance", "status"])?;
        Ok(String::from_utf8(status.stdout)?
            .contains("moves: none")
            .then_some(()))
    })
}

/// Removes a dataserver and destroys its disks, so that the final check of the load depends on the others.
fn is_removed_for_good(drill: &mut Drill, server: ServerId) -> Result<()> {
    drill
        .cluster
        .ok(["dataserver", "remove", &server.to_string(), "--wait"])?;
    ensure!(
        disk_state(drill, server)?.is_none(),
        "it is still in the cluster"
    );
    drill.cluster.kill(&name(server))?;
    ensure!(
        drill.cluster.start(&name(server)).is_err(),
        "a removed dataserver started"
    );
    drill.say(&format!("{} is removed and cannot start", name(server)));
    for disk in drill.disks_of(&name(server)) {
        std::fs::remove_dir_all(disk.canonicalize()?)?;
    }
    Ok(())
}

#[test]
fn drains_survive_kills_and_a_power_cut() -> Result<()> {
    let setup = Setup {
        name: "drains_survive_kills_and_a_power_cut",
        metaservers: 3,
        dataservers: 5,
        plan: Plan::MIXED,
        settings: &[("QUARRY_OUT_AFTER_SECONDS", "4")],
    };
    run(setup, |drill| {
        let mut servers: Vec<ServerId> = (1..=5).map(ServerId).collect();
        servers.shuffle(&mut drill.random);
        let [first, second, receiver, ..] = servers[..] else {
            bail!("five dataservers");
        };
        drill.wait_until_clean()?;
        a_receiver_is_killed_and_power_is_cut(drill, first, receiver)?;
        wait_for("all disks are up", || {
            let disks = drill
                .status()?
                .servers
                .into_iter()
                .flat_map(|server| server.disks);
            let mut others = disks.filter(|disk| disk.state != DiskState::Draining);
            let is_up =
                |disk: DiskStatus| (disk.serves, disk.state) == (Liveness::Up, DiskState::In);
            Ok(others.all(is_up).then_some(()))
        })?;
        the_source_and_the_leader_are_killed(drill, second)?;
        is_removed_for_good(drill, first)?;
        is_refilled_at_a_higher_pace(drill, second)?;
        is_removed_for_good(drill, second)?;
        wait_for("all groups are clean with three replicas", || {
            let (_, pool, counts) = drill.status()?.pools.remove(0);
            Ok((counts.clean == pool.pg_count && counts.copies[3] == pool.pg_count).then_some(()))
        })?;
        drill.load.wait_for_progress(3, GAP_MAX)
    })
}
