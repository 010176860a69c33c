//! Elections and `quarry status` with slow syncs.

use super::Site;
use anyhow::{Result, ensure};
use quarry_tests::run::wait_until;
use quarry_tests::syncs::SlowSyncs;

fn a_leader_is_elected_and_stays(sync_ms: u64) -> Result<()> {
    let mut site = Site::new(3)?;
    let syncs = SlowSyncs::preload(&mut site.cluster, site.scratch.path())?;
    site.start_metaservers()?;
    let first = format!("metaserver-{}", site.leader()?["server"]);
    syncs.set(sync_ms)?;
    site.cluster.kill(&first)?;
    site.ok("mkdir /elected")?;

    let before = site.leader()?;
    site.ok("mkdir /a /b /c")?;
    let slow_disks = || -> Result<usize> {
        let problems = site.json("status")?["problems"].to_string();
        let is_named =
            |id: &u32| problems.contains(&format!("the disk of metaserver {id} is slow"));
        Ok((1..=3).filter(is_named).count())
    };
    wait_until("status names both disks", || Ok(slow_disks()? == 2))?;
    let after = site.leader()?;
    ensure!(
        before["term"].is_u64() && before["term"] == after["term"],
        "{before} became {after}"
    );

    syncs.set(0)?;
    wait_until("the idle disks are found to be fast", || {
        Ok(slow_disks()? == 0)
    })
}

mod long {
    #[test]
    fn a_leader_is_elected_and_stays_with_syncs_of_2_s() -> anyhow::Result<()> {
        super::a_leader_is_elected_and_stays(2_000)
    }
}
