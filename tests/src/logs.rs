//! The logs of a test's servers. `scripts/gate/isolate.sh` provides their directory, and keeps it if the test fails.

use anyhow::Result;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// Openraft logs every step of an election.
const FILTER: &str = "info,openraft=error";

/// The directory, unless the test runs without `scripts/test.sh`.
pub fn directory() -> Option<PathBuf> {
    std::env::var_os("QUARRY_TEST_LOGS").map(PathBuf::from)
}

/// An unused path for a log of `server`. The names sort in the order of the calls.
pub(crate) fn new_path(server: &str) -> Option<PathBuf> {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    Some(directory()?.join(format!("{number:03}-{server}.log")))
}

/// Makes a server append its log to `path`.
pub(crate) fn redirect(server: &mut Command, path: &Path) -> Result<()> {
    let log = File::options().create(true).append(true).open(path)?;
    server.stderr(log).env("QUARRY_LOG", FILTER);
    Ok(())
}

/// Copies the logs of the servers of `quarry dev --processes` out of its directory.
pub(crate) fn copy_from(dir: &Path) -> Result<()> {
    for entry in dir.read_dir()? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(copy) = name.strip_suffix(".log").and_then(new_path) {
            std::fs::copy(entry.path(), copy)?;
        }
    }
    Ok(())
}
