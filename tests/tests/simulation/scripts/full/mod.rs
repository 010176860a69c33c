//! A cluster that stays within a few files of being full, with deletions, snapshots, interrupted uploads and restores.

pub mod disks;

use super::{MINUTE, SECOND, check_contents, collecting, open, put, random_bytes};
use crate::cluster::Shape;
use crate::world::{World, block_on, eventually};
use anyhow::{Context, Result, ensure};
use disks::{MIB, free_space};
use quarry_client::{Client, Options, PurgeOptions};
use quarry_common::error::{Code, Error};
use quarry_common::wire::meta::{Op, Snapshot, SnapshotChange};
use quarry_simulator::{Crash, run_in_child};
use std::collections::BTreeMap;
use tokio::time::sleep;

const SIMULATION: &str = "scripts::full::a_full_cluster_gives_up_all_that_it_may_and_no_more";

/// The free space with which a write may be refused: the longest file, and the 1 MiB of garbage for which no writer
/// waits.
const SLACK: i64 = 5 * MIB / 2;

/// The contents of a name, and its deleted versions, oldest first.
#[derive(Default)]
struct Versions {
    live: Option<Vec<u8>>,
    deleted: Vec<Vec<u8>>,
}

/// Paths and their data.
type Contents = Vec<(String, Vec<u8>)>;

struct Run<'a> {
    world: &'a World,
    admin: &'a Client,
    files: BTreeMap<String, Versions>,
    snapshot: Option<(Snapshot, Contents)>,
}

/// Returns whether a write has succeeded. It may fail only for lack of space.
fn fits(result: Result<()>) -> Result<bool> {
    match result {
        Err(error)
            if error
                .downcast_ref::<Error>()
                .is_some_and(|error| matches!(error.code, Code::DiskFull | Code::ClusterFull)) =>
        {
            Ok(false)
        }
        result => result.map(|()| true),
    }
}

impl Run<'_> {
    async fn write(&mut self, path: &str) -> Result<bool> {
        let bytes = random_bytes(rand::random_range(400_000..1_200_000));
        let is_stored = fits(put(self.admin, path, &bytes).await)?;
        if is_stored {
            let file = self.files.entry(path.to_owned()).or_default();
            file.deleted.extend(file.live.replace(bytes));
        }
        Ok(is_stored)
    }

    async fn delete(&mut self, path: &str) -> Result<()> {
        if let Some(file) = self.files.get_mut(path).filter(|file| file.live.is_some()) {
            self.admin.unlink(path.as_bytes()).await?;
            file.deleted.extend(file.live.take());
        }
        Ok(())
    }

    /// The last deleted version comes back, or none does.
    async fn undelete(&mut self, path: &str) -> Result<()> {
        let Some(last) = self.files.get_mut(path).and_then(|file| file.deleted.pop()) else {
            return Ok(());
        };
        let to = format!("{path}.back");
        match Box::pin(self.admin.undelete(path.as_bytes(), None, to.as_bytes())).await {
            Err(error) if error.code == Code::NotFound => return Ok(()),
            result => result?,
        };
        check_contents(self.admin, &to, &last)
            .await
            .context("undelete has returned an older version")?;
        Ok(self.admin.unlink(to.as_bytes()).await?)
    }

    /// After a refusal, purging everything by hand must not make space.
    async fn check_refusal(&mut self) -> Result<()> {
        for path in Vec::from_iter(self.files.keys().cloned()) {
            self.undelete(&path).await?;
        }
        Box::pin(
            self.admin
                .purge_deleted(b"/", PurgeOptions::default(), drop),
        )
        .await?;
        sleep(40 * SECOND).await;
        let free = free_space(self.world);
        ensure!(
            free < SLACK,
            "a write was refused, although {free} bytes could be freed"
        );
        Ok(())
    }

    async fn toggle_snapshot(&mut self) -> Result<()> {
        if let Some((snapshot, files)) = self.snapshot.take() {
            for (path, bytes) in files {
                let path = format!("/.snapshot/kept{path}");
                check_contents(&self.admin.for_path(path.as_bytes()).await?, &path, &bytes).await?;
            }
            return Ok(Box::pin(
                self.admin
                    .change_snapshot(&snapshot, SnapshotChange::Delete),
            )
            .await?);
        }
        let files = self
            .files
            .iter()
            .filter_map(|(path, file)| Some((path.clone(), file.live.clone()?)));
        self.snapshot = Some((
            self.admin.take_snapshot(b"/", b"kept").await?,
            files.collect(),
        ));
        Ok(())
    }

    async fn interrupt_upload(&self, step: u32) -> Result<()> {
        let (machine, client) = self
            .world
            .cluster
            .add_client(&format!("client-{step}"), Options::default())
            .await;
        machine.spawn(async move { put(&client, "/a/interrupted", &random_bytes(1 << 20)).await });
        self.world.pause(5..60).await;
        machine.host.crash(Crash::Kill);
        sleep(20 * SECOND).await;
        self.admin.unlink(b"/a/interrupted").await.ok();
        Ok(())
    }

    /// Deletes a tree whose data lies behind more records than the leader examines.
    async fn delete_large_tree(&self) -> Result<()> {
        let mut dirs = Vec::new();
        for path in ["/a/tree/images", "/a/tree/labels"] {
            self.admin.mkdir_all(path.as_bytes(), 0o755).await?;
            dirs.push(self.admin.stat(path.as_bytes()).await?.inode);
        }
        put(self.admin, "/a/tree/images/large", &random_bytes(3 << 20)).await?;
        for batch in 0..21 {
            let create = |number| Op::Create {
                parent: dirs[1],
                name: format!("{batch}-{number}").into(),
                mode: 0o644.into(),
                exclusive: true,
            };
            self.admin
                .mutate(Op::List {
                    expectations: Vec::new(),
                    ops: (0..1_000).map(create).collect(),
                })
                .await?;
        }
        Ok(Box::pin(self.admin.remove_tree(b"/a/tree"))
            .await
            .map(drop)?)
    }

    /// Syncs short records until they are refused.
    async fn write_journal(&self) -> Result<()> {
        const RECORD_LEN: usize = 16_000;
        let mut file = open(self.admin, "/b/journal").await?;
        for offset in (0..).step_by(RECORD_LEN) {
            file.write_at(offset, random_bytes(RECORD_LEN).into())
                .await?;
            ensure!(
                free_space(self.world) > -MIB,
                "short writes use the reserve for repair"
            );
            if !fits(file.sync().await.map_err(Into::into))? {
                break;
            }
        }
        Ok(())
    }

    async fn restore(&mut self, path: &str) -> Result<()> {
        Box::pin(disks::restore(self.world)).await?;
        let free = free_space(self.world);
        ensure!(
            self.write(path).await? || free < SLACK,
            "a restored cluster refuses a write with {free} bytes free"
        );
        self.admin.confirm_restore(false).await?;
        // The shards and the disks learn of it within this time.
        sleep(5 * SECOND).await;
        Ok(())
    }

    async fn step(&mut self, step: u32) -> Result<()> {
        let world = self.world;
        let path = world.pick(&["/a/one", "/a/two", "/b/one"]).unwrap();
        let choice = world.number(0..40);
        tracing::info!(step, choice, path, free = free_space(world));
        match choice {
            0 => self.restore(path).await,
            1 => self.interrupt_upload(step).await,
            2 => {
                let server = world.pick(&world.cluster.dataservers()).unwrap();
                server.host.crash(Crash::PowerCut);
                world.cluster.boot(server);
                sleep(5 * SECOND).await;
                Ok(())
            }
            3..8 => self.toggle_snapshot().await,
            8..13 => self.delete(path).await,
            13..16 => self.undelete(path).await,
            _ if self.write(path).await? => Ok(()),
            _ => self.check_refusal().await,
        }
    }
}

async fn simulate(seed: u64) -> Result<()> {
    let shards = 1 + u32::from(seed.is_multiple_of(3));
    let world = &*World::start(Shape {
        shards,
        ..collecting(2)
    })
    .await;
    let admin = world.cluster.admin();
    let root = admin.stat(b"/").await?.inode;
    for (name, shard) in [("a", 0), ("b", shards - 1)] {
        let shard = quarry_common::ids::ShardId(shard);
        admin
            .mutate(Op::MkdirInShard {
                parent: root,
                name: name.into(),
                mode: 0o755.into(),
                shard,
            })
            .await?;
    }
    let mut run = Run {
        world,
        admin,
        files: BTreeMap::new(),
        snapshot: None,
    };
    run.write("/a/paper").await?;
    if seed % 20 == 4 {
        run.delete_large_tree().await?;
    }
    disks::leave(world, rand::random_range(4 * MIB..7 * MIB))?;
    for step in 0..20 {
        Box::pin(run.step(step)).await?;
    }
    let live = run
        .files
        .values()
        .flat_map(|file| &file.live)
        .map(|bytes| bytes.len() as u64)
        .sum();
    eventually(5 * MINUTE, || disks::check_classes(world, live)).await;
    while run.write(&format!("/b/{}", run.files.len())).await? {}
    run.check_refusal().await?;
    run.write_journal().await?;
    disks::check_repair(world, run.files["/a/paper"].live.as_ref().unwrap()).await?;

    // The cluster can be emptied, and takes files again by itself.
    for path in Vec::from_iter(run.files.keys().cloned()) {
        if let Some(bytes) = &run.files[&path].live {
            check_contents(admin, &path, bytes).await?;
        }
        run.delete(&path).await?;
    }
    if run.snapshot.is_some() {
        run.toggle_snapshot().await?;
    }
    ensure!(
        run.write("/a/again").await?,
        "an emptied cluster refuses a write"
    );
    Ok(())
}

fn check_seeds(seeds: impl Iterator<Item = u64>) {
    for seed in seeds {
        let run = run_in_child(SIMULATION, seed, "simulation=info");
        assert!(run.passed, "{}\nseed {seed} has failed", run.output);
    }
}

#[test]
fn a_full_cluster_gives_up_all_that_it_may_and_no_more() {
    quarry_simulator::run(|seed| block_on(async { Box::pin(simulate(seed)).await.unwrap() }));
    check_seeds(1..=4);
}

mod long {
    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn three_hundred_seeds_pass_with_full_disks() {
        super::check_seeds(5..=300);
    }
}
