//! The whole-system test: all interfaces work on one tree while servers, disks and the network fail.
//!
//! This program builds the cluster and injects the faults. The model of the tree and the clients are in
//! `tests/thrasher`. `docs/internals/thrasher.md` describes both, and `scripts/thrash.sh` runs many seeds.

#![allow(clippy::print_stdout, clippy::print_stderr)]

mod admin;
mod faults;
mod frontends;
mod mirror;
mod racing;
mod restore;
mod rounds;
mod shape;
mod soak;
mod verdict;
mod workers;

use anyhow::{Context, Result};
use frontends::Frontends;
use quarry_tests::drill::{self, Drill};
use quarry_tests::run::quarry;
use rounds::Round;
use shape::Shape;
use std::fs;
use std::path::Path;
use std::time::Duration;
use workers::Workers;

/// The default duration of the faults.
const DURATION: Duration = Duration::from_secs(120);

/// A running test. The fields are dropped in this order, so that no worker waits for a mount when it is killed.
struct Thrasher<'a> {
    frontends: Frontends,
    standby: mirror::Standby,
    workers: Workers,
    /// Moves and links files across the border of the mirrored directory.
    border: Workers,
    /// Follows the tree with `quarry watch`.
    replica: Workers,
    soak: Option<soak::Soak>,
    drill: &'a mut Drill,
    shape: Shape,
}

#[test]
fn every_interface_shows_the_model_through_all_faults() -> Result<()> {
    let seconds =
        std::env::var("QUARRY_THRASH_SECONDS").map_or(Ok(DURATION.as_secs()), |text| text.parse());
    let duration = Duration::from_secs(seconds.context("QUARRY_THRASH_SECONDS is not a number")?);
    let shape = Shape::choose(drill::seed()?);
    let rounds = Round::deck(duration != DURATION)?;
    run(shape, |drill| thrash(drill, shape, duration, &rounds))
}

/// The gate's form. Its rounds are fixed, so a slow machine does not play fewer.
#[test]
fn all_interfaces_show_the_model_through_a_few_faults() -> Result<()> {
    let shape = Shape::choose(drill::seed()?);
    let rounds = [Round::Servers, Round::MountCrash, Round::PowerCut];
    run(shape, |drill| thrash(drill, shape, Duration::ZERO, &rounds))
}

/// Runs a test on a new cluster, and saves the logs.
fn run(shape: Shape, test: impl FnOnce(&mut Drill) -> Result<()>) -> Result<()> {
    drill::run_with(quarry(), shape.disks, shape.setup(), |drill| {
        let result = shape.prepare(drill).and_then(|()| test(drill));
        if let Err(error) = &result {
            drill.say(&format!("failed: {error:#}"));
        }
        let named = std::env::var_os("QUARRY_THRASH_LOGS").map(Into::into);
        if let Some(out) = named.or_else(quarry_tests::logs::directory) {
            save_logs(drill, &out)?;
        }
        result
    })
}

/// Plays shuffled rounds for `duration`, or each once and in order if that is zero.
fn thrash(drill: &mut Drill, shape: Shape, duration: Duration, rounds: &[Round]) -> Result<()> {
    let baseline = verdict::Stored::measure(drill)?;
    let frontends = Frontends::start(drill)?;
    let soak = soak::Soak::start(drill, &frontends)?;
    let standby = mirror::Standby::start(drill)?;
    let workers = Workers::start(drill, shape)?;
    let mut thrasher = Thrasher {
        frontends,
        standby,
        border: workers.start_another(drill, shape, "border")?,
        replica: workers.start_another(drill, shape, "replica")?,
        workers,
        soak,
        drill,
        shape,
    };
    thrasher.workers.ask("progress")?;
    if duration.is_zero() {
        rounds.iter().try_for_each(|round| thrasher.play(*round))?;
    } else {
        thrasher.play_for(duration, rounds)?;
    }
    // No fault follows, so the workers would only slow down the comparison.
    thrasher.workers.ask("pause")?;
    thrasher.replica.ask("verify")?;
    thrasher.standby.verify(thrasher.drill)?;
    admin::run(thrasher.drill, "mirror forget /tree")?;
    thrasher.check_the_end(baseline)?;
    (thrasher.soak.iter()).try_for_each(|soak| soak.check(thrasher.drill))
}

/// Copies the logs of all processes, and the cluster's status, to the directory `out`.
fn save_logs(drill: &Drill, out: &Path) -> Result<()> {
    fs::create_dir_all(out)?;
    let status = drill.cluster.quarry(["status", "--workers"]).output()?;
    fs::write(out.join("status"), [status.stdout, status.stderr].concat())?;
    for server in [drill.metaservers(), drill.dataservers()].concat() {
        // A metaserver has no directory during a restore.
        fs::copy(drill.cluster.folder(&server).join("log"), out.join(server)).ok();
    }
    for entry in fs::read_dir(drill.local().join("logs"))? {
        let entry = entry?;
        fs::copy(entry.path(), out.join(entry.file_name()))?;
    }
    Ok(())
}
