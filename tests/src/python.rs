//! The Python package, with the native module of the workspace's build.

use crate::run::{ok, quarry};
use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The interpreter that `scripts/setup/python.sh` has installed.
fn interpreter() -> Result<PathBuf> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = cache.or_else(home).context("HOME is not set")?;
    let python = cache.join("quarry/python-tools/bin/python");
    ensure!(
        python.exists(),
        "{} is missing: run scripts/setup/python.sh first",
        python.display()
    );
    Ok(python)
}

/// Lays out the package in the new directory `packages`, for `PYTHONPATH`. Returns the interpreter.
pub fn stage(packages: &Path) -> Result<PathBuf> {
    let library = quarry().with_file_name("libquarry_python.so");
    ensure!(
        library.exists(),
        "{} is missing: run 'cargo build --workspace' first, as scripts/test.sh does",
        library.display()
    );
    let python = interpreter()?;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../python/tests/stage.py");
    ok(Command::new(&python).args([&script, &library, packages]))?;
    Ok(python)
}
