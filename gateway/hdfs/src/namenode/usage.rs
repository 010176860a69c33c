//! Reports the size of a tree, from the counters that every directory has.

use super::cluster::replicas;
use super::paths;
use crate::call::Call;
use crate::error::Result;
use crate::proto::*;
use quarry_common::wire::meta::FileKind;

/// Java reads this as -1.
const NO_QUOTA: u64 = u64::MAX;

/// Keeps a number positive for Java. Sparse files can add up to more.
fn signed(number: u64) -> u64 {
    number.min(i64::MAX.cast_unsigned())
}

async fn summary(call: &Call, path: &str) -> Result<ContentSummary> {
    let found = paths::find(call, path).await?;
    let (bytes, files, directories) = match found.attr.kind {
        FileKind::Directory => {
            let usage = found.client.usage(&found.path).await?;
            (usage.bytes, usage.files, usage.directories + 1)
        }
        _ => (found.attr.size, 1, 0),
    };
    Ok(ContentSummary {
        length: signed(bytes),
        file_count: files,
        directory_count: directories,
        quota: NO_QUOTA,
        space_consumed: signed(bytes.saturating_mul(replicas(call))),
        space_quota: NO_QUOTA,
        ..ContentSummary::default()
    })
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
