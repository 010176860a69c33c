//! Completes an upload: clones the parts into an unnamed file, and then publishes that and ends the upload in one step.

use super::checksums::Scheme;
use super::manifest::{self, Manifest};
use super::names::{PARTS_MAX, UploadId, part_name};
use super::upload::{self, Part, Upload};
use super::upload_dir;
use crate::context::Context;
use crate::object::{self, Checksum, Digest, set_checksum, take_checksum};
use crate::{error, host, key, xml};
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::ids::{FileOffset, InodeId};
use quarry_common::limits::LIST_OPS_MAX;
use quarry_common::wire::meta::{CloneRange, Contents, Expectation, Op, View};
use s3s::dto::{CompleteMultipartUploadInput, CompleteMultipartUploadOutput, ETag};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result, s3_error};

/// Parts that one command clones. A part normally has one or two extents for each 64 MiB.
const CLONES_AT_ONCE: usize = 64;

pub(crate) async fn complete_multipart_upload(
    context: &Context,
    request: S3Request<CompleteMultipartUploadInput>,
) -> S3Result<S3Response<CompleteMultipartUploadOutput>> {
    let mut input = request.input;
    super::refuse_encryption(input.sse_customer_algorithm.is_some())?;
    let expected = take_checksum!(input)?;
    let listed = input
        .multipart_upload
        .take()
        .and_then(|upload| upload.parts);
    let manifest = match Manifest::parse(listed.unwrap_or_default()) {
        Ok(manifest) => manifest,
        Err(error) => {
            Upload::open(context, &input.bucket, &input.key, &input.upload_id).await?;
            return Err(error);
        }
    };
    let completed = complete(context, &input, &manifest, expected.as_ref());
    let digest = match Box::pin(completed).await {
        Ok(digest) => digest,
        // Whatever failed, the cause may be that another request ended the upload.
        Err(error)
            if *error.code() != S3ErrorCode::NoSuchUpload && is_open(context, &input).await =>
        {
            return Err(error);
        }
        Err(_) => completed_earlier(context, &input, &manifest).await?,
    };
    let mut output = CompleteMultipartUploadOutput {
        location: Some(host::url(
            &context.gateway.config,
            &request.headers,
            request.uri.path(),
        )),
        bucket: Some(input.bucket),
        key: Some(input.key),
        e_tag: Some(ETag::Strong(digest.etag)),
        checksum_type: digest.checksum.as_ref().map(Checksum::kind),
        ..CompleteMultipartUploadOutput::default()
    };
    set_checksum!(output, digest.checksum.as_ref());
    Ok(xml::reply(&output))
}

async fn complete(
    context: &Context,
    input: &CompleteMultipartUploadInput,
    manifest: &Manifest,
    expected: Option<&Checksum>,
) -> S3Result<Digest> {
    let client = &context.client;
    let upload = Upload::open(context, &input.bucket, &input.key, &input.upload_id).await?;
    let scheme = upload.record.checksum.or(expected.map(Scheme::of));
    if let (Some(scheme), Some(kind)) = (scheme, &input.checksum_type)
        && scheme.kind() != *kind
    {
        return Err(s3_error!(
            BadDigest,
            "the checksum type of the upload is {}, not {:?}",
            scheme.kind().as_str(),
            kind.as_str()
        ));
    }
    let uploaded = upload.parts(client, 0, PARTS_MAX.into()).await?;
    let (parts, digest) = manifest.select(&uploaded, scheme)?;
    manifest::check_totals(&digest, input.mpu_object_size, expected)?;

    let path = key::path(context.root(), &input.bucket, &input.key)?;
    let (if_match, if_none_match) = (input.if_match.as_ref(), input.if_none_match.as_ref());
    let (target, _) = object::prepare(client, path, if_match, if_none_match).await?;
    let file = client.create_unnamed(upload.dir.inode, 0o600).await;
    let file = file.map_err(upload::in_upload)?.inode;
    let published = async {
        join(client, &parts, file).await?;
        let (put, access) = target.put(
            context,
            Contents::Unnamed(file),
            Some(&digest),
            &upload.record.metadata,
        );
        let mut ops = vec![upload.dir.end(), put.into_op(access)];
        let mut applied = upload_dir::apply(client, ops.clone()).await;
        // The parts count against a quota too. If they go in the same step, it need not hold the object twice.
        let is_over_quota = applied.as_ref().is_err_and(|error| error.code.is_quota());
        if is_over_quota && ops.len() + parts.len() <= LIST_OPS_MAX {
            ops.extend(parts.iter().map(|part| Op::Unlink {
                parent: upload.dir.inode,
                name: part_name(part.number).into_bytes(),
            }));
            applied = upload_dir::apply(client, ops).await;
        }
        applied.map_err(|error| target.error(error))
    };
    if let Err(error) = Box::pin(published).await {
        upload_dir::discard(client, upload.dir.inode, file).await;
        return Err(error);
    }
    upload.dir.clean_up(client).await;
    Ok(digest)
}

/// Makes the empty file `to` share the chunks of the parts. Each must still have the contents that its ETag describes.
async fn join(client: &Client, parts: &[&Part], to: InodeId) -> S3Result<()> {
    let mut end: u64 = 0;
    for some in parts.chunks(CLONES_AT_ONCE) {
        let mut expectations = Vec::new();
        let mut ops = Vec::new();
        let mut offsets = Vec::new();
        for Part { attr, .. } in some.iter().copied() {
            expectations.push(Expectation::Data {
                inode: attr.inode,
                data_version: attr.data_version,
            });
            ops.push(Op::Clone(CloneRange {
                view: View::Live,
                from: attr.inode,
                from_offset: FileOffset(0),
                len: attr.size,
                to,
                to_offset: FileOffset(end),
            }));
            offsets.push(end);
            end = end.saturating_add(attr.size);
        }
        match client.mutate(Op::List { expectations, ops }).await {
            Ok(_) => {}
            // The parts have more extents than one command may change, or one was moved here from another shard.
            Err(error) if matches!(error.code, Code::TooBig | Code::CrossDevice) => {
                for (part, offset) in some.iter().zip(offsets) {
                    object::clone_into(client, &part.attr, 0..part.attr.size, to, offset).await?;
                }
            }
            // `Stale` means that the unnamed file was lost with the gateway's session.
            Err(error) if matches!(error.code, Code::Changed | Code::Stale) => {
                return Err(s3_error!(
                    ServiceUnavailable,
                    "the parts could not be joined: {error}: try again"
                ));
            }
            Err(error) => return Err(error::from_cluster(error)),
        }
    }
    Ok(())
}

/// Whether the upload still exists, or may.
async fn is_open(context: &Context, input: &CompleteMultipartUploadInput) -> bool {
    let found = Upload::find(context, &input.bucket, &input.key, &input.upload_id).await;
    !matches!(found, Ok(None))
}

/// Answers for an upload that has ended. A client whose response was lost repeats the request, perhaps at another
/// gateway, and succeeds if the object consists of the listed parts.
async fn completed_earlier(
    context: &Context,
    input: &CompleteMultipartUploadInput,
    manifest: &Manifest,
) -> S3Result<Digest> {
    UploadId::parse(&input.upload_id).ok_or_else(upload::no_such_upload)?;
    let path = key::path(context.root(), &input.bucket, &input.key)?;
    let lookup = context.client.find_object(&path).await;
    let found = lookup
        .map_err(|error| error::in_bucket(error, &input.bucket))?
        .found;
    let digest = found.and_then(|found| Digest::of(&found.attr, Some(found.stamp.as_slice())));
    let digest = digest.filter(|digest| digest.etag == manifest.etag());
    digest.ok_or_else(upload::no_such_upload)
}
