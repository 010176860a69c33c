//! Creates, finds and deletes the snapshots of volumes.

use super::{Id, Store, Volume};
use crate::error::{Failure, Result, unless};
use quarry_common::Code;
use quarry_common::wire::meta::{Snapshot, SnapshotChange};

const TO_VOLUMES: &str = "../volumes/";

/// The volume's quota when it was last snapshotted or deleted, or 0 for none. Snapshots keep attributes, but no quotas.
const CAPACITY: &str = "user.quarry.csi.capacity";

fn snapshot_name(id: &str) -> String {
    format!("csi-{id}")
}

impl Store {
    fn link(&self, id: &Id) -> Vec<u8> {
        self.path(&["snapshots", id.as_str()])
    }

    /// The volume for which a snapshot's id is reserved.
    async fn volume_of(&self, id: &Id) -> Result<Option<Id>> {
        let target = unless(Code::NotFound, self.client.read_link(&self.link(id)).await)?
            .unwrap_or_default();
        Ok(String::from_utf8_lossy(&target)
            .strip_prefix(TO_VOLUMES)
            .and_then(Id::parse))
    }

    async fn named(&self, volume: &Id, name: &str) -> Result<Option<Snapshot>> {
        let Some(home) = self.directory(&["volumes", volume.as_str()]).await? else {
            return Ok(None);
        };
        let all = self.client.snapshots_of(home.inode).await?;
        Ok(all
            .into_iter()
            .find(|one| one.dir == home.inode && one.name == name.as_bytes()))
    }

    /// Takes a snapshot, unless an earlier attempt has.
    pub(super) async fn snapshot_once(&self, volume: &Volume, name: &str) -> Result<Snapshot> {
        match self.named(&volume.id, name).await? {
            Some(snapshot) => Ok(snapshot),
            None => {
                self.record_capacity(volume).await?;
                let home = self.home(&volume.id);
                Ok(self.client.take_snapshot(&home, name.as_bytes()).await?)
            }
        }
    }

    pub(super) async fn record_capacity(&self, volume: &Volume) -> Result<()> {
        let bytes = self.quota(volume).await?.unwrap_or(0).to_string();
        self.set_note(volume.attr.parent, CAPACITY, &bytes).await
    }

    /// The capacity of a snapshot's volume, or 0 if that is unlimited or unknown.
    pub(crate) async fn restore_size(&self, volume: &Id, snapshot: &Snapshot) -> Result<u64> {
        let past = Store {
            client: self.client.in_snapshot(snapshot, &self.home(volume)),
            root: self.root.clone(),
        };
        let mut capacity = past.number(snapshot.dir, CAPACITY).await?;
        // Release 0.3.0 recorded none, so the latest capacity stands in.
        if capacity.is_none() {
            capacity = match self.find_volume(volume.as_str()).await? {
                Some(volume) => self.quota(&volume).await?,
                None => self.number(snapshot.dir, CAPACITY).await?,
            };
        }
        Ok(capacity
            .filter(|bytes| *bytes > 0)
            .map_or(0, |bytes| bytes.max(snapshot.bytes)))
    }

    pub(super) async fn remove_snapshot(&self, snapshot: &Snapshot) -> Result<()> {
        Ok(self
            .client
            .change_snapshot(snapshot, SnapshotChange::Delete)
            .await?)
    }

    /// Returns a snapshot and its volume, which may have been deleted.
    pub(crate) async fn find_snapshot(&self, id: &str) -> Result<Option<(Id, Snapshot)>> {
        let Some(parsed) = Id::parse(id) else {
            return Ok(None);
        };
        let Some(volume) = self.volume_of(&parsed).await? else {
            return Ok(None);
        };
        Ok(self
            .named(&volume, &snapshot_name(id))
            .await?
            .map(|snapshot| (volume, snapshot)))
    }

    pub(crate) async fn create_snapshot(&self, id: &Id, volume: &str) -> Result<(Id, Snapshot)> {
        if let Some((of, snapshot)) = self.find_snapshot(id.as_str()).await?
            && of.as_str() == volume
        {
            return Ok((of, snapshot));
        }
        let volume = self.volume(volume).await?;
        let target = format!("{TO_VOLUMES}{}", volume.id.as_str());
        unless(
            Code::Exists,
            self.client.symlink(target.as_bytes(), &self.link(id)).await,
        )?;
        if self.volume_of(id).await?.as_ref() != Some(&volume.id) {
            let text = format!("snapshot '{}' belongs to another volume", id.as_str());
            return Err(Failure(tonic::Code::AlreadyExists, text));
        }
        let snapshot = self
            .snapshot_once(&volume, &snapshot_name(id.as_str()))
            .await?;
        Ok((volume.id, snapshot))
    }

    pub(crate) async fn delete_snapshot(&self, id: &Id) -> Result<()> {
        let Some(volume) = self.volume_of(id).await? else {
            return Ok(());
        };
        if let Some(snapshot) = self.named(&volume, &snapshot_name(id.as_str())).await? {
            self.remove_snapshot(&snapshot).await?;
        }
        self.remove_leftovers(&volume).await?;
        Ok(self.client.unlink(&self.link(id)).await?)
    }
}
