//! The HDFS gateway, judged by Hadoop's own clients. The Java sources are in `tests/hdfs`.

mod commands;
mod contract;
mod daily_work;
mod links;
mod long;
mod namespace;
mod protocols;
mod scenarios;
mod secured;
mod tools;
mod trust;

use anyhow::{Result, ensure};
use quarry_tests::run::ok;
use std::process::Command;

/// Runs a command for the class `Suite`, and checks how many tests pass and which are skipped. None may fail.
fn run_suite(suite: &mut Command, passed: usize, skipped: &[&str]) -> Result<()> {
    let output = ok(suite)?;
    let report = String::from_utf8_lossy(&output.stdout);
    let with = |outcome: &str| {
        let lines = report.lines();
        let mut tests: Vec<_> = lines
            .filter_map(|line| line.strip_prefix(outcome))
            .collect();
        tests.sort_unstable();
        tests
    };
    let found = (with("passed ").len(), with("skipped "), with("failed "));
    ensure!(
        found == (passed, skipped.to_vec(), Vec::new()),
        "{}\npassed, skipped, failed: {found:?}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
