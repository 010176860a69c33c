//! Injects each failure of the table in `guarantees.md`, and checks that `status`, `doctor`, the dashboard and the alert
//! rules give the same verdict.

mod faults;
mod pairs;
mod share;
mod site;
mod verdicts;

use anyhow::{Context, Result, ensure};
use quarry_tests::hdfs::checkout;
use site::Site;
use std::collections::BTreeSet;
use verdicts::Expected::{Critical, Healthy, Warning};

/// Defines a test for each case, and `ROWS`. A case is its row, the number of dataservers, the fault and the verdict.
macro_rules! cases {
    ($($name:ident: $row:literal, $dataservers:literal, $inject:expr => $expected:expr;)*) => {
        pub(super) const ROWS: &[&str] = &[$($row),*];
        $(
            #[test]
            fn $name() -> Result<()> {
                run($dataservers, $inject, $expected)
            }
        )*
    };
}

fn run(
    dataservers: u16,
    inject: fn(&mut Site) -> Result<()>,
    expected: verdicts::Expected,
) -> Result<()> {
    let mut site = Site::start(dataservers)?;
    let before = verdicts::scrape(&site);
    inject(&mut site)?;
    verdicts::expect(&site, &before, expected)
}

cases! {
    shard_stops: "A majority of one [shard](../operate/shards.md#while-a-shard-is-down) other than shard 0 stops",
        3, faults::stop_shard => Critical("shard 1 are unavailable", "QuarryShardDown");
    dataserver_stops: "A dataserver stops, hangs or is partitioned",
        3, |site| site.kill_dataservers(1) => Warning("is down", "QuarryDataserverDown");
    disks_are_full: "Disks are full",
        3, faults::fill_one_host => Critical("writes to pool 'main' fail", "QuarryClusterFull");
}

mod long {
    use super::*;

    cases! {
        follower_stops: "A follower metaserver stops",
            3, |site| site.kill_metaservers(1..2) => Warning("is not responding", "QuarryMetaserverDown");
        leader_stops: "The leader stops or is partitioned",
            3, |site| site.kill_metaservers(0..1) => Warning("is not responding", "QuarryMetaserverDown");
        majority_stops: "A majority of the metaservers stops",
            3, |site| site.kill_metaservers(1..3) => Critical("1 of 3 metaservers", "QuarryNoLeader");
        metaserver_is_damaged: "A metaserver's files are damaged, shortened or rolled back",
            3, faults::damage_metaserver => Healthy;
        metaserver_is_slow: "The metaservers' disks are slow",
            3, |site| faults::slow_down(site, "metaserver-3", 600, &[])
            => Warning("metaserver 3 is slow", "QuarryProblem");
        metaserver_is_full: "A metaserver's disk is full",
            3, faults::fill_metaserver => Warning("full", "QuarryProblem");
        metaserver_is_lost: "A metaserver's disk is lost",
            3, |site| faults::lose_metaservers(site, 1) => Warning("is not responding", "QuarryMetaserverDown");
        majority_is_lost: "The disks of a majority of the metaservers are lost",
            3, |site| faults::lose_metaservers(site, 2) => Critical("1 of 3 metaservers", "QuarryNoLeader");
        all_metaservers_are_lost: "The disks of all metaservers are lost",
            3, |site| faults::lose_metaservers(site, 3) => Critical("unreachable", "QuarryNoLeader");
        dataserver_is_firewalled: "Links are broken, lossy or slow, or a running dataserver takes no writes",
            3, faults::drop_long_datagrams => Warning("dataserver 3", "QuarryProblem");
        disk_is_slow: "A disk is much slower than the others",
            3, |site| faults::slow_down(site, "dataserver-3", 600, &["--disk-timeout-seconds", "6"])
            => Warning("is slow", "QuarryProblem");
        disk_hangs: "A disk returns write errors or hangs",
            3, |site| faults::slow_down(site, "dataserver-3", 600_000, &["--disk-timeout-seconds", "3"])
            => Warning("not responding for", "QuarryDiskDown");
        many_hosts_are_down: "A rack, or over a fifth of the disks on several hosts, is down",
            5, |site| site.kill_dataservers(2) => Critical("no rebuild starts", "QuarryRebuildHeldBack");
        too_few_disks: "Fewer than `min_members` disks are available",
            3, |site| site.kill_dataservers(2) => Critical("accept no writes", "QuarryWritesBlocked");
        erasure_pool_is_degraded: "Up to m hosts of a k+m erasure pool are down",
            4, |site| faults::stop_fragments(site, 1) => Warning("'cold'", "QuarryUnderReplicated");
        erasure_pool_is_unreadable: "More than m such hosts are down",
            4, |site| faults::stop_fragments(site, 3) => Critical("fewer than 2 of 4", "QuarryDataUnavailable");
        replica_is_corrupt: "A replica is corrupt",
            3, |site| faults::corrupt(site, 1) => Healthy;
        chunk_is_lost: "All replicas of a chunk are lost",
            3, |site| faults::corrupt(site, 3) => Critical("no disk has a good replica", "QuarryProblem");
        bad_replica_and_two_hosts_down: "Some replicas of a chunk are bad, and the others are down",
            3, |site| pairs::bad_and_down(site, 2) => Critical(pairs::UNREADABLE, "QuarryProblem");
        bad_replicas_and_one_host_down: "Some replicas of a chunk are bad, and the others are down",
            3, |site| pairs::bad_and_down(site, 1) => Critical(pairs::UNREADABLE, "QuarryProblem");
        fragments_are_bad_and_down: "More than m fragments of a chunk are bad or down",
            4, pairs::fragments_bad_and_down => Critical(pairs::UNREADABLE, "QuarryProblem");
        failure_during_maintenance: "The other replicas fail while a dataserver is down for maintenance",
            3, pairs::bad_during_maintenance => Critical(pairs::UNREADABLE, "QuarryProblem");
        sources_of_a_rebuild_stop: "The disks from which a rebuild copies stop",
            5, pairs::stop_sources => Critical("no replica up", "QuarryDataUnavailable");
        shard_and_dataserver_stop: "A majority of one [shard](../operate/shards.md#while-a-shard-is-down) other than shard 0 stops",
            3, |site| faults::stop_shard(site).and_then(|()| site.kill_dataservers(1))
            => Critical("shard 1 are unavailable", "QuarryShardDown");
        share_is_missing: "The file system of scheduled checkpoints is not mounted",
            3, |site| share::lose(site).map(drop) => Warning("is not mounted", "QuarryArchiveBehind");
        certificate_expires: "A dataserver is off for more than 30 days, or a client file is unused for more than 121",
            3, faults::expire_certificate => Warning("is down", "QuarryDataserverDown");
        primary_is_lost: "The whole site is lost",
            3, faults::lose_primary => Warning("the mirror of /copy", "QuarryMirrorBehind");
        metaserver_is_stolen: "A disk or a metaserver is stolen",
            3, |site| faults::lose_metaservers(site, 1) => Warning("is not responding", "QuarryMetaserverDown");
        everything_restarts: "The whole cluster loses power",
            3, faults::restart_everything => Healthy;
        client_crashes: "A client or mount crashes",
            3, |site| faults::lose_client(site, rustix::process::Signal::KILL) => Healthy;
        client_is_silent: "A client is partitioned for more than 60 s",
            3, |site| faults::lose_client(site, rustix::process::Signal::STOP) => Healthy;
    }

    #[test]
    fn one_replica_on_three_hosts_is_a_warning() -> Result<()> {
        let expected = Warning("quarry pool set main --replicas 3", "QuarryProblem");
        run(
            3,
            |site| {
                site.cluster
                    .run("pool set main --replicas 1 --wait")
                    .map(drop)
            },
            expected,
        )
    }
}

#[test]
fn every_documented_failure_has_a_case() -> Result<()> {
    let page = std::fs::read_to_string(checkout().join("docs/reference/guarantees.md"))?;
    let (_, table) = page.split_once("| Failure |").context("no table")?;
    let rows = table.lines().skip(2).map_while(|row| row.split('|').nth(1));
    let documented: BTreeSet<&str> = rows.map(str::trim).collect();
    let tested: BTreeSet<&str> = ROWS.iter().chain(long::ROWS).copied().collect();
    let unmatched = Vec::from_iter(documented.symmetric_difference(&tested));
    ensure!(
        unmatched.is_empty(),
        "rows or cases without the other: {unmatched:#?}"
    );
    Ok(())
}
