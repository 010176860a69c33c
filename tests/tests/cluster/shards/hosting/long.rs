//! Replicas of a shard are damaged or lost.

use super::{Site, metaserver, text};
use anyhow::{Result, ensure};
use quarry_tests::run::wait_until;
use std::fs;

#[test]
fn a_damaged_or_lost_replica_is_rebuilt_and_leads_again() -> Result<()> {
    Site::start(3)?.run(|site| {
        site.cluster.ok(["shard", "add"])?;
        site.cluster.ok(["shard", "add"])?;
        site.cluster.ok(["mkdir", "--shard", "1", "/one"])?;
        for (name, lost) in [("damaged", "log"), ("lost", "")] {
            let leader = metaserver(&site.wait_until_leaders_differ(3)?[1]);
            site.put(&format!("/one/{name}"), name)?;
            site.cluster.kill(&leader)?;
            let replica = site.replica(&leader, 1);
            fs::remove_dir_all(replica.join(lost))?;
            site.cluster.start(&leader)?;
            wait_until("the replica has caught up", || {
                Ok(replica.join("log").exists()
                    && replica.join("members").exists()
                    && !replica.join("new").exists())
            })?;
            ensure!(replica.join("damaged").exists() == (name == "damaged"));
            site.wait_until_leaders_differ(3)?;
            site.check(&format!("/one/{name}"), name)?;
        }
        Ok(())
    })
}

/// An ordinary election may also choose the preferred metaserver, so the test looks for the transfer in the logs.
#[test]
fn a_leader_hands_its_shard_back_to_the_preferred_metaserver() -> Result<()> {
    Site::start(3)?.run(|site| {
        site.cluster.ok(["shard", "add"])?;
        site.cluster.ok(["shard", "add"])?;
        let preferred = site.wait_until_leaders_differ(3)?.remove(1);
        let transfers = |site: &Site| -> Result<usize> {
            let mut count = 0;
            for id in 1..=3 {
                let log = fs::read_to_string(site.cluster.folder(&metaserver(id)).join("log"))?;
                count += log.matches("stepped down to transfer").count();
            }
            Ok(count)
        };
        site.cluster.kill(&metaserver(&preferred))?;
        site.cluster.ok(["mkdir", "--shard", "1", "/one"])?;
        let before = transfers(site)?;
        site.cluster.start(&metaserver(&preferred))?;
        wait_until("a leader has completed a transfer", || {
            Ok(transfers(site)? > before)
        })?;
        site.wait_until_leaders_differ(3).map(drop)
    })
}

#[test]
fn a_shard_whose_only_replica_is_missing_does_not_start_empty() -> Result<()> {
    Site::start(1)?.run(|site| {
        site.cluster.ok(["shard", "add"])?;
        site.cluster.ok(["mkdir", "--shard", "1", "/one"])?;
        site.put("/one/a", "a")?;
        let (replica, aside) = (
            site.replica("metaserver-1", 1),
            site.scratch.path().join("aside"),
        );
        site.cluster.stop("metaserver-1")?;
        fs::rename(&replica, &aside)?;

        let config = site.cluster.folder("metaserver-1").join("metaserver.toml");
        let restore = ["metaserver", "restore", text(&config)?, "--dry-run"];
        site.refused(&restore, "no replica of shard 1")?;
        site.cluster.start("metaserver-1")?;
        site.refused(&["shard", "status"], "its only replica is missing")?;
        site.cluster.ok(["mkdir", "/elsewhere"])?;

        // With the files back, the same directory is a complete survivor.
        site.cluster.kill_all(&site.cluster.running())?;
        fs::rename(&aside, &replica)?;
        site.restore(&config)?;
        site.check("/one/a", "a")?;
        site.cluster.ok(["stat", "/elsewhere"]).map(drop)
    })
}
