//! Runs tests again on Linux 6.1, the kernel of Debian 12, with `tests/platform/guest.sh`.

use anyhow::{Result, ensure};
use std::path::Path;
use std::process::Command;

/// Whether this process runs in the guest.
pub fn is_inside() -> bool {
    std::fs::read_to_string("/proc/cpuinfo").is_ok_and(|text| text.contains("User Mode Linux"))
}

/// Runs the tests of this binary whose names contain one of the `filters`, one at a time in one guest.
pub fn run(filters: &[&str]) -> Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("platform/guest.sh");
    let output = Command::new(script)
        .arg(std::env::current_exe()?)
        .args(["--test-threads=1", "--show-output", "--skip=linux_6_1"])
        .args(filters)
        .output()?;
    let report = String::from_utf8_lossy(&output.stdout);
    println!("{report}{}", String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success(), "a test has failed on Linux 6.1");
    for filter in filters {
        let has_run = |line: &str| line.starts_with("test ") && line.contains(filter);
        ensure!(report.lines().any(has_run), "no test matches '{filter}'");
    }
    Ok(())
}
