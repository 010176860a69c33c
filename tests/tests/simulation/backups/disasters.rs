//! The events of the year that concern the target, the rule and the whole cluster.

use super::{FILES, LIMIT, RULES, Year, check_files};
use crate::world::{World, eventually, lock};
use anyhow::{Context, Result, ensure};
use quarry_backup::repository::blobs::Blobs;
use quarry_backup::repository::damage;
use quarry_backup::repository::series::{Series, readable};
use quarry_common::time::Nanos;
use quarry_simulator::{Crash, Host};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The clocks may just have jumped back by two days. Until they catch up, a snapshot's version does not tell its day.
const DAYS_MIN: i64 = 3;

impl Year {
    pub(super) fn toggle_litter(&mut self) {
        let mut objects = lock(&self.target.objects);
        if !self.litter.is_empty() {
            return self
                .litter
                .drain(..)
                .for_each(|name| drop(objects.remove(&name)));
        }
        for folder in ["backups", "cache", "garbage", "index", "packs", "trees"] {
            for name in [
                "notes.txt".to_owned(),
                format!("{:064x}", rand::random::<u128>()),
            ] {
                let name = format!("{folder}/{name}");
                objects.insert(name.clone(), ("of another program".into(), Nanos::now()));
                self.litter.push(name);
            }
        }
    }

    pub(super) fn check_litter(&self) -> Result<()> {
        let objects = lock(&self.target.objects);
        let gone = self.litter.iter().find(|name| !objects.contains_key(*name));
        ensure!(gone.is_none(), "the foreign file {gone:?} was deleted");
        Ok(())
    }

    /// Forgets the snapshots whose backups are gone, because the rule could select them in place of others from now on.
    async fn trim_history(&mut self) -> Result<()> {
        let backups = self.backups().await?;
        (self.history).retain(|at, _| backups.values().any(|one| one.snapshot.at == *at));
        Ok(())
    }

    pub(super) async fn change_rule(&mut self) -> Result<()> {
        self.rule = RULES[usize::from(self.rule == RULES[0])];
        let (_, schedule) = self.client.schedules(Some(b"/data")).await?.remove(0);
        self.client.set_schedule(&schedule, self.plan()).await?;
        self.trim_history().await
    }

    /// Damages a pack. The next run must make a readable backup and name exactly the damaged ones, which are then forgotten.
    pub(super) async fn lose_object(&mut self) -> Result<()> {
        for file in 0..FILES {
            if self.tree.files[file].1 {
                self.write("/data", file, false).await?;
            }
        }
        {
            let mut objects = lock(&self.target.objects);
            let is_pack =
                |name: &&String| name.starts_with("packs/") && !self.litter.contains(name);
            let packs = Vec::from_iter(objects.keys().filter(is_pack).cloned());
            let name = self.world.pick(&packs).context("there is no pack")?;
            let (bytes, modified) = objects.remove(&name).context("it is listed")?;
            if self.world.chance(50) {
                objects.insert(name, (bytes.slice(..bytes.len() / 2), modified));
            }
        }
        let snapshot = self.pass(DAYS_MIN).await;
        self.await_backup(snapshot).await;
        self.history.insert(snapshot, self.tree.clone());

        let blobs = Arc::new(Blobs::load(&self.repository).await?);
        let mut unreadable = BTreeSet::new();
        for (id, manifest) in self.backups().await? {
            let manual = self.manual.as_ref().filter(|(manual, _)| *manual == id);
            let tree =
                manual.map_or_else(|| &self.history[&manifest.snapshot.at], |(_, tree)| tree);
            if let Err(error) = check_files(&blobs, &manifest, tree).await {
                ensure!(manifest.snapshot.at != snapshot, "the new backup: {error}");
                unreadable.insert(id);
            }
        }
        if !unreadable.is_empty() {
            let has_alarm = || async {
                let alarms = self.alarms().await?;
                ensure!(
                    alarms.iter().any(|one| one.contains("lost data")),
                    "{alarms:?}"
                );
                Ok(())
            };
            eventually(LIMIT, has_alarm).await;
        }
        let listed = damage::known(&self.repository, &self.repository.backups().await?).await?;
        ensure!(
            listed == unreadable,
            "{listed:?} are listed as damaged, not {unreadable:?}"
        );
        self.manual.take_if(|(id, _)| listed.contains(id));
        self.repository.forget(Vec::from_iter(listed)).await?;
        self.trim_history().await
    }

    /// Destroys the cluster, and continues in a new one with the same directory and schedule.
    pub(super) async fn rebuild(&mut self) -> Result<()> {
        self.client.close().await?;
        for server in lock(&self.world.cluster.servers).clone() {
            server.host.crash(Crash::Kill);
        }
        // New hosts start with the true time, for which their certificates must be valid.
        Host::TEST.set_clock_offset(0);
        let mut shape = self.world.cluster.shape.clone();
        shape.prefix = format!("new-{}-", self.rebuilds);
        self.world = Box::pin(World::start(shape)).await;
        self.client = self.world.cluster.admin().clone();
        *lock(&self.file) = self.world.cluster.client_file("admin");
        self.rebuilds += 1;
        self.build("/data", 0).await?;
        self.add_schedule().await?;
        let snapshot = self.pass(DAYS_MIN).await;
        self.check(snapshot).await?;
        let series = Series::all(readable(&self.repository.backups().await?));
        ensure!(
            series.len() == 1,
            "the backups of /data are {} series",
            series.len()
        );
        Ok(())
    }
}
