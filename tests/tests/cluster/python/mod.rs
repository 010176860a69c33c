//! Runs the tests of the Python package, in `python/tests`, with the native module of the workspace's build.

use anyhow::Result;
use quarry_tests::cluster::Sandbox;
use quarry_tests::python;
use quarry_tests::run::{ok, quarry};
use std::path::Path;
use std::process::Command;

/// Runs the tests that match a `-k` expression of pytest against a new cluster. pytest fails if none matches.
fn pytest(selection: &str) -> Result<()> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../python/tests");
    let sandbox = Sandbox::start(3)?;
    let scratch = sandbox.scratch.path();
    let packages = scratch.join("packages");
    ok(Command::new(python::stage(&packages)?)
        .args(["-m", "pytest", "--quiet", "--tb=short", "-k", selection])
        .arg(&tests)
        .current_dir(scratch)
        .env_clear()
        .env("HOME", scratch)
        .env("TMPDIR", scratch)
        .env("PATH", "/usr/sbin:/usr/bin")
        .env("QUARRY_BINARY", quarry())
        .env("PYTHONPATH", &packages)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("QUARRY_CLUSTER", sandbox.dev.client_file()))?;
    sandbox.end()
}

#[test]
fn the_package_and_its_manual_work() -> Result<()> {
    pytest("not test_fsspec.py and not test_long_")
}

mod long {
    use super::*;

    #[test]
    fn fsspecs_abstract_tests_and_worker_processes_pass() -> Result<()> {
        pytest("test_fsspec.py or test_long_")
    }
}
