//! Upgrades from each release. The tests in `long` run the releases, which `scripts/setup/release.sh` builds.

mod contents;
mod fixture;
mod long;

use anyhow::{Result, ensure};
use quarry_common::version::FeatureLevel;
use quarry_tests::processes::Processes;
use quarry_tests::releases::Release;
use quarry_tests::run::wait_until;

/// The version of this tree.
const CURRENT: &str = env!("CARGO_PKG_VERSION");

/// The newest feature level of this tree.
const LATEST: u64 = FeatureLevel::LATEST.0 as u64;

/// Runs a command of this release that must fail with exit code 1, and returns its message.
fn refused(cluster: &Processes<'_>, args: &[&str]) -> Result<String> {
    let output = cluster.quarry(args).output()?;
    ensure!(output.status.code() == Some(1), "{args:?}: {output:?}");
    Ok(String::from_utf8(output.stderr)?)
}

/// Waits until the leader has reached every server, and raises the level from the release's, if there is a newer one.
fn finalize(cluster: &Processes<'_>, release: Release) -> Result<()> {
    wait_until("the upgrade can be finalized", || {
        let status = cluster.json(&["upgrade", "status"])?;
        ensure!(status["feature_level"] == release.level, "{status}");
        Ok(status["can_finalize"] == (release.level < LATEST))
    })?;
    let done = cluster.json(&["upgrade", "finalize"])?;
    ensure!(done["feature_level"] == LATEST, "{done}");
    let status = cluster.json(&["upgrade", "status"])?;
    ensure!(status["feature_level"] == LATEST, "{status}");
    ensure!(status["can_roll_back"] == false, "{status}");
    Ok(())
}
