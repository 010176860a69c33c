//! The dashboard in headless Chromium. The tests themselves are JavaScript, in `tests/browser`.

use anyhow::Result;
use quarry_tests::hdfs::checkout;
use quarry_tests::run::{ok, quarry, tool};
use std::process::Command;

/// Runs one file of tests, which starts its own cluster and browser.
fn run(file: &str) -> Result<()> {
    let script = checkout().join("scripts/setup/web-tools.sh");
    let packages = tool(&script.to_string_lossy(), ["--browser"])?;
    ok(Command::new("node")
        .arg(checkout().join("tests/browser").join(file))
        .env("NODE_PATH", packages.trim_end())
        .env("QUARRY_BINARY", quarry()))?;
    Ok(())
}

#[test]
fn every_page_works_and_file_names_stay_text() -> Result<()> {
    run("format.test.js")?;
    run("pages.test.js")
}

mod long {
    #[test]
    fn users_log_in_and_watch_servers_fail() -> anyhow::Result<()> {
        super::run("failures.test.js")
    }
}
