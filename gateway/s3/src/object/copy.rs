//! `CopyObject`. The copy shares the chunks of its source, so no data is moved.

use super::conditions::unchanged;
use super::source::{ATTEMPTS_MAX, Object, is_outdated, modified};
use super::store::check_size;
use super::update::update;
use super::{
    Algorithm, Checksum, Conditions, Digest, Metadata, Target, clone_into, digest_range, etag,
    last_modified, open_source, prepare, set_checksum, take_metadata,
};
use crate::context::Context;
use crate::error::not_implemented;
use crate::key;
use http::HeaderMap;
use quarry_common::error::Code;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::files::SharedContents;
use quarry_common::wire::meta::{Attr, Contents, View};
use s3s::dto::{
    CopyObjectInput, CopyObjectOutput, CopyObjectResult, CopySource, ETag, ETagCondition,
    MetadataDirective, TaggingDirective,
};
use s3s::{S3Request, S3Response, S3Result, s3_error};

pub(crate) async fn copy_object(
    context: &Context,
    mut request: S3Request<CopyObjectInput>,
) -> S3Result<S3Response<CopyObjectOutput>> {
    let mut input = request.input;
    let path = key::path(context.root(), &input.bucket, &input.key)?;
    if input.copy_source_sse_customer_algorithm.is_some() {
        return Err(not_implemented("server-side encryption"));
    }
    let given = take_metadata!(context, request, input)?;
    let replaces_headers = replaces(
        input
            .metadata_directive
            .as_ref()
            .map(MetadataDirective::as_str),
    )?;
    let replaces_tags = replaces(
        input
            .tagging_directive
            .as_ref()
            .map(TaggingDirective::as_str),
    )?;
    let algorithm = input.checksum_algorithm.as_ref();
    let algorithm = algorithm.map(|name| Algorithm::parse(name.as_str()));
    let algorithm = algorithm.transpose()?;
    let is_in_place = matches!(&input.copy_source, CopySource::Bucket { bucket, key, .. }
        if **bucket == *input.bucket && **key == *input.key);
    if is_in_place && !replaces_headers && !replaces_tags && algorithm.is_none() {
        return Err(s3_error!(
            InvalidRequest,
            "a copy of an object to itself must replace its metadata, tags or checksum"
        ));
    }
    let conditions = Conditions {
        if_match: input.copy_source_if_match.take(),
        if_none_match: input.copy_source_if_none_match.take(),
        if_modified_since: input.copy_source_if_modified_since.take(),
        if_unmodified_since: input.copy_source_if_unmodified_since.take(),
    };
    let if_match = condition(&request.headers, "if-match")?;
    let if_none_match = condition(&request.headers, "if-none-match")?;

    for _ in 0..ATTEMPTS_MAX {
        let source = open_source(context, &input.copy_source, &conditions).await?;
        check_size(&path, source.size())?;
        let (if_match, if_none_match) = (if_match.as_ref(), if_none_match.as_ref());
        let (mut target, dir) =
            prepare(&context.client, path.clone(), if_match, if_none_match).await?;
        if is_in_place {
            // An update of the metadata must not undo a concurrent put.
            target.expected = Some(unchanged(&source.attr));
        }
        let mut metadata = Metadata {
            acl: given.acl,
            ..source.metadata.clone()
        };
        if replaces_headers {
            metadata.headers.clone_from(&given.headers);
        }
        if replaces_tags {
            metadata.tags.clone_from(&given.tags);
        }
        let digest = Box::pin(digest_of_copy(context, &source, algorithm)).await?;
        let copy = NewCopy {
            context,
            target,
            digest,
            metadata,
        };
        let stored = if is_in_place && !path.is_directory() {
            Box::pin(copy.store_in_place(&source, dir)).await?
        } else {
            Box::pin(copy.store(&source, dir)).await?
        };
        if let Some(attr) = stored {
            return Ok(S3Response::new(output(&attr, copy.digest.as_ref())));
        }
    }
    Err(modified())
}

/// Parses a directive for metadata or tags.
fn replaces(directive: Option<&str>) -> S3Result<bool> {
    match directive {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(other) => Err(s3_error!(
            InvalidArgument,
            "invalid directive '{other}': expected COPY or REPLACE"
        )),
    }
}

/// Parses a condition on the destination. It refuses an empty header, which s3s takes for no condition.
fn condition(headers: &HeaderMap, name: &str) -> S3Result<Option<ETagCondition>> {
    let value = headers.get(name);
    let parsed = value.map(|value| ETagCondition::parse_http_header(value.as_bytes()));
    parsed
        .transpose()
        .map_err(|_| s3_error!(InvalidArgument, "invalid {name}: expected an ETag or *"))
}

/// The digest of the source. Only a request for a checksum that the source lacks makes the gateway read the data.
async fn digest_of_copy(
    context: &Context,
    source: &Object,
    algorithm: Option<Algorithm>,
) -> S3Result<Option<Digest>> {
    let stored = source.checksum().map(|checksum| checksum.algorithm);
    if algorithm.is_none() || algorithm == stored {
        return Ok(source.digest.clone());
    }
    let digest = digest_range(&context.client, &source.attr, 0..source.size(), algorithm).await?;
    Ok(Some(digest))
}

/// A copy that lacks only its contents.
struct NewCopy<'a> {
    context: &'a Context,
    target: Target,
    digest: Option<Digest>,
    metadata: Metadata,
}

impl NewCopy<'_> {
    /// Stores the copy. Returns `None` if the source or the destination has changed, and nothing was stored.
    async fn store(&self, source: &Object, dir: InodeId) -> S3Result<Option<Attr>> {
        let contents = match source.size() {
            0 => Contents::Extents {
                size: 0,
                extents: Vec::new(),
                receipts: Vec::new(),
            },
            _ => Contents::Shared(SharedContents {
                view: View::Live,
                inode: source.attr.inode,
                data_version: source.attr.data_version,
            }),
        };
        match self.commit(contents).await {
            Err(error) if matches!(error.code, Code::TooBig | Code::CrossDevice) => {
                self.store_in_steps(source, dir).await
            }
            result => self.outcome(result),
        }
    }

    /// Like [`NewCopy::store`], for a copy of a file onto itself. That must not let anyone else read it.
    async fn store_in_place(&self, source: &Object, dir: InodeId) -> S3Result<Option<Attr>> {
        let is_public = source.attr.mode & 0o444 == 0o444 && !source.attr.has_acl;
        match update(self.context, source, self.digest.as_ref(), &self.metadata).await {
            // The user may still replace the file.
            Err(error) if error.code == Code::AccessDenied && is_public => {
                self.store(source, dir).await
            }
            result => self.outcome(result),
        }
    }

    /// Assembles the copy in an unnamed file, because it involves two shards or too many extents for one command.
    async fn store_in_steps(&self, source: &Object, dir: InodeId) -> S3Result<Option<Attr>> {
        let client = &self.context.client;
        let unnamed = Box::pin(client.create_unnamed(dir, 0o600_u16)).await;
        let inode = match unnamed {
            Ok(attr) => attr.inode,
            Err(error) => return self.outcome(Err(error)),
        };
        let stored = match clone_into(client, &source.attr, 0..source.size(), inode, 0).await {
            Ok(()) => self.outcome(self.commit(Contents::Unnamed(inode)).await),
            Err(error) => Err(error),
        };
        // A file that has got its name is not released. If the release fails, the file ends with the session.
        if !matches!(stored, Ok(Some(_)))
            && let Err(error) = Box::pin(client.release_unnamed(dir, inode)).await
        {
            tracing::debug!(%inode, %error, "cannot delete the file of a failed copy");
        }
        stored
    }

    async fn commit(&self, contents: Contents) -> quarry_common::Result<Attr> {
        let context = self.context;
        let digest = self.digest.as_ref();
        let (put, access) = self.target.put(context, contents, digest, &self.metadata);
        Box::pin(context.client.put_object_with(put, access, None)).await
    }

    fn outcome(&self, result: quarry_common::Result<Attr>) -> S3Result<Option<Attr>> {
        match result {
            Ok(attr) => Ok(Some(attr)),
            Err(error) if is_outdated(&error) => Ok(None),
            Err(error) => Err(self.target.error(error)),
        }
    }
}

fn output(attr: &Attr, digest: Option<&Digest>) -> CopyObjectOutput {
    let checksum = digest.and_then(|digest| digest.checksum.as_ref());
    let etag = digest.map_or_else(|| etag(attr, None), |digest| digest.etag.clone());
    let mut result = CopyObjectResult {
        e_tag: Some(ETag::Strong(etag)),
        last_modified: Some(last_modified(attr)),
        checksum_type: checksum.map(Checksum::kind),
        ..CopyObjectResult::default()
    };
    set_checksum!(result, checksum);
    CopyObjectOutput {
        copy_object_result: Some(result),
        ..CopyObjectOutput::default()
    }
}
