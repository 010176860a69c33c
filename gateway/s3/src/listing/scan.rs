//! Reads the entries for one page of a listing from the cluster.

use super::collector::{Collector, Page, Selection};
use crate::buckets;
use crate::context::Context;
use crate::{error, key};
use quarry_common::Code;
use quarry_common::limits::NAME_LEN_MAX;
use quarry_common::wire::meta::key_listing::{KeyEntry, KeyQuery};
use s3s::S3Result;

/// The fewest entries that a repeated request asks for, since the earlier ones returned too few keys.
const REPEATED_LIMIT_MIN: u32 = 256;

/// Lists a bucket. This normally takes one request to the metaserver, or two if most entries are directories.
pub(super) async fn list(
    context: &Context,
    bucket: &str,
    selection: Selection<'_>,
) -> S3Result<Page> {
    let dir_len = selection.prefix.rfind('/').map_or(0, |slash| slash + 1);
    let (dir, name_prefix) = selection.prefix.split_at(dir_len);
    let can_match =
        (dir.is_empty() || key::check(dir).is_ok()) && name_prefix.len() <= NAME_LEN_MAX;
    let mut query = KeyQuery {
        name_prefix: name_prefix.into(),
        is_recursive: selection.delimiter != "/",
        // One more shows whether the page is the last.
        limit: selection.limit as u32 + 1,
        ..buckets::query(context, bucket, dir)
    };
    let mut collector = Collector::new(selection);
    let in_bucket = |key: &[u8]| [dir.as_bytes(), key].concat();
    let mut has_answer = false;
    while let Some(wanted) = collector.wanted().filter(|_| can_match) {
        let Some(from) = wanted.strip_prefix(dir.as_bytes()) else {
            break;
        };
        query.from = from.to_vec();
        let page = match context.client.list_keys(query.clone()).await {
            Ok(page) => page,
            Err(error) if matches!(error.code, Code::NotFound | Code::NameTooLong) => break,
            Err(error) => return Err(error::in_bucket(error, bucket)),
        };
        // The directory that the prefix names can be a key itself.
        let top = (!has_answer && !dir.is_empty() && name_prefix.is_empty()).then_some(page.top);
        for entry in top.into_iter().chain(page.entries) {
            let key = in_bucket(&entry.key);
            collector.push(KeyEntry { key, ..entry })?;
        }
        collector.advance(page.next.as_deref().map(in_bucket));
        query.limit = query.limit.max(REPEATED_LIMIT_MIN);
        has_answer = true;
    }
    if !has_answer {
        buckets::find(context, bucket).await?;
    }
    Ok(collector.finish())
}
