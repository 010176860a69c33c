//! A node's part in keeping a ReadWriteOnce volume on one node. `store::owners` has the protocol.

use crate::error::{Failure, Result};
use crate::node::{at, node};
use crate::service::Service;
use crate::store::{Id, Volume};
use quarry_mount::{MountEntry, mount_table};
use rustix::mount::UnmountFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;

/// The interval between reads of the mount table, and between attempts to get a lock back.
const SCAN_EVERY: Duration = Duration::from_secs(2);

/// How often a node checks who owns a mounted volume. It is well below the grace period of a silent owner.
const CHECK_EVERY: Duration = Duration::from_secs(15);

/// How long an outage may delay unstaging.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether an access mode needs the node to own the volume.
pub fn is_exclusive(mode: i32, writes: bool) -> bool {
    match mode {
        1 | 2 | 6 | 7 => true, // SINGLE_NODE_*
        4 => writes,           // MULTI_NODE_SINGLE_WRITER
        _ => false,
    }
}

/// This node's mounts, oldest first, with the ids of their volumes.
fn mounts() -> Result<Vec<(String, MountEntry)>> {
    let failed = |error| {
        Failure(
            Code::Internal,
            format!("cannot read the mount table: {error}"),
        )
    };
    let with_id = |entry: MountEntry| {
        let (_, id) = entry
            .source
            .strip_suffix("/data")?
            .rsplit_once("/volumes/")?;
        Some((id.to_owned(), entry))
    };
    let all = mount_table().map_err(failed)?.into_iter();
    Ok(all
        .filter(MountEntry::is_ours)
        .filter_map(with_id)
        .collect())
}

fn is_mounted(id: &str) -> Result<bool> {
    Ok(mounts()?.iter().any(|(of, _)| of == id))
}

/// Aborts the mount of a directory that has been replaced. The pods' bind mounts stay, and give ENOTCONN.
async fn abort_mount(id: &Id) -> Result<()> {
    let mut aborted = BTreeSet::new();
    for (of, MountEntry { device, place, .. }) in mounts()? {
        if of == id.as_str() && aborted.insert(device) {
            tracing::warn!("volume '{of}' has changed nodes: aborting its old mount");
            let flags = UnmountFlags::FORCE | UnmountFlags::DETACH;
            let abort = move |place: &Path| Ok(rustix::mount::unmount(place, flags)?);
            at(&place.to_string_lossy(), abort).await?;
        }
    }
    Ok(())
}

/// The caller must have reserved the volume.
async fn abort_if_fenced(service: &Service, volume: &Volume) -> Result<()> {
    let (store, node) = (service.store()?, &node(service)?.id);
    if store.is_fenced(volume, node).await? {
        abort_mount(&volume.id).await?;
        store.clear_fence(volume, node).await?;
    }
    Ok(())
}

/// Returns a volume if this node may use it in the access mode `mode`.
pub async fn admit(service: &Service, id: &str, mode: i32, writes: bool) -> Result<Volume> {
    let (store, node) = (service.store()?, &node(service)?.id);
    let volume = store.volume(id).await?;
    abort_if_fenced(service, &volume).await?;
    let is_exclusive = is_exclusive(mode, writes);
    if !(is_exclusive || writes) {
        return Ok(volume);
    }
    if Box::pin(store.displace_owner(&volume, node)).await? {
        abort_mount(&volume.id).await?;
    }
    if is_exclusive {
        let is_mounted = is_mounted(id)?;
        Box::pin(store.claim(&volume, node, is_mounted)).await?;
    }
    store.volume(id).await
}

/// Gives up a volume that is no longer mounted here. After a failure, the next node treats this one as dead.
pub async fn release(service: &Service, id: &str) {
    let work = async {
        let (store, is_mounted) = (service.store()?, is_mounted(id)?);
        match store.find_volume(id).await? {
            Some(volume) if !is_mounted => store.release(&volume, &node(service)?.id).await,
            _ => Ok(()),
        }
    };
    let reason = match timeout(RELEASE_TIMEOUT, Box::pin(work)).await {
        Ok(Ok(())) => return,
        Ok(Err(Failure(_, text))) => text,
        Err(_) => "the cluster does not answer".to_owned(),
    };
    tracing::warn!("cannot release volume '{}': {reason}", id.escape_debug());
}

/// Holds the lock of a volume that this node owns until it is lost. Otherwise waits until the next check is due.
async fn hold_once(service: &Service, id: &str) -> Result<()> {
    let (store, node) = (service.store()?, &node(service)?.id);
    if let Some(volume) = store.find_volume(id).await? {
        if let Some(lock) = store.hold(&volume, node).await? {
            let reason = lock.lost().await;
            tracing::warn!("{reason}");
            // Check again at once: until a fenced mount is aborted, it accepts writes to its open files.
            return Ok(());
        }
        if store.is_fenced(&volume, node).await? {
            let _volume = service.reserve("volume", id)?;
            abort_if_fenced(service, &volume).await?;
        }
    }
    sleep(CHECK_EVERY).await;
    Ok(())
}

async fn hold(service: Arc<Service>, id: String) {
    loop {
        if let Err(Failure(_, text)) = hold_once(&service, &id).await {
            tracing::warn!("volume '{}': {text}", id.escape_debug());
            sleep(SCAN_EVERY).await;
        }
    }
}

/// Shows other nodes that this one still uses its volumes, including those that an earlier plugin has staged.
pub async fn hold_mounted(service: &Arc<Service>) -> Infallible {
    if service.node.is_none() {
        return std::future::pending().await;
    }
    let mut tasks = BTreeMap::new();
    loop {
        match mounts() {
            Ok(all) => {
                let all = all.into_iter().map(|(id, entry)| (id, entry.device));
                let mounted: BTreeSet<(String, String)> = all.collect();
                tasks.retain(|mount, _| mounted.contains(mount));
                for mount in mounted {
                    let (service, id) = (Arc::clone(service), mount.0.clone());
                    let spawn = || AbortOnDropHandle::new(tokio::spawn(hold(service, id)));
                    tasks.entry(mount).or_insert_with(spawn);
                }
            }
            Err(Failure(_, text)) => tracing::warn!("{text}"),
        }
        sleep(SCAN_EVERY).await;
    }
}
