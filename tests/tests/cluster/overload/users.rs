//! Shares belong to users, however they connect.

use super::crowd::{Crowd, Operation, Running};
use super::{add_user, start, status};
use anyhow::{Result, ensure};
use quarry_client::ClientFile;
use quarry_tests::run::{ok, wait_until};
use std::path::Path;
use std::time::Duration;

/// The listings of `greedy` that are served during a typical one of `modest`.
fn overtaking(greedy: &Running, modest: &Crowd) -> Result<u64> {
    wait_until("the greedy user is served", || Ok(greedy.done() > 0))?;
    let mut counts = [0; 15];
    for count in &mut counts {
        let before = greedy.done();
        modest.repeat(Operation::List, 1)?;
        *count = greedy.done() - before;
    }
    counts.sort_unstable();
    println!("overtaken by {counts:?}");
    Ok(counts[counts.len() / 2])
}

#[test]
fn many_connections_get_one_share_and_status_names_their_user() -> Result<()> {
    const CONNECTIONS: usize = 200;
    let scratch = tempfile::tempdir()?;
    let (cluster, admin) = start(scratch.path(), 1, 1, &[])?;
    Crowd::connect(&admin, 1)?.prepare(Operation::List)?;
    let (anna, bert) = (
        add_user(&cluster, "anna", 2_001)?,
        add_user(&cluster, "bert", 2_002)?,
    );
    let greedy = Crowd::connect(&ClientFile::load(&anna)?, CONNECTIONS)?;
    let modest = Crowd::connect(&ClientFile::load(&bert)?, 1)?;
    let running = greedy.start(Operation::List, CONNECTIONS, 2);
    ensure!(overtaking(&running, &modest)? < CONNECTIONS as u64 / 2);
    wait_until("the greedy user is named", || {
        Ok(status(&cluster)?["busiest_users"][0]["user"] == "anna")
    })?;
    let outcome = running.finish_after(Duration::ZERO);
    ensure!(outcome.errors.is_empty(), "{:?}", outcome.errors);
    let seen_by = |file: &Path| {
        let output = ok(cluster.quarry(["status", "--cluster"]).arg(file))?;
        anyhow::Ok(String::from_utf8(output.stdout)?)
    };
    let (own, other) = (seen_by(&anna)?, seen_by(&bert)?);
    ensure!(own.contains("busiest users: anna ("), "{own}");
    ensure!(!other.contains("anna"), "{other}");
    Ok(())
}

#[test]
fn a_user_does_not_wait_for_another_behind_the_same_gateway() -> Result<()> {
    const BACKLOG: usize = 400;
    let scratch = tempfile::tempdir()?;
    let (_cluster, admin) = start(scratch.path(), 1, 1, &[])?;
    let gateway = Crowd::connect(&admin, 1)?;
    gateway.prepare(Operation::List)?;
    let (greedy, modest) = (gateway.acting_as(2_001)?, gateway.acting_as(2_002)?);
    let running = greedy.start(Operation::List, 1, BACKLOG);
    ensure!(overtaking(&running, &modest)? < BACKLOG as u64 / 2);
    let outcome = running.finish_after(Duration::ZERO);
    ensure!(outcome.errors.is_empty(), "{:?}", outcome.errors);
    Ok(())
}
