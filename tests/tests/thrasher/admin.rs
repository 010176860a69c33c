//! Commands on the clients' host.

use anyhow::{Context, Result};
use quarry_tests::drill::Drill;
use quarry_tests::processes::CLIENTS;
use quarry_tests::run::{ok, quarry};
use serde_json::Value;
use std::fs::File;
use std::process::Command;
use std::time::{Duration, Instant};

/// The time for anything that the cluster does by itself, on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(240);

/// A `quarry` command of `user`. Local paths are relative to the clients' directory.
pub fn command(drill: &Drill, user: &str, words: &str) -> Command {
    let mut command = drill.hosts.on(CLIENTS, &quarry());
    command
        .args(words.split(' '))
        .current_dir(drill.local())
        .env("QUARRY_LOG", "error")
        .env("QUARRY_CLUSTER", drill.local().join(format!("{user}.toml")));
    command
}

/// Runs a command of the admin, which must succeed.
pub fn run(drill: &Drill, words: &str) -> Result<()> {
    drill.say(&format!("quarry {words}"));
    ok(&mut command(drill, "root", words)).map(drop)
}

/// The JSON output of a command of the admin, whatever its exit code.
pub fn json(drill: &Drill, words: &str) -> Result<Value> {
    let output = command(drill, "root", words).arg("--json").output()?;
    serde_json::from_slice(&output.stdout).with_context(|| format!("quarry {words}: {output:?}"))
}

/// Opens the log of a client process for appending.
pub fn log(drill: &Drill, name: &str) -> Result<File> {
    let path = drill.local().join("logs").join(name);
    Ok(File::options().create(true).append(true).open(path)?)
}

/// Repeats a check until it passes. After [`TIMEOUT`], returns its error.
pub fn eventually(mut check: impl FnMut() -> Result<()>) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match check() {
            Err(_) if Instant::now() < deadline => std::thread::sleep(Duration::from_secs(1)),
            result => return result,
        }
    }
}
