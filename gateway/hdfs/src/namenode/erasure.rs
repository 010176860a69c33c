//! Maps the erasure coding policies of HDFS to Quarry's redundancy policies.
//!
//! Only directories report a policy. A client that saw one on a file would try to stripe the data itself.

use super::paths;
use crate::call::Call;
use crate::error::{Class, Result};
use crate::proto::*;
use quarry_common::erasure::Scheme;
use quarry_common::map::Redundancy;
use quarry_common::wire::meta::convert::RedundancyPolicy;
use quarry_common::wire::meta::{FileKind, GatewayOp, View};

/// Data is converted at this age, so that the temporary files of jobs never are.
const AFTER_SECONDS: u32 = 3_600;

/// Clients take lower ids for the policies that are built into HDFS.
const FIRST_ID: u32 = 64;

const ENABLED: i32 = 2;

/// A policy for each erasure pool.
fn offered(call: &Call) -> Vec<(Scheme, ErasureCodingPolicy)> {
    let map = call.gateway.client.map();
    let schemes = map
        .topology
        .pools
        .values()
        .filter_map(|pool| match pool.redundancy {
            Redundancy::Erasure(scheme) => Some(scheme),
            Redundancy::Replicated { .. } => None,
        });
    let describe = |(id, scheme): (u32, Scheme)| {
        let (data_units, parity_units) = (scheme.data() as u32, scheme.parity() as u32);
        let policy = ErasureCodingPolicy {
            name: Some(format!("RS-{data_units}-{parity_units}-1024k")),
            schema: Some(EcSchema {
                codec_name: "rs".to_owned(),
                data_units,
                parity_units,
            }),
            cell_size: Some(1 << 20),
            id,
            state: Some(ENABLED),
        };
        (scheme, policy)
    };
    (FIRST_ID..).zip(schemes).map(describe).collect()
}

pub(super) async fn get_policies(call: &Call, (): ()) -> Result<ErasureCodingPoliciesResponse> {
    Ok(ErasureCodingPoliciesResponse {
        ec_policies: offered(call)
            .into_iter()
            .map(|(_, policy)| policy)
            .collect(),
    })
}

pub(super) async fn get_policy(
    call: &Call,
    request: GetErasureCodingPolicyRequest,
) -> Result<ErasureCodingPolicyResponse> {
    let found = paths::find(call, &request.src).await?;
    let all = offered(call);
    let mut ec_policy = None;
    if !all.is_empty()
        && found.attr.kind == FileKind::Directory
        && found.client.view() == View::Live
        && let Some(effective) = call.client.redundancy(&found.path).await?
        && let RedundancyPolicy::Erasure { scheme, .. } = effective.policy
    {
        ec_policy = all
            .into_iter()
            .find(|(own, _)| *own == scheme)
            .map(|(_, policy)| policy);
    }
    Ok(ErasureCodingPolicyResponse { ec_policy })
}

async fn set(call: &Call, path: &str, policy: Option<RedundancyPolicy>) -> Result<()> {
    let attr = paths::find_live(call, path).await?;
    if attr.kind != FileKind::Directory {
        return Err(Class::Io.error(format!(
            "{path}: only a directory can have an erasure coding policy"
        )));
    }
    match call
        .client
        .gateway_request(GatewayOp::SetRedundancy(
            call.caller.clone(),
            attr.inode,
            policy,
        ))
        .await
    {
        // Job submission tolerates this class, and no other.
        Err(error) if error.code == quarry_common::Code::NotSupported => {
            Err(Class::NoSuchMethod.error(error.text))
        }
        done => Ok(done.map(drop)?),
    }
}

pub(super) async fn set_policy(call: &Call, request: SetErasureCodingPolicyRequest) -> Result<()> {
    let (src, name) = (request.src, request.ec_policy_name);
    if name.as_deref() == Some("replication") {
        // MapReduce asks this for the directory of every job, and the number of policies is limited.
        return match get_policy(call, GetErasureCodingPolicyRequest { src: src.clone() })
            .await?
            .ec_policy
        {
            None => Ok(()),
            Some(_) => set(call, &src, Some(RedundancyPolicy::Replicas)).await,
        };
    }
    call.gateway.client.refresh_map().await?;
    let Some((scheme, _)) = offered(call)
        .into_iter()
        .find(|(_, policy)| name.is_none() || policy.name == name)
    else {
        let text = "no erasure pool has that policy: 'hdfs ec -listPolicies' lists them, and 'quarry pool create' adds one";
        return Err(Class::IllegalArgument.error(text));
    };
    set(
        call,
        &src,
        Some(RedundancyPolicy::Erasure {
            scheme,
            after_seconds: AFTER_SECONDS,
        }),
    )
    .await
}

pub(super) async fn unset_policy(
    call: &Call,
    request: UnsetErasureCodingPolicyRequest,
) -> Result<()> {
    set(call, &request.src, None).await
}
