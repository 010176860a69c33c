//! A deterministic simulation of a cluster with several shards.
//!
//! The state machines, the commit protocols, the planner, the merging of reads, the copying of the map and the client
//! library are the real ones. Raft, the network, the disks and the clocks are simulated, with crashes and partitions.
//!
//! | Variable | Effect |
//! | --- | --- |
//! | `QUARRY_SEEDS=N` | Runs the seeds 1 to N, and those that have found a bug. The default is 200. |
//! | `QUARRY_SEED=N` | Replays one seed. |
//! | `QUARRY_TRACE=1` | Prints every command, answer, call and fault. |

#![allow(clippy::print_stdout, clippy::print_stderr)]

mod determinism;
mod disks;
mod generator;
mod group;
mod history;
mod leader;
mod model;
mod network;
mod pacing;
mod races;
mod requests;
mod scenario;
mod transport;
mod trees;
mod workload;
mod world;

use std::collections::BTreeMap;
use std::process::Command;

const SEEDS: u64 = 200;

/// Seeds that have found a bug, and run in addition. A change of the workload or of the timing can make them miss it,
/// so [`races`] has a script for each bug.
const REGRESSION_SEEDS: [u64; 4] = [6402, 7386, 8239, 9791];

/// The test stops after this many seeds have failed.
const FAILURES_MAX: usize = 10;

/// The test that runs one seed if `QUARRY_SEED` is set.
const TEST: &str = "every_seed_keeps_all_promises";

/// Starts the line with the counts of a run.
const COUNTS: &str = "counts:";

type Counts = BTreeMap<String, u64>;

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    let number = text.parse().ok();
    Some(number.unwrap_or_else(|| panic!("invalid {name} '{text}': expected a number")))
}

fn replay_command(seed: u64) -> String {
    format!("QUARRY_SEED={seed} scripts/test.sh -p quarry-tests {TEST}")
}

/// Runs a seed in a process of its own, exactly as its replay does. The error is that process's output.
fn run_seed(seed: u64) -> Result<Counts, String> {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([TEST, "--exact", "--nocapture"]);
    let output = command
        .env("QUARRY_SEED", seed.to_string())
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    let counts = printed
        .split_once(COUNTS)
        .filter(|_| output.status.success());
    let Some((_, counts)) = counts else {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    };
    let pairs = counts
        .split_whitespace()
        .map_while(|word| word.split_once('='));
    let pairs = pairs.map(|(what, count)| (what.to_owned(), count.parse().unwrap()));
    Ok(pairs.collect())
}

#[test]
fn every_seed_keeps_all_promises() {
    if let Some(seed) = variable("QUARRY_SEED") {
        let counts = determinism::run(seed, scenario::simulate);
        let counts = counts.unwrap_or_else(|| panic!("replay: {}", replay_command(seed)));
        let counts: Vec<_> = counts
            .iter()
            .map(|(what, count)| format!("{what}={count}"))
            .collect();
        println!("{COUNTS} {}", counts.join(" "));
        return;
    }
    let seeds = variable("QUARRY_SEEDS").unwrap_or(SEEDS);
    let (mut totals, mut failed) = (Counts::new(), Vec::new());
    let regressions = REGRESSION_SEEDS.into_iter().filter(|seed| *seed > seeds);
    for seed in (1..=seeds).chain(regressions) {
        match run_seed(seed) {
            Ok(counts) => {
                for (what, count) in counts.into_iter().filter(|(what, _)| what != "digest") {
                    *totals.entry(what).or_default() += count;
                }
            }
            Err(output) => {
                eprintln!("seed {seed} has failed:\n{output}");
                failed.push(replay_command(seed));
            }
        }
        if failed.len() == FAILURES_MAX {
            break;
        }
    }
    println!("{totals:#?}");
    assert!(failed.is_empty(), "replay with:\n{}", failed.join("\n"));
    // A simulation in which nothing happens would pass too.
    for (what, per_hundred_seeds) in [
        ("calls-done", 3_000),
        ("calls-refused", 100),
        ("calls-unknown", 5),
        ("commits", 1_000),
        ("pre-commits", 100),
        ("faults-in-commits", 20),
        ("failovers", 50),
        ("partitions", 50),
        ("expired-sessions", 5),
        ("snapshots", 100),
        ("backfills", 50),
        ("collected-chunks", 20),
    ] {
        let count = totals.get(what).copied().unwrap_or(0);
        assert!(
            count >= seeds / 100 * per_hundred_seeds,
            "only {count} {what}"
        );
    }
}

#[test]
fn a_seed_replays_exactly() {
    let digests = [1, 2, 3].map(|seed| {
        let counts = run_seed(seed).unwrap_or_else(|output| panic!("{output}"));
        assert_eq!(run_seed(seed).as_ref(), Ok(&counts), "seed {seed}");
        counts["digest"]
    });
    assert_ne!(digests[0], digests[1]);
}
