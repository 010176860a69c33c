//! Preserves the target's own directories, because their snapshots, superusers and shards cannot be copied back.

use super::{Replay, remove};
use crate::client::Client;
use crate::client::namespace::{if_found, shown};
use crate::mirror::record::Writer;
use crate::mirror::refuse;
use crate::snapshots::side::each;
use crate::tree::{TransferEvent, path_of};
use quarry_common::error::{Code, Result};
use quarry_common::ids::{InodeId, Uid};
use quarry_common::wire::meta::{FileKind, RenameMode};
use std::sync::Arc;

/// The part of its name that a directory keeps when it is set aside, in bytes.
const NAME_LEN_MAX: usize = 200;

/// Removes everything in the target but its directories. A full copy then prunes those.
pub(in crate::mirror) async fn clear(writer: &Writer) -> Result<()> {
    let mut level = vec![writer.dir];
    while !level.is_empty() {
        level = each(level, |dir| remove_files(writer.client.clone(), dir))
            .await?
            .concat();
    }
    Ok(())
}

/// Returns the subdirectories.
async fn remove_files(client: Client, dir: InodeId) -> Result<Vec<InodeId>> {
    let mut entries = client.list(dir, false);
    let mut below = Vec::new();
    while let Some(entry) = entries.next().await? {
        match entry.kind {
            FileKind::Directory => below.push(entry.inode),
            kind => remove(&client, dir, &entry.name, entry.inode, kind).await?,
        }
    }
    Ok(below)
}

/// A directory of the target.
#[derive(Clone)]
struct Subdirectory {
    source_parent: InodeId,
    parent: InodeId,
    name: Vec<u8>,
    inode: InodeId,
}

impl Replay {
    /// Before a full copy, removes the directories that the source lacks, and narrows the access to the others.
    pub(super) async fn prune_directories(self: &Arc<Self>) -> Result<()> {
        let mut level = self
            .subdirectories(self.source.dir, self.writer.dir)
            .await?;
        while !level.is_empty() {
            level = each(level, |dir| self.clone().prune_directory(dir))
                .await?
                .concat();
        }
        Ok(())
    }

    async fn subdirectories(
        &self,
        source_parent: InodeId,
        parent: InodeId,
    ) -> Result<Vec<Subdirectory>> {
        let mut entries = self.writer.client.list(parent, false);
        let mut found = Vec::new();
        while let Some(entry) = entries.next().await? {
            if entry.kind == FileKind::Directory {
                found.push(Subdirectory {
                    source_parent,
                    parent,
                    name: entry.name,
                    inode: entry.inode,
                });
            }
        }
        Ok(found)
    }

    async fn prune_directory(self: Arc<Self>, dir: Subdirectory) -> Result<Vec<Subdirectory>> {
        let client = &self.writer.client;
        let source = if_found(
            self.source
                .client
                .lookup(dir.source_parent, &dir.name)
                .await,
        )?;
        if let Some(source) = source.filter(|source| source.kind == FileKind::Directory) {
            self.restrict(&source, &client.stat_inode(dir.inode).await?)
                .await?;
            return self.subdirectories(source.inode, dir.inode).await;
        }
        if !self.set_aside(dir.parent, &dir.name, dir.inode).await? {
            remove(
                client,
                dir.parent,
                &dir.name,
                dir.inode,
                FileKind::Directory,
            )
            .await?;
        }
        Ok(Vec::new())
    }

    /// Moves a directory out of the target if there are snapshots in it, and returns whether it did.
    pub(super) async fn set_aside(
        &self,
        parent: InodeId,
        name: &[u8],
        inode: InodeId,
    ) -> Result<bool> {
        let Writer {
            client, id, dir, ..
        } = &self.writer;
        if *dir == InodeId::ROOT || !client.settled(inode).await?.iter().any(|one| one.snapshots) {
            return Ok(false);
        }
        let outside = client.stat_inode(*dir).await?.parent;
        let folder = format!("diverged-{id:012x}");
        let aside = match client.mkdir_in(outside, folder.as_bytes(), 0o700).await {
            Err(error) if error.code == Code::Exists => {
                client.lookup(outside, folder.as_bytes()).await?
            }
            made => made?,
        };
        // Only its former ancestors may have protected the directory.
        if aside.uid != Uid(0) || aside.mode & 0o077 != 0 {
            return refuse(format!(
                "{folder} beside the target is open to others than root: rename it"
            ));
        }
        let mut new = name[..name.len().min(NAME_LEN_MAX)].to_vec();
        new.extend(format!("-{:x}", inode.0).bytes());
        client
            .rename_in((parent, name), (aside.inode, &new), RenameMode::NoReplace)
            .await?;
        let text = format!(
            "has snapshots, so it was moved to {folder}/{} beside the target",
            shown(&new)
        );
        self.transfer
            .notify(TransferEvent::Warning(path_of(name), &text));
        Ok(true)
    }
}
