//! Applies the lifecycle rules of all buckets every hour, with the permissions of their owners.
//!
//! Every gateway does this. They need no coordination, because a file is deleted only if it is still the one that was due.

mod rules;

pub(crate) use rules::Rule;

use crate::context::Context;
use crate::error::from_cluster;
use crate::gateway::Gateway;
use crate::settings::{self, Kind};
use crate::{buckets, key, multipart, object, xml};
use futures::future::try_join_all;
use quarry_common::Code;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::key_listing::KeyQuery;
use quarry_common::wire::meta::{Attr, Expected, FileKind, FileVersion};
use s3s::{S3ErrorCode, S3Result};
use std::sync::Arc;

/// The keys that are examined, and at most deleted, at a time.
const PAGE_LEN: u32 = 256;

/// Sweeps the buckets until the future is dropped.
pub(crate) async fn run(gateway: Arc<Gateway>) {
    loop {
        match sweep_all(&gateway).await {
            // Rules cannot be set through such a gateway.
            Err(error) if error.code == Code::AccessDenied => {}
            Err(error) => tracing::warn!(%error, "cannot search for lifecycle rules"),
            Ok(()) => {}
        }
        tokio::time::sleep(rules::day() / 24).await;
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
    bucket: &'a str,
    /// The configuration with which the pass began.
    stored: Vec<u8>,
    now: Nanos,
}

impl Sweep<'_> {
    async fn expire_objects(&self, rule: &Rule) -> S3Result<()> {
        let (prefix, mut expired) = (rule.prefix().as_bytes(), 0);
        let mut next = Some(prefix.to_vec());
        while let Some(from) = next.filter(|from| from.starts_with(prefix) || **from < *prefix) {
            let query = KeyQuery {
                from,
                is_recursive: true,
                limit: PAGE_LEN,
                ..buckets::query(&self.context, self.bucket, "")
            };
            let page = self
                .context
                .client
                .list_keys(query)
                .await
                .map_err(from_cluster)?;
            let mut due = Vec::new();
            for entry in page
                .entries
                .iter()
                .filter(|entry| entry.attr.kind == FileKind::File)
            {
                let key = str::from_utf8(&entry.key)
                    .ok()
                    .filter(|key| rule.is_due(key, &entry.attr, self.now));
                due.extend(key.map(|key| self.expire(rule, key)));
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
            expired += try_join_all(due)
                .await?
                .into_iter()
                .filter(|is_deleted| *is_deleted)
                .count();
            next = page.next;
        }
        if expired > 0 {
            tracing::info!(
                bucket = self.bucket,
                prefix = rule.prefix(),
                expired,
                "a lifecycle rule has deleted objects"
            );
        }
        Ok(())
    }

    /// Deletes an object if it is still due and has the rule's tags. Returns whether it did.
    async fn expire(&self, rule: &Rule, key: &str) -> S3Result<bool> {
        let context = &self.context;
        // The parts of uploads have no valid keys.
        let Ok(path) = key::path(context.root(), self.bucket, key) else {
            return Ok(false);
        };
        let deleting = async {
            let found = context
                .client
                .find_object(&path)
                .await?
                .found
                .map(object::Object::from);
            let Some(found) = found.filter(|found| {
                rule.is_due(key, &found.attr, self.now) && rule.matches_tags(&found.metadata.tags)
            }) else {
                return Ok(false);
            };
            let unchanged = Some(Expected::Unchanged(FileVersion::of(&found.attr)));
            context
                .client
                .delete_object_with_umask(path.clone(), unchanged, context.umask())
                .await
                .map(|()| true)
        };
        match deleting.await {
            Err(error)
                if matches!(
                    error.code,
                    Code::Changed | Code::AccessDenied | Code::NotPermitted | Code::Busy
                ) =>
            {
                Ok(false)
            }
            deleted => deleted.map_err(from_cluster),
        }
    }
}
