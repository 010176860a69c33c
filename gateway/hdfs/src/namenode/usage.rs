//! Reports the size of a tree, from the counters that every directory has, and sets its quota.
//!
//! Hadoop's name quota includes the directory itself, and its space quota counts every replica. Quarry's do neither.

use super::cluster::replicas;
use super::paths;
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::proto::*;
use quarry_common::Code;
use quarry_common::wire::meta::gateway::Detail;
use quarry_common::wire::meta::quota::{LimitChange, Quota, QuotaChange};
use quarry_common::wire::meta::{FileKind, Op, View};

/// Java reads this as -1.
const NO_QUOTA: u64 = u64::MAX;

/// In a request, this leaves a quota as it is.
const KEEP_QUOTA: u64 = i64::MAX.cast_unsigned();

/// Keeps a number positive for Java. Sparse files can add up to more.
fn signed(number: u64) -> u64 {
    number.min(i64::MAX.cast_unsigned())
}

async fn summary(call: &Call, path: &str) -> Result<ContentSummary> {
    // `-du` asks for each entry of a directory, so a final link is not followed.
    let Some(paths::Node::Entry(found)) = paths::lookup(call, path, Detail::Entry).await? else {
        return Err(paths::not_found(path));
    };
    let mut quota = Quota::NONE;
    let (bytes, files, directories) = match found.attr.kind {
        FileKind::Directory => {
            if found.client.view() == View::Live {
                quota = own_quota(&found).await?;
            }
            let usage = found.client.usage(&found.path).await?;
            (usage.bytes, usage.files, usage.directories + 1)
        }
        FileKind::Symlink => (0, 1, 0),
        _ => (found.attr.size, 1, 0),
    };
    let replicated = |bytes: u64| signed(bytes.saturating_mul(replicas(call)));
    Ok(ContentSummary {
        length: signed(bytes),
        file_count: files,
        directory_count: directories,
        quota: quota
            .files
            .map_or(NO_QUOTA, |files| signed(files.saturating_add(1))),
        space_consumed: replicated(bytes),
        space_quota: quota.bytes.map_or(NO_QUOTA, replicated),
        ..ContentSummary::default()
    })
}

async fn own_quota(dir: &paths::Found) -> Result<Quota> {
    let quotas = dir.client.quotas_inode(dir.attr.inode).await;
    Ok(match quotas {
        // A summary needs only the permission to read the directory.
        Err(error) if error.code == Code::AccessDenied => Quota::NONE,
        quotas => {
            let own = quotas?
                .into_iter()
                .find(|status| status.dir == dir.attr.inode);
            own.map_or(Quota::NONE, |status| status.quota)
        }
    })
}

/// Translates a quota of a request. `convert` returns `None` for a value that is out of range.
fn limit(value: u64, convert: impl FnOnce(u64) -> Option<u64>) -> Result<LimitChange> {
    match value {
        KEEP_QUOTA => Ok(LimitChange::Keep),
        NO_QUOTA => Ok(LimitChange::Remove),
        _ => {
            let limit = convert(value).filter(|_| value < KEEP_QUOTA);
            limit.map(LimitChange::Set).ok_or_else(|| {
                Class::IllegalArgument.error(format!("invalid quota {}", value.cast_signed()))
            })
        }
    }
}

pub(super) async fn set_quota(call: &Call, request: SetQuotaRequest) -> Result<SetQuotaResponse> {
    let path = &request.path;
    if request.storage_type.is_some() {
        let text = "quotas by storage type are not supported: set a space quota instead";
        return Err(Class::UnsupportedOperation.error(text));
    }
    let change = QuotaChange {
        bytes: limit(request.storagespace_quota, |space| {
            space.checked_div(replicas(call))
        })?,
        files: limit(request.namespace_quota, |names| names.checked_sub(1))?,
    };
    let attr = paths::find_live(call, path).await?;
    if attr.kind != FileKind::Directory {
        return Err(Class::PathIsNotDirectory.error(format!("{path}: not a directory")));
    }
    let dir = attr.inode;
    let set = call.client.mutate(Op::SetQuota { dir, change }).await;
    set.map_err(|error| RemoteError::from(error).context(path))?;
    Ok(SetQuotaResponse {})
}

pub(super) async fn get_content_summary(
    call: &Call,
    request: GetContentSummaryRequest,
) -> Result<GetContentSummaryResponse> {
    let summary = summary(call, &request.path).await?;
    Ok(GetContentSummaryResponse { summary })
}

pub(super) async fn get_quota_usage(
    call: &Call,
    request: GetQuotaUsageRequest,
) -> Result<GetQuotaUsageResponse> {
    let summary = summary(call, &request.path).await?;
    let usage = QuotaUsage {
        file_and_directory_count: summary.file_count + summary.directory_count,
        quota: summary.quota,
        space_consumed: summary.space_consumed,
        space_quota: summary.space_quota,
    };
    Ok(GetQuotaUsageResponse { usage })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_keeps_clears_or_sets_a_quota() {
        let names = |value| limit(value, |names| names.checked_sub(1)).ok();
        assert_eq!(names(KEEP_QUOTA), Some(LimitChange::Keep));
        assert_eq!(names(NO_QUOTA), Some(LimitChange::Remove));
        assert_eq!(names(1), Some(LimitChange::Set(0)));
        assert_eq!((names(0), names((-2_i64).cast_unsigned())), (None, None));
    }
}
