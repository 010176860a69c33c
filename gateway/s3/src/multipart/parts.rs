//! Uploads, copies and lists the parts of an upload. A part is stored like an object, in the upload's directory.

use super::checksums::Scheme;
use super::names::part_number;
use super::upload::{self, Upload};
use super::upload_dir;
use crate::context::Context;
use crate::listing::{owner, page_size};
use crate::object::{self, Conditions, Digest, Metadata, Target, set_checksum, take_upload};
use crate::xml;
use quarry_client::StagedObject;
use quarry_common::Code;
use quarry_common::wire::meta::{Attr, Contents};
use s3s::dto::{
    CopyPartResult, ETag, ListPartsInput, ListPartsOutput, Part, StorageClass, UploadPartCopyInput,
    UploadPartCopyOutput, UploadPartInput, UploadPartOutput,
};
use s3s::{S3Request, S3Response, S3Result, s3_error};
use std::ops::Range;

/// The largest part, as in S3.
const PART_LEN_MAX: u64 = 5 << 30;

pub(crate) async fn upload_part(
    context: &Context,
    mut request: S3Request<UploadPartInput>,
) -> S3Result<S3Response<UploadPartOutput>> {
    let mut body = take_upload!(request)?;
    let input = request.input;
    super::refuse_encryption(input.sse_customer_algorithm.is_some())?;
    let number = part_number(input.part_number)?;
    let upload = Upload::open(context, &input.bucket, &input.key, &input.upload_id).await?;
    if let Some(Scheme { algorithm, .. }) = upload.record.checksum {
        let sent = *body.algorithm.get_or_insert(algorithm);
        if sent != algorithm {
            return Err(s3_error!(
                InvalidRequest,
                "the upload was created with {} checksums, but the part has a {} checksum",
                algorithm.name(),
                sent.name()
            ));
        }
    }
    let path = upload.part_path(number);
    let (pending, digest) = Box::pin(object::receive(context, &path, body)).await?;
    let contents = pending.contents();
    store(context, &upload, number, contents, &digest, Some(pending)).await?;
    let mut output = UploadPartOutput {
        e_tag: Some(ETag::Strong(digest.etag)),
        ..UploadPartOutput::default()
    };
    set_checksum!(output, digest.checksum.as_ref());
    Ok(S3Response::new(output))
}

/// Makes a part share the chunks of a range of an object. The range is read once, for its ETag and checksum.
pub(crate) async fn upload_part_copy(
    context: &Context,
    request: S3Request<UploadPartCopyInput>,
) -> S3Result<S3Response<UploadPartCopyOutput>> {
    let client = &context.client;
    let input = request.input;
    super::refuse_encryption(
        input.sse_customer_algorithm.is_some()
            || input.copy_source_sse_customer_algorithm.is_some(),
    )?;
    let number = part_number(input.part_number)?;
    let upload = Upload::open(context, &input.bucket, &input.key, &input.upload_id).await?;
    let conditions = Conditions {
        if_match: input.copy_source_if_match,
        if_none_match: input.copy_source_if_none_match,
        if_modified_since: input.copy_source_if_modified_since,
        if_unmodified_since: input.copy_source_if_unmodified_since,
    };
    let source = object::open_source(context, &input.copy_source, &conditions).await?;
    let range = copied_range(input.copy_source_range.as_deref(), source.size())?;
    let algorithm = upload.record.checksum.map(|scheme| scheme.algorithm);
    let digest = object::digest_range(client, &source.attr, range.clone(), algorithm).await?;
    let file = client.create_unnamed(upload.dir.inode, 0o600).await;
    let file = file.map_err(upload::in_upload)?.inode;
    let stored = async {
        object::clone_into(client, &source.attr, range, file, 0).await?;
        store(
            context,
            &upload,
            number,
            Contents::Unnamed(file),
            &digest,
            None,
        )
        .await
    };
    let stored = Box::pin(stored).await;
    if stored.is_err() {
        upload_dir::discard(client, upload.dir.inode, file).await;
    }
    let mut result = CopyPartResult {
        e_tag: Some(ETag::Strong(digest.etag)),
        last_modified: Some(object::last_modified(&stored?)),
        ..CopyPartResult::default()
    };
    set_checksum!(result, digest.checksum.as_ref());
    Ok(S3Response::new(UploadPartCopyOutput {
        copy_part_result: Some(result),
        ..UploadPartCopyOutput::default()
    }))
}

/// Creates or replaces a part, unless the upload has ended meanwhile.
async fn store(
    context: &Context,
    upload: &Upload,
    number: u16,
    contents: Contents,
    digest: &Digest,
    pending: Option<StagedObject>,
) -> S3Result<Attr> {
    let target = Target {
        path: upload.part_path(number),
        expected: None,
    };
    let (put, access) = target.put(context, contents, Some(digest), &Metadata::default());
    let stored = Box::pin(context.client.put_object_with(put, access, pending)).await;
    stored.map_err(|error| match error.code {
        Code::NotFound => upload::no_such_upload(),
        _ => target.error(error),
    })
}

/// Parses `x-amz-copy-source-range`. Unlike `Range`, it has both ends, and must lie within the object.
fn copied_range(header: Option<&str>, size: u64) -> S3Result<Range<u64>> {
    let parse = |header: &str| {
        let (first, last) = header.strip_prefix("bytes=")?.split_once('-')?;
        let (first, last): (u64, u64) = (first.parse().ok()?, last.parse().ok()?);
        (first <= last).then_some(first..last.saturating_add(1))
    };
    let range = match header {
        None => 0..size,
        Some(header) => parse(header).ok_or_else(|| {
            s3_error!(
                InvalidArgument,
                "invalid x-amz-copy-source-range {header:?}: expected bytes=FIRST-LAST"
            )
        })?,
    };
    if range.end > size {
        return Err(s3_error!(
            InvalidRange,
            "the range ends beyond the source, which has {size} bytes"
        ));
    }
    if range.end - range.start > PART_LEN_MAX {
        return Err(s3_error!(
            EntityTooLarge,
            "a part can have at most 5 GiB: copy a smaller range"
        ));
    }
    Ok(range)
}

pub(crate) async fn list_parts(
    context: &Context,
    request: S3Request<ListPartsInput>,
) -> S3Result<S3Response<ListPartsOutput>> {
    let input = request.input;
    let limit = page_size("max-parts", input.max_parts)?;
    let marker = input.part_number_marker.unwrap_or(0);
    if marker < 0 {
        return Err(s3_error!(
            InvalidArgument,
            "part-number-marker cannot be negative"
        ));
    }
    let upload = Upload::open_any(context, &input.bucket, &input.key, &input.upload_id).await?;
    let after = u16::try_from(marker).unwrap_or(u16::MAX);
    let mut found = upload.parts(&context.client, after, limit + 1).await?;
    let is_truncated = limit > 0 && found.len() > limit;
    found.truncate(limit);
    let scheme = upload.record.checksum;
    Ok(xml::reply(&ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        part_number_marker: Some(marker),
        next_part_number_marker: Some(found.last().map_or(marker, |part| part.number.into())),
        max_parts: Some(limit as i32),
        is_truncated: Some(is_truncated),
        parts: Some(found.iter().map(describe).collect()),
        initiator: Some(super::initiator(context, upload.uploader)),
        owner: Some(owner(context, upload.uploader)),
        storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
        checksum_algorithm: scheme.map(Scheme::name),
        checksum_type: scheme.map(Scheme::kind),
        ..ListPartsOutput::default()
    }))
}

fn describe(stored: &upload::Part) -> Part {
    let digest = stored.digest.as_ref();
    let etag = digest.map_or_else(
        || object::etag(&stored.attr, None),
        |digest| digest.etag.clone(),
    );
    let mut part = Part {
        part_number: Some(stored.number.into()),
        e_tag: Some(ETag::Strong(etag)),
        size: Some(stored.attr.size as i64),
        last_modified: Some(object::last_modified(&stored.attr)),
        ..Part::default()
    };
    set_checksum!(part, digest.and_then(|digest| digest.checksum.as_ref()));
    part
}

#[cfg(test)]
mod tests {
    use super::*;
    use s3s::S3ErrorCode;

    #[test]
    fn a_copied_range_lies_within_the_source() {
        assert_eq!(copied_range(None, 10).unwrap(), 0..10);
        assert_eq!(copied_range(Some("bytes=2-9"), 10).unwrap(), 2..10);
        let code = |header, size| copied_range(header, size).unwrap_err().code().clone();
        for header in [
            "0-2",
            "bytes=0",
            "bytes=3-2",
            "bytes=-2",
            "bytes=2-",
            "bytes=0-2,3-5",
        ] {
            assert_eq!(
                code(Some(header), 10),
                S3ErrorCode::InvalidArgument,
                "{header}"
            );
        }
        for header in ["bytes=0-10", "bytes=0-18446744073709551615"] {
            assert_eq!(
                code(Some(header), 10),
                S3ErrorCode::InvalidRange,
                "{header}"
            );
        }
        assert_eq!(code(None, PART_LEN_MAX + 1), S3ErrorCode::EntityTooLarge);
    }
}
