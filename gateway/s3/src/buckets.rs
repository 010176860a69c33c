//! Buckets: the directories in the gateway's root whose names S3 allows.

use crate::access::{Action, CannedAcl};
use crate::context::Context;
use crate::listing::owner;
use crate::request::Document;
use crate::{error, key, multipart, settings, xml};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::account::Switch;
use quarry_common::wire::meta::key_listing::{KeyEntry, KeyPage, KeyQuery, LISTED_KEYS_MAX};
use quarry_common::wire::meta::object::{MARKER, OBJECT_XATTR};
use quarry_common::wire::meta::{Attr, FileKind, NewMode, Read, User, View};
use quarry_common::{Code, Error};
use s3s::dto::{
    Bucket, BucketLocationConstraint, CreateBucketInput, CreateBucketOutput, DeleteBucketInput,
    DeleteBucketOutput, GetBucketLocationInput, GetBucketLocationOutput, GetBucketVersioningInput,
    GetBucketVersioningOutput, HeadBucketInput, HeadBucketOutput, ListBucketsInput,
    ListBucketsOutput,
};
use s3s::{S3Error, S3Request, S3Response, S3Result, s3_error};
use std::time::SystemTime;

/// Buckets in one response, as in S3.
const BUCKETS_MAX: usize = 10_000;

/// S3's first region. It has no location constraint, and creating one's own bucket again succeeds there.
const DEFAULT_REGION: &str = "us-east-1";

/// The access bits for writing and searching a directory.
const CHANGE_NAMES: u8 = 3;

/// Returns a query for the first entry of the directory `dir` in a bucket.
pub(crate) fn query(context: &Context, bucket: &str, dir: &str) -> KeyQuery {
    KeyQuery {
        base: InodeId::ROOT,
        path: context.root().to_vec(),
        below: format!("{bucket}/{dir}").into_bytes(),
        name_prefix: Vec::new(),
        from: Vec::new(),
        is_recursive: false,
        limit: 1,
        xattr: OBJECT_XATTR.to_vec(),
    }
}

/// Returns the attributes of a bucket's directory. This needs no permission on it.
pub(crate) async fn find(context: &Context, bucket: &str) -> S3Result<Attr> {
    let path = key::bucket_path(context.root(), bucket)?;
    match context.client.lstat(&path).await {
        Ok(attr) if attr.kind == FileKind::Directory => Ok(attr),
        Ok(_) => Err(error::no_such_bucket(bucket)),
        Err(error) => Err(error::in_bucket(error, bucket)),
    }
}

/// Returns the attributes of a bucket that the user may list.
pub(crate) async fn open(context: &Context, bucket: &str) -> S3Result<Attr> {
    let listed = context.client.list_keys(query(context, bucket, "")).await;
    Ok(listed
        .map_err(|error| error::in_bucket(error, bucket))?
        .top
        .attr)
}

pub(crate) async fn list_buckets(
    context: &Context,
    request: S3Request<ListBucketsInput>,
) -> S3Result<S3Response<ListBucketsOutput>> {
    let input = request.input;
    let limit = match input.max_buckets.map(usize::try_from) {
        None => BUCKETS_MAX,
        Some(Ok(limit @ 1..=BUCKETS_MAX)) => limit,
        Some(_) => {
            return Err(s3_error!(
                InvalidArgument,
                "max-buckets must be between 1 and {BUCKETS_MAX}"
            ));
        }
    };
    let prefix = input.prefix.as_deref().unwrap_or_default();
    let region = input.bucket_region.as_deref();
    let mut buckets = if region.is_none_or(|region| region == context.region()) {
        scan(context, prefix, input.continuation_token, limit + 1).await?
    } else {
        Vec::new()
    };
    let is_truncated = buckets.len() > limit;
    buckets.truncate(limit);
    let last = buckets.last().filter(|_| is_truncated);
    Ok(xml::reply(&ListBucketsOutput {
        continuation_token: last.and_then(|bucket| bucket.name.clone()),
        buckets: Some(buckets),
        owner: Some(owner(context, context.user.uid)),
        prefix: input.prefix,
    }))
}

/// Whether a bucket is another user's, and its mode rules out any access.
fn is_closed_to(user: &User, bucket: &Attr) -> bool {
    let applicable = if bucket.has_acl || user.gids.contains(&bucket.gid) { 0o077 } else { 0o007 };
    !user.admin && user.uid != bucket.uid && bucket.mode & applicable == 0
}

/// Returns the first buckets after a name: at least `count`, if there are that many.
async fn scan(
    context: &Context,
    prefix: &str,
    after: Option<String>,
    count: usize,
) -> S3Result<Vec<Bucket>> {
    let failed = |error: quarry_common::Error| match error.code {
        Code::NotFound => s3_error!(InternalError, "the gateway's root is missing: {error}"),
        _ => error::from_cluster(error),
    };
    let path = [context.root(), b"/".as_slice()].concat();
    let root = context.client.stat(&path).await.map_err(failed)?.inode;
    let mut buckets = Vec::new();
    let mut after = after.map(String::into_bytes);
    while buckets.len() < count {
        let page = context
            .client
            .list_page(root, after.as_deref(), 1_024, true);
        let page = page.await.map_err(failed)?;
        after = page.entries.last().map(|entry| entry.name.clone());
        for entry in page.entries {
            let (Ok(name), Some(attr)) = (String::from_utf8(entry.name), entry.attr) else {
                continue;
            };
            let is_bucket = attr.kind == FileKind::Directory && s3s::path::check_bucket_name(&name);
            let is_allowed = || context.scope.check(Action::HeadBucket, &name, "").is_ok();
            if is_bucket
                && name.starts_with(prefix)
                && !is_closed_to(&context.user, &attr)
                && is_allowed()
            {
                buckets.push(Bucket {
                    bucket_arn: None,
                    name: Some(name),
                    creation_date: Some(SystemTime::from(attr.btime).into()),
                    bucket_region: Some(context.region().to_owned()),
                });
            }
        }
        if !page.more {
            break;
        }
    }
    Ok(buckets)
}

pub(crate) async fn create_bucket(
    context: &Context,
    request: S3Request<CreateBucketInput>,
) -> S3Result<S3Response<CreateBucketOutput>> {
    let input = request.input;
    if input.object_lock_enabled_for_bucket == Some(true) {
        return Err(error::not_implemented("object lock"));
    }
    let acl = CannedAcl::requested(context, &request.headers)?;
    let is_private = acl.is_some()
        || context
            .gateway
            .client
            .is_on(Switch::PrivateBuckets)
            .await
            .map_err(error::from_cluster)?;
    let mode = NewMode {
        bits: if is_private { 0o700 } else { 0o777 },
        umask: context.umask(),
    };
    let path = key::bucket_path(context.root(), &input.bucket)?;
    let made = match context.scope.check(Action::ChangeBucket, &input.bucket, "") {
        Ok(()) => context.client.mkdir(&path, mode).await,
        Err(limited) => Err(Error::new(
            Code::AccessDenied,
            limited.message().unwrap_or_default(),
        )),
    };
    match made {
        Ok(attr) => {
            if let Some(acl) = acl.filter(|acl| *acl != CannedAcl::Private) {
                acl.apply(context, &attr).await?;
            }
            let document = request.extensions.get::<Document>();
            if let Some(tags) = document.and_then(|document| document.element("Tags")) {
                settings::tag_new_bucket(context, &input.bucket, &tags).await?;
            }
            context.gateway.settings.invalidate();
        }
        // Many clients create a bucket before they use it, whether or not they could.
        Err(error) if matches!(error.code, Code::Exists | Code::AccessDenied) => {
            match context.client.lstat(&path).await {
                Ok(attr) => check_existing(context, &input.bucket, &attr).await?,
                Err(_) => return Err(error::from_cluster(error)),
            }
        }
        Err(error) => return Err(error::in_bucket(error, &input.bucket)),
    }
    Ok(S3Response::new(CreateBucketOutput {
        bucket_arn: None,
        location: Some(format!("/{}", input.bucket)),
    }))
}

/// Answers a request to create a bucket whose name is taken. Every user who may write the bucket counts as its owner.
async fn check_existing(context: &Context, bucket: &str, attr: &Attr) -> S3Result<()> {
    if attr.kind != FileKind::Directory {
        return Err(s3_error!(
            BucketAlreadyExists,
            "the name '{bucket}' is taken by a file or symbolic link: choose another name"
        ));
    }
    let open = Read::Open {
        view: View::Live,
        inode: attr.inode,
        want: CHANGE_NAMES,
    };
    match context.client.read(open).await {
        Ok(_) if context.region() == DEFAULT_REGION => Ok(()),
        Ok(_) => Err(s3_error!(
            BucketAlreadyOwnedByYou,
            "the bucket '{bucket}' already exists"
        )),
        Err(error) if error.code == Code::AccessDenied => Err(s3_error!(
            BucketAlreadyExists,
            "the bucket '{bucket}' belongs to another user: choose another name"
        )),
        Err(error) => Err(error::in_bucket(error, bucket)),
    }
}

pub(crate) async fn head_bucket(
    context: &Context,
    request: S3Request<HeadBucketInput>,
) -> S3Result<S3Response<HeadBucketOutput>> {
    open(context, &request.input.bucket).await?;
    Ok(S3Response::new(HeadBucketOutput {
        bucket_region: Some(context.region().to_owned()),
        ..HeadBucketOutput::default()
    }))
}

pub(crate) async fn get_bucket_location(
    context: &Context,
    request: S3Request<GetBucketLocationInput>,
) -> S3Result<S3Response<GetBucketLocationOutput>> {
    find(context, &request.input.bucket).await?;
    let region = context.region();
    Ok(S3Response::new(GetBucketLocationOutput {
        location_constraint: (region != DEFAULT_REGION)
            .then(|| BucketLocationConstraint::from(region.to_owned())),
    }))
}

/// Reports that versioning was never enabled.
pub(crate) async fn get_bucket_versioning(
    context: &Context,
    request: S3Request<GetBucketVersioningInput>,
) -> S3Result<S3Response<GetBucketVersioningOutput>> {
    find(context, &request.input.bucket).await?;
    Ok(S3Response::new(GetBucketVersioningOutput::default()))
}

/// Removes a bucket without objects. It may still hold what S3 clients cannot see or delete: empty directories and
/// unfinished uploads.
pub(crate) async fn delete_bucket(
    context: &Context,
    request: S3Request<DeleteBucketInput>,
) -> S3Result<S3Response<DeleteBucketOutput>> {
    let bucket = request.input.bucket;
    let parent = find(context, &bucket).await?.parent;
    let mut removed = context.client.rmdir_in(parent, bucket.as_bytes()).await;
    // `NotEmpty` implies that the user may remove the bucket.
    if matches!(&removed, Err(error) if error.code == Code::NotEmpty) {
        check_no_objects(context, &bucket).await?;
        while remove_leftovers(context, &bucket).await? > 0 {}
        removed = context.client.rmdir_in(parent, bucket.as_bytes()).await;
    }
    context.gateway.settings.invalidate();
    match removed {
        Ok(()) => Ok(S3Response::new(DeleteBucketOutput::default())),
        Err(error) if error.code == Code::NotEmpty => Err(not_empty(&bucket, "new entries")),
        Err(error) => Err(error::in_bucket(error, &bucket)),
    }
}

fn not_empty(bucket: &str, contents: &str) -> S3Error {
    s3_error!(
        BucketNotEmpty,
        "the bucket '{bucket}' is not empty: it contains {contents}"
    )
}

/// Whether an entry may be removed together with its bucket.
fn is_leftover(entry: &KeyEntry) -> bool {
    match entry.attr.kind {
        FileKind::Directory => !entry.is_denied && entry.xattr.as_deref() != Some(MARKER),
        _ => multipart::is_part(&entry.key),
    }
}

fn last_name(key: &[u8]) -> &[u8] {
    let mut names = key.rsplit(|byte| *byte == b'/');
    names.find(|name| !name.is_empty()).unwrap_or_default()
}

async fn tree_page(context: &Context, bucket: &str, from: Vec<u8>) -> S3Result<KeyPage> {
    let query = KeyQuery {
        from,
        is_recursive: true,
        limit: LISTED_KEYS_MAX as u32,
        ..query(context, bucket, "")
    };
    let page = context.client.list_keys(query).await;
    page.map_err(|error| error::in_bucket(error, bucket))
}

/// Fails with `BucketNotEmpty` unless everything in the bucket is a leftover.
async fn check_no_objects(context: &Context, bucket: &str) -> S3Result<()> {
    // The size of a directory is the number of its entries, which reveals those that a listing leaves out.
    let mut listed = 0;
    let mut nested = 0;
    let mut top = 0;
    let mut next = Some(Vec::new());
    while let Some(from) = next {
        let page = tree_page(context, bucket, from).await?;
        for entry in &page.entries {
            if !is_leftover(entry) {
                let key = quarry_client::escaped(&entry.key);
                return Err(not_empty(bucket, &format!("'{key}'")));
            }
            listed += 1;
            if entry.attr.kind == FileKind::Directory {
                nested += entry.attr.size;
            }
        }
        (top, next) = (page.top.attr.size, page.next);
    }
    if listed != top + nested {
        let contents =
            "entries that are not objects, such as symbolic links: remove them with 'quarry rm'";
        return Err(not_empty(bucket, contents));
    }
    Ok(())
}

/// Removes the leftovers on the first page of a bucket, from the leaves up, and returns how many it removed.
async fn remove_leftovers(context: &Context, bucket: &str) -> S3Result<usize> {
    let page = tree_page(context, bucket, Vec::new()).await?;
    let mut count = 0;
    for entry in page.entries.iter().rev() {
        let name = last_name(&entry.key);
        let removed = match entry.attr.kind {
            _ if !is_leftover(entry) => continue,
            FileKind::Directory => context.client.rmdir_in(entry.attr.parent, name).await,
            // The parent of a file with several names may be another directory.
            _ if entry.attr.links > 1 => continue,
            _ => context.client.unlink_in(entry.attr.parent, name).await,
        };
        match removed {
            Ok(()) => count += 1,
            Err(error) if matches!(error.code, Code::NotEmpty | Code::NotFound | Code::Stale) => {}
            Err(error) => return Err(error::from_cluster(error)),
        }
    }
    Ok(count)
}
