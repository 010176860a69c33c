//! A kernel keeps a dentry until its mount is notified, whatever the client's cache holds. No such dentry stays wrong.
//!
//! The clients change a few names in a tree that spans shards, while the admin restores it from a snapshot.

use super::Shared;
use super::member::Member;
use crate::world::{World, lock};
use quarry_client::{
    BoxFuture, Client, InvalidationHandler, Names, OwnChange, Transfer, TreeOptions,
};
use quarry_common::error::{Code, Result};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::quota::{LimitChange, QuotaChange};
use quarry_common::wire::meta::{Changes, RenameMode};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::time::sleep;

const TOP: &[u8] = b"/restored";
const DIRS: [&[u8]; 2] = [b"/restored/left", b"/restored/right"];
const NAMES: [&[u8]; 2] = [b"a", b"b"];

type Place = (InodeId, &'static [u8]);

/// The inode of each name, or `None` for a negative dentry.
type Dentries = BTreeMap<(InodeId, Vec<u8>), Option<InodeId>>;

/// Stands in for the kernel under a mount.
pub struct Kernel {
    /// How long an invalidation takes.
    delay: Duration,
    dentries: Mutex<Dentries>,
}

impl Kernel {
    pub fn new(delay: Duration) -> Arc<Kernel> {
        let dentries = Mutex::default();
        Arc::new(Kernel { delay, dentries })
    }

    fn get(&self, (dir, name): Place) -> Option<Option<InodeId>> {
        lock(&self.dentries).get(&(dir, name.to_vec())).copied()
    }
}

impl InvalidationHandler for Kernel {
    fn changed(&self, changes: Changes) -> BoxFuture<'_> {
        Box::pin(async move {
            if !self.delay.is_zero() {
                sleep(self.delay).await;
            }
            lock(&self.dentries).retain(|place, _| !changes.names.contains(place));
        })
    }

    fn changed_here(&self, _: &[OwnChange]) {}

    fn forgotten(&self, names: Names) {
        for (dir, names) in names {
            for name in names {
                lock(&self.dentries).remove(&(dir, name.into()));
            }
        }
    }

    fn all_changed(&self, names: Names) -> BoxFuture<'_> {
        Box::pin(async {
            self.changed(Changes::default()).await;
            self.forgotten(names);
        })
    }
}

pub struct Tree {
    places: Vec<Place>,
    snapshot: Client,
}

impl Tree {
    pub async fn create(world: &World) -> Tree {
        let (admin, shards) = (world.cluster.admin(), world.cluster.shape.shards);
        let mkdir = async |path| {
            let shard = ShardId(world.number(0..shards.into()) as u32);
            admin.mkdir_in_shard(path, 0o755, shard).await.unwrap()
        };
        mkdir(TOP).await;
        let mut places = Vec::new();
        for path in DIRS {
            let dir = mkdir(path).await.inode;
            // A restore keeps a directory that has a quota, and replaces its entries.
            let quota = QuotaChange {
                files: LimitChange::Set(1 << 30),
                ..QuotaChange::REMOVE
            };
            admin.set_quota(path, quota).await.unwrap();
            admin.create_in(dir, NAMES[0], 0o644, true).await.unwrap();
            places.extend(NAMES.map(|name| (dir, name)));
        }
        let snapshot = admin.take_snapshot(TOP, b"first").await.unwrap();
        let snapshot = admin.in_snapshot(&snapshot, TOP);
        Tree { places, snapshot }
    }
}

impl Shared {
    /// Lets all clients change names at once, sometimes during a restore, and then checks their kernels.
    pub async fn change_dentries(&self) {
        let restore = async {
            if self.world.chance(30) {
                let transfer = Arc::new(Transfer::new(TreeOptions::default(), Arc::default()));
                match self.tree.snapshot.restore(TOP, TOP, &transfer).await {
                    Ok(_) => self.world.count("restores"),
                    Err(error) => tracing::info!("a restore has failed: {error:?}"),
                }
            }
        };
        let tasks: Vec<_> = self
            .members()
            .iter()
            .map(|member| member.spawn(Member::change_a_name))
            .collect();
        restore.await;
        for task in tasks {
            task.await.unwrap();
        }
        for place in &self.tree.places {
            self.check_dentry(*place).await;
        }
    }

    /// Asks the admin's client for the truth, because a member's own lookup would register the name again.
    async fn check_dentry(&self, place: Place) {
        // A client that was paused needs a moment, and a call that has failed may still take effect.
        for attempt in 0.. {
            let Ok(current) = find(self.world.cluster.admin(), place).await else {
                return;
            };
            let is_stale = |member: &Member| {
                let kept = member
                    .kernel
                    .get(place)
                    .inspect(|_| self.world.count("kept-dentries"));
                kept.is_some_and(|kept| kept != current)
            };
            let Some(member) = self.members().into_iter().find(is_stale) else {
                return;
            };
            assert!(
                attempt < 10,
                "stale dentry on {}: {place:?} now leads to {current:?}",
                member.machine.host.name()
            );
            let moment = async { sleep(Duration::from_millis(200)).await };
            member.machine.spawn(moment).await.unwrap();
        }
    }
}

impl Member {
    /// Answers the kernel as a mount does: it may keep the dentry only if the client's cache agrees.
    fn reply(&self, (dir, name): Place, inode: Option<InodeId>) {
        let cache = self.client.metadata_cache_of(dir);
        let is_covered = cache.name(dir, name, Instant::now()) == Some(inode);
        let mut dentries = lock(&self.kernel.dentries);
        if is_covered {
            dentries.insert((dir, name.to_vec()), inode)
        } else {
            dentries.remove(&(dir, name.to_vec()))
        };
    }

    async fn resolve(&self, place: Place) -> Result<Option<InodeId>> {
        if let Some(inode) = self.kernel.get(place) {
            return Ok(inode);
        }
        let inode = find(&self.client, place).await?;
        self.reply(place, inode);
        Ok(inode)
    }

    async fn change_a_name(self) -> Result<()> {
        let (world, client) = (&self.shared.world, &self.client);
        world.pause(0..50).await;
        let [from, to] = [(); 2].map(|()| world.pick(&self.shared.tree.places).unwrap());
        let (source, target) = (self.resolve(from).await?, self.resolve(to).await?);
        let change = async {
            match (source, target) {
                (None, _) => {
                    let made = client.create_in(from.0, from.1, 0o644, true).await?;
                    self.reply(from, Some(made.inode));
                }
                (Some(inode), None) if world.chance(50) => {
                    client.link_in(inode, to.0, to.1).await?;
                    self.reply(to, source);
                }
                _ if source == target => {
                    client.unlink_in(from.0, from.1).await?;
                    self.reply(from, None);
                }
                _ => {
                    client.rename_in(from, to, RenameMode::Replace).await?;
                    self.reply(from, None);
                    self.reply(to, source);
                }
            }
            Result::<()>::Ok(())
        };
        // The kernel revalidates dentries without the lock of their directory.
        let other = world.pick(&self.shared.tree.places).unwrap();
        let (changed, resolved) = tokio::join!(Box::pin(change), self.resolve(other));
        let refusals = [Code::NotFound, Code::Exists, Code::Stale, Code::CrossDevice];
        match changed {
            Err(error) if !refusals.contains(&error.code) => Err(error),
            _ => resolved.map(drop),
        }
    }
}

async fn find(client: &Client, (dir, name): Place) -> Result<Option<InodeId>> {
    match client.lookup(dir, name).await {
        Err(error) if error.code == Code::NotFound => Ok(None),
        found => Ok(Some(found?.inode)),
    }
}
