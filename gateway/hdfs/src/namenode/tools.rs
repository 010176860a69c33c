//! The calls behind `hdfs groups` and `hdfs dfsadmin`.

use super::names::to_hadoop;
use super::{cluster, paths};
use crate::call::Call;
use crate::error::{Class, Result};
use crate::proto::*;
use quarry_common::Error;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::{GatewayAnswer, GatewayRead};

/// The type of `-listOpenFiles -blockingDecommission`. No open file blocks a drain.
const BLOCKING_DECOMMISSION: i32 = 2;

pub(super) async fn get_groups_for_user(
    call: &Call,
    request: GetGroupsForUserRequest,
) -> Result<GetGroupsForUserResponse> {
    let name = call.gateway.short_name(&request.user).await?;
    let gids = call
        .gateway
        .users
        .find(|directory| Some(directory.user(&name)?.gids.clone()))
        .await?;
    Ok(GetGroupsForUserResponse {
        groups: gids
            .into_iter()
            .flatten()
            .map(|gid| call.group_name(gid))
            .collect(),
    })
}

pub(super) async fn refresh_users(call: &Call, (): ()) -> Result<()> {
    Ok(call.gateway.users.reload().await?)
}

pub(super) async fn refresh_nodes(call: &Call, (): ()) -> Result<()> {
    Ok(call.gateway.peers.reload().await?)
}

/// The namespace is always saved, so this reports that no further checkpoint was made.
pub(super) async fn save_namespace(_: &Call, (): ()) -> Result<SaveNamespaceResponse> {
    Ok(SaveNamespaceResponse { saved: Some(false) })
}

/// Succeeds only if the cluster knows of no damage. Finding the files takes a scan, which only an admin may run.
pub(super) async fn list_corrupt_file_blocks(
    call: &Call,
    request: ListCorruptFileBlocksRequest,
) -> Result<ListCorruptFileBlocksResponse> {
    paths::find(call, &request.path).await?;
    let stats = cluster::redundancy(&call.gateway.client.status().await?);
    match stats.missing_blocks + stats.corrupt_blocks {
        0 => Ok(ListCorruptFileBlocksResponse::default()),
        _ => Err(Class::Io
            .error("some data of the cluster is unreadable: 'quarry fsck' lists the files")),
    }
}

/// Lists the leased files whose paths the caller may resolve.
pub(super) async fn list_open_files(
    call: &Call,
    request: ListOpenFilesRequest,
) -> Result<ListOpenFilesResponse> {
    let mut after = InodeId(request.id.cast_unsigned());
    let mut entries = Vec::new();
    let prefix = request.path.unwrap_or_default();
    let shards = call.gateway.client.shard_count().await?;
    while entries.is_empty() && after.shard().0 < shards && request.types != [BLOCKING_DECOMMISSION]
    {
        let GatewayAnswer::Leases(leases) = call
            .client
            .gateway_read(GatewayRead::Leases { after })
            .await?
        else {
            return Err(Error::bug("the metaserver did not answer with leases").into());
        };
        let next_shard = InodeId::new(ShardId(after.shard().0 + 1).slot(), 0);
        after = leases.last().map_or(next_shard, |(inode, _)| *inode);
        for (inode, lease) in leases {
            let path = match paths::path_of(&call.client, inode).await {
                Err(error) if error.class == Class::AccessControl => None,
                path => path?.map(|path| to_hadoop(&path)),
            };
            entries.extend(path.filter(|path| path.starts_with(&prefix)).map(|path| {
                OpenFileEntry {
                    id: inode.0.cast_signed(),
                    path,
                    client_name: lease.holder,
                    client_machine: "-".to_owned(),
                }
            }));
        }
    }
    Ok(ListOpenFilesResponse {
        has_more: !entries.is_empty(),
        entries,
    })
}
