//! Runs the [scenario](crate::scenario) with many seeds, each in a process of its own.

use crate::{scenario, world};
use quarry_simulator::{Run, run_in_child};
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The gate runs the seeds up to this.
const SEEDS: u64 = 6;

/// The test whose process simulates one seed.
const SIMULATION: &str = "seeds::every_seed_keeps_all_promises";

/// Starts the line with the counts of a run.
const COUNTS: &str = "counts: ";

#[derive(Default)]
struct Totals {
    counts: BTreeMap<String, u64>,
    failed: Vec<u64>,
}

impl Totals {
    fn add(&mut self, seed: u64, run: &Run) {
        *self.counts.entry("seeds".to_owned()).or_default() += 1;
        if !run.passed {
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
}

fn run_seeds(seeds: impl Iterator<Item = u64> + Send, jobs: u64, failures_max: u64) -> Totals {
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
    println!("{}", counts_line(&totals.counts));
    for seed in &totals.failed {
        println!("replay: scripts/simulate.sh --seed {seed}");
    }
    totals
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
    let totals = run_seeds(1..=SEEDS, 1, 5);
    assert!(totals.failed.is_empty());
    // A simulation in which nothing happens would pass too.
    let faults = [
        "crashes-in-syncs",
        "pauses",
        "isolations",
        "partitions",
        "clock-steps",
    ]
    .map(|what| (what, 10));
    for (what, least) in scenario::COVERAGE.concat().into_iter().chain(faults) {
        let count = totals.counts.get(what).copied().unwrap_or(0);
        assert!(count >= least * SEEDS / 30, "only {count} {what}");
    }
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
    fn more_seeds_pass_and_so_do_those_that_have_found_faults() {
        let lines = include_str!("found.txt").lines();
        let found = lines.filter_map(|line| line.split(' ').next()?.parse().ok());
        assert!(
            super::run_seeds(found.chain(super::SEEDS + 1..=30), 1, 5)
                .failed
                .is_empty()
        );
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
        run_seeds(seeds, jobs, failures).failed.is_empty()
    };
    // The test harness must not print after the hash of the trace.
    std::process::exit(i32::from(!passed));
}
