//! Records which node owns a ReadWriteOnce volume, and takes the volume from a dead one.
//!
//! The owner's name is an attribute of the directory around the volume, so it outlives every process. The owner's
//! plugins hold a shared lock on that directory. A node that gets the exclusive lock notes the time, and the owner
//! removes the note when it returns. After [`GRACE`], the owner is fenced: a clone replaces the volume's directory, so
//! that the old mount knows only deleted inodes. That step needs no cooperation from the old node, so an
//! owner never has to give up its mounts because the cluster is unreachable.

use super::volumes::{CLONE, DATA, NEW};
use super::{Id, Store, Volume};
use crate::error::{Failure, Result, unless};
use quarry_client::{LockOptions, PathLock};
use quarry_common::Code;
use quarry_common::wire::meta::{Expectation, Op, RenameMode, Snapshot, XattrMode};
use std::time::{Duration, UNIX_EPOCH};

const OWNER: &str = "user.quarry.csi.node";

/// When the owner's lock was first found missing, in seconds since 1970.
const SILENT_SINCE: &str = "user.quarry.csi.silent-since";

/// `yes` if the claim has access modes for both one node and many, of which the kubelet passes on only the first.
/// Volumes of release 0.3.0 lack it.
pub(super) const SHARED: &str = "user.quarry.csi.shared";

/// The time for a plugin to restart.
const GRACE: Duration = Duration::from_secs(30);

/// The attribute that makes `node` abort its mount.
fn fence_of(node: &str) -> String {
    format!("user.quarry.csi.fenced.{}", Id::of_name(node).as_str())
}

fn in_use(volume: &Volume, owner: &str, detail: &str) -> Failure {
    let (id, owner) = (volume.id.as_str(), owner.escape_debug());
    let text =
        format!("volume '{id}' is for one node at a time, and node '{owner}' has it: {detail}");
    Failure(tonic::Code::FailedPrecondition, text)
}

const ADVICE: &str = "stop its pods there, or use ReadWriteMany";

impl Store {
    async fn owner(&self, volume: &Volume) -> Result<Option<String>> {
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
                    return Err(in_use(volume, &machine, ADVICE));
                }
            }
            _ => {}
        }
        loop {
            match self.owner(volume).await? {
                Some(owner) if owner == node => return self.remove_note(home, SILENT_SINCE).await,
                Some(owner) => return Err(in_use(volume, &owner, ADVICE)),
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

    /// If `node` owns the volume, returns a lock during which it cannot be displaced.
    pub(crate) async fn hold(&self, volume: &Volume, node: &str) -> Result<Option<PathLock>> {
        if self.owner(volume).await?.as_deref() != Some(node) {
            return Ok(None);
        }
        let options = LockOptions {
            shared: true,
            ..LockOptions::default()
        };
        let lock = self.client.lock(&self.home(&volume.id), options).await?;
        if self.owner(volume).await?.as_deref() != Some(node) {
            return Ok(None);
        }
        self.remove_note(volume.attr.parent, SILENT_SINCE).await?;
        Ok(Some(lock))
    }

    pub(crate) async fn release(&self, volume: &Volume, node: &str) -> Result<()> {
        if let Some(lock) = self.hold(volume, node).await? {
            let name = OWNER.into();
            self.unless_replaced(
                volume,
                vec![Op::RemoveXattr {
                    inode: volume.attr.parent,
                    name,
                }],
            )
            .await?;
            lock.release().await?;
        }
        self.clear_fence(volume, node).await
    }

    pub(crate) async fn is_fenced(&self, volume: &Volume, node: &str) -> Result<bool> {
        Ok(self
            .note(volume.attr.parent, &fence_of(node))
            .await?
            .is_some())
    }

    pub(crate) async fn clear_fence(&self, volume: &Volume, node: &str) -> Result<()> {
        self.remove_note(volume.attr.parent, &fence_of(node)).await
    }

    /// Fails if another node than `node` owns the volume and may be alive. Returns whether a dead one was fenced.
    pub(crate) async fn displace_owner(&self, volume: &Volume, node: &str) -> Result<bool> {
        let Some(owner) = self.owner(volume).await?.filter(|owner| owner != node) else {
            return Ok(false);
        };
        if self.note(volume.attr.parent, SHARED).await?.as_deref() == Some("yes") {
            return Ok(false);
        }
        let options = LockOptions {
            wait: Some(Duration::ZERO),
            ..LockOptions::default()
        };
        let locked = self.client.lock(&self.home(&volume.id), options).await;
        let lock = unless(Code::Locked, locked)?.ok_or_else(|| in_use(volume, &owner, ADVICE))?;
        let fenced = self.fence_after_grace(volume, &owner).await;
        lock.release().await?;
        fenced.map(|()| true)
    }

    async fn fence_after_grace(&self, volume: &Volume, owner: &str) -> Result<()> {
        let home = volume.attr.parent;
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let since = self.number(home, SILENT_SINCE).await?;
        if since.is_none() {
            self.set_note(home, SILENT_SINCE, &now.to_string()).await?;
        }
        if since.is_none_or(|since| now.saturating_sub(since) < GRACE.as_secs()) {
            let detail = format!(
                "it moves here if that node is silent for {} s",
                GRACE.as_secs()
            );
            return Err(in_use(volume, owner, &detail));
        }
        self.check_abandoned(volume, owner).await?;
        self.remove_copies(volume).await?;
        let name = format!("{NEW}{:016x}", rand::random::<u64>());
        let snapshot = self
            .snapshot_once(volume, &format!("{CLONE}.{name}"))
            .await?;
        let fenced = Box::pin(self.replace(volume, owner, &snapshot, &name)).await;
        if let Err(Failure(_, text)) = self.remove_copies(volume).await {
            tracing::warn!(
                "cannot remove a copy of volume '{}': {text}",
                volume.id.as_str()
            );
        }
        fenced
    }

    /// Checks for signs of life other than the lock, because a mount works without its plugin.
    async fn check_abandoned(&self, volume: &Volume, owner: &str) -> Result<()> {
        if let Some(machine) = self.open_on(volume).await? {
            let detail = format!("files are still open on {}", machine.escape_debug());
            return Err(in_use(volume, owner, &detail));
        }
        let is_silent = self.note(volume.attr.parent, SILENT_SINCE).await?.is_some();
        match is_silent && self.owner(volume).await?.as_deref() == Some(owner) {
            true => Ok(()),
            false => Err(in_use(volume, owner, ADVICE)),
        }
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

    /// Clones `snapshot` as `name`, and exchanges that with the volume, which then has no owner.
    async fn replace(
        &self,
        volume: &Volume,
        owner: &str,
        snapshot: &Snapshot,
        name: &str,
    ) -> Result<()> {
        let (home, id) = (volume.attr.parent, volume.id.as_str());
        let path = self.path(&["volumes", id, name]);
        self.copy(&volume.id, snapshot, &path).await?;
        self.check_abandoned(volume, owner).await?;
        let quota = self.limits(volume).await?;
        self.set_quota(&path, quota.bytes, quota.files).await?;
        let changes = self.client.diff(snapshot, None).await?;
        if changes
            .iter()
            .any(|change| change.path.starts_with(DATA.as_bytes()))
        {
            self.remove_note(home, SILENT_SINCE).await?;
            return Err(in_use(volume, owner, "its files are still changing"));
        }
        let remove = |name: &str| Op::RemoveXattr {
            inode: home,
            name: name.into(),
        };
        let ops = vec![
            remove(SILENT_SINCE),
            remove(OWNER),
            Op::SetXattr {
                inode: home,
                name: fence_of(owner).into(),
                value: Vec::new(),
                mode: XattrMode::Set,
            },
            Op::Rename {
                from: home,
                from_name: name.into(),
                to: home,
                to_name: DATA.into(),
                mode: RenameMode::Exchange,
            },
        ];
        self.unless_replaced(volume, ops).await?;
        tracing::warn!(
            "took volume '{id}' from the silent node '{}'",
            owner.escape_debug()
        );
        Ok(())
    }

    /// Applies `ops` atomically. A node that has lost its lock unawares cannot undo another's takeover.
    async fn unless_replaced(&self, Volume { attr, .. }: &Volume, ops: Vec<Op>) -> Result<()> {
        let expectations = vec![Expectation::Dentry {
            parent: attr.parent,
            name: DATA.into(),
            inode: Some(attr.inode),
        }];
        self.client.mutate(Op::List { expectations, ops }).await?;
        Ok(())
    }

    /// Removes the directories and snapshots that attempts at fencing have left.
    async fn remove_copies(&self, volume: &Volume) -> Result<()> {
        let (home, prefix) = (volume.attr.parent, format!("{CLONE}."));
        let mut entries = self.client.list(home, false);
        while let Some(entry) = entries.next().await? {
            let name = String::from_utf8_lossy(&entry.name);
            if name.starts_with(NEW) {
                let path = self.path(&["volumes", volume.id.as_str(), &name]);
                // A directory stays while it has an admin's snapshots.
                unless(Code::NotEmpty, self.client.remove_tree(&path).await)?;
            }
        }
        for snapshot in self.client.snapshots_of(home).await? {
            if snapshot.dir == home && snapshot.name.starts_with(prefix.as_bytes()) {
                self.remove_snapshot(&snapshot).await?;
            }
        }
        Ok(())
    }
}
