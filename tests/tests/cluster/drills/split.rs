//! Placement groups split under load and their children move apart, with kills and a power cut in the middle. No byte
//! is lost, and no chunk is leaked.

use crate::storage::splitting::{add_disk, groups, siblings_apart};
use anyhow::{Result, ensure};
use quarry_client::{Client, Place};
use quarry_common::ids::ChunkId;
use quarry_common::wire::meta::admin::PgCounts;
use quarry_common::wire::meta::{FileKind, SnapshotChange};
use quarry_tests::drill::{Disks, Drill, Fault, GAP_MAX, Setup, run_with};
use quarry_tests::load::Plan;
use quarry_tests::run::wait_until;
use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// Uncommitted chunks stay until their session's lease and the grace period have passed.
const COLLECTED_WITHIN: Duration = Duration::from_secs(180);

/// The groups of a new cluster with four disks.
const FIRST_COUNT: u32 = 128;

/// The pool's number of groups, and their states.
fn pool(drill: &Drill) -> Result<(u32, PgCounts)> {
    let (_, pool, counts) = drill.status()?.pools.remove(0);
    Ok((pool.pg_count, counts))
}

/// Splits up to `count` groups, and calls `meanwhile` while the command runs.
fn split(
    drill: &mut Drill,
    count: u32,
    meanwhile: impl FnOnce(&mut Drill) -> Result<()>,
) -> Result<PgCounts> {
    let (before, _) = pool(drill)?;
    ensure!(before < count, "the pool has {before} groups already");
    let args = ["pg", "split", "--force", "--to", &count.to_string()];
    let mut command = drill.cluster.quarry(args);
    let command = command.stdout(Stdio::null()).stderr(Stdio::piped());
    let child = command.spawn()?;
    let done = meanwhile(drill);
    let output = child.wait_with_output()?;
    done?;
    ensure!(output.status.success(), "{output:?}");
    let (after, counts) = pool(drill)?;
    ensure!(after == count, "the pool has {after} groups");
    let filling = counts.filling;
    drill.say(&format!(
        "split {before} groups into {after}, {filling} of them with an incomplete member"
    ));
    Ok(counts)
}

/// One dataserver misses two splits, and the leader is killed as soon as the first is applied.
fn split_with_a_dataserver_down(drill: &mut Drill) -> Result<()> {
    let down = "dataserver-4";
    drill.strike_and(&Fault::Killed(vec![down.into()]), |drill| {
        drill.wait_until_down(down)?;
        let (leader, _) = drill.leader()?;
        let killed = Fault::Killed(vec![leader.clone()]);
        let counts = split(drill, 512, |drill| {
            wait_until("the first split", || Ok(pool(drill)?.0 > FIRST_COUNT))?;
            let injected = drill.inject(&killed)?;
            drill.wait_for_another_leader(&leader)?;
            drill.heal(&killed, injected)
        })?;
        ensure!(counts.filling > 0, "no group had a substitute");
        drill.load.wait_for_progress(5, 2 * GAP_MAX)?;
        Ok(GAP_MAX)
    })?;
    drill.wait_until_clean()
}

/// The groups split again while they move to new disks, and a paused dataserver keeps the map from before.
fn split_while_groups_move(drill: &mut Drill) -> Result<()> {
    add_disk(&mut drill.cluster, "dataserver-1")?;
    add_disk(&mut drill.cluster, "dataserver-2")?;
    wait_until("groups move to the new disks", || {
        let status = drill.status()?;
        let disks = status.servers.iter().flat_map(|server| &server.disks);
        let mut new = disks.filter(|disk| disk.report.path.ends_with("disk-2"));
        Ok(new.any(|disk| disk.report.copied > 0))
    })?;
    drill.strike_and(&Fault::Paused(vec!["dataserver-3".into()]), |drill| {
        let counts = split(drill, 1_024, |_| Ok(()))?;
        ensure!(counts.filling > 0, "no group was moving");
        Ok(GAP_MAX)
    })?;
    let (count, counts) = pool(drill)?;
    ensure!(counts.clean < count, "the groups have finished moving");
    drill.say(&format!("{} of {count} groups are clean", counts.clean));
    drill.cut_power()?;
    let killed = Fault::Killed(vec!["dataserver-1".into()]);
    drill.strike(&killed, Duration::from_secs(1))
}

/// Deletes the snapshots below a directory, and collects the chunks of its files that all three members have.
async fn survey(client: &Client, dir: &str, chunks: &mut BTreeSet<ChunkId>) -> Result<()> {
    for snapshot in client.snapshots(dir.as_bytes()).await? {
        let delete = SnapshotChange::Delete;
        client.change_snapshot(&snapshot, delete).await?;
    }
    let mut entries = client.open_dir(dir.as_bytes(), false).await?;
    while let Some(entry) = entries.next().await? {
        let name = String::from_utf8_lossy(&entry.name);
        let path = format!("{}/{name}", dir.trim_end_matches('/'));
        if entry.kind == FileKind::Directory {
            Box::pin(survey(client, &path, chunks)).await?;
        } else if entry.kind == FileKind::File {
            for range in client.locate(path.as_bytes()).await? {
                if let Place::Chunk {
                    chunk, replicas, ..
                } = range.at
                {
                    let found = replicas.iter().filter(|at| matches!(at.info, Ok(Some(_))));
                    ensure!(found.count() == 3, "{path}, chunk {chunk}: {replicas:?}");
                    chunks.insert(chunk);
                }
            }
        }
    }
    Ok(())
}

/// Waits until the disks hold three replicas of each chunk of a live file, and nothing else.
fn wait_until_collected(drill: &Drill) -> Result<()> {
    let referenced = || -> Result<u64> {
        let client = drill.load.client();
        drill.load.on_host(async move {
            let mut chunks = BTreeSet::new();
            survey(&client, "/", &mut chunks).await?;
            anyhow::Ok(chunks.len() as u64)
        })?
    };
    let mut wanted = 3 * referenced()?;
    drill.cluster.ok(["undelete", "purge", "/"])?;
    let begun = Instant::now();
    loop {
        let status = drill.status()?;
        let disks = status.servers.iter().flat_map(|server| &server.disks);
        let stored: u64 = disks.map(|disk| disk.report.chunks).sum();
        let waiting = status.orphans + status.unreferenced_chunks + status.doomed_chunks;
        if waiting == 0 {
            // Merging may have replaced chunks.
            wanted = 3 * referenced()?;
            if stored == wanted {
                drill.say(&format!(
                    "the disks hold exactly the {wanted} referenced replicas"
                ));
                return Ok(());
            }
        }
        ensure!(
            begun.elapsed() < COLLECTED_WITHIN,
            "the disks hold {stored} replicas instead of {wanted}, and {waiting} deletions wait"
        );
        std::thread::sleep(Duration::from_secs(2));
    }
}

#[test]
fn groups_split_and_move_through_kills_and_a_power_cut() -> Result<()> {
    let setup = Setup {
        name: "groups_split_and_move_through_kills_and_a_power_cut",
        metaservers: 3,
        dataservers: 4,
        // A light load, because hundreds of groups change members at once.
        plan: Plan {
            readers: 2,
            writers: 2,
            names: 1,
            trees: 0,
            pace: Duration::from_millis(150),
            ..Plan::MIXED
        },
        settings: &[("QUARRY_COLLECT_EVERY_SECONDS", "5")],
    };
    run_with(
        quarry_tests::run::quarry(),
        Disks::OneDirectory,
        setup,
        |drill| {
            split_with_a_dataserver_down(drill)?;
            split_while_groups_move(drill)?;
            let report = drill.load.finish()?;
            drill.say(&format!("compared: {}", report.compared));
            ensure!(report.faults.is_empty(), "{:#?}", report.faults);
            // Without clients the remaining groups move at full speed.
            drill.wait_until_clean()?;
            let apart = siblings_apart(&groups(&drill.cluster)?, FIRST_COUNT as usize);
            ensure!(apart > 0, "all siblings have the same members");
            drill.say(&format!(
                "{apart} groups have moved away from their siblings"
            ));
            wait_until_collected(drill)
        },
    )
}
