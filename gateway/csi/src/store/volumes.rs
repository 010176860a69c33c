//! Creates, finds and deletes volumes.

use super::owners::SHARED;
use super::{Id, Store};
use crate::error::{Failure, Result, not_found, unless};
use crate::parameters::{Parameters, Size};
use quarry_client::{Keep, LimitChange, Quota, QuotaChange, Transfer, TreeOptions, copy_tree};
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::{Attr, Op, RenameMode, SetAttr, Snapshot, XattrMode};
use quarry_common::{Code, Error};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

pub(super) const DATA: &str = "data";
const NEW: &str = "new-";
const ORIGIN: &[u8] = b"user.quarry.csi";

/// Starts the name of a snapshot that exists while a volume is cloned.
const CLONE: &str = "csi.clone-";

/// The first contents of a volume.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Source {
    Empty,
    Snapshot(String),
    Volume(String),
}

/// The request that created a volume, with which a repeated one is compared.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    pub parameters: Parameters,
    pub source: Source,
}

/// A volume that exists.
pub struct Volume {
    pub id: Id,
    /// The directory that pods mount.
    pub path: Vec<u8>,
    pub attr: Attr,
}

impl Store {
    /// The directory around a volume.
    pub(super) fn home(&self, id: &Id) -> Vec<u8> {
        self.path(&["volumes", id.as_str()])
    }

    pub(crate) async fn find_volume(&self, id: &str) -> Result<Option<Volume>> {
        let Some(parsed) = Id::parse(id) else {
            return Ok(None);
        };
        let names = ["volumes", id, DATA];
        Ok(self.directory(&names).await?.map(|attr| Volume {
            id: parsed,
            path: self.path(&names),
            attr,
        }))
    }

    pub(crate) async fn volume(&self, id: &str) -> Result<Volume> {
        self.find_volume(id)
            .await?
            .ok_or_else(|| not_found("volume", id))
    }

    /// `None` for a volume that an admin has made by hand.
    pub(crate) async fn origin(&self, volume: &Volume) -> Result<Option<Origin>> {
        let value = unless(
            Code::NoAttribute,
            self.client
                .get_xattr_inode(volume.attr.parent, ORIGIN)
                .await,
        )?;
        Ok(value.and_then(|value| serde_json::from_slice(&value).ok()))
    }

    /// The volume's own limit in bytes.
    pub(crate) async fn quota(&self, volume: &Volume) -> Result<Option<u64>> {
        Ok(self.limits(volume).await?.bytes)
    }

    pub(super) async fn limits(&self, volume: &Volume) -> Result<Quota> {
        let all = self.client.quotas_inode(volume.attr.inode).await?;
        Ok(all
            .iter()
            .find(|status| status.dir == volume.attr.inode)
            .map_or(Quota::NONE, |status| status.quota))
    }

    pub(crate) async fn set_quota(
        &self,
        path: &[u8],
        bytes: Option<u64>,
        files: Option<u64>,
    ) -> Result<()> {
        let [bytes, files] =
            [bytes, files].map(|limit| limit.map_or(LimitChange::Keep, LimitChange::Set));
        Ok(self
            .client
            .set_quota(path, QuotaChange { bytes, files })
            .await?)
    }

    /// Creates a volume, which appears complete or not at all. Returns its capacity.
    pub(crate) async fn create_volume(
        &self,
        id: &Id,
        origin: &Origin,
        size: Size,
        is_shared: bool,
    ) -> Result<Option<u64>> {
        let source = match &origin.source {
            Source::Empty => None,
            Source::Snapshot(name) => Some(
                self.find_snapshot(name)
                    .await?
                    .ok_or_else(|| not_found("snapshot", name))?,
            ),
            Source::Volume(name) => {
                let volume = self.volume(name).await?;
                let snapshot = self
                    .snapshot_once(&volume, &format!("{CLONE}{}", id.as_str()))
                    .await?;
                Some((volume.id, snapshot))
            }
        };
        let built = Box::pin(self.build(id, origin, size, is_shared, source.as_ref())).await;
        if let (Source::Volume(_), Some((_, snapshot))) = (&origin.source, &source) {
            self.remove_snapshot(snapshot).await?;
        }
        if built.is_err() {
            self.remove_leftovers(id).await.ok();
        }
        built
    }

    async fn build(
        &self,
        id: &Id,
        origin: &Origin,
        size: Size,
        is_shared: bool,
        source: Option<&(Id, Snapshot)>,
    ) -> Result<Option<u64>> {
        let mut quota = size.quota();
        let client = &self.client;
        let parameters = &origin.parameters;
        if let (Some(quota), Some((_, snapshot))) = (quota, source)
            && snapshot.bytes > quota
        {
            let text = format!(
                "the source has {} bytes, more than the requested capacity of {quota}",
                snapshot.bytes
            );
            return Err(Failure(tonic::Code::OutOfRange, text));
        }
        self.remove_leftovers(id).await?;
        unless(Code::Exists, client.mkdir(&self.home(id), 0o755).await)?;
        let home = self.directory(&["volumes", id.as_str()]).await?;
        let home = home
            .ok_or_else(|| not_found("the directory of volume", id.as_str()))?
            .inode;
        // A controller that has lost its leadership may still be at work.
        let name = format!("{NEW}{:016x}", rand::random::<u64>());
        let path = self.path(&["volumes", id.as_str(), &name]);
        let mut set = SetAttr {
            mode: parameters.mode,
            uid: parameters.uid.map(Uid),
            gid: parameters.gid.map(Gid),
            ..SetAttr::default()
        };
        if let Some((volume, snapshot)) = source {
            self.copy(volume, snapshot, &path).await?;
            // Kubernetes keeps the `restoreSize` that release 0.3.0 reported, which was the used size.
            quota = size.quota_for_copy(self.restore_size(volume, snapshot).await?);
        } else {
            client.mkdir(&path, 0o700).await?;
            set.mode.get_or_insert(0o777);
            set.uid.get_or_insert(Uid(0));
            set.gid.get_or_insert(Gid(0));
        }
        client.set_attr(&path, false, set).await?;
        self.set_quota(&path, quota, parameters.files).await?;
        if parameters.undelete.is_some() {
            client
                .set_undelete(&self.home(id), parameters.undelete)
                .await?;
        }
        self.set_note(home, SHARED, if is_shared { "yes" } else { "no" })
            .await?;
        let value = serde_json::to_vec(origin)
            .map_err(|error| Error::bug("cannot encode a volume's origin").with_source(error))?;
        let ops = vec![
            Op::SetXattr {
                inode: home,
                name: ORIGIN.to_vec(),
                value,
                mode: XattrMode::Set,
            },
            Op::Rename {
                from: home,
                from_name: name.into(),
                to: home,
                to_name: DATA.into(),
                mode: RenameMode::NoReplace,
            },
        ];
        client
            .mutate(Op::List {
                expectations: Vec::new(),
                ops,
            })
            .await?;
        Ok(quota)
    }

    /// Copies a volume as it is in a snapshot. The copy shares its chunks.
    async fn copy(&self, volume: &Id, snapshot: &Snapshot, to: &[u8]) -> Result<()> {
        let view = self.client.in_snapshot(snapshot, &self.home(volume));
        let from = self.path(&["volumes", volume.as_str(), DATA]);
        let options = TreeOptions {
            owners: true,
            ..TreeOptions::default()
        };
        let transfer = Arc::new(Transfer::new(options, Arc::default()));
        let report = copy_tree(
            &view,
            &from,
            view.lstat(&from).await?,
            to,
            Keep::All,
            &transfer,
        )
        .await?;
        let failure = report
            .failed
            .into_iter()
            .map(|(_, error)| error)
            .next()
            .or(transfer.given_up());
        failure.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Deletes a volume if it exists. Its snapshots stay.
    pub(crate) async fn delete_volume(&self, id: &Id) -> Result<()> {
        if let Some(volume) = self.find_volume(id.as_str()).await? {
            // A full cluster must not prevent the deletion.
            if let Err(Failure(_, text)) = self.record_capacity(&volume).await {
                tracing::warn!("cannot record the capacity of '{}': {text}", id.as_str());
            }
            self.client.remove_tree(&volume.path).await?;
        }
        self.remove_leftovers(id).await
    }

    /// Removes unfinished copies, and the directory of a volume that is gone and has no snapshots.
    pub(super) async fn remove_leftovers(&self, id: &Id) -> Result<()> {
        let Some(home) = self.directory(&["volumes", id.as_str()]).await? else {
            return Ok(());
        };
        let mut entries = self.client.list(home.inode, false);
        while let Some(entry) = entries.next().await? {
            match String::from_utf8_lossy(&entry.name) {
                name if name.starts_with(NEW) => {
                    self.client
                        .remove_tree(&self.path(&["volumes", id.as_str(), &name]))
                        .await?
                }
                _ => return Ok(()),
            };
        }
        for snapshot in self.client.snapshots_of(home.inode).await? {
            if snapshot.dir == home.inode && snapshot.name.starts_with(CLONE.as_bytes()) {
                self.remove_snapshot(&snapshot).await?;
            }
        }
        unless(Code::NotEmpty, self.client.rmdir(&self.home(id)).await)?;
        Ok(())
    }
}
