//! `quarry bench`: what it counts, keeps and refuses. No test checks a speed.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::{Dev, Sandbox};
use quarry_tests::scenarios;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

scenarios! {
    it = Sandbox::start(1);
    benchmarks_report_their_work: fill_and_scan(&it.dev).and_then(|()| link(&it.dev));
}

fn bench(dev: &Dev, arguments: &str) -> Result<serde_json::Value> {
    let words = ["bench", "--json"].into_iter().chain(arguments.split(' '));
    Ok(dev.parsed(&words.collect::<Vec<_>>())?["figures"].clone())
}

fn fill_and_scan(dev: &Dev) -> Result<()> {
    let figures = bench(dev, "fill /empty --files 1050 --sample 20")?;
    let stat = &figures[1];
    ensure!(figures[0]["operations"] == 1050, "{figures}");
    for key in ["datagrams_per_operation", "context_switches_per_operation"] {
        ensure!(stat[key].as_f64() > Some(0.0), "{key}: {stat}");
    }
    ensure!(dev.stdout(&["ls", "/empty/d0"])?.lines().count() == 1000);
    ensure!(dev.stdout(&["ls", "/empty/d1"])?.lines().count() == 50);
    let refused = dev.refused(["bench", "fill", "/empty"])?;
    ensure!(refused.contains("/empty"), "{refused}");

    bench(dev, "fill /small --files 3 --size 1K --sample 5")?;
    let figures = bench(dev, "scan /small/d0/f0 /small/d0/f2")?;
    ensure!(figures[0]["bytes"] == 2048, "{figures}");
    ensure!(dev.refused(["bench", "scan", "/none"])?.contains("/none"));
    ensure!(!dev.stdout(&["ls", "/"])?.contains("bench-"));
    Ok(())
}

fn link(dev: &Dev) -> Result<()> {
    // Addresses cannot have port 0. The test has a network namespace of its own.
    let address = "127.0.0.1:7490";
    let mut command = dev.quarry(["bench", "link", "--listen", address]);
    let mut listener = command.stdout(Stdio::piped()).spawn()?;
    let output = listener
        .stdout
        .take()
        .context("standard output is a pipe")?;
    let announced = BufReader::new(output).lines().next();
    let figures = bench(dev, &format!("link {address} --size 3000000"));
    listener.kill()?;
    listener.wait()?;
    ensure!(announced.context("no announcement")??.contains(address));
    ensure!(figures?[0]["bytes"] == 3_000_000);
    let refused = dev.refused(["bench", "link", address])?;
    ensure!(refused.contains("--listen"), "{refused}");
    Ok(())
}
