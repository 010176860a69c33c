//! Leaders fail under load. Calls resume in time, and every acknowledged mutation is applied exactly once.

use super::leaders::{Fault, leader, strike};
use super::{MINUTE, SECOND, check_contents, open, put, random_bytes, script, shape};
use crate::cluster::Shape;
use crate::world::{World, eventually, within};
use anyhow::{Context, Result, ensure};
use quarry_client::{Client, LockOptions, Removal};
use quarry_common::Code;
use quarry_common::ids::ShardId;
use quarry_common::wire::meta::RenameMode;
use quarry_simulator::Crash;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;

/// The promised limit of a failover, as callers see it.
const FAILOVER: Duration = Duration::from_secs(3);

async fn connect(world: &World, count: usize) -> Result<Vec<Client>> {
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(Box::pin(Client::connect(world.cluster.client_file("admin"))).await?);
    }
    Ok(clients)
}

/// The acknowledged entries of the root directory.
#[derive(Default)]
struct Names(BTreeSet<String>);

impl Names {
    /// Creates sixteen files at once, and renames some. A call that is applied twice fails.
    async fn add(&mut self, client: &Client) -> Result<()> {
        let mut calls = JoinSet::new();
        for number in self.0.len()..self.0.len() + 16 {
            let (client, made, moved) =
                (client.clone(), format!("/f{number}"), format!("/m{number}"));
            calls.spawn(async move {
                client.create(made.as_bytes(), 0o644, true).await?;
                if number % 3 > 0 {
                    return Ok(made);
                }
                client
                    .rename(made.as_bytes(), moved.as_bytes(), RenameMode::NoReplace)
                    .await
                    .map(|()| moved)
            });
        }
        for name in calls.join_all().await {
            self.0.insert(name?);
        }
        Ok(())
    }

    async fn check(&self, client: &Client) -> Result<()> {
        let (mut dir, mut listed) = (client.open_dir(b"/", false).await?, BTreeSet::new());
        while let Some(entry) = dir.next().await? {
            listed.insert(format!("/{}", String::from_utf8_lossy(&entry.name)));
        }
        listed.remove("/home");
        assert_eq!(listed, self.0);
        Ok(())
    }
}

#[test]
fn failovers_end_in_time_and_apply_every_change_once() {
    script(shape(3, 1), async |world| {
        let (client, mut names) = (world.cluster.admin(), Names::default());
        for fault in [Fault::Kill, Fault::PowerCut].repeat(3) {
            let took = strike(world, fault, async || names.add(client).await).await?;
            ensure!(
                took < FAILOVER,
                "the failover after {fault:?} took {took:?}"
            );
        }
        names.check(client).await
    });
}

#[test]
fn appends_and_renames_apply_once_while_leaders_are_killed_paused_and_cut_off() {
    script(shape(3, 3), async |world| {
        let (admin, writers) = (world.cluster.admin(), connect(world, 6).await?);
        put(admin, "/log", b"").await?;
        let (mut names, mut records) = (Names(["/log".to_owned()].into()), Vec::new());
        let mut burst = async || {
            let mut appends = JoinSet::new();
            // Records are inline, staged, stored in segments, or in chunk files.
            for (writer, len) in writers
                .iter()
                .cloned()
                .zip([24, 100, 256, 3_000, 40_000, 70_000])
            {
                appends.spawn(async move {
                    let (mut file, record) = (open(&writer, "/log").await?, random_bytes(len));
                    anyhow::Ok((file.append(record.clone().into()).await?, record))
                });
            }
            names.add(admin).await?;
            for appended in appends.join_all().await {
                records.push(appended?);
            }
            anyhow::Ok(())
        };
        burst().await?;
        // The long pause is last: during a sync it looks like a slow disk, for which the timeouts then grow.
        for fault in [Fault::Kill, Fault::Isolate, Fault::Stall, Fault::Pause] {
            let took = strike(world, fault, &mut burst).await?;
            ensure!(
                took < FAILOVER,
                "the failover after {fault:?} took {took:?}"
            );
        }

        burst().await?;
        let leader = leader(world).await?;
        let follower = world
            .cluster
            .metaservers()
            .into_iter()
            .find(|server| *server != leader);
        follower.context("no follower")?.host.pause(3 * SECOND);
        within(SECOND, "a burst without one follower", burst()).await?;
        eventually(MINUTE, || async {
            let members = admin.metaservers().await?.into_iter();
            let applied: BTreeSet<_> = members.map(|member| member.standing?.applied).collect();
            ensure!(
                applied.len() == 1,
                "the follower has not caught up: {applied:?}"
            );
            Ok(())
        })
        .await;

        records.sort();
        let mut log = Vec::new();
        for (offset, record) in records {
            assert_eq!(offset, log.len() as u64, "records overlap or leave a gap");
            log.extend(record);
        }
        check_contents(admin, "/log", &log).await?;
        names.check(admin).await
    });
}

/// Replaces a directory with its next generation. One that was applied twice, or in part, makes the next one fail.
async fn publish(client: &Client, generation: i64, contents: &[u8]) -> Result<()> {
    let old = |name| format!("/g{}{name}", generation - 1).into_bytes();
    let new = |name| format!("/g{generation}{name}").into_bytes();
    let mut transaction = client.transaction();
    transaction
        .mkdir(&new(""), 0o755)
        .put(&new("/new"), contents.to_vec())
        .rename(&old("/new"), &new("/old"))
        .remove(&old(""), Removal::Tree)
        .counter_add(b"/generation", 1, 0o644);
    assert_eq!(transaction.commit().await?.counters, [generation]);
    Ok(())
}

#[test]
fn counters_transactions_and_a_lock_survive_leader_kills() {
    script(shape(3, 3), async |world| {
        let (admin, adders) = (world.cluster.admin(), connect(world, 4).await?);
        let (contents, mut generation, mut added) = (random_bytes(100_000), 0, Vec::new());
        admin.mkdir(b"/g0", 0o755).await?;
        put(admin, "/g0/new", &contents).await?;
        let lock = admin.lock(b"/l", LockOptions::default()).await?;
        let mut burst = async || {
            let mut additions = JoinSet::new();
            for (amount, adder) in (1..=16).zip(adders.iter().cloned().cycle()) {
                additions
                    .spawn(async move { (adder.counter_add(b"/n", amount, 0o644).await, amount) });
            }
            generation += 1;
            publish(admin, generation, &contents).await?;
            for (value, amount) in additions.join_all().await {
                added.push((value?, amount));
            }
            anyhow::Ok(())
        };
        burst().await?;
        for _ in 0..3 {
            strike(world, Fault::Kill, &mut burst).await?;
        }

        added.sort_unstable();
        let mut sum = 0;
        for (value, amount) in added {
            sum += amount;
            assert_eq!(value, sum, "an addition was lost or repeated");
        }
        assert_eq!(admin.counter_get(b"/n").await?, sum);
        check_contents(admin, &format!("/g{generation}/old"), &contents).await?;
        let at_once = LockOptions {
            wait: Some(Duration::ZERO),
            ..LockOptions::default()
        };
        assert_eq!(
            adders[0].lock(b"/l", at_once).await.unwrap_err().code,
            Code::Locked
        );
        ensure!(lock.lease().borrow().lost.is_none());
        Ok(lock.release().await?)
    });
}

#[test]
fn a_leader_is_elected_and_stays_with_syncs_of_450_ms() {
    script(shape(3, 1), async |world| {
        let admin = world.cluster.admin();
        let set_syncs = |millis| {
            let time = Duration::from_millis(millis);
            for server in world.cluster.metaservers() {
                server.host.set_sync_time(time..=time);
            }
        };
        let term = async || {
            let leader = admin
                .metaservers()
                .await?
                .into_iter()
                .find(|member| member.leads);
            leader
                .and_then(|leader| Some(leader.standing?.term))
                .context("no leader")
        };
        let slow_disks_are = async |count| {
            let warnings = admin.warnings().await?.join("\n");
            let is_named =
                |id: &u32| warnings.contains(&format!("the disk of metaserver {id} is slow"));
            ensure!(
                (1..=3).filter(is_named).count() == count,
                "expected {count} slow disks: {warnings}"
            );
            Ok(())
        };
        leader(world).await?.host.crash(Crash::Kill);
        set_syncs(450);
        admin.mkdir(b"/elected", 0o755).await?;
        let before = term().await?;
        for path in [b"/a", b"/b", b"/c"] {
            admin.mkdir(path, 0o755).await?;
        }
        eventually(MINUTE, || slow_disks_are(2)).await;
        assert_eq!(term().await?, before);
        set_syncs(1);
        eventually(MINUTE, || slow_disks_are(0)).await;
        Ok(())
    });
}

#[test]
fn every_shard_resumes_soon_after_a_pause_of_the_majority() {
    let shape = Shape {
        shards: 3,
        ..shape(3, 1)
    };
    script(shape, async |world| {
        let admin = world.cluster.admin();
        // A pause can then interrupt a sync, which makes the disk look slow.
        for server in world.cluster.metaservers() {
            server.host.set_sync_time(SECOND / 100..=SECOND / 50);
        }
        let burst = async || {
            for shard in (0..3).map(ShardId) {
                let path = format!("/{}", rand::random::<u64>());
                admin.mkdir_in_shard(path.as_bytes(), 0o755, shard).await?;
            }
            anyhow::Ok(())
        };
        for _ in 0..3 {
            let (pause, mut servers) = (world.millis(2_000..25_000), world.cluster.metaservers());
            servers.remove(world.number(0..3) as usize);
            let outage = async {
                world.pause(0..150).await;
                servers.iter().for_each(|server| server.host.pause(pause));
                tokio::time::sleep(pause).await;
                within(FAILOVER, "a burst after the pause", burst()).await
            };
            tokio::try_join!(Box::pin(burst()), Box::pin(outage))?;
        }
        Ok(())
    });
}
