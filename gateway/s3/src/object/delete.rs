//! `DeleteObject` and `DeleteObjects`. Deleting a key that does not exist succeeds.

use super::conditions::{expectation, precondition_failed, unchanged};
use super::digest::last_modified;
use super::source::{Object, check_version, look_up};
use super::store::Target;
use crate::access::{Action, movers};
use crate::context::Context;
use crate::error::no_such_key;
use crate::key;
use crate::xml;
use futures::future::join_all;
use quarry_client::Client;
use quarry_common::wire::meta::Expected;
use quarry_common::wire::meta::object::ObjectPath;
use s3s::dto::{
    self, DeleteObjectInput, DeleteObjectOutput, DeleteObjectsInput, DeleteObjectsOutput,
    DeletedObject, ETagCondition, ObjectIdentifier, Timestamp,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result, s3_error};

/// The most keys in one request, as in S3.
const KEYS_MAX: usize = 1_000;

/// How many keys of a request are deleted concurrently. They share a few commands.
const CONCURRENT_MAX: usize = 256;

/// The preconditions of a delete.
struct Required {
    etag: Option<ETagCondition>,
    size: Option<i64>,
    modified: Option<Timestamp>,
}

impl Required {
    fn is_empty(&self) -> bool {
        self.etag.is_none() && self.size.is_none() && self.modified.is_none()
    }

    /// Checks the object, and returns the condition that it is still the same.
    async fn check(&self, client: &Client, path: &ObjectPath) -> S3Result<Expected> {
        let found = look_up(client, path).await?.found;
        let object = Object::from(found.ok_or_else(no_such_key)?);
        let etag = object.etag();
        expectation(
            Some((&object.attr, etag.as_str())),
            self.etag.as_ref(),
            None,
        )?;
        let time = self.modified.as_ref();
        if self.size.is_some_and(|size| size != object.size() as i64)
            || time.is_some_and(|time| *time != last_modified(&object.attr))
        {
            return Err(precondition_failed());
        }
        Ok(unchanged(&object.attr))
    }
}

async fn delete(context: &Context, path: ObjectPath, required: Required) -> S3Result<()> {
    Box::pin(movers::check_change(context, &path)).await?;
    let client = &context.client;
    let expected = if required.is_empty() {
        None
    } else {
        Some(required.check(client, &path).await?)
    };
    let deleted = client
        .delete_object_with_umask(path.clone(), expected, context.umask())
        .await;
    deleted.map_err(|error| Target { path, expected }.error(error))
}

pub(crate) async fn delete_object(
    context: &Context,
    request: S3Request<DeleteObjectInput>,
) -> S3Result<S3Response<DeleteObjectOutput>> {
    let input = request.input;
    check_version(input.version_id.as_deref())?;
    let path = key::path(context.root(), &input.bucket, &input.key)?;
    let required = Required {
        etag: input.if_match,
        size: input.if_match_size,
        modified: input.if_match_last_modified_time,
    };
    delete(context, path, required).await?;
    Ok(S3Response::new(DeleteObjectOutput::default()))
}

async fn delete_listed(context: &Context, bucket: &str, object: &ObjectIdentifier) -> S3Result<()> {
    let key = key::canonical(&object.key);
    context.scope.check(Action::Delete, bucket, key)?;
    check_version(object.version_id.as_deref())?;
    let path = key::path(context.root(), bucket, key)?;
    let etag = object.e_tag.clone().map(|etag| match etag.value() {
        "*" => ETagCondition::Any,
        _ => ETagCondition::ETag(etag),
    });
    let required = Required {
        etag,
        size: object.size,
        modified: object.last_modified_time.clone(),
    };
    delete(context, path, required).await
}

pub(crate) async fn delete_objects(
    context: &Context,
    request: S3Request<DeleteObjectsInput>,
) -> S3Result<S3Response<DeleteObjectsOutput>> {
    let input = request.input;
    let objects = input.delete.objects;
    if !(1..=KEYS_MAX).contains(&objects.len()) {
        return Err(s3_error!(
            MalformedXML,
            "a request deletes 1 to {KEYS_MAX} keys, and this one has {}",
            objects.len()
        ));
    }
    let mut results = Vec::with_capacity(objects.len());
    for some in objects.chunks(CONCURRENT_MAX) {
        let mut deletes = Vec::with_capacity(some.len());
        for object in some {
            deletes.push(delete_listed(context, &input.bucket, object));
        }
        results.extend(join_all(deletes).await);
    }
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    for (object, result) in objects.into_iter().zip(results) {
        match result {
            Ok(()) if input.delete.quiet == Some(true) => {}
            Ok(()) => deleted.push(DeletedObject {
                key: Some(object.key),
                version_id: object.version_id,
                ..DeletedObject::default()
            }),
            Err(error) if *error.code() == S3ErrorCode::NoSuchBucket => return Err(error),
            Err(error) => errors.push(dto::Error {
                code: Some(error.code().as_str().to_owned()),
                key: Some(object.key),
                message: error.message().map(str::to_owned),
                version_id: object.version_id,
            }),
        }
    }
    Ok(xml::reply(&DeleteObjectsOutput {
        deleted: Some(deleted),
        errors: Some(errors),
        ..DeleteObjectsOutput::default()
    }))
}
