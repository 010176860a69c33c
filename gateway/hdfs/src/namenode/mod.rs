//! Routes every IPC call to its handler, and serves the calls for names, attributes, snapshots and the cluster.
//!
//! Results and exception classes follow HDFS, since clients depend on them.

mod acls;
mod attributes;
mod cluster;
mod concat;
mod delete;
mod diff;
pub(crate) mod direct;
mod erasure;
mod existing;
pub(crate) mod links;
mod listing;
mod mkdirs;
mod names;
mod once;
pub(crate) mod paths;
mod policies;
mod rename;
mod safe_mode;
mod snapshots;
pub(crate) mod status;
mod tools;
pub(crate) mod trash;
mod usage;
mod xattrs;

pub(crate) use existing::ExistingDirectories;
pub(crate) use mkdirs::make_parents;
pub(crate) use safe_mode::SafeMode;

use crate::call::Call;
use crate::error::{Class, Result};
use crate::proto::GetFileInfoRequest;
use crate::{auth, datanode, writes};
use bytes::Bytes;
use prost::Message;
use std::pin::Pin;
use std::time::Instant;

/// The encoded response of a call that has not started yet. It is boxed so that each call takes only its own memory.
type Answer<'a> = Pin<Box<dyn Future<Output = Result<Vec<u8>>> + Send + 'a>>;

fn answer<'a, Request, Response, Handling>(
    call: &'a Call,
    request: Bytes,
    handler: impl FnOnce(&'a Call, Request) -> Handling + Send + 'a,
) -> Answer<'a>
where
    Request: Message + Default + 'a,
    Response: Message + 'a,
    Handling: Future<Output = Result<Response>> + Send + 'a,
{
    Box::pin(async move {
        let request = Request::decode(request)?;
        Ok(handler(call, request).await?.encode_to_vec())
    })
}

macro_rules! table {
    ($(#[$doc:meta])* $name:ident { $($method:literal => $handler:path,)* }) => {
        $(#[$doc])*
        fn $name<'a>(call: &'a Call, method: &str, request: &Bytes) -> Option<(&'static str, Answer<'a>)> {
            match method {
                $($method => Some(($method, answer(call, request.clone(), $handler))),)*
                _ => None,
            }
        }
    };
}

table! {
    /// The calls that are also served in safe mode.
    unrestricted {
        "getFileInfo" => status::get_file_info,
        "getLocatedFileInfo" => status::get_located_file_info,
        "getFileLinkInfo" => status::get_file_link_info,
        "getLinkTarget" => status::get_link_target,
        "getBlockLocations" => status::get_block_locations,
        "getPreferredBlockSize" => status::get_preferred_block_size,
        "getListing" => listing::get_listing,
        "checkAccess" => attributes::check_access,
        "getAclStatus" => acls::get_acl_status,
        "getXAttrs" => xattrs::get_xattrs,
        "listXAttrs" => xattrs::list_xattrs,
        "getContentSummary" => usage::get_content_summary,
        "getQuotaUsage" => usage::get_quota_usage,
        "getSnapshotListing" => snapshots::get_snapshot_listing,
        "getSnapshottableDirListing" => snapshots::get_snapshottable_dir_listing,
        "getSnapshotDiffReport" => diff::get_snapshot_diff_report,
        "getSnapshotDiffReportListing" => diff::get_snapshot_diff_report_listing,

        "getServerDefaults" => cluster::get_server_defaults,
        "getFsStats" => cluster::get_fs_stats,
        "getFsReplicatedBlockStats" => cluster::get_fs_replicated_block_stats,
        "getFsECBlockGroupStats" => cluster::get_fs_ec_block_group_stats,
        "getDatanodeReport" => cluster::get_datanode_report,
        "getSlowDatanodeReport" => cluster::get_slow_datanode_report,
        "msync" => cluster::msync,
        "getHAServiceState" => cluster::get_ha_service_state,
        "getServiceStatus" => cluster::get_service_status,
        "monitorHealth" => cluster::monitor_health,
        "setSafeMode" => safe_mode::set_safe_mode,

        "getStoragePolicy" => policies::get_storage_policy,
        "getStoragePolicies" => policies::get_storage_policies,
        "getErasureCodingPolicy" => erasure::get_policy,
        "getErasureCodingPolicies" => erasure::get_policies,
        "getEZForPath" => policies::get_ez_for_path,
        "listEncryptionZones" => policies::list_encryption_zones,
        "getEnclosingRoot" => policies::get_enclosing_root,
        "getDataEncryptionKey" => datanode::get_data_encryption_key,

        "getGroupsForUser" => tools::get_groups_for_user,
        "refreshUserToGroupsMappings" => tools::refresh_users,
        "refreshSuperUserGroupsConfiguration" => tools::refresh_users,
        "refreshNodes" => tools::refresh_nodes,
        "saveNamespace" => tools::save_namespace,
        "listOpenFiles" => tools::list_open_files,
        "listCorruptFileBlocks" => tools::list_corrupt_file_blocks,

        "abandonBlock" => writes::abandon_block,
        "getAdditionalDatanode" => writes::get_additional_datanode,
        "updateBlockForPipeline" => writes::update_block_for_pipeline,
        "updatePipeline" => writes::update_pipeline,
        "fsync" => writes::fsync,
        "complete" => writes::complete,
        "renewLease" => writes::renew_lease,
        "isFileClosed" => writes::is_file_closed,
        "reportBadBlocks" => writes::report_bad_blocks,
        "getReplicaVisibleLength" => writes::get_replica_visible_length,

        "getDelegationToken" => auth::get_delegation_token,
        "renewDelegationToken" => auth::renew_delegation_token,
        "cancelDelegationToken" => auth::cancel_delegation_token,
    }
}

table! {
    /// The calls that safe mode refuses.
    modifying {
        "create" => writes::create,
        "append" => writes::append,
        "addBlock" => writes::add_block,
        "recoverLease" => writes::recover_lease,

        "mkdirs" => mkdirs::mkdirs,
        "createSymlink" => mkdirs::create_symlink,
        "rename" => rename::rename,
        "rename2" => rename::rename2,
        "delete" => delete::delete,
        "concat" => concat::concat,
        "truncate" => attributes::truncate,

        "setPermission" => attributes::set_permission,
        "setOwner" => attributes::set_owner,
        "setTimes" => attributes::set_times,
        "setQuota" => usage::set_quota,
        "setReplication" => attributes::set_replication,
        "setAcl" => acls::set_acl,
        "modifyAclEntries" => acls::modify_acl_entries,
        "removeAclEntries" => acls::remove_acl_entries,
        "removeDefaultAcl" => acls::remove_default_acl,
        "removeAcl" => acls::remove_acl,
        "setXAttr" => xattrs::set_xattr,
        "removeXAttr" => xattrs::remove_xattr,
        "setStoragePolicy" => policies::set_storage_policy,
        "unsetStoragePolicy" => policies::unset_storage_policy,
        "setErasureCodingPolicy" => erasure::set_policy,
        "unsetErasureCodingPolicy" => erasure::unset_policy,

        "allowSnapshot" => snapshots::allow_snapshot,
        "disallowSnapshot" => snapshots::disallow_snapshot,
        "createSnapshot" => snapshots::create_snapshot,
        "renameSnapshot" => snapshots::rename_snapshot,
        "deleteSnapshot" => snapshots::delete_snapshot,
    }
}

/// Serves one call of any protocol. Their method names are distinct.
pub(crate) async fn dispatch(call: &Call, method: &str, request: Bytes) -> Result<Vec<u8>> {
    let began_at = Instant::now();
    let (op, mut outcome) = execute(call, method, request.clone()).await;
    if let Err(error) = &mut outcome
        && error.class == Class::AccessControl
    {
        // A call that has a path has it in its first field.
        let path = GetFileInfoRequest::decode(request)
            .ok()
            .map(|request| request.src)
            .filter(|path| path.starts_with('/'));
        Box::pin(auth::refusals::denied(call, op, path, error)).await;
    }
    let error = outcome.as_ref().err();
    let error = error.map(|error| format!("{:?}", error.class));
    let requests = &call.gateway.metrics.requests;
    requests.observe(op, began_at.elapsed(), error);
    outcome
}

/// Runs a call. Also returns its name from the tables, because a client's own text must not become a metric's label.
async fn execute(call: &Call, method: &str, request: Bytes) -> (&'static str, Result<Vec<u8>>) {
    if let Some((op, answer)) = unrestricted(call, method, &request) {
        return (op, answer.await);
    }
    let Some((op, answer)) = modifying(call, method, &request) else {
        let method: String = method.chars().take(100).collect();
        let text = format!("Unknown method {method}: Quarry's HDFS gateway does not support it");
        return ("unknown", Err(Class::NoSuchMethod.error(text)));
    };
    match safe_mode::ensure_off(call).await {
        Ok(()) => (op, answer.await),
        Err(error) => (op, Err(error)),
    }
}
