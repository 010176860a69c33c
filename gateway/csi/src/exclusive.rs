//! A node's part in keeping a ReadWriteOnce volume on one node. `store::owners` has the protocol.

use crate::error::{Failure, Result};
use crate::node::node;
use crate::service::Service;
use crate::store::{Id, Volume, in_use};
use quarry_mount::mount_table;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::timeout;
use tonic::Code;

/// How long an outage may delay unstaging.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause before the search for leftover volumes is repeated after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// Whether an access mode needs the node to own the volume.
pub fn is_exclusive(mode: i32, writes: bool) -> bool {
    match mode {
        1 | 2 | 6 | 7 => true, // SINGLE_NODE_*
        4 => writes,           // MULTI_NODE_SINGLE_WRITER
        _ => false,
    }
}

fn is_mounted(id: &str) -> Result<bool> {
    let failed = |error| {
        Failure(
            Code::Internal,
            format!("cannot read the mount table: {error}"),
        )
    };
    let table = mount_table().map_err(failed)?;
    let end = format!("/volumes/{id}/data");
    Ok(table
        .iter()
        .any(|entry| entry.is_ours() && entry.source.ends_with(&end)))
}

/// Whether the orchestrator confirms that a node is switched off.
async fn is_gone(service: &Service, node: &str) -> Result<bool> {
    let Some(script) = &service.node_gone else {
        return Ok(false);
    };
    let mut command = Command::new("sh");
    command.args(["-c", script, "sh", node]).kill_on_drop(true);
    let failed = |error| Failure(Code::Internal, format!("cannot run '{script}': {error}"));
    Ok(command.status().await.map_err(failed)?.success())
}

/// Returns a volume if this node may use it in the access mode `mode`.
pub async fn admit(service: &Service, id: &str, mode: i32, writes: bool) -> Result<Volume> {
    let store = service.store()?;
    let node = &node(service)?.id;
    let volume = store.volume(id).await?;
    let is_exclusive = is_exclusive(mode, writes);
    if (is_exclusive || writes)
        && let Some(owner) = store.other_owner(&volume, node).await?
    {
        if !is_gone(service, &owner).await? {
            return Err(in_use(&volume, &owner));
        }
        Box::pin(store.release(&volume, &owner)).await?;
    }
    if is_exclusive {
        let is_mounted = is_mounted(id)?;
        Box::pin(store.claim(&volume, node, is_mounted)).await?;
    }
    Ok(volume)
}

/// Gives up a volume that is no longer mounted here. After an error, the kubelet repeats its call.
pub async fn release(service: &Service, id: &str) -> Result<()> {
    let work = async {
        let store = service.store()?;
        let is_mounted = is_mounted(id)?;
        match store.find_volume(id).await? {
            Some(volume) if !is_mounted => store.release(&volume, &node(service)?.id).await,
            _ => Ok(()),
        }
    };
    let text = "the volume is unmounted, but the cluster does not answer";
    let released = timeout(RELEASE_TIMEOUT, Box::pin(work)).await;
    released.map_err(|_| Failure(Code::Unavailable, text.to_owned()))?
}

/// Gives up the volumes that this node owns and has not mounted. After a reboot, the kubelet does not unstage them.
pub async fn release_leftovers(service: &Service) {
    while let Err(Failure(_, text)) = Box::pin(try_release_leftovers(service)).await {
        if service.store().is_ok() {
            tracing::warn!("cannot release the unused volumes of this node yet: {text}");
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

async fn try_release_leftovers(service: &Service) -> Result<()> {
    let Some(node) = &service.node else {
        return Ok(());
    };
    let store = service.store()?;
    let mut token = String::new();
    let leftover = |id: Id| async move {
        let Some(volume) = store.find_volume(id.as_str()).await? else {
            return Ok(None);
        };
        let is_own = store.owner(&volume).await?.as_ref() == Some(&node.id);
        Ok((is_own && !is_mounted(id.as_str())?).then_some(id))
    };
    loop {
        let (ids, next) = store.page("volumes", &token, 0, leftover).await?;
        for id in ids {
            // A call that is staging the volume has claimed it, but not mounted it yet.
            let _volume = service.reserve("volume", id.as_str())?;
            release(service, id.as_str()).await?;
        }
        if next.is_empty() {
            return Ok(());
        }
        token = next;
    }
}
