//! A rolling upgrade, a rollback and a second upgrade of six servers under load.

use super::{Release, refusals};
use crate::upgrades::{CURRENT, LATEST, finalize, refused};
use anyhow::{Context, Result, ensure};
use quarry_tests::drill::{Disks, Drill, GAP_MAX, Setup, run_with};
use quarry_tests::load::Plan;
use quarry_tests::run::{quarry, wait_until};
use std::collections::BTreeSet;
use std::path::PathBuf;

/// Restarts one server with `program` as the manual says, and checks that the load continues without a failure.
fn replace(drill: &mut Drill, server: &str, program: PathBuf) -> Result<()> {
    drill.say(&format!("restarting {server} with {}", program.display()));
    drill.load.begin_period();
    drill.cluster.stop(server)?;
    drill.cluster.set_program(program);
    drill.cluster.start(server)?;
    drill.wait_until_clean()?;
    drill.load.wait_for_progress(3, GAP_MAX)?;
    drill.end_period(GAP_MAX)
}

/// The metaservers, with the leader last.
fn followers_first(drill: &Drill) -> Result<Vec<String>> {
    let (leader, _) = drill.leader()?;
    let mut metaservers = drill.metaservers();
    metaservers.sort_by_key(|server| *server == leader);
    Ok(metaservers)
}

/// Checks that `upgrade status` shows exactly these servers as old, and that finalizing is refused because of them.
fn expect_old(drill: &Drill, release: Release, old: &BTreeSet<String>) -> Result<()> {
    wait_until(&format!("only {old:?} run {}", release.version), || {
        let status = drill.cluster.json(&["upgrade", "status"])?;
        ensure!(
            status["can_roll_back"] == (release.level < LATEST),
            "{status}"
        );
        let servers = status["servers"].as_array().context("no servers")?;
        Ok(servers.iter().all(|server| {
            let role = server["role"].as_str().unwrap_or_default();
            let is_old = old.contains(&format!("{role}-{}", server["server"]));
            server["version"] == if is_old { release.version } else { CURRENT }
        }))
    })?;
    if old.is_empty() || release.level == LATEST {
        return Ok(());
    }
    // With only old servers no upgrade is pending. The first release does not know the request.
    if release.level > 1 && old.len() == drill.cluster.running().len() {
        let result = drill.cluster.json(&["upgrade", "finalize"])?;
        ensure!(result["changed"] == false, "{result}");
        return Ok(());
    }
    let said = refused(&drill.cluster, &["upgrade", "finalize"])?;
    for server in old {
        ensure!(said.contains(&server.replace('-', " ")), "{said}");
    }
    Ok(())
}

fn no_operation_fails_during_an_upgrade_and_a_rollback(release: Release) -> Result<()> {
    let setup = Setup {
        name: "rolling_upgrade",
        metaservers: 3,
        dataservers: 3,
        plan: Plan::MIXED,
        settings: &[],
    };
    run_with(release.binary()?, Disks::default(), setup, |drill| {
        // In the manual's order, so that the old leader replicates to new followers.
        let servers = [drill.dataservers(), followers_first(drill)?].concat();
        let mut old: BTreeSet<String> = servers.iter().cloned().collect();
        expect_old(drill, release, &old)?;
        for server in servers {
            replace(drill, &server, quarry())?;
            old.remove(&server);
            expect_old(drill, release, &old)?;
        }

        // The new leader replicates to old followers.
        for server in [drill.dataservers(), followers_first(drill)?].concat() {
            replace(drill, &server, release.binary()?)?;
            old.insert(server);
            expect_old(drill, release, &old)?;
        }

        // In the opposite order, with elections between the releases.
        let mut servers = [drill.dataservers(), followers_first(drill)?].concat();
        while let Some(server) = servers.pop() {
            replace(drill, &server, quarry())?;
        }
        drill.load.begin_period();
        finalize(&drill.cluster, release)?;
        drill.load.wait_for_progress(3, GAP_MAX)?;
        if release.level == LATEST {
            return drill.end_period(GAP_MAX);
        }

        let follower = followers_first(drill)?.remove(0);
        let refusal = match release.level {
            1 => "use a newer quarry",
            _ => "this metaserver is too old",
        };
        for (server, reason) in [
            ("dataserver-1", "dataserver 1 is too old"),
            (&follower, refusal),
        ] {
            drill.cluster.stop(server)?;
            let log = refusals::exits(&mut drill.cluster, server, release)?;
            ensure!(log.contains(reason), "{log}");
            drill.cluster.start(server)?;
            drill.wait_until_clean()?;
        }
        drill.end_period(GAP_MAX)
    })
}

quarry_tests::for_each_release!(no_operation_fails_during_an_upgrade_and_a_rollback,);
