//! Runs the scale rig at small sizes. The rig checks each outcome, and these tests bound the counts and bytes.

use anyhow::{Context, Result, ensure};
use quarry_tests::run::{ok, quarry};
use serde_json::Value;
use std::process::Command;

const SHORT_RUN: &str = "run --json --idle=2 --files-per-host=10 --clients-per-host=2";

/// Runs the rig, and returns its output.
fn rig(args: &str) -> Result<String> {
    let mut command = Command::new(quarry().with_file_name("quarry-rig"));
    command.arg("--quarry").arg(quarry());
    let output = String::from_utf8(ok(command.args(args.split(' ')))?.stdout)?;
    println!("{output}");
    Ok(output)
}

/// Returns a function that looks up a step's figure in the output of a run.
fn figures(output: &str) -> Result<impl Fn(&str, &str) -> Result<f64> + use<>> {
    let steps: Vec<Value> = output
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<_, _>>()?;
    Ok(move |step: &str, pointer: &str| {
        let found = steps.iter().find(|found| found["step"] == step);
        let value = found.and_then(|found| found.pointer(pointer)?.as_f64());
        value.with_context(|| format!("{step} has no {pointer}"))
    })
}

/// The same bounds hold at every size. Those for periodic traffic are rates, which a slow machine only lowers.
fn costs_are_bounded(hosts: u32) -> Result<()> {
    let figure = figures(&rig(&format!(
        "{SHORT_RUN} --hosts={hosts} --metaservers=1 --down-after=120 idle stat restart clients"
    ))?)?;
    let hosts = f64::from(hosts);
    // A step may also count the requests that were due just before it.
    let host_seconds = |step| anyhow::Ok(hosts * (figure(step, "/seconds")? + 2.0));
    for (step, pointer, most) in [
        ("idle", "/requests", 4.0 * host_seconds("idle")?),
        ("idle", "/host_bytes", 8e3 * host_seconds("idle")?),
        ("stat", "/details/client_bytes", 200e3),
        ("host leaves", "/epochs", 12.0),
        ("host returns", "/epochs", 60.0),
        (
            "host returns",
            "/host_bytes",
            300e3 * hosts + 8e3 * host_seconds("host returns")?,
        ),
    ] {
        let value = figure(step, pointer)?;
        ensure!(
            value <= most,
            "{step}: {pointer} is {value}, expected at most {most}"
        );
    }
    Ok(())
}

#[test]
fn costs_are_bounded_at_4_hosts() -> Result<()> {
    costs_are_bounded(4)
}

#[test]
fn costs_are_bounded_at_40_hosts() -> Result<()> {
    costs_are_bounded(40)
}

mod long {
    use super::{Result, SHORT_RUN, ensure, figures, rig};

    #[test]
    fn every_scenario_ends_with_a_clean_cluster() -> Result<()> {
        let figure = figures(&rig(&format!(
            "{SHORT_RUN} --hosts=20 --rolling-hosts=2 --down-after=30"
        ))?)?;
        let requests = figure("deletion", "/requests_by_op/gc")?;
        let replicas = 3.0 * figure("deletion", "/details/chunks")?;
        ensure!(
            requests <= 3.0 * replicas,
            "{requests} for {replicas} replicas"
        );
        Ok(())
    }

    #[test]
    fn a_generated_namespace_survives_every_step() -> Result<()> {
        rig("namespace --files=20k").map(drop)
    }
}
