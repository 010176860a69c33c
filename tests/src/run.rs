//! Runs commands, and reports their output when they fail.

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::ffi::OsStr;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

/// The binary that `QUARRY_BINARY` names, or else the `quarry` beside this test.
pub fn quarry() -> PathBuf {
    if let Some(binary) = std::env::var_os("QUARRY_BINARY") {
        return binary.into();
    }
    let here = std::env::current_exe().expect("a process knows its executable");
    // target/PROFILE/build/PACKAGE/HASH/out/TEST -> target/PROFILE/quarry
    let folder = here
        .ancestors()
        .find(|folder| folder.ends_with("build"))
        .and_then(|build| build.parent())
        .expect("tests are built in a target folder");
    let binary = folder.join("quarry");
    assert!(
        binary.exists(),
        "{} is missing: build it first, as scripts/test.sh does",
        binary.display()
    );
    binary
}

/// A timeout that allows for a busy machine.
const LONG: Duration = Duration::from_secs(60);

/// Polls until the condition holds, for at most a minute.
pub fn wait_until(what: &str, mut is_met: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    while !is_met()? {
        ensure!(begun.elapsed() < LONG, "not so after {LONG:?}: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// Runs a command to its end; fails with its output unless it succeeds.
pub fn ok(command: &mut Command) -> Result<Output> {
    let output = command
        .output()
        .with_context(|| format!("start {command:?}"))?;
    if !output.status.success() {
        bail!(
            "{command:?} failed ({}):\n{}{}",
            output.status,
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(output)
}

/// Like [`ok`], and returns the standard output.
pub fn stdout(command: &mut Command) -> Result<String> {
    Ok(String::from_utf8(ok(command)?.stdout)?)
}

/// Like [`ok`], and parses the standard output.
pub fn json(command: &mut Command) -> Result<Value> {
    Ok(serde_json::from_slice(&ok(command)?.stdout)?)
}

/// Runs a command that must fail with `expected` in its standard error.
pub fn refused(command: &mut Command, expected: &str) -> Result<()> {
    let output = command.output()?;
    ensure!(
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(expected),
        "{command:?}: expected '{expected}': {output:?}"
    );
    Ok(())
}

/// A path as an argument among strings.
pub fn utf8(path: &Path) -> Result<&str> {
    path.to_str().context("a temporary path is not UTF-8")
}

/// Runs a program with arguments; fails with its output unless it succeeds. Returns its standard output.
pub fn tool<A: AsRef<OsStr>>(program: &str, args: impl IntoIterator<Item = A>) -> Result<String> {
    let output = ok(Command::new(program).args(args))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a command to its end with this on its standard input; fails with its output unless it succeeds. Returns its
/// standard output.
pub fn feed(command: &mut Command, input: &str) -> Result<String> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("start {command:?}"))?;
    let mut pipe = child.stdin.take().context("a pipe was asked for")?;
    pipe.write_all(input.as_bytes())?;
    drop(pipe);
    let output = child.wait_with_output()?;
    if !output.status.success() {
        bail!(
            "{command:?} failed ({}):\n{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
