//! The state that all hollow dataservers share: one decoded map, and the names of each disk's chunks.

use crate::site::client_options;
use quarry_client::{Client, ClientFile};
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, DiskId, Epoch, PoolId};
use quarry_common::map::ClusterMap;
use quarry_common::sync::lock;
use quarry_common::wire::data::{ReplicaInfo, ReplicaState};
use quarry_common::{Code, Error, Result};
use quarry_dataserver::repair::core::Group;
use quarry_dataserver::repair::filling::groups_by_disk;
use quarry_dataserver::server::hollow::Hollow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// A map, and the groups that each disk should backfill.
#[derive(Default)]
pub struct View {
    pub map: Arc<ClusterMap>,
    pub filling: BTreeMap<DiskId, Vec<Group>>,
}

/// The replicas of a disk, without their data.
#[derive(Default)]
pub struct Inventory {
    pub replicas: BTreeMap<(PoolId, ChunkId), ReplicaInfo>,
    pub unconfirmed: BTreeSet<(PoolId, ChunkId)>,
}

#[derive(Default)]
pub struct World {
    pub view: watch::Sender<Arc<View>>,
    /// The newest epoch that any host has heard of.
    wanted: watch::Sender<Epoch>,
    /// The server of each disk, while it runs.
    pub servers: Mutex<BTreeMap<DiskId, Arc<Hollow>>>,
    pub inventories: Mutex<BTreeMap<DiskId, Inventory>>,
    /// Holds up all backfill, which otherwise takes no time.
    pub is_backfill_paused: AtomicBool,
    /// UDP payload between the hosts and the metaservers, in both directions.
    pub bytes: AtomicU64,
}

impl World {
    pub fn map(&self) -> Arc<ClusterMap> {
        Arc::clone(&self.view.borrow().map)
    }

    /// Keeps the shared map as new as any host's. That costs the leader as much as one more host.
    pub async fn follow(&self, file: ClientFile) -> Result<()> {
        let client = Client::connect_with(file, client_options()).await?;
        let mut wanted = self.wanted.subscribe();
        while wanted
            .wait_for(|epoch| *epoch > self.map().epoch)
            .await
            .is_ok()
        {
            let map = client.refresh_map().await?;
            let filling = groups_by_disk(&map, |_| true);
            self.view.send_replace(Arc::new(View { map, filling }));
        }
        Ok(())
    }

    /// Waits for a map of at least this epoch.
    pub async fn view_of(&self, epoch: Epoch) -> Arc<View> {
        if self.map().epoch < epoch {
            self.wanted
                .send_modify(|wanted| *wanted = epoch.max(*wanted));
        }
        let mut views = self.view.subscribe();
        let view = views.wait_for(|view| view.map.epoch >= epoch).await;
        Arc::clone(&view.expect("the world has the sender"))
    }

    pub fn server_of(&self, disk: DiskId) -> Result<Arc<Hollow>> {
        let found = lock(&self.servers).get(&disk).cloned();
        found.ok_or_else(|| Error::new(Code::Unreachable, format!("disk {disk} is down")))
    }

    pub fn with_disk<T>(&self, disk: DiskId, work: impl FnOnce(&mut Inventory) -> T) -> T {
        work(lock(&self.inventories).entry(disk).or_default())
    }

    pub fn replica(&self, disk: DiskId, name: (PoolId, ChunkId)) -> Option<ReplicaInfo> {
        self.with_disk(disk, |disk| disk.replicas.get(&name).copied())
    }

    pub fn store(&self, disk: DiskId, name: (PoolId, ChunkId), len: u32, crc: Crc) {
        let state = ReplicaState::Sealed;
        self.with_disk(disk, |disk| {
            disk.replicas.insert(name, ReplicaInfo { len, crc, state });
            disk.unconfirmed.insert(name);
        });
    }

    pub fn delete(&self, disk: DiskId, names: &[(PoolId, ChunkId)]) {
        self.with_disk(disk, |disk| {
            for name in names {
                disk.replicas.remove(name);
                disk.unconfirmed.remove(name);
            }
        });
    }

    /// Drops the replicas of groups in which a disk has no role, as a dataserver does without asking the leader. Returns
    /// the number of replicas of each remaining chunk.
    pub fn clean_up(&self) -> BTreeMap<(PoolId, ChunkId), usize> {
        let (map, mut counts) = (self.map(), BTreeMap::new());
        for (disk, inventory) in lock(&self.inventories).iter_mut() {
            let Inventory {
                replicas,
                unconfirmed,
            } = inventory;
            replicas.retain(|(pool, chunk), _| {
                map.locate(*pool, *chunk)
                    .is_ok_and(|(_, row)| row.sources().contains(disk))
            });
            unconfirmed.retain(|name| replicas.contains_key(name));
            for name in replicas.keys() {
                *counts.entry(*name).or_default() += 1;
            }
        }
        counts
    }
}
