//! Applies the lifecycle rules of all buckets every hour, with the permissions of their owners.
//!
//! The gateways take turns. An overlap is harmless, because a file is deleted only if it is still the one that was due.

mod rules;
mod turns;

pub(crate) use rules::Rule;

use crate::access::movers::KeyPath;
use crate::context::Context;
use crate::error::from_cluster;
use crate::gateway::Gateway;
use crate::settings::{self, Kind};
use crate::{buckets, key, multipart, object, xml};
use futures::future::join_all;
use quarry_common::Code;
use quarry_common::ids::InodeId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::key_listing::KeyQuery;
use quarry_common::wire::meta::object::ObjectPath;
use quarry_common::wire::meta::{Attr, Expected, FileKind, FileVersion};
use s3s::{S3ErrorCode, S3Result};
use std::sync::Arc;
use std::time::Instant;

/// The keys that are examined, and at most deleted, at a time.
const PAGE_LEN: u32 = 256;

/// Sweeps the buckets until the future is dropped.
pub(crate) async fn run(gateway: Arc<Gateway>) {
    let started_at = Instant::now();
    let interval = rules::day() / 24;
    loop {
        let sweep = Box::pin(sweep_all(&gateway));
        let swept = Box::pin(turns::in_turn(&gateway, started_at, interval, sweep)).await;
        match swept.unwrap_or(Ok(())) {
            // Rules cannot be set through such a gateway.
            Err(error) if error.code == Code::AccessDenied => {}
            Err(error) => tracing::warn!(%error, "cannot search for lifecycle rules"),
            Ok(()) => {}
        }
        tokio::time::sleep(interval).await;
    }
}

async fn sweep_all(gateway: &Arc<Gateway>) -> quarry_common::Result<()> {
    let root = gateway.client.stat(&gateway.config.root).await?.inode;
    let mut entries = gateway.client.list(root, true);
    while let Some(entry) = entries.next().await? {
        if let (Ok(bucket), Some(attr)) = (String::from_utf8(entry.name), entry.attr)
            && attr.kind == FileKind::Directory
            && s3s::path::check_bucket_name(&bucket)
            && let Some(owner) = gateway.keys.user(attr.uid)
            && let Err(error) = Box::pin(sweep(Context::new(Arc::clone(gateway), owner), &bucket, attr)).await
            // This gateway may not act as an admin.
            && !matches!(error.code(), S3ErrorCode::AccessDenied | S3ErrorCode::NoSuchBucket)
        {
            tracing::warn!(
                bucket,
                "cannot apply the lifecycle rules: {}",
                error.message().unwrap_or_default()
            );
        }
    }
    Ok(())
}

async fn sweep(context: Context, bucket: &str, attr: Attr) -> S3Result<()> {
    let Some(stored) = settings::read(&context, &attr, Kind::Lifecycle).await? else {
        return Ok(());
    };
    let rules = Rule::enabled(&xml::decode(&stored).unwrap_or_default())?;
    // One wrong clock must not expire anything.
    let now = multipart::cluster_time(&context.client, attr.inode)
        .await
        .map_err(from_cluster)?
        .min(Nanos::now());
    let sweep = Sweep {
        context,
        root: attr.parent,
        bucket,
        stored,
        now,
    };
    for rule in &rules {
        if let Some(age) = rule.abort_after {
            multipart::abort_uploads(&sweep.context, bucket, rule.prefix(), |created| {
                now.since(created) >= age
            })
            .await?;
        }
        if rule.expires_objects() {
            sweep.expire_objects(rule).await?;
        }
    }
    Ok(())
}

/// One pass over a bucket.
struct Sweep<'a> {
    context: Context,
    /// The directory of the buckets.
    root: InodeId,
    bucket: &'a str,
    /// The configuration with which the pass began.
    stored: Vec<u8>,
    now: Nanos,
}

/// The result of applying a rule to one key.
enum Outcome {
    Kept,
    Expired,
    /// The key may be due, but cannot be deleted. The value is the reason.
    Skipped(String),
}

/// The results of one rule in one pass.
#[derive(Default)]
struct Tally {
    expired: u64,
    skipped: u64,
    /// The first skipped key, and the reason.
    example: Option<(String, String)>,
}

impl Tally {
    fn add(&mut self, key: &[u8], outcome: Outcome) {
        match outcome {
            Outcome::Kept => {}
            Outcome::Expired => self.expired += 1,
            Outcome::Skipped(reason) => {
                self.skipped += 1;
                let key = String::from_utf8_lossy(key);
                self.example.get_or_insert_with(|| (key.into(), reason));
            }
        }
    }
}

/// The time from which a file's age counts. Setting its mtime to the present also resets the age, and setting it back
/// does not increase it.
fn written_at(attr: &Attr) -> Nanos {
    let latest = attr.data_version.time().max(attr.mtime);
    latest.min(attr.ctime).max(attr.btime)
}

impl Sweep<'_> {
    async fn expire_objects(&self, rule: &Rule) -> S3Result<()> {
        let mut tally = Tally::default();
        let scanned = self.scan(rule, &mut tally).await;
        let bucket = self.bucket;
        let prefix = rule.prefix();
        let Tally {
            expired,
            skipped,
            example,
        } = tally;
        if expired > 0 {
            tracing::info!(
                bucket,
                prefix,
                expired,
                "a lifecycle rule has deleted objects"
            );
        }
        if let Some((first, reason)) = example {
            self.context.gateway.metrics.lifecycle_skipped.add(skipped);
            tracing::warn!(
                bucket,
                prefix,
                skipped,
                first,
                reason,
                "a lifecycle rule has skipped objects"
            );
        }
        scanned
    }

    async fn scan(&self, rule: &Rule, tally: &mut Tally) -> S3Result<()> {
        let prefix = rule.prefix().as_bytes();
        let mut next = Some(prefix.to_vec());
        while let Some(from) = next.filter(|from| from.starts_with(prefix) || **from < *prefix) {
            let query = KeyQuery {
                from,
                is_recursive: true,
                limit: PAGE_LEN,
                ..buckets::query(&self.context, self.bucket, "")
            };
            let page = match self.context.client.list_keys(query).await {
                Err(error) if error.code == Code::AccessDenied => {
                    tally.add(prefix, Outcome::Skipped(error.text));
                    break;
                }
                page => page.map_err(from_cluster)?,
            };
            let mut due = Vec::new();
            let mut expiring = Vec::new();
            for entry in &page.entries {
                // The parts of uploads have no valid keys.
                let key = str::from_utf8(&entry.key).unwrap_or_default();
                let Ok(path) = key::path(self.context.root(), self.bucket, key) else {
                    continue;
                };
                let attr = &entry.attr;
                if entry.is_denied && entry.key.starts_with(prefix) {
                    let reason = "the bucket's owner may not list this directory";
                    tally.add(&entry.key, Outcome::Skipped(reason.to_owned()));
                } else if attr.kind == FileKind::File
                    && rule.is_due(key, attr.size, written_at(attr), self.now)
                {
                    due.push(key);
                    expiring.push(self.expire(rule, key, path));
                }
            }
            // The owner may have withdrawn the rule, or replaced the bucket.
            if !due.is_empty()
                && settings::read(&self.context, &page.top.attr, Kind::Lifecycle)
                    .await?
                    .as_ref()
                    != Some(&self.stored)
            {
                break;
            }
            for (key, result) in due.into_iter().zip(join_all(expiring).await) {
                let outcome = result.or_else(|error| match error.code {
                    Code::Changed | Code::Stale => Ok(Outcome::Kept),
                    Code::AccessDenied | Code::NotPermitted | Code::Busy => {
                        Ok(Outcome::Skipped(error.text))
                    }
                    _ => Err(from_cluster(error)),
                });
                tally.add(key.as_bytes(), outcome?);
            }
            next = page.next;
        }
        Ok(())
    }

    /// Deletes an object if it has had this key and its contents for long enough, and has the rule's tags.
    async fn expire(
        &self,
        rule: &Rule,
        key: &str,
        path: ObjectPath,
    ) -> quarry_common::Result<Outcome> {
        let context = &self.context;
        let Some(found) = context.client.find_object(&path).await?.found else {
            return Ok(Outcome::Kept);
        };
        let is_readable = found.is_readable;
        let found = object::Object::from(found);
        if !rule.matches_tags(&found.metadata.tags) {
            return Ok(if is_readable {
                Outcome::Kept
            } else {
                Outcome::Skipped("the bucket's owner may not read its tags".to_owned())
            });
        }
        let attr = found.attr;
        let entries = KeyPath::load(context, self.root, &path).await?;
        let since = written_at(&attr).max(entries.since());
        if !entries.leads_to(attr.inode) || !rule.is_due(key, attr.size, since, self.now) {
            return Ok(Outcome::Kept);
        }
        if !entries.movers_may_change(context).await? {
            let reason = "its directory was moved there by a user who may not delete it";
            return Ok(Outcome::Skipped(reason.to_owned()));
        }
        let unchanged = Some(Expected::Unchanged(FileVersion::of(&attr)));
        let client = &context.client;
        client
            .delete_object_with_umask(path, unchanged, context.umask())
            .await?;
        Ok(Outcome::Expired)
    }
}
