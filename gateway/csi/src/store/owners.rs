//! Records which node owns a ReadWriteOnce volume.
//!
//! The owner's name is an attribute of the directory around the volume, so it outlives every process. It never expires,
//! because a node that is only cut off would write on when it returns.

use super::volumes::DATA;
use super::{Store, Volume};
use crate::error::{Failure, Result, unless};
use quarry_client::LockOptions;
use quarry_common::Code;
use quarry_common::wire::meta::XattrMode;

const OWNER: &str = "user.quarry.csi.node";

/// `yes` if the claim has access modes for both one node and many, of which the kubelet passes on only the first.
/// Volumes of release 0.3.0 lack it.
pub(super) const SHARED: &str = "user.quarry.csi.shared";

pub(crate) fn in_use(volume: &Volume, owner: &str) -> Failure {
    let id = volume.id.as_str();
    let owner = owner.escape_debug();
    let text = format!(
        "volume '{id}' is for one node at a time, and node '{owner}' has it: stop its pods there, or, if that node is \
         switched off, delete it or give it the taint node.kubernetes.io/out-of-service"
    );
    Failure(tonic::Code::FailedPrecondition, text)
}

impl Store {
    /// The node that keeps `node` from using the volume.
    pub(crate) async fn other_owner(&self, volume: &Volume, node: &str) -> Result<Option<String>> {
        let is_shared = self.note(volume.attr.parent, SHARED).await?.as_deref() == Some("yes");
        let owner = self.owner(volume).await?;
        Ok(owner.filter(|owner| owner != node && !is_shared))
    }

    pub(crate) async fn owner(&self, volume: &Volume) -> Result<Option<String>> {
        self.note(volume.attr.parent, OWNER).await
    }

    /// Makes `node` the owner of a volume that has none.
    pub(crate) async fn claim(&self, volume: &Volume, node: &str, is_mounted: bool) -> Result<()> {
        let home = volume.attr.parent;
        match self.note(home, SHARED).await?.as_deref() {
            Some("yes") => return Ok(()),
            // Release 0.3.0 staged volumes without a record.
            None if !is_mounted && self.owner(volume).await?.is_none() => {
                if let Some(machine) = self.open_on(volume).await? {
                    return Err(in_use(volume, &machine));
                }
            }
            _ => {}
        }
        loop {
            match self.owner(volume).await? {
                Some(owner) if owner == node => return Ok(()),
                Some(owner) => return Err(in_use(volume, &owner)),
                None => {
                    let (name, value) = (OWNER.as_bytes(), node.as_bytes());
                    let set = self
                        .client
                        .set_xattr_inode(home, name, value, XattrMode::Create);
                    unless(Code::Exists, set.await)?;
                }
            }
        }
    }

    /// Ends the ownership of `node`, if it has the volume.
    pub(crate) async fn release(&self, volume: &Volume, node: &str) -> Result<()> {
        if self.owner(volume).await?.as_deref() != Some(node) {
            return Ok(());
        }
        // Of two nodes that displace a third, the slower must not remove the record of the faster.
        let home = self.home(&volume.id);
        let lock = self.client.lock(&home, LockOptions::default()).await?;
        if self.owner(volume).await?.as_deref() == Some(node) {
            self.remove_note(volume.attr.parent, OWNER).await?;
        }
        Ok(lock.release().await?)
    }

    /// A machine on which the driver's user has a file of the volume open.
    async fn open_on(&self, volume: &Volume) -> Result<Option<String>> {
        let inside = format!("/volumes/{}/{DATA}/", volume.id.as_str());
        let clients = unless(Code::NotSupported, self.client.list_clients().await)?;
        for client in clients.unwrap_or_default() {
            let open = client.open_files().unwrap_or_default();
            let paths = self.client.visible_paths(open).await?;
            if paths
                .values()
                .any(|path| String::from_utf8_lossy(path).contains(&inside))
            {
                return Ok(Some(
                    client.remote.map_or(client.user, |remote| remote.machine()),
                ));
            }
        }
        Ok(None)
    }
}
