//! Storage policies and encryption zones, answered as by an HDFS that uses neither.

use super::paths;
use crate::call::Call;
use crate::error::{Class, Result};
use crate::proto::*;

/// The default policy of HDFS, which keeps all replicas on disks. It is the only one here.
const HOT_POLICY: &str = "HOT";

/// The id that HDFS gives that policy.
pub(super) const HOT_POLICY_ID: u32 = 7;

fn hot_policy() -> BlockStoragePolicy {
    BlockStoragePolicy {
        policy_id: HOT_POLICY_ID,
        name: HOT_POLICY.to_owned(),
        creation_policy: StorageTypes {
            storage_types: vec![StorageType::Disk as i32],
        },
        ..BlockStoragePolicy::default()
    }
}

pub(super) async fn get_storage_policy(
    call: &Call,
    request: GetStoragePolicyRequest,
) -> Result<GetStoragePolicyResponse> {
    paths::find(call, &request.path).await?;
    let storage_policy = hot_policy();
    Ok(GetStoragePolicyResponse { storage_policy })
}

pub(super) async fn get_storage_policies(
    _: &Call,
    _: GetStoragePoliciesRequest,
) -> Result<GetStoragePoliciesResponse> {
    let policies = vec![hot_policy()];
    Ok(GetStoragePoliciesResponse { policies })
}

pub(super) async fn set_storage_policy(
    call: &Call,
    request: SetStoragePolicyRequest,
) -> Result<SetStoragePolicyResponse> {
    paths::find_live(call, &request.src).await?;
    if !request.policy_name.eq_ignore_ascii_case(HOT_POLICY) {
        let text = format!("Quarry has only the storage policy {HOT_POLICY}");
        return Err(Class::IllegalArgument.error(text));
    }
    Ok(SetStoragePolicyResponse {})
}

pub(super) async fn unset_storage_policy(
    call: &Call,
    request: UnsetStoragePolicyRequest,
) -> Result<UnsetStoragePolicyResponse> {
    paths::find_live(call, &request.src).await?;
    Ok(UnsetStoragePolicyResponse {})
}

/// The path need not exist.
pub(super) async fn get_ez_for_path(
    _: &Call,
    _: GetEzForPathRequest,
) -> Result<GetEzForPathResponse> {
    Ok(GetEzForPathResponse {})
}

pub(super) async fn list_encryption_zones(
    _: &Call,
    _: ListEncryptionZonesRequest,
) -> Result<ListEncryptionZonesResponse> {
    Ok(ListEncryptionZonesResponse { has_more: false })
}

/// Without encryption zones, a rename is possible between any two paths.
pub(super) async fn get_enclosing_root(
    _: &Call,
    _: GetEnclosingRootRequest,
) -> Result<GetEnclosingRootResponse> {
    Ok(GetEnclosingRootResponse {
        enclosing_root_path: Some("/".to_owned()),
    })
}
