//! Replicas of a shard are damaged or lost.

use super::{
    check, metaserver, put, replica_dir, restore_from, wait_until_leaders_differ, with_cluster,
};
use anyhow::{Result, ensure};
use quarry_tests::processes::Processes;
use quarry_tests::run::wait_until;
use std::fs;

#[test]
fn a_damaged_or_lost_replica_is_rebuilt_and_leads_again() -> Result<()> {
    with_cluster(3, |cluster| {
        cluster.ok(["shard", "add"])?;
        cluster.ok(["shard", "add"])?;
        cluster.ok(["mkdir", "--shard", "1", "/one"])?;
        for (name, lost) in [("damaged", "log"), ("lost", "")] {
            let leader = metaserver(&wait_until_leaders_differ(cluster, 3)?[1]);
            put(cluster, &format!("/one/{name}"), name)?;
            cluster.kill(&leader)?;
            let replica = replica_dir(cluster, &leader, 1);
            fs::remove_dir_all(replica.join(lost))?;
            cluster.start(&leader)?;
            wait_until("the replica has caught up", || {
                Ok(replica.join("log").exists()
                    && replica.join("members").exists()
                    && !replica.join("new").exists())
            })?;
            ensure!(replica.join("damaged").exists() == (name == "damaged"));
            wait_until_leaders_differ(cluster, 3)?;
            check(cluster, &format!("/one/{name}"), name)?;
        }
        Ok(())
    })
}

/// An ordinary election may also choose the preferred metaserver, so the test looks for the transfer in the logs.
#[test]
fn a_leader_hands_its_shard_back_to_the_preferred_metaserver() -> Result<()> {
    with_cluster(3, |cluster| {
        cluster.ok(["shard", "add"])?;
        cluster.ok(["shard", "add"])?;
        let preferred = wait_until_leaders_differ(cluster, 3)?.remove(1);
        let transfers = |cluster: &Processes<'_>| -> Result<usize> {
            let mut count = 0;
            for id in 1..=3 {
                let log = fs::read_to_string(cluster.folder(&metaserver(id)).join("log"))?;
                count += log.matches("stepped down to transfer").count();
            }
            Ok(count)
        };
        cluster.kill(&metaserver(&preferred))?;
        cluster.ok(["mkdir", "--shard", "1", "/one"])?;
        let before = transfers(cluster)?;
        cluster.start(&metaserver(&preferred))?;
        wait_until("a leader has completed a transfer", || {
            Ok(transfers(cluster)? > before)
        })?;
        wait_until_leaders_differ(cluster, 3).map(drop)
    })
}

#[test]
fn a_shard_whose_only_replica_is_missing_does_not_start_empty() -> Result<()> {
    with_cluster(1, |cluster| {
        cluster.ok(["shard", "add"])?;
        cluster.ok(["mkdir", "--shard", "1", "/one"])?;
        put(cluster, "/one/a", "a")?;
        let (replica, aside) = (
            replica_dir(cluster, "metaserver-1", 1),
            cluster.scratch().join("aside"),
        );
        cluster.stop("metaserver-1")?;
        fs::rename(&replica, &aside)?;

        let config = cluster.folder("metaserver-1").join("metaserver.toml");
        let restore = format!("metaserver restore {} --dry-run", config.display());
        cluster.refuses(&restore, "no replica of shard 1")?;
        cluster.start("metaserver-1")?;
        cluster.refuses("shard status", "its only replica is missing")?;
        cluster.ok(["mkdir", "/elsewhere"])?;

        // With the files back, the same directory is a complete survivor.
        cluster.kill_all(&cluster.running())?;
        fs::rename(&aside, &replica)?;
        restore_from(cluster, &config)?;
        check(cluster, "/one/a", "a")?;
        cluster.ok(["stat", "/elsewhere"]).map(drop)
    })
}
