//! Checks, renews and ends write leases.
//!
//! No timer watches a lease. The limits are applied when another client has an interest in the file.

use crate::blocks::{BlockId, DEFAULT_LAYOUT};
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::namenode::paths;
use crate::proto::{
    CompleteRequest, CompleteResponse, FsyncRequest, FsyncResponse, IsFileClosedRequest,
    IsFileClosedResponse, RecoverLeaseRequest, RecoverLeaseResponse, RenewLeaseRequest,
    RenewLeaseResponse,
};
use quarry_common::Code;
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::{Attr, View, WriteLease};
use std::time::Duration;

/// After this much silence of the holder, another writer may take over. Clients renew at half this interval.
const SOFT_LIMIT: Duration = Duration::from_secs(60);

/// After this much silence of the holder, the file counts as closed.
const HARD_LIMIT: Duration = Duration::from_secs(20 * 60);

/// Returns the file of a writer's call. Writers name it by its id where they can, since it may have been renamed.
pub(super) async fn written_file(call: &Call, src: &str, id: Option<u64>) -> Result<InodeId> {
    match id {
        None | Some(0) => Ok(paths::find_live(call, src).await?.inode),
        Some(id) => Ok(InodeId(id)),
    }
}

/// Returns the lease of a file if the caller holds it under the name `holder`.
pub(crate) async fn own_lease(
    call: &Call,
    name: &str,
    inode: InodeId,
    holder: &str,
) -> Result<WriteLease> {
    held(call, name, call.client.write_lease(inode).await, holder)
}

/// Like [`own_lease`], and refuses a new block that does not fit into a quota, as HDFS does.
pub(super) async fn own_lease_for_block(
    call: &Call,
    name: &str,
    inode: InodeId,
    holder: &str,
) -> Result<WriteLease> {
    let lease = call
        .client
        .write_lease_for_block(inode, DEFAULT_LAYOUT.block_size);
    held(call, name, lease.await, holder)
}

fn held(
    call: &Call,
    name: &str,
    lease: quarry_common::Result<Option<WriteLease>>,
    holder: &str,
) -> Result<WriteLease> {
    let lease = lease.map_err(|error| RemoteError::from(error).context(name))?;
    lease
        .filter(|lease| lease.uid == call.caller.uid && lease.holder == holder)
        .ok_or_else(|| lease_ended(name, holder))
}

fn lease_ended(name: &str, holder: &str) -> RemoteError {
    Class::LeaseExpired.error(format!(
        "{name}: client {holder} has no lease on the file: it was closed, or another client has \
         recovered the lease"
    ))
}

pub(super) fn being_written(name: &str, lease: &WriteLease) -> RemoteError {
    Class::AlreadyBeingCreated.error(format!(
        "{name} is being written by {}: wait until that client closes it, or recover its lease",
        lease.holder
    ))
}

/// Returns the lease of a file, unless it is past the soft limit, in which case it is revoked.
pub(super) async fn live_lease(call: &Call, inode: InodeId) -> Result<Option<WriteLease>> {
    let Some(lease) = call.client.write_lease(inode).await? else {
        return Ok(None);
    };
    if call.gateway.client.lease_idle_time(&lease).await? < SOFT_LIMIT {
        return Ok(Some(lease));
    }
    call.client
        .revoke_lease(inode, Some(lease.generation))
        .await?;
    Ok(None)
}

/// Fails if a live client is writing the file.
pub(crate) async fn ensure_closed(call: &Call, path: &str, inode: InodeId) -> Result<()> {
    match live_lease(call, inode).await? {
        Some(lease) => Err(being_written(path, &lease)),
        None => Ok(()),
    }
}

/// Records that the client is alive, for all its leases.
pub(crate) async fn renew_lease(
    call: &Call,
    request: RenewLeaseRequest,
) -> Result<RenewLeaseResponse> {
    let client = &call.gateway.client;
    client
        .renew_leases(call.caller.uid, &request.client_name)
        .await?;
    Ok(RenewLeaseResponse {})
}

/// Confirms the lease. Acknowledged data is already durable and counted in the file's length.
pub(crate) async fn fsync(call: &Call, request: FsyncRequest) -> Result<FsyncResponse> {
    let inode = written_file(call, &request.src, request.file_id).await?;
    own_lease(call, &request.src, inode, &request.client).await?;
    Ok(FsyncResponse {})
}

/// Releases the lease, and checks that the file has the length that its writer expects.
pub(crate) async fn complete(call: &Call, request: CompleteRequest) -> Result<CompleteResponse> {
    let attr = match release(call, &request).await {
        Err(error) if error.class == Class::LeaseExpired => closed(call, &request, error).await?,
        released => released?,
    };
    if let Some(last) = &request.last {
        check_length(&request.src, attr.size, BlockId::end_of(last)?)?;
    }
    Ok(CompleteResponse { result: true })
}

async fn release(call: &Call, request: &CompleteRequest) -> Result<Attr> {
    let (src, holder) = (&request.src, &request.client_name);
    let inode = match &request.last {
        Some(last) => BlockId::of(last)?.inode,
        None => written_file(call, src, request.file_id).await?,
    };
    let recent = call.gateway.recent_leases.take(inode, holder);
    if let (None, Some(generation)) = (&request.last, recent) {
        match call.client.release_lease(inode, generation).await {
            // The holder may have a newer lease.
            Err(error) if error.code == Code::Stale => {}
            released => return released.map_err(|error| RemoteError::from(error).context(src)),
        }
    }
    let generation = match &request.last {
        // The block's stamp is the generation of the lease, which saves a round trip.
        Some(last) => Version(last.generation_stamp),
        None => own_lease(call, src, inode, holder).await?.generation,
    };
    let released = call.client.release_lease(inode, generation).await;
    released.map_err(|error| match error.code {
        Code::Stale => lease_ended(src, holder),
        _ => RemoteError::from(error).context(src),
    })
}

/// Handles a `complete` whose lease has ended. It succeeds only as a retry, whose first attempt released the lease.
async fn closed(call: &Call, request: &CompleteRequest, ended: RemoteError) -> Result<Attr> {
    let inode = written_file(call, &request.src, request.file_id).await?;
    match call.client.stat_inode(inode).await {
        Ok(attr) if attr.links > 0 => call.is_retry.then_some(attr).ok_or(ended),
        Err(error) if error.code != Code::Stale => Err(error.into()),
        _ => Err(Class::FileNotFound.error(format!(
            "File does not exist: {}: it was deleted or replaced while it was being written",
            request.src
        ))),
    }
}

/// Fails unless the committed length of a file is the one that its writer has counted.
pub(super) fn check_length(name: &str, committed: u64, counted: u64) -> Result<()> {
    if committed == counted {
        return Ok(());
    }
    Err(Class::Io.error(format!(
        "{name} has {committed} bytes, but its writer has counted {counted}: write the file again"
    )))
}

/// Fences the file's writer, if it has one. The length is final when this returns.
pub(crate) async fn recover_lease(
    call: &Call,
    request: RecoverLeaseRequest,
) -> Result<RecoverLeaseResponse> {
    let file = paths::find_file(call, &request.src).await?;
    let revoked = file.client.revoke_lease(file.attr.inode, None).await;
    revoked.map_err(|error| RemoteError::from(error).context(&request.src))?;
    Ok(RecoverLeaseResponse { result: true })
}

/// Tells whether the file has no writer, after ending a lease that is past the hard limit.
pub(crate) async fn is_file_closed(
    call: &Call,
    request: IsFileClosedRequest,
) -> Result<IsFileClosedResponse> {
    let file = paths::find_file(call, &request.src).await?;
    let inode = file.attr.inode;
    let lease = match file.client.view() {
        View::Live => call.client.write_lease(inode).await?,
        View::Snapshot { .. } => None,
    };
    let Some(lease) = lease else {
        return Ok(IsFileClosedResponse { result: true });
    };
    if call.gateway.client.lease_idle_time(&lease).await? < HARD_LIMIT {
        return Ok(IsFileClosedResponse { result: false });
    }
    // The caller may lack the right to write the file, so the lease is released in the name of its holder.
    let ended = match call.gateway.client_of(lease.uid, None).await {
        Ok(holder) => holder.release_lease(inode, lease.generation).await,
        Err(_) => {
            call.client
                .revoke_lease(inode, Some(lease.generation))
                .await
        }
    };
    Ok(IsFileClosedResponse {
        result: ended.is_ok(),
    })
}
