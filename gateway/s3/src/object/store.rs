//! The destination and the precondition of a write.

use super::conditions::{expectation, precondition_failed};
use super::digest::{Digest, etag, stored_digest};
use super::metadata::{Metadata, encode};
use super::source::{look_up, modified};
use crate::context::Context;
use crate::error::in_bucket;
use crate::key;
use quarry_client::Client;
use quarry_common::error::{Code, Error};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::object::{ObjectAccess, ObjectPath, ObjectPut};
use quarry_common::wire::meta::{Contents, Expected};
use s3s::dto::ETagCondition;
use s3s::{S3Error, S3Result, s3_error};

/// The destination of a write.
pub(crate) struct Target {
    pub path: ObjectPath,
    /// The precondition that the metaserver checks atomically with the write.
    pub expected: Option<Expected>,
}

impl Target {
    /// The command that stores an object here. Without a digest, its ETag is derived from its version.
    pub(crate) fn put(
        &self,
        context: &Context,
        contents: Contents,
        digest: Option<&Digest>,
        metadata: &Metadata,
    ) -> (ObjectPut, Option<ObjectAccess>) {
        // The mode of a directory would affect other keys.
        let (umask, access) = match metadata.acl.filter(|_| !self.path.is_directory()) {
            // Before feature level 3 the only ACL is `private`, and the umask is the only way to it.
            Some(_) if !context.gateway.keys.has_s3_access() => (context.umask() | 0o066, None),
            acl => (context.umask(), acl.map(|acl| acl.access(context.umask()))),
        };
        let put = ObjectPut {
            path: self.path.clone(),
            expected: self.expected,
            umask,
            digest: stored_digest(digest),
            metadata: encode(&metadata.headers),
            tags: encode(&metadata.tags),
            contents,
        };
        (put, access)
    }

    /// Translates the error of a command for this destination.
    pub(crate) fn error(&self, error: Error) -> S3Error {
        match error.code {
            Code::Changed if self.expected.is_some() => precondition_failed(),
            Code::Stale => modified(),
            _ => in_bucket(error, &key::bucket_name(&self.path)),
        }
    }
}

/// Checks the bucket, the permission and the conditions before any data is moved. Also returns a directory in which the
/// user may create an unnamed file.
pub(crate) async fn prepare(
    client: &Client,
    path: ObjectPath,
    if_match: Option<&ETagCondition>,
    if_none_match: Option<&ETagCondition>,
) -> S3Result<(Target, InodeId)> {
    let lookup = look_up(client, &path).await?;
    // Marking a directory that exists needs permission on that directory, which the command checks.
    if !lookup.may_add && !path.is_directory() {
        return Err(s3_error!(
            AccessDenied,
            "the user may not write to the directory of the key"
        ));
    }
    let found = lookup.found.as_ref();
    let current = found.map(|found| (&found.attr, etag(&found.attr, Some(&found.stamp))));
    let current = current.as_ref().map(|(attr, etag)| (*attr, etag.as_str()));
    let expected = expectation(current, if_match, if_none_match)?;
    Ok((Target { path, expected }, lookup.dir))
}

/// Refuses contents for a key that names a directory.
pub(super) fn check_size(path: &ObjectPath, size: u64) -> S3Result<()> {
    if size > 0 && path.is_directory() {
        return Err(s3_error!(
            InvalidArgument,
            "a key that ends in '/' names a directory, so its object must be empty"
        ));
    }
    Ok(())
}
