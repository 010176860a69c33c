//! The data plane of a cluster with several shards: the copies of shard 0's records, repair and garbage collection.

mod garbage;
mod long;
mod partial_map;

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile, Place, PublishOptions};
use quarry_common::Code;
use quarry_common::ids::{Gid, PoolId, ServerId, ShardId, Uid};
use quarry_common::wire::meta::retirement::Device;
use quarry_common::wire::meta::{SetAttr, User};
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use serde_json::Value;
use std::time::{Duration, Instant};

const POOL: PoolId = PoolId(1);

/// Long enough for a chunk of its own.
const FILE_LEN: usize = 20_000;

/// A cluster with four dataservers, and its admin.
struct Site {
    cluster: Processes<'static>,
    client: Client,
    _disk: LoopDisk,
    _scratch: tempfile::TempDir,
}

impl Site {
    /// Adds a shard on each list of metaservers in `on`. Shard N has the directory `/N`, and keeps no deleted files.
    async fn start(metaservers: usize, on: &[&str]) -> Result<Site> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
        let dir = disk.path().join("cluster");
        let mut cluster = Processes::on_free_ports(&dir, metaservers, 4, &[])?;
        cluster.keep_logs();
        cluster.set("QUARRY_DOOM_GRACE_SECONDS", "1");
        cluster.set("QUARRY_SESSION_LEASE_SECONDS", "6");
        cluster.set("QUARRY_COLLECT_EVERY_SECONDS", "3");
        cluster.set("QUARRY_OUT_AFTER_SECONDS", "1");
        cluster.start_metaservers()?;
        cluster.start_dataservers()?;
        cluster.wait_until_all_vote()?;
        cluster.ok(["balance", "status", "--wait"])?;
        cluster.ok(["policy", "set", "/", "undelete=0"])?;
        for &members in on {
            cluster.ok(["shard", "add", "--on", members])?;
        }
        let client = Client::connect(ClientFile::load(&cluster.client_file())?).await?;
        for shard in 0..=on.len() as u32 {
            let path = format!("/{shard}");
            client
                .mkdir_in_shard(path.as_bytes(), 0o755, ShardId(shard))
                .await?;
        }
        Ok(Site {
            cluster,
            client,
            _disk: disk,
            _scratch: scratch,
        })
    }

    /// Stores the files with these numbers in a shard's directory.
    async fn put(&self, shard: u32, numbers: std::ops::Range<u8>) -> Result<()> {
        for number in numbers {
            let (path, contents) = (format!("/{shard}/{number}"), vec![number; FILE_LEN]);
            let options = PublishOptions::default();
            let put = self.client.publish(path.as_bytes(), &contents[..], options);
            Box::pin(put).await?;
        }
        Ok(())
    }

    async fn remove(&self, shard: u32, numbers: std::ops::Range<u8>) -> Result<()> {
        for number in numbers {
            let path = format!("/{shard}/{number}");
            self.client.unlink(path.as_bytes()).await?;
        }
        Ok(())
    }

    /// Checks the contents of files, that their chunks are of their shard, and that three members have each.
    async fn check(&self, shard: u32, numbers: std::ops::Range<u8>) -> Result<()> {
        for number in numbers {
            let (path, mut found) = (format!("/{shard}/{number}"), Vec::new());
            Box::pin(self.client.read_to(path.as_bytes(), &mut found, None, None)).await?;
            ensure!(found == vec![number; FILE_LEN], "{path} has other bytes");
            self.client.refresh_map().await?;
            for range in self.client.locate(path.as_bytes()).await? {
                let Place::Chunk {
                    chunk, replicas, ..
                } = range.at
                else {
                    anyhow::bail!("{path} is not in a chunk");
                };
                let complete = replicas.iter().filter(|replica| replica.role == "complete");
                let present = complete.filter(|replica| matches!(replica.info, Ok(Some(_))));
                ensure!(present.count() == 3, "{path}: {replicas:?}");
                ensure!(chunk.shard() == ShardId(shard), "{path} is in {chunk}");
            }
        }
        Ok(())
    }

    async fn is_clean(&self) -> Result<bool> {
        let groups = self.client.all_pgs(POOL).await?;
        Ok(groups.iter().all(|group| group.clean))
    }

    /// Whether the first three dataservers each have exactly `count` chunks.
    fn three_disks_have(&self, count: u64) -> Result<bool> {
        let listed = self.cluster.quarry(["disk", "list", "--json"]).output()?;
        let disks: Vec<Value> = serde_json::from_slice(&listed.stdout).unwrap_or_default();
        let matches = |disk: &&Value| disk["server"] != 4 && disk["chunks"] == count;
        Ok(disks.iter().filter(matches).count() == 3)
    }
}

async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(180);
    while !holds().await? {
        ensure!(Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}

/// Every change of accounts holds in another shard as soon as it is acknowledged.
async fn accounts_reach_the_shard(admin: &Client) -> Result<()> {
    let shared = admin.mkdir(b"/1/team", 0o770).await?;
    admin.add_group("team", Some(Gid(5_000))).await?;
    let set = SetAttr {
        gid: Some(Gid(5_000)),
        mode: Some(0o770),
        ..SetAttr::default()
    };
    admin.set_attr_inode(shared.inode, set).await?;
    let bob = User {
        name: "bob".to_owned(),
        uid: Uid(2_001),
        gids: vec![Gid(2_001)],
        admin: false,
    };
    let bob = Client::connect(admin.add_user(bob).await?).await?;
    ensure!(bob.stat_inode(shared.inode).await?.gid == Gid(5_000));
    let refusal = async |path: &str| {
        let created = bob.create(path.as_bytes(), 0o644, true).await;
        created.err().map(|error| error.code)
    };
    ensure!(refusal("/1/team/a").await == Some(Code::AccessDenied));
    let members = ["bob".to_owned()];
    admin.add_members("team", &members).await?;
    ensure!(refusal("/1/team/a").await.is_none());
    admin.remove_members("team", &members).await?;
    ensure!(refusal("/1/team/b").await == Some(Code::AccessDenied));
    admin.revoke_user("bob", false).await?;
    let refused = bob.stat_inode(shared.inode).await.err();
    ensure!(refused.context("bob is still served")?.code == Code::WrongRole);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_shard_follows_accounts_keys_splits_drains_and_deletions() -> Result<()> {
    let site = Box::pin(Site::start(1, &["1"])).await?;
    let client = &site.client;
    // The first chunk of the cluster is the second shard's.
    site.put(1, 0..20).await?;
    let pool = client.refresh_map().await?.pool(POOL)?.clone();
    ensure!(pool.in_use, "shard 0 has not noticed the first write");
    let impact = client.what_if(vec![Device::Server(ServerId(4))], Vec::new());
    let rebuilt = impact.await?.rebuild_bytes;
    ensure!(rebuilt >= FILE_LEN as u64, "{rebuilt} bytes to rebuild");
    Box::pin(accounts_reach_the_shard(client)).await?;

    // Receipts have new keys from here on, and new rows.
    client.rotate_keys().await?;
    client.split_groups(POOL, pool.pg_count).await?;
    site.put(0, 0..20).await?;
    site.remove(0, 0..10).await?;
    site.remove(1, 0..10).await?;
    client
        .remove_device(Device::Server(ServerId(4)), false)
        .await?;
    site.put(1, 20..30).await?;
    eventually(
        "the keys are rotated and dataserver 4 is gone",
        async || {
            let is_gone = client.refresh_map().await?.topology.servers.len() == 3;
            Ok(is_gone && !client.key_status().await?.rotating)
        },
    )
    .await?;
    site.put(1, 30..35).await?;
    eventually("the disks have exactly the referenced chunks", async || {
        Ok(site.is_clean().await? && site.three_disks_have(35)?)
    })
    .await?;
    Box::pin(site.check(0, 10..20)).await?;
    Box::pin(site.check(1, 10..35)).await
}
