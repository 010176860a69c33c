//! Lists the objects of a bucket.

mod collector;
mod fields;
mod scan;

pub(crate) use collector::Selection;
pub(crate) use fields::{Encoding, owner, page_size, url_encode};

use crate::context::Context;
use crate::object::{self, Digest};
use crate::xml;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use collector::Page;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::key_listing::KeyEntry;
use s3s::dto::{
    ChecksumAlgorithm, ETag, ListObjectVersionsInput, ListObjectVersionsOutput, ListObjectsInput,
    ListObjectsOutput, ListObjectsV2Input, ListObjectsV2Output, Object, ObjectStorageClass,
    ObjectVersion, ObjectVersionStorageClass,
};
use s3s::{S3Request, S3Response, S3Result, s3_error};

/// The id of an object's only version, in a bucket without versioning.
const NULL_VERSION: &str = "null";

pub(crate) async fn list_objects(
    context: &Context,
    request: S3Request<ListObjectsInput>,
) -> S3Result<S3Response<ListObjectsOutput>> {
    let input = request.input;
    let encoding = Encoding::parse(input.encoding_type.as_ref())?;
    let selection = Selection {
        prefix: input.prefix.as_deref().unwrap_or_default(),
        delimiter: input.delimiter.as_deref().unwrap_or_default(),
        after: input.marker.as_deref().unwrap_or_default(),
        limit: page_size("max-keys", input.max_keys)?,
    };
    let page = scan::list(context, &input.bucket, selection).await?;
    Ok(xml::reply(&ListObjectsOutput {
        name: Some(input.bucket),
        prefix: Some(encoding.encode(selection.prefix)),
        delimiter: encoding.optional(selection.delimiter),
        marker: Some(encoding.encode(selection.after)),
        max_keys: input.max_keys.or(Some(selection.limit as i32)),
        is_truncated: Some(page.is_truncated),
        next_marker: page.next_marker().map(|key| encoding.encode(key)),
        contents: Some(objects(context, &page, encoding, true)),
        common_prefixes: encoding.common_prefixes(&page.prefixes),
        encoding_type: input.encoding_type,
        request_charged: None,
    }))
}

pub(crate) async fn list_objects_v2(
    context: &Context,
    request: S3Request<ListObjectsV2Input>,
) -> S3Result<S3Response<ListObjectsV2Output>> {
    let input = request.input;
    let encoding = Encoding::parse(input.encoding_type.as_ref())?;
    let start_after = input.start_after.as_deref().unwrap_or_default();
    let after = match input.continuation_token.as_deref() {
        None | Some("") => start_after.to_owned(),
        Some(token) => parse_token(token)?,
    };
    let selection = Selection {
        prefix: input.prefix.as_deref().unwrap_or_default(),
        delimiter: input.delimiter.as_deref().unwrap_or_default(),
        after: &after,
        limit: page_size("max-keys", input.max_keys)?,
    };
    let page = scan::list(context, &input.bucket, selection).await?;
    let with_owner = input.fetch_owner == Some(true);
    Ok(xml::reply(&ListObjectsV2Output {
        name: Some(input.bucket),
        prefix: Some(encoding.encode(selection.prefix)),
        delimiter: encoding.optional(selection.delimiter),
        start_after: encoding.optional(start_after),
        max_keys: input.max_keys.or(Some(selection.limit as i32)),
        key_count: Some(page.count() as i32),
        continuation_token: input.continuation_token,
        is_truncated: Some(page.is_truncated),
        next_continuation_token: page.next_marker().map(|key| URL_SAFE_NO_PAD.encode(key)),
        contents: Some(objects(context, &page, encoding, with_owner)),
        common_prefixes: encoding.common_prefixes(&page.prefixes),
        encoding_type: input.encoding_type,
        request_charged: None,
    }))
}

/// Lists each object as its only version. Tools call this to empty a bucket, whether or not it has versioning.
pub(crate) async fn list_object_versions(
    context: &Context,
    request: S3Request<ListObjectVersionsInput>,
) -> S3Result<S3Response<ListObjectVersionsOutput>> {
    let input = request.input;
    let encoding = Encoding::parse(input.encoding_type.as_ref())?;
    let selection = Selection {
        prefix: input.prefix.as_deref().unwrap_or_default(),
        delimiter: input.delimiter.as_deref().unwrap_or_default(),
        after: input.key_marker.as_deref().unwrap_or_default(),
        limit: page_size("max-keys", input.max_keys)?,
    };
    let page = scan::list(context, &input.bucket, selection).await?;
    let versions = objects(context, &page, encoding, true).into_iter();
    let versions = versions.map(|object| ObjectVersion {
        key: object.key,
        version_id: Some(NULL_VERSION.to_owned()),
        is_latest: Some(true),
        e_tag: object.e_tag,
        size: object.size,
        last_modified: object.last_modified,
        owner: object.owner,
        checksum_algorithm: object.checksum_algorithm,
        checksum_type: object.checksum_type,
        storage_class: Some(ObjectVersionStorageClass::from_static(
            ObjectVersionStorageClass::STANDARD,
        )),
        restore_status: None,
    });
    Ok(xml::reply(&ListObjectVersionsOutput {
        name: Some(input.bucket),
        prefix: Some(encoding.encode(selection.prefix)),
        delimiter: encoding.optional(selection.delimiter),
        key_marker: Some(encoding.encode(selection.after)),
        version_id_marker: Some(input.version_id_marker.unwrap_or_default()),
        max_keys: input.max_keys.or(Some(selection.limit as i32)),
        is_truncated: Some(page.is_truncated),
        next_key_marker: page.next_marker().map(|key| encoding.encode(key)),
        next_version_id_marker: page.is_truncated.then(|| NULL_VERSION.to_owned()),
        versions: Some(versions.collect()),
        common_prefixes: encoding.common_prefixes(&page.prefixes),
        encoding_type: input.encoding_type,
        delete_markers: None,
        request_charged: None,
    }))
}

/// A continuation token is the last key of a page in Base64, so any gateway can continue a listing.
fn parse_token(token: &str) -> S3Result<String> {
    let bytes = URL_SAFE_NO_PAD.decode(token).ok();
    let key = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
    key.ok_or_else(|| {
        s3_error!(
            InvalidArgument,
            "invalid continuation token: expected the NextContinuationToken of an earlier response"
        )
    })
}

fn objects(context: &Context, page: &Page, encoding: Encoding, with_owner: bool) -> Vec<Object> {
    let describe = |(key, entry): &(String, KeyEntry)| {
        let attr = &entry.attr;
        let xattr = entry.xattr.as_deref();
        let checksum = Digest::of(attr, xattr).and_then(|digest| digest.checksum);
        let size = match attr.kind {
            FileKind::Directory => 0,
            _ => attr.size as i64,
        };
        Object {
            key: Some(encoding.encode(key)),
            e_tag: Some(ETag::Strong(object::etag(attr, xattr))),
            size: Some(size),
            last_modified: Some(object::last_modified(attr)),
            owner: with_owner.then(|| owner(context, attr.uid)),
            checksum_type: checksum.as_ref().map(|checksum| checksum.kind()),
            checksum_algorithm: checksum
                .map(|checksum| vec![ChecksumAlgorithm::from_static(checksum.algorithm.name())]),
            storage_class: Some(ObjectStorageClass::from_static(
                ObjectStorageClass::STANDARD,
            )),
            restore_status: None,
        }
    };
    page.objects.iter().map(describe).collect()
}
