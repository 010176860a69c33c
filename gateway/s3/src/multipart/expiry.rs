//! Removes abandoned uploads, and the files of those that a gateway was ending when it crashed.
//!
//! Every gateway does this. They need no coordination, because only one of them can end an upload.

use super::names::{self, UploadId};
use super::upload_dir::{self, UploadDir};
use crate::gateway::Gateway;
use quarry_client::Client;
use quarry_common::ids::InodeId;
use quarry_common::limits::PAGE_ENTRIES_MAX;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, Expectation, Op, Read, ReadReply, SetAttr, SetTime};
use quarry_common::{Code, Error, Result};
use std::sync::Arc;
use std::time::Duration;

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(3_600);

/// Sweeps the uploads directories until the future is dropped. An expiry of zero keeps uploads for ever.
pub(crate) async fn expire_uploads(gateway: Arc<Gateway>) {
    let expiry = if gateway.config.upload_expiry.is_zero() {
        Duration::MAX
    } else {
        gateway.config.upload_expiry
    };
    loop {
        if let Err(error) = sweep_all(&gateway, expiry).await {
            tracing::warn!(%error, "cannot search for abandoned uploads");
        }
        tokio::time::sleep((expiry / 4).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

/// Uploads directories have an undelete period of their own. The metaserver has an index of such directories, so they
/// are found without a walk, and without permission to read the buckets.
async fn sweep_all(gateway: &Gateway, expiry: Duration) -> Result<()> {
    let root = [gateway.root(), b"/".as_slice()].concat();
    let dir = gateway.client.stat(&root).await?.inode;
    let ReadReply::Settled(settled) = gateway.client.read(Read::Settled { dir }).await? else {
        return Err(Error::bug("the metaserver did not reply with directories"));
    };
    for some in settled.chunks(PAGE_ENTRIES_MAX) {
        let inodes: Vec<_> = some.iter().map(|settled| settled.dir).collect();
        for attr in gateway
            .client
            .stat_inodes(&inodes)
            .await?
            .into_iter()
            .flatten()
        {
            // The owner may have been removed. Only the gateway of an admin can clean up then.
            let client = gateway
                .client_of(attr.uid)
                .unwrap_or_else(|| gateway.client.clone());
            match sweep(&client, &attr, expiry).await {
                Ok(()) => {}
                Err(error) if upload_dir::is_gone(&error) => {}
                // This gateway may not act as the owner, who is root or an admin.
                Err(error) if matches!(error.code, Code::AccessDenied | Code::NotPermitted) => {}
                Err(error) => {
                    tracing::warn!(dir = %attr.inode, %error, "cannot remove abandoned uploads");
                }
            }
        }
    }
    Ok(())
}

/// Sweeps a directory if it is its owner's uploads directory.
async fn sweep(client: &Client, dir: &Attr, expiry: Duration) -> Result<()> {
    let name = names::uploads_name(dir.uid);
    if client.lookup(dir.parent, name.as_bytes()).await?.inode != dir.inode {
        return Ok(());
    }
    let mut entries = client.list(dir.inode, true);
    while let Some(entry) = entries.next().await? {
        let attr = entry
            .attr
            .filter(|attr| upload_dir::is_own_directory(attr, dir.uid));
        let (Some((id, has_ended)), Some(attr)) = (UploadId::of_directory(&entry.name), attr)
        else {
            continue;
        };
        let upload = UploadDir {
            id,
            inode: attr.inode,
            uploads: dir.inode,
        };
        if has_ended || end_if_abandoned(client, &upload, &attr, expiry).await? {
            upload.clean_up(client).await;
        }
    }
    upload_dir::remove_if_empty(client, dir.inode).await
}

/// Reads the cluster's clock, by setting the access time of a directory that the user owns.
pub(crate) async fn cluster_time(client: &Client, dir: InodeId) -> Result<Nanos> {
    let touch = SetAttr {
        atime: Some(SetTime::Now),
        ..SetAttr::default()
    };
    Ok(client.set_attr_inode(dir, touch).await?.ctime)
}

/// Ends an upload that has received no part for `expiry`, by both this machine's clock and the cluster's.
async fn end_if_abandoned(
    client: &Client,
    upload: &UploadDir,
    attr: &Attr,
    expiry: Duration,
) -> Result<bool> {
    let is_expired_at = |now: Nanos| now.since(attr.ctime) > expiry;
    if !is_expired_at(Nanos::now()) {
        return Ok(false);
    }
    if !is_expired_at(cluster_time(client, upload.uploads).await?) {
        return Ok(false);
    }
    let unchanged = Expectation::Inode {
        inode: attr.inode,
        modified_at: attr.modified_at,
    };
    let end = Op::List {
        expectations: vec![unchanged],
        ops: vec![upload.end()],
    };
    match client.mutate(end).await {
        Ok(_) => {
            tracing::info!(upload = %upload.id, uid = attr.uid.0, parts = attr.size, "an abandoned upload has expired");
            Ok(true)
        }
        Err(error) if error.code == Code::Changed || upload_dir::is_gone(&error) => Ok(false),
        Err(error) => Err(error),
    }
}
