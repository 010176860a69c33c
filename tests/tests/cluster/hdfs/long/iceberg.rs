//! Iceberg's commits, each a rename that must fail if its target exists. The committer is in
//! `tests/hdfs/applications/iceberg`.

use super::Background;
use anyhow::{Result, ensure};
use quarry_tests::hdfs::{Hadoop, Site};
use quarry_tests::run::{ok, stdout};
use std::process::Command;

/// Each committer is a process, because Iceberg orders the commits within one JVM by a lock.
const COMMITTERS: [&str; 3] = ["a", "b", "c"];

/// The commits that each committer makes between two faults, at least.
const COMMITS_PER_STEP: usize = 3;

fn appends(hadoop: &Hadoop, args: &[&str]) -> Command {
    let mut command = hadoop.application("iceberg");
    command.arg("Appends").args(args);
    command
}

fn wait_for_commits(committers: &mut [Background]) -> Result<()> {
    let count = |committer: &Background| committer.reported("committed ").len();
    let before: Vec<_> = committers.iter().map(count).collect();
    for (committer, before) in committers.iter_mut().zip(before) {
        committer.wait_for("it has made more commits", |committer| {
            Ok(count(committer) >= before + COMMITS_PER_STEP)
        })?;
    }
    Ok(())
}

#[test]
fn no_commit_is_lost_or_doubled_while_gateways_are_killed_in_turn() -> Result<()> {
    let mut site = Site::start(3)?;
    ok(&mut appends(&site.hadoop, &["create"]))?;
    let mut committers = Vec::new();
    for name in COMMITTERS {
        let mut command = appends(&site.hadoop, &["commit", name]);
        let log = site.scratch.path().join(format!("{name}.log"));
        committers.push(Background::start(&mut command, &log)?);
    }

    wait_for_commits(&mut committers)?;
    // Clients fail over in this order, so each kill hits the gateway that answers their calls.
    for gateway in &mut site.gateways {
        gateway.kill()?;
        wait_for_commits(&mut committers)?;
        gateway.start_again()?;
        wait_for_commits(&mut committers)?;
    }

    let mut acknowledged = Vec::new();
    let mut conflicts = 0;
    for committer in &mut committers {
        committer.finish()?;
        acknowledged.extend(committer.reported("committed "));
        conflicts += committer.reported("conflict ").len();
    }
    ensure!(conflicts > 0, "the committers never competed");
    let listing = stdout(&mut appends(&site.hadoop, &["list"]))?;
    let mut entries: Vec<_> = listing.lines().collect();
    entries.sort_unstable();
    acknowledged.sort_unstable();
    ensure!(
        entries == acknowledged,
        "in the table: {entries:?}\nacknowledged: {acknowledged:?}"
    );
    Ok(())
}
