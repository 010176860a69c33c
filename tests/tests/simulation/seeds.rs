//! Runs the [scenario](crate::scenario) with many seeds, each in a process of its own.

use crate::coverage::{Counts, Gap, gaps, workload_of};
use crate::{scenario, world};
use quarry_simulator::{Run, run_in_child};
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The gate runs this many seeds of each workload, and then more until it has the events that these should have had.
const GATE_SEEDS: u64 = 2;

/// The gate fails if the seeds up to this one lack an event.
const GATE_SEED_MAX: u64 = 60;

/// With fewer seeds of a workload than this, a rare event can be missing by chance.
const COVERAGE_SEEDS_MIN: u64 = 30;

/// The test whose process simulates one seed.
const SIMULATION: &str = "seeds::every_seed_keeps_all_promises";

/// Starts the line with the counts of a run.
const COUNTS: &str = "counts: ";

#[derive(Default)]
struct Totals {
    counts: Counts,
    /// The seeds that have passed, for each workload.
    passed: [u64; 3],
    failed: Vec<u64>,
}

impl Totals {
    fn add(&mut self, seed: u64, run: &Run) {
        if run.passed {
            self.passed[workload_of(seed)] += 1;
        } else {
            let lines = run
                .output
                .lines()
                .skip_while(|line| !line.contains("FAILED"));
            println!(
                "seed {seed}: {}",
                lines.take(2).collect::<Vec<_>>().join(" ")
            );
            self.failed.push(seed);
        }
        let counts = run
            .output
            .lines()
            .filter_map(|line| line.strip_prefix(COUNTS));
        for (what, count) in counts
            .flat_map(str::split_whitespace)
            .filter_map(|pair| pair.split_once('='))
        {
            *self.counts.entry(what.to_owned()).or_default() += count.parse::<u64>().unwrap();
        }
    }

    /// Prints the counts and a verdict, and returns whether all is well. It requires the events of `covered` seeds.
    fn report(&self, covered: [u64; 3]) -> bool {
        for (what, count) in self.counts.iter().filter(|(what, _)| *what != "seconds") {
            println!("{count:>9} {what}");
        }
        println!();
        let gaps = gaps(&self.counts, covered);
        for gap in &gaps {
            println!("too rare: {}", gap.text);
        }
        for seed in &self.failed {
            println!("replay: scripts/simulate.sh --seed {seed}");
        }
        let (passed, failed) = (self.passed.iter().sum::<u64>(), self.failed.len() as u64);
        if failed > 0 {
            println!(
                "FAILED: {failed} of {} seeds broke a promise.",
                passed + failed
            );
        } else if !gaps.is_empty() {
            println!(
                "FAILED: {passed} seeds kept every promise, but did not cover the events above."
            );
        } else {
            let hours = self.counts["seconds"] as f64 / 3_600.0;
            let coverage = if covered.contains(&0) {
                format!(
                    "Checking coverage takes {COVERAGE_SEEDS_MIN} seeds of each of the three workloads."
                )
            } else {
                "Every kind of fault and call was covered.".to_owned()
            };
            println!(
                "PASSED: {passed} seeds kept every promise in {hours:.1} simulated hours. {coverage}"
            );
        }
        failed == 0 && gaps.is_empty()
    }
}

/// Returns whether all seeds have passed, with enough of each event.
fn run_seeds(seeds: impl Iterator<Item = u64> + Send, jobs: u64, failures_max: u64) -> bool {
    let (seeds, totals) = (Mutex::new(seeds), Mutex::new(Totals::default()));
    let next = || {
        world::lock(&seeds)
            .next()
            .filter(|_| world::lock(&totals).failed.len() < failures_max as usize)
    };
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    let run = run_in_child(SIMULATION, seed, "off");
                    world::lock(&totals).add(seed, &run);
                }
            });
        }
    });
    let totals = totals.into_inner().unwrap();
    totals.report(
        totals
            .passed
            .map(|seeds| if seeds < COVERAGE_SEEDS_MIN { 0 } else { seeds }),
    )
}

fn counts_line(counts: &BTreeMap<impl std::fmt::Display, u64>) -> String {
    let pairs: Vec<_> = counts
        .iter()
        .map(|(what, count)| format!("{what}={count}"))
        .collect();
    format!("{COUNTS}{}", pairs.join(" "))
}

#[test]
fn every_seed_keeps_all_promises() {
    quarry_simulator::run(|seed| {
        world::block_on(async { println!("{}", counts_line(&scenario::simulate(seed).await)) })
    });
    // Any change of timing changes what a seed does, so no short list of seeds keeps having the rare events.
    let mut totals = Totals::default();
    for seed in 1..=GATE_SEED_MAX {
        let workload = workload_of(seed);
        let can_fill = |gap: &Gap| gap.workload.is_none_or(|needed| needed == workload);
        let is_needed = totals.passed[workload] < GATE_SEEDS
            || gaps(&totals.counts, [GATE_SEEDS; 3]).iter().any(can_fill);
        if is_needed && totals.failed.is_empty() {
            totals.add(seed, &run_in_child(SIMULATION, seed, "off"));
        }
    }
    assert!(totals.report([GATE_SEEDS; 3]));
}

#[test]
fn a_seed_replays_exactly_with_or_without_its_logs() {
    let trace = |seed, log| {
        run_in_child(SIMULATION, seed, log)
            .output
            .lines()
            .last()
            .unwrap()
            .to_owned()
    };
    // This seed flushes RocksDB, whose addresses and ids must not matter.
    assert_eq!(trace(6, "off"), trace(6, "quarry=debug,simulation=debug"));
}

mod long {
    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn more_seeds_pass_and_so_do_those_that_have_found_faults() {
        let lines = include_str!("found.txt").lines();
        let found = lines.filter_map(|line| line.split(' ').next()?.parse().ok());
        assert!(super::run_seeds(
            found.chain(3 * super::GATE_SEEDS + 1..=30),
            1,
            5
        ));
    }
}

#[test]
#[ignore = "scripts/simulate.sh runs it, and sets its variables"]
fn on_request() {
    let variable = |name| std::env::var(format!("SIMULATE_{name}")).ok();
    let number = |name| variable(name).map(|text| text.parse::<u64>().unwrap());
    let passed = if let Some(seed) = number("SEED") {
        let run = run_in_child(SIMULATION, seed, &variable("LOG").unwrap());
        print!("{}", run.output);
        run.passed
    } else {
        let [first, count, step, jobs, failures] =
            ["FIRST", "SEEDS", "STEP", "JOBS", "FAILURES"].map(|name| number(name).unwrap());
        let seeds = (first..=u64::MAX)
            .step_by(step as usize)
            .take(count as usize);
        run_seeds(seeds, jobs, failures)
    };
    // The test harness must not print after the hash of the trace.
    std::process::exit(i32::from(!passed));
}
