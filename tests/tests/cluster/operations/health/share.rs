//! The share for checkpoints goes missing.

use super::site::{Site, Tmpfs};
use anyhow::{Result, ensure};
use quarry_tests::run::wait_until;
use std::fs;
use std::path::PathBuf;

/// Schedules checkpoints on a share, unmounts it, and lets another metaserver lead. Returns the mount point.
pub fn lose(site: &Site) -> Result<PathBuf> {
    let point = site.scratch.path().join("share");
    let share = Tmpfs::mount(point.clone())?;
    site.cluster.run(&format!(
        "metaserver checkpoint {}/quarry --every 2s",
        point.display()
    ))?;
    drop(share);
    wait_until("another metaserver leads", || {
        Ok(site.cluster.run("metaserver transfer-leader").is_ok())
    })?;
    Ok(point)
}

#[test]
fn a_missing_share_gets_no_writes_until_it_returns() -> Result<()> {
    let site = Site::start(3)?;
    let point = lose(&site)?;
    let wait_for = |what: &str, holds: fn(Option<&str>) -> bool| {
        wait_until(what, || {
            let status = site.cluster.report("status")?;
            let archive = status["checkpoints"]["archive"]["failure"].as_str();
            let problems = status["problems"].as_array().into_iter().flatten();
            let mut problems = problems.filter_map(|one| one.as_str());
            Ok(holds(archive) && holds(problems.find(|one| one.contains("checkpoint failed"))))
        })
    };
    wait_for("both fail", |cause| {
        cause.is_some_and(|cause| cause.contains("is not mounted"))
    })?;
    ensure!(fs::read_dir(&point)?.next().is_none());
    let _share = Tmpfs::mount(point.clone())?;
    wait_for("both resume", |cause| cause.is_none())?;
    wait_until("the share has the archive", || {
        Ok(point.join("quarry/archive").exists())
    })
}
