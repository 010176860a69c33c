//! Elections and `quarry status` with slow syncs.

use super::create;
use anyhow::{Context, Result, ensure};
use quarry_tests::processes::Processes;
use quarry_tests::run::wait_until;
use quarry_tests::syncs::SlowSyncs;
use serde_json::Value;

/// The leader's entry in `quarry metaserver status`.
fn leader(cluster: &Processes<'_>) -> Result<Value> {
    let all = cluster.report("metaserver status")?;
    let mut servers = all.as_array().into_iter().flatten();
    let leader = servers.find(|one| one["leads"] == true);
    leader.cloned().with_context(|| format!("no leader: {all}"))
}

fn a_leader_is_elected_and_stays(sync_ms: u64) -> Result<()> {
    let mut cluster = create(3)?;
    let scratch = cluster.scratch().to_owned();
    let syncs = SlowSyncs::preload(&mut cluster, &scratch)?;
    cluster.start_metaservers()?;
    cluster.wait_until_all_vote()?;
    let first = format!("metaserver-{}", leader(&cluster)?["server"]);
    syncs.set(sync_ms)?;
    cluster.kill(&first)?;
    cluster.run("mkdir /elected")?;

    let before = leader(&cluster)?;
    cluster.run("mkdir /a /b /c")?;
    let slow_disks = || {
        let problems = cluster.report("status").unwrap_or_default()["problems"].to_string();
        let is_named =
            |id: &u32| problems.contains(&format!("the disk of metaserver {id} is slow"));
        (1..=3).filter(is_named).count()
    };
    wait_until("status names both disks", || Ok(slow_disks() == 2))?;
    let after = leader(&cluster)?;
    ensure!(
        before["term"].is_u64() && before["term"] == after["term"],
        "{before} became {after}"
    );

    syncs.set(0)?;
    wait_until("the idle disks are found to be fast", || {
        Ok(slow_disks() == 0)
    })
}

mod long {
    #[test]
    fn a_leader_is_elected_and_stays_with_syncs_of_2_s() -> anyhow::Result<()> {
        super::a_leader_is_elected_and_stays(2_000)
    }
}
