//! `PutObject`. A small object costs one write to the dataservers and one command, which concurrent puts share.

use super::store::check_size;
use super::{Checksum, Target, prepare, receive, set_checksum, take_metadata, take_upload};
use crate::context::Context;
use crate::error::not_implemented;
use crate::key;
use quarry_common::wire::meta::Expected;
use s3s::dto::{ETag, ETagCondition, PutObjectInput, PutObjectOutput};
use s3s::{S3Request, S3Response, S3Result};

/// A longer body is worth a lookup that finds out early whether the put would be refused.
const UNCHECKED_LEN_MAX: u64 = 1 << 20;

pub(crate) async fn put_object(
    context: &Context,
    mut request: S3Request<PutObjectInput>,
) -> S3Result<S3Response<PutObjectOutput>> {
    let path = key::path(context.root(), &request.input.bucket, &request.input.key)?;
    if request.input.write_offset_bytes.is_some() {
        return Err(not_implemented("appending to an object"));
    }
    let metadata = take_metadata!(context, request, request.input)?;
    let upload = take_upload!(request)?;
    check_size(&path, upload.len)?;

    let client = &context.client;
    let if_match = request.input.if_match.as_ref();
    let if_none_match = request.input.if_none_match.as_ref();
    let target = match (if_match, if_none_match) {
        (None, None | Some(ETagCondition::Any)) if upload.len <= UNCHECKED_LEN_MAX => Target {
            path,
            expected: if_none_match.map(|_| Expected::Absent),
        },
        _ => prepare(client, path, if_match, if_none_match).await?.0,
    };
    let (pending, digest) = Box::pin(receive(context, &target.path, upload)).await?;
    let (put, access) = target.put(context, pending.contents(), Some(&digest), &metadata);
    let stored = Box::pin(client.put_object_with(put, access, Some(pending))).await;
    stored.map_err(|error| target.error(error))?;

    let mut output = PutObjectOutput {
        e_tag: Some(ETag::Strong(digest.etag)),
        checksum_type: digest.checksum.as_ref().map(Checksum::kind),
        ..PutObjectOutput::default()
    };
    set_checksum!(output, digest.checksum.as_ref());
    Ok(S3Response::new(output))
}
