//! Finds an object, and reads or clones its contents for a copy.

use super::checksum::{Algorithm, Checksum};
use super::conditions::{Conditions, Verdict, precondition_failed};
use super::digest::{Digest, last_modified, version_etag};
use super::hashing::Hashing;
use super::metadata::Metadata;
use crate::access::{Action, CannedAcl, movers, not_public};
use crate::context::Context;
use crate::error::{from_cluster, in_bucket, no_such_key, not_implemented};
use crate::key;
use quarry_client::Client;
use quarry_common::error::{Code, Error};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::object::{FoundObject, ObjectLookup, ObjectPath};
use quarry_common::wire::meta::{Attr, ExtentPage, FileKind};
use s3s::dto::CopySource;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};
use std::ops::Range;

/// How often a lookup or a copy starts if its file is modified between the lookup and the next step.
pub(super) const ATTEMPTS_MAX: u32 = 4;

/// An object, as of one state of the namespace.
pub(crate) struct Object {
    pub attr: Attr,
    /// `None` if the file was last written by other means than S3.
    pub digest: Option<Digest>,
    pub metadata: Metadata,
    /// All extents, if the file is small.
    pub extents: Option<ExtentPage>,
}

impl From<FoundObject> for Object {
    fn from(found: FoundObject) -> Object {
        Object {
            digest: Digest::of(&found.attr, Some(&found.stamp)),
            metadata: Metadata::decode(&found.metadata, &found.tags)
                .without_stale(&found.attr, &found.stamp),
            attr: found.attr,
            extents: found.extents,
        }
    }
}

impl Object {
    pub(crate) fn size(&self) -> u64 {
        match self.attr.kind {
            FileKind::Directory => 0,
            _ => self.attr.size,
        }
    }

    pub(crate) fn etag(&self) -> String {
        match &self.digest {
            Some(digest) => digest.etag.clone(),
            None => version_etag(&self.attr),
        }
    }

    pub(super) fn checksum(&self) -> Option<&Checksum> {
        self.digest.as_ref()?.checksum.as_ref()
    }

    /// The sizes of the parts. Empty if the object did not come from a multipart upload.
    pub(super) fn parts(&self) -> &[u64] {
        match &self.digest {
            Some(digest) => &digest.parts,
            None => &[],
        }
    }
}

/// Refuses any version but the only one, whose id is `null`.
pub(super) fn check_version(version: Option<&str>) -> S3Result<()> {
    match version {
        None | Some("null") => Ok(()),
        Some(_) => Err(s3_error!(
            InvalidArgument,
            "invalid version id: objects have no versions, use snapshots instead"
        )),
    }
}

pub(super) async fn look_up(client: &Client, path: &ObjectPath) -> S3Result<ObjectLookup> {
    let lookup = Box::pin(client.find_object(path)).await;
    lookup.map_err(|error| in_bucket(error, &key::bucket_name(path)))
}

/// Finds an object that the user may read.
pub(crate) async fn open(
    context: &Context,
    bucket: &str,
    key: &str,
    version: Option<&str>,
) -> S3Result<Object> {
    check_version(version)?;
    // Clients probe for keys, and only a 404 tells them that there is none. The message still names the cause.
    key::check(key).map_err(|mut error| {
        error.set_code(S3ErrorCode::NoSuchKey);
        error
    })?;
    let path = key::path(context.root(), bucket, key)?;
    for _ in 0..ATTEMPTS_MAX {
        let lookup = look_up(&context.client, &path).await?;
        let found = lookup.found.ok_or_else(no_such_key)?;
        if !found.is_readable {
            return Err(s3_error!(
                AccessDenied,
                "the user '{}' may not read the object",
                context.user.name
            ));
        }
        if Box::pin(movers::check_read(context, &path, lookup.dir, &found.attr)).await? {
            return Ok(found.into());
        }
    }
    Err(modified())
}

/// Finds an object whose contents the request may read. For a guest, that can depend on the object's ACL.
pub(super) async fn open_contents(
    context: &Context,
    bucket: &str,
    key: &str,
    version: Option<&str>,
) -> S3Result<Object> {
    context.scope.check_limits(Action::Get, bucket, key)?;
    let opened = open(context, bucket, key, version).await;
    let guest = context.scope.guest.as_ref();
    let Some(guest) = guest.filter(|guest| !guest.may(Action::Get, bucket, key)) else {
        return opened;
    };
    let is_visible = match &opened {
        Ok(object) => {
            object.attr.kind == FileKind::File
                && CannedAcl::of(context, &object.attr)
                    .await?
                    .lets_read(guest.is_signed)
        }
        Err(error) if *error.code() == S3ErrorCode::NoSuchKey => {
            guest.may(Action::List, bucket, key)
        }
        Err(error) => error
            .status_code()
            .is_some_and(|status| status.is_server_error()),
    };
    if is_visible { opened } else { Err(not_public()) }
}

/// Finds the source of a copy, and checks the conditions on it.
pub(crate) async fn open_source(
    context: &Context,
    source: &CopySource,
    conditions: &Conditions,
) -> S3Result<Object> {
    let CopySource::Bucket {
        bucket,
        key,
        version_id,
    } = source
    else {
        return Err(not_implemented("copying from an access point"));
    };
    let object = open_contents(context, bucket, key, version_id.as_deref()).await?;
    match conditions.evaluate(&object.etag(), &last_modified(&object.attr)) {
        Verdict::Proceed => Ok(object),
        Verdict::NotModified | Verdict::Failed => Err(precondition_failed()),
    }
}

/// Whether an error means that a file is no longer as it was found.
pub(super) fn is_outdated(error: &Error) -> bool {
    matches!(error.code, Code::Changed | Code::Stale)
}

/// The error for a file that changed during a request. Clients retry it.
pub(super) fn modified() -> S3Error {
    s3_error!(
        ServiceUnavailable,
        "the file was modified during the request: try again"
    )
}

fn source_error(error: Error) -> S3Error {
    if is_outdated(&error) { modified() } else { from_cluster(error) }
}

/// Makes the unnamed file `to` share a range of `source` from `offset` on, or copies the range from another shard.
/// Fails if the source has changed since it was found, so the result never mixes two versions.
pub(crate) async fn clone_into(
    client: &Client,
    source: &Attr,
    range: Range<u64>,
    to: InodeId,
    offset: u64,
) -> S3Result<()> {
    let mut at = range.start;
    while at < range.end {
        let target = (to, offset + (at - range.start));
        let cloned = Box::pin(client.copy_range((source.inode, at), target, range.end - at)).await;
        match cloned.map_err(source_error)? {
            0 => return Err(modified()),
            len => at += len,
        }
    }
    let inodes = [source.inode];
    let attrs = Box::pin(client.stat_inodes(&inodes)).await;
    match attrs.map_err(source_error)?.pop() {
        Some(Ok(now)) if now.data_version == source.data_version => Ok(()),
        _ => Err(modified()),
    }
}

/// Reads a range of `source`, and returns its MD5 as the ETag, and its checksum.
pub(crate) async fn digest_range(
    client: &Client,
    source: &Attr,
    range: Range<u64>,
    algorithm: Option<Algorithm>,
) -> S3Result<Digest> {
    let reader = client.read_object(source, None, range);
    let mut reader = reader.map_err(source_error)?;
    let mut hashing = Hashing::new(algorithm);
    while let Some(bytes) = reader.next().await.map_err(source_error)? {
        hashing = hashing.update(bytes).await?;
    }
    hashing.finish().await
}
