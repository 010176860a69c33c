//! The programs of a user. They ignore errors and go on, as scripts do.

use super::history::{Actor, Call, Effect};
use super::mount::{Calls, contents_of, exclusive};
use super::{OLD_LEN, Run};
use crate::world::lock;
use quarry_client::SharedFile;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, LockOwner};
use std::sync::Arc;

pub struct Program {
    pub run: Arc<Run>,
    pub actor: Actor,
    pub calls: Calls,
    /// The old files that it keeps reading, although they were removed or replaced.
    pub reading: Vec<Arc<SharedFile>>,
}

impl Program {
    pub async fn work(mut self) {
        let world = self.run.world.clone();
        while world.has_faults() {
            world.think(300..7_000).await;
            let mut dir = world.pick(&self.run.dirs_of(self.actor)).unwrap();
            for _ in 0..world.number(1..9) {
                if let Err(error) = Box::pin(self.step(&mut dir)).await {
                    tracing::debug!("{:?}: {error}", self.actor);
                    if world.chance(20) && self.calls.acknowledge() {
                        self.run.handle_acknowledged(self.actor);
                    }
                }
            }
            Box::pin(self.read_old_files()).await;
        }
    }

    fn tick(&self) -> u64 {
        lock(&self.run.history).tick()
    }

    fn record(&self, start: u64, effect: Effect) {
        let call = Call {
            actor: self.actor,
            effect,
            ticks: start..self.tick(),
        };
        tracing::debug!("{call:?}");
        lock(&self.run.history).calls.push(call);
    }

    async fn step(&mut self, dir: &mut InodeId) -> Result<()> {
        let (run, start) = (self.run.clone(), self.tick());
        let name = format!("n{start}");
        match run.world.number(0..100) {
            0..12 => {
                let made = self.calls.mkdir(*dir, &name).await?;
                self.record(start, Effect::Named(*dir, name, made));
                *dir = made;
            }
            12..42 => drop(self.save(*dir, &name).await?),
            42..54 => {
                let inode = self.save(*dir, &name).await?;
                let old = run.take_old(*dir, OLD_LEN);
                let target = old.clone().map_or(format!("r{start}"), |(name, _)| name);
                self.keep_reading(old.map(|(_, inode)| inode)).await?;
                let start = self.tick();
                self.calls.rename(*dir, &name, &target).await?;
                self.record(start, Effect::Named(*dir, target, inode));
            }
            54..64 => {
                let dir = run.world.pick(&run.dirs_of(self.actor)).unwrap();
                if let Some((name, inode)) = run.take_old(dir, OLD_LEN) {
                    self.keep_reading(Some(inode)).await?;
                    let start = self.tick();
                    self.calls.unlink(dir, &name).await?;
                    self.record(start, Effect::Removed(inode));
                }
            }
            64..72 => {
                let dir = run.world.pick(&run.dirs_of(self.actor)).unwrap();
                if let Some((_, inode)) = run.take_old(dir, 0) {
                    self.fill(self.calls.open(inode).await?).await?;
                }
            }
            72..82 => *dir = run.world.pick(&run.dirs_of(self.actor)).unwrap(),
            82..87 => {
                self.calls.fsync(*dir).await?;
                lock(&run.history).syncs.push((self.actor, start));
            }
            87..93 => self.look_at_other_mount().await?,
            _ => self.add_to_list(name).await?,
        }
        Ok(())
    }

    async fn save(&self, dir: InodeId, name: &str) -> Result<InodeId> {
        let start = self.tick();
        let file = self.calls.create(dir, name).await?;
        let inode = file.inode();
        self.record(start, Effect::Exists(inode));
        self.fill(file).await.map(|()| inode)
    }

    async fn fill(&self, file: Arc<SharedFile>) -> Result<()> {
        let (world, start, inode) = (&self.run.world, self.tick(), file.inode());
        let len = world.pick(&[40, 3_000, 9_000]).unwrap();
        let pause = world.pause(if world.chance(15) { 0..1_500 } else { 0..1 });
        let data = contents_of(inode, len);
        self.calls.fill(file, &data, pause).await?;
        self.record(start, Effect::Data(inode, len));
        Ok(())
    }

    async fn keep_reading(&mut self, inode: Option<InodeId>) -> Result<()> {
        if let Some(inode) = inode.filter(|_| self.reading.len() < 2) {
            self.reading.push(self.calls.open(inode).await?);
        }
        Ok(())
    }

    async fn read_old_files(&mut self) {
        for file in &self.reading {
            let problem = match self.calls.read(file).await {
                Ok(data) if data == contents_of(file.inode(), OLD_LEN) => continue,
                Ok(_) => "wrong data".to_owned(),
                // An outage fails any call, and a removed file does not outlive the lease.
                Err(error) if error.code != Code::ClusterFull && self.run.may_lose => continue,
                Err(error) if error.code == Code::Unreachable => continue,
                Err(error) => error.to_string(),
            };
            lock(&self.run.history).violate("readers", problem);
        }
        self.reading.retain(|_| self.run.world.chance(60));
    }

    async fn look_at_other_mount(&self) -> Result<()> {
        let other = |call: &Call| call.actor.mount != self.actor.mount;
        let Some((call, dir, name, inode)) = self.run.last_name(other) else {
            return Ok(());
        };
        if self.calls.lookup(dir, &name).await? != Some(inode) {
            lock(&self.run.history).unseen.push(("lookup", call));
        }
        Ok(())
    }

    /// Adds a word to the list that all users share, under its lock.
    async fn add_to_list(&self, word: String) -> Result<()> {
        let (calls, run) = (&self.calls, &self.run);
        let (file, owner) = (calls.open(run.lock).await?, LockOwner(self.tick()));
        let updating = async {
            if file.try_lock(exclusive(owner)).await?.is_none() {
                return Err(Error::new(Code::Locked, "the list is in use"));
            }
            let list = calls.lookup(run.lists, "list").await?.unwrap();
            let mut text = calls.read(&calls.open(list).await?).await?;
            text.extend(format!(" {word:500}").bytes());
            let new = calls.create(run.lists, &word).await?;
            calls.fill(new, &text, async {}).await?;
            calls.rename(run.lists, &word, "list").await
        };
        let updated = updating.await;
        let start = self.tick();
        updated.and(calls.unlock(&file, owner).await)?;
        let mut history = lock(&run.history);
        history.syncs.push((self.actor, start));
        history.listed.insert(word);
        Ok(())
    }
}
