//! Reads the entries for one page of a listing from the cluster.

use super::collector::{Collector, Page, Selection, upholds_prefix};
use crate::buckets;
use crate::context::Context;
use crate::{error, key};
use futures::future::try_join_all;
use quarry_client::Client;
use quarry_common::limits::NAME_LEN_MAX;
use quarry_common::wire::meta::key_listing::{KeyEntry, KeyQuery};
use quarry_common::wire::meta::object::OBJECT_XATTR;
use quarry_common::{Code, Result};
use s3s::S3Result;

/// The fewest entries that a repeated request asks for, since the earlier ones returned too few keys.
const REPEATED_LIMIT_MIN: u32 = 256;

/// How many directories are searched for a key concurrently.
const PROBES_AT_ONCE: usize = 32;

/// Entries in the first request of such a search, which normally ends at the first leaf.
const PROBE_LIMIT: u32 = 4;

/// Lists a bucket. This normally takes one request to the metaserver, or two if most entries are directories, and one
/// for each common prefix that holds only directories.
pub(super) async fn list(
    context: &Context,
    bucket: &str,
    selection: Selection<'_>,
) -> S3Result<Page> {
    let (slashes, selection) = selection.without_slashes();
    let mut page = list_canonical(context, bucket, selection).await?;
    let objects = page.objects.iter_mut().map(|(key, _)| key);
    for key in objects.chain(&mut page.prefixes) {
        key.insert_str(0, slashes);
    }
    Ok(page)
}

async fn list_canonical(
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
        let mut page = match context.client.list_keys(query.clone()).await {
            Ok(page) => page,
            Err(error) if matches!(error.code, Code::NotFound | Code::NameTooLong) => break,
            Err(error) => return Err(error::in_bucket(error, bucket)),
        };
        if context.scope.guest.is_some() {
            Box::pin(check_movers(context, bucket, dir, &page.entries)).await?;
        }
        if !query.is_recursive {
            let dropped = Box::pin(drop_keyless(&context.client, &mut page.entries)).await;
            dropped.map_err(error::from_cluster)?;
        }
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

/// Denies a guest the listing of a private directory whose mover may not list it. Only the first key of the page and
/// of each private directory is checked.
async fn check_movers(
    context: &Context,
    bucket: &str,
    dir: &str,
    entries: &[KeyEntry],
) -> S3Result<()> {
    let mut is_in_doubt = true;
    for entry in entries.iter().filter(|entry| is_key(entry)) {
        let key = [dir, &String::from_utf8_lossy(&entry.key)].concat();
        if is_in_doubt && let Ok(path) = key::path(context.root(), bucket, &key) {
            crate::access::movers::check_listed(context, &path).await?;
        }
        let attr = &entry.attr;
        is_in_doubt = key.ends_with('/') && (attr.has_acl || attr.mode & 0o055 != 0o055);
    }
    Ok(())
}

/// Drops the directories below which there are only hidden directories and uploads.
async fn drop_keyless(client: &Client, entries: &mut Vec<KeyEntry>) -> Result<()> {
    // A directory has two links, and one for each subdirectory.
    let is_in_doubt = |entry: &&KeyEntry| {
        let attr = &entry.attr;
        !upholds_prefix(entry)
            && attr.size > 0
            && attr.size + 2 == u64::from(attr.links)
            && is_key(entry)
    };
    let in_doubt: Vec<&KeyEntry> = entries.iter().filter(is_in_doubt).collect();
    let mut keyless = Vec::new();
    for some in in_doubt.chunks(PROBES_AT_ONCE) {
        let mut probes = Vec::with_capacity(some.len());
        for dir in some {
            probes.push(has_keys(client, dir));
        }
        let found = try_join_all(probes).await?;
        let without = some.iter().zip(found).filter(|(_, has_keys)| !has_keys);
        keyless.extend(without.map(|(dir, _)| dir.attr.inode));
    }
    entries.retain(|entry| !keyless.contains(&entry.attr.inode));
    Ok(())
}

fn is_key(entry: &KeyEntry) -> bool {
    std::str::from_utf8(&entry.key).is_ok_and(|name| key::check(name).is_ok())
}

/// Whether there are keys below a directory, or may be.
async fn has_keys(client: &Client, dir: &KeyEntry) -> Result<bool> {
    let mut next = Some(Vec::new());
    let mut limit = PROBE_LIMIT;
    while let Some(from) = next {
        let query = KeyQuery {
            base: dir.attr.inode,
            path: Vec::new(),
            below: Vec::new(),
            name_prefix: Vec::new(),
            from,
            is_recursive: true,
            limit,
            xattr: OBJECT_XATTR.to_vec(),
        };
        let page = match client.list_keys(query).await {
            Err(error) if matches!(error.code, Code::NotFound | Code::Stale) => break,
            Err(error) if error.code == Code::AccessDenied => return Ok(true),
            page => page?,
        };
        if page
            .entries
            .iter()
            .any(|entry| upholds_prefix(entry) && is_key(entry))
        {
            return Ok(true);
        }
        (next, limit) = (page.next, REPEATED_LIMIT_MIN);
    }
    Ok(false)
}
