//! The S3 gateway, tested with real clients. The tests in Python are in `tests/s3`.

mod copy_access;
mod long;

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::run::{ok, quarry};
use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Keeps clients from looking for credentials on the network.
pub const NO_INSTANCE_METADATA: (&str, &str) = ("AWS_EC2_METADATA_DISABLED", "true");

/// The directory of the programs that `scripts/setup/s3-clients.sh` has installed.
pub fn clients() -> Result<PathBuf> {
    let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = cache.or_else(home).context("HOME is not set")?;
    let programs = cache.join("quarry/s3-clients/bin");
    ensure!(
        programs.exists(),
        "{} is missing: run scripts/setup/s3-clients.sh --all first",
        programs.display()
    );
    Ok(programs)
}

/// Runs pytest with these arguments against a new cluster. It fails if they select no test.
fn pytest(dataservers: u32, dev_flags: &[&'static str], selection: &[&str]) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let dev = Dev::start_with(&scratch.path().join("cluster"), dataservers, dev_flags)?;
    let (binary, clients) = (quarry(), clients()?);
    let binaries = binary.parent().context("the binary is in a directory")?;
    let path = env::join_paths([binaries, clients.as_path(), Path::new("/usr/bin")])?;
    // The user's own credentials, profiles and proxies must not reach the clients.
    ok(Command::new(clients.join("python3"))
        .args(["-m", "pytest", "--basetemp"])
        .arg(scratch.path().join("pytest"))
        .args(selection)
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("s3"))
        .env_clear()
        .env("PATH", path)
        .env("HOME", scratch.path())
        .env("LC_ALL", "C.UTF-8")
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("QUARRY_CLUSTER", dev.client_file())
        .envs([NO_INSTANCE_METADATA]))?;
    Ok(())
}

/// Runs the tests with the mark `gate` in the files that need only boto3.
#[test]
fn boto3_stores_lists_and_reads_objects() -> Result<()> {
    pytest(3, &[], &["-m", "gate", "--ignore", "test_tables.py"])
}

#[test]
fn a_bucket_can_span_shards() -> Result<()> {
    pytest(
        1,
        &["--shards", "3"],
        &["test_shards.py", "test_trees.py", "test_moves.py"],
    )
}
