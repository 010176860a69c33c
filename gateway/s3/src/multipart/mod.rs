//! Multipart uploads. An upload is a hidden directory and each part a file in it, so a gateway holds no state.

mod checksums;
mod complete;
mod expiry;
mod list;
mod manifest;
mod names;
mod parts;
mod sharing;
mod upload;
mod upload_dir;

pub(crate) use complete::complete_multipart_upload;
pub(crate) use expiry::{cluster_time, expire_uploads};
pub(crate) use list::{abort_uploads, list_multipart_uploads};
pub(crate) use names::is_part;
pub(crate) use parts::{list_parts, upload_part, upload_part_copy};

use crate::context::Context;
use crate::listing::owner;
use crate::object::{self, Algorithm, take_metadata};
use crate::{error, key, xml};
use checksums::Scheme;
use quarry_common::ids::Uid;
use s3s::dto::{
    AbortMultipartUploadInput, AbortMultipartUploadOutput, CreateMultipartUploadInput,
    CreateMultipartUploadOutput, Initiator, Owner,
};
use s3s::{S3Request, S3Response, S3Result, s3_error};
use upload::{Record, Upload};

pub(crate) async fn create_multipart_upload(
    context: &Context,
    mut request: S3Request<CreateMultipartUploadInput>,
) -> S3Result<S3Response<CreateMultipartUploadOutput>> {
    let mut input = request.input;
    let metadata = take_metadata!(context, request, input)?;
    let checksum = match (&input.checksum_algorithm, input.checksum_type.as_ref()) {
        (Some(name), kind) => Some(Scheme::new(Algorithm::parse(name.as_str())?, kind)?),
        (None, None) => None,
        (None, Some(_)) => {
            return Err(s3_error!(
                InvalidRequest,
                "x-amz-checksum-type needs x-amz-checksum-algorithm"
            ));
        }
    };
    let path = key::path(context.root(), &input.bucket, &input.key)?;
    if path.is_directory() {
        return Err(s3_error!(
            InvalidArgument,
            "a key that ends in '/' names a directory, which cannot have parts: remove the slash"
        ));
    }
    // Refuses a key that the user may not write before any data is sent.
    object::prepare(&context.client, path, None, None).await?;
    let record = Record {
        key: input.key,
        checksum,
        metadata,
    };
    let id = Box::pin(Upload::create(context, &input.bucket, &record)).await?;
    let mut response = xml::reply(&CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(record.key),
        upload_id: Some(id.to_string()),
        ..CreateMultipartUploadOutput::default()
    });
    response.output.checksum_algorithm = checksum.map(Scheme::name);
    response.output.checksum_type = checksum.map(Scheme::kind);
    Ok(response)
}

pub(crate) async fn abort_multipart_upload(
    context: &Context,
    request: S3Request<AbortMultipartUploadInput>,
) -> S3Result<S3Response<AbortMultipartUploadOutput>> {
    let input = request.input;
    if input.if_match_initiated_time.is_some() {
        return Err(error::not_implemented("x-amz-if-match-initiated-time"));
    }
    abort(context, &input.bucket, &input.key, &input.upload_id).await?;
    Ok(S3Response::new(AbortMultipartUploadOutput::default()))
}

async fn abort(context: &Context, bucket: &str, key: &str, id: &str) -> S3Result<()> {
    let upload = Upload::open_any(context, bucket, key, id).await?;
    let ended = context.client.mutate(upload.dir.end()).await;
    ended.map_err(upload::in_upload)?;
    upload.dir.clean_up(&context.client).await;
    Ok(())
}

fn initiator(context: &Context, uid: Uid) -> Initiator {
    let Owner { display_name, id } = owner(context, uid);
    Initiator { display_name, id }
}

fn refuse_encryption(is_requested: bool) -> S3Result<()> {
    if is_requested {
        Err(error::not_implemented("server-side encryption"))
    } else {
        Ok(())
    }
}
