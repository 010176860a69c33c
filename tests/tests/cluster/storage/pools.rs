//! Pools change while they serve: their replicas, device classes and failure domains, and their removal.

use anyhow::{Context, Result, ensure};
use quarry_tests::drill::{GAP_MAX, Setup, run};
use quarry_tests::erasure::{self, Admin, CONVERTIBLE_LEN, poll_until};
use quarry_tests::load::Plan;
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use serde_json::Value;
use std::fs;
use std::time::Duration;

/// A cluster whose hosts alternate between two racks. Each has the disks `ssd` and `hdd`, of those classes.
struct Tiers {
    cluster: Processes<'static>,
    disk: LoopDisk,
    scratch: tempfile::TempDir,
}

impl Tiers {
    fn run(hosts: usize, test: impl FnOnce(&mut Tiers) -> Result<()>) -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", 16 << 30)?;
        let (dir, addresses) = (
            disk.path().join("cluster"),
            Processes::free_addresses(hosts + 1)?,
        );
        let mut cluster =
            Processes::init_with(&dir, &addresses, None, &["--disk", "ssd", "--disk", "hdd"])?;
        cluster.keep_logs();
        cluster.set("QUARRY_OUT_AFTER_SECONDS", "5");
        cluster.set("QUARRY_DOOM_GRACE_SECONDS", "2");
        cluster.start("metaserver-1")?;
        for host in 1..=hosts {
            let server = format!("dataserver-{host}");
            let file = cluster.folder(&server).join("dataserver.toml");
            let mut config = fs::read_to_string(&file)?;
            for class in ["ssd", "hdd"] {
                fs::create_dir_all(cluster.folder(&server).join(class))?;
                config = config.replace(
                    &format!("{class}\"\n"),
                    &format!("{class}\"\nclass = \"{class}\"\n"),
                );
            }
            fs::write(&file, config)?;
            cluster.start_with(&server, &["--rack", &format!("rack-{}", host % 2)])?;
        }
        let mut tiers = Tiers {
            cluster,
            disk,
            scratch,
        };
        poll_until("all disks have a class", || {
            Ok(tiers.disks()?.iter().all(|disk| disk["class"].is_string()))
        })?;
        test(&mut tiers).with_context(|| {
            let [pools, disks] = ["pool", "disk"].map(|what| {
                tiers
                    .cluster
                    .quarry_json(&[what, "list"])
                    .unwrap_or_default()
            });
            format!(
                "{pools}\n{disks}\n{}",
                tiers.cluster.end_of_log("metaserver-1")
            )
        })
    }

    fn quarry(&self, line: &str) -> Result<Value> {
        self.cluster
            .quarry_json(&line.split(' ').collect::<Vec<_>>())
    }

    fn disks(&self) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.quarry("disk list")?)?)
    }

    /// Waits until the disks that are up report the expected numbers of chunks, by class.
    fn wait_for_chunks(&self, is_expected: impl Fn(u64, u64) -> bool) -> Result<()> {
        poll_until("the disks have the expected chunks", || {
            let disks = self.disks()?;
            let chunks = |class: &str| -> u64 {
                let own = disks
                    .iter()
                    .filter(|disk| disk["up"] == true && disk["class"] == class);
                own.filter_map(|disk| disk["chunks"].as_u64()).sum()
            };
            Ok(is_expected(chunks("ssd"), chunks("hdd")))
        })
    }

    /// Writes a file of one chunk.
    fn put(&self, path: &str) -> Result<()> {
        let local = self.scratch.path().join("file");
        fs::write(&local, erasure::content(1, CONVERTIBLE_LEN))?;
        self.cluster
            .ok(["put", &local.to_string_lossy(), path])
            .map(drop)
    }

    fn check(&self, path: &str) -> Result<()> {
        let read = self.cluster.ok(["cat", path])?.stdout;
        ensure!(
            read == erasure::content(1, CONVERTIBLE_LEN),
            "{path} has changed"
        );
        Ok(())
    }
}

#[test]
fn one_replica_grows_to_three_under_load_and_survives_the_first_disk() -> Result<()> {
    let setup = Setup {
        name: "one_replica_grows_to_three_under_load_and_survives_the_first_disk",
        metaservers: 1,
        dataservers: 1,
        plan: Plan {
            pace: Duration::from_millis(300),
            ..Plan::MIXED
        },
        settings: &[],
    };
    run(setup, |drill| {
        drill.load.begin_period();
        drill.add_dataserver(2)?;
        drill.add_dataserver(2)?;
        drill
            .cluster
            .ok(["pool", "set", "main", "--replicas", "3"])?;
        drill.wait_until_clean()?;
        let (_, pool, counts) = drill.status()?.pools.remove(0);
        ensure!(
            counts.copies[3] == pool.pg_count && pool.redundancy.min_members() == 2,
            "{pool:?} {counts:?}"
        );

        // It never starts again, so the final comparison reads only the new replicas.
        drill.cluster.kill("dataserver-1")?;
        drill.wait_until_down("dataserver-1")?;
        drill.load.wait_for_progress(3, GAP_MAX)?;
        drill.end_period(GAP_MAX)
    })
}

#[test]
fn a_lost_host_adds_no_replicas_to_the_others_and_the_count_can_be_lowered() -> Result<()> {
    Tiers::run(3, |tiers| {
        tiers.put("/before")?;
        tiers
            .cluster
            .refuses("pool set main --replicas 4", "4 replicas need 4 hosts")?;
        tiers.cluster.stop("dataserver-3")?;
        poll_until("the host is out", || {
            Ok(tiers
                .disks()?
                .iter()
                .filter(|disk| disk["state"] == "down, out")
                .count()
                == 2)
        })?;
        erasure::wait_clean(&tiers.cluster)?;
        tiers.put("/after")?;
        let status = tiers.cluster.report("status")?;
        let pool = &status["pools"][0];
        ensure!(pool["crowded"] == 0 && pool["degraded"] != 0, "{pool}");
        tiers.wait_for_chunks(|ssd, hdd| ssd + hdd == 4)?;

        tiers.quarry("pool set main --replicas 1 --wait")?;
        tiers.wait_for_chunks(|ssd, hdd| ssd + hdd == 2)?;
        tiers.check("/before")?;
        tiers.check("/after")
    })
}

#[test]
fn data_lands_on_ssds_and_cools_to_fragments_on_hdds_that_survive_a_rack() -> Result<()> {
    Tiers::run(4, |tiers| {
        tiers.quarry("pool set main --class hdd --wait")?;
        tiers.put("/old")?;
        tiers.wait_for_chunks(|ssd, hdd| (ssd, hdd) == (0, 3))?;
        tiers
            .cluster
            .refuses("pool set main --class nvme", "no disk has the class 'nvme'")?;
        tiers
            .cluster
            .refuses("pool set main --failure-domain rack", "need 3 racks")?;
        tiers
            .cluster
            .refuses("pool set main --failure-domain zone", "has no zone label")?;
        tiers.quarry("pool set main --class ssd")?;
        erasure::wait_clean(&tiers.cluster)?;
        tiers.quarry("mkdir /cold")?;
        tiers.put("/cold/a")?;
        tiers.wait_for_chunks(|ssd, hdd| (ssd, hdd) == (6, 0))?;

        tiers.quarry("pool create cold --erasure 2+2 --class hdd --failure-domain rack")?;
        erasure::wait_clean(&tiers.cluster)?;
        erasure::set_policy(&tiers.cluster, "/cold", "2+2")?;
        let chunks = erasure::wait_converted(&tiers.cluster, "/cold/a")?;
        let files = erasure::fragment_files(tiers.disk.path(), &chunks[0])?;
        let on_hdds = files
            .iter()
            .all(|(_, path)| path.iter().any(|part| part == "hdd"));
        ensure!(files.len() == 4 && on_hdds, "{files:?}");
        tiers.cluster.stop("dataserver-1")?;
        tiers.cluster.stop("dataserver-3")?;
        tiers.check("/cold/a")?;
        tiers.check("/old")
    })
}

#[test]
fn a_pool_is_removed_only_when_no_shard_uses_it() -> Result<()> {
    Tiers::run(4, |tiers| {
        tiers.cluster.ok(["shard", "add"])?;
        tiers.quarry("mkdir --shard 1 /cold")?;
        tiers.put("/cold/a")?;
        let first = erasure::create_pool(&tiers.cluster, "2+2")?;
        erasure::set_policy(&tiers.cluster, "/cold", "2+2")?;
        let chunks = erasure::wait_converted(&tiers.cluster, "/cold/a")?;
        tiers.cluster.refuses("pool remove main", "all new data")?;
        tiers.cluster.refuses("pool remove cold", "policy")?;
        tiers.quarry("policy set /cold redundancy=inherit")?;
        tiers.cluster.refuses("pool remove cold", "holds data")?;

        tiers
            .cluster
            .ok(["convert", "/cold", "--to", "replicas", "--wait"])?;
        tiers.quarry("pool remove cold")?;
        poll_until("the pool is gone", || {
            Ok(tiers.quarry("pool list")?[1].is_null())
        })?;
        let files = erasure::fragment_files(tiers.disk.path(), &chunks[0])?;
        ensure!(files.is_empty(), "{files:?}");
        tiers.cluster.ok(["fsck"])?;

        ensure!(
            erasure::create_pool(&tiers.cluster, "2+2")? > first,
            "an id was reused"
        );
        erasure::set_policy(&tiers.cluster, "/cold", "2+2")?;
        erasure::wait_converted(&tiers.cluster, "/cold/a")?;
        tiers.check("/cold/a")
    })
}
