//! A cluster grows from 6 to 12 disks under load, while servers are killed and the power is cut.

use anyhow::{Context, Result, ensure};
use quarry_common::wire::meta::balance::{BalanceOp, BalanceStatus, PoolBalance};
use quarry_tests::drill::{Drill, Fault, GAP_MAX, Setup, run};
use quarry_tests::load::Plan;
use std::time::{Duration, Instant};

/// Moves yield to the load, and the machine may be busy.
const BALANCED_WITHIN: Duration = Duration::from_secs(400);

fn status(drill: &Drill) -> Result<BalanceStatus> {
    let client = drill.load.client();
    let ask = async move { client.balance(BalanceOp::Status).await };
    Ok(drill.load.on_host(ask)??)
}

/// Waits for a state of the pool, and returns it.
fn wait_for(
    drill: &Drill,
    within: Duration,
    is_reached: impl Fn(&BalanceStatus) -> bool,
) -> Result<PoolBalance> {
    let begun = Instant::now();
    loop {
        let mut status = status(drill)?;
        if is_reached(&status) {
            return status.pools.pop().context("a pool");
        }
        ensure!(begun.elapsed() < within, "after {within:?}: {status:#?}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Adds a dataserver with two disks, and returns its name while groups are moving onto it.
fn grow(drill: &mut Drill) -> Result<String> {
    let server = drill.add_dataserver(2)?;
    let pool = wait_for(drill, BALANCED_WITHIN, |status| {
        let pool = &status.pools[0];
        let mut new = pool.disks.iter().filter(|disk| disk.host == server);
        !status.planning
            && status.delay.is_none()
            && pool.moving > 0
            && new.any(|disk| disk.groups < disk.target)
    })?;
    drill.say(&format!(
        "{server} has joined: {} of {} groups are moving, {} are waiting",
        pool.moving, pool.pg_count, pool.waiting
    ));
    Ok(server)
}

fn kill(drill: &mut Drill, server: &str) -> Result<()> {
    drill.strike_and(&Fault::Killed(vec![server.to_owned()]), |drill| {
        if server.starts_with("metaserver") {
            drill.wait_for_another_leader(server)?
        } else {
            drill.wait_until_down(server)?
        }
        Ok(GAP_MAX)
    })
}

#[test]
fn six_disks_grow_to_twelve() -> Result<()> {
    let setup = Setup {
        name: "six_disks_grow_to_twelve",
        metaservers: 3,
        dataservers: 3,
        plan: Plan {
            pace: Duration::from_millis(200),
            ..Plan::MIXED
        },
        settings: &[],
    };
    run(setup, |drill| {
        drill.load.wait_for_progress(10, GAP_MAX)?;
        let receiver = grow(drill)?;
        kill(drill, &receiver)?;

        grow(drill)?;
        let (leader, _) = drill.leader()?;
        kill(drill, &leader)?;
        kill(drill, "dataserver-1")?;

        grow(drill)?;
        drill.cut_power()?;

        drill.load.begin_period();
        let pool = wait_for(drill, BALANCED_WITHIN, BalanceStatus::is_settled)?;
        drill.end_period(GAP_MAX)?;
        drill.wait_until_clean()?;
        let fullest = pool.fullest().context("a disk")?.fill;
        drill.say(&format!(
            "{} disks, {} groups: the fullest disk is at {fullest} thousandths of the mean",
            pool.disks.len(),
            pool.pg_count
        ));
        ensure!(pool.disks.len() == 12 && pool.pg_count == 256, "{pool:#?}");
        ensure!(fullest <= PoolBalance::FILL_MAX, "{pool:#?}");
        let status = drill.status()?;
        let disks = status.servers.iter().flat_map(|server| &server.disks);
        let chunks: Vec<u64> = disks.map(|disk| disk.report.chunks).collect();
        drill.say(&format!("chunks per disk: {chunks:?}"));
        ensure!(!chunks.contains(&0), "a disk is empty");
        Ok(())
    })
}
