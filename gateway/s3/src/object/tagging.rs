//! Reads and replaces the tags of an object. Replacing them needs write permission on its file.

use super::metadata::{Pairs, check_tags, encode};
use super::source::open;
use crate::context::Context;
use crate::error::from_cluster;
use crate::xml;
use quarry_common::error::Code;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::XattrMode;
use quarry_common::wire::meta::object::TAGS_XATTR;
use s3s::dto::{
    DeleteObjectTaggingInput, DeleteObjectTaggingOutput, GetObjectTaggingInput,
    GetObjectTaggingOutput, PutObjectTaggingInput, PutObjectTaggingOutput, Tag,
};
use s3s::{S3Request, S3Response, S3Result};

pub(crate) async fn get_object_tagging(
    context: &Context,
    request: S3Request<GetObjectTaggingInput>,
) -> S3Result<S3Response<GetObjectTaggingOutput>> {
    let input = request.input;
    let version = input.version_id.as_deref();
    let object = open(context, &input.bucket, &input.key, version).await?;
    let tags = object.metadata.tags.into_iter().map(|(key, value)| Tag {
        key: Some(key),
        value: Some(value),
    });
    Ok(xml::reply(&GetObjectTaggingOutput {
        tag_set: tags.collect(),
        version_id: None,
    }))
}

pub(crate) async fn put_object_tagging(
    context: &Context,
    request: S3Request<PutObjectTaggingInput>,
) -> S3Result<S3Response<PutObjectTaggingOutput>> {
    let input = request.input;
    let pair = |tag: Tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default());
    let tags = check_tags(input.tagging.tag_set.into_iter().map(pair).collect())?;
    let version = input.version_id.as_deref();
    let object = open(context, &input.bucket, &input.key, version).await?;
    replace(context, object.attr.inode, &tags).await?;
    Ok(S3Response::new(PutObjectTaggingOutput::default()))
}

pub(crate) async fn delete_object_tagging(
    context: &Context,
    request: S3Request<DeleteObjectTaggingInput>,
) -> S3Result<S3Response<DeleteObjectTaggingOutput>> {
    let input = request.input;
    let version = input.version_id.as_deref();
    let object = open(context, &input.bucket, &input.key, version).await?;
    replace(context, object.attr.inode, &Pairs::new()).await?;
    Ok(S3Response::new(DeleteObjectTaggingOutput::default()))
}

async fn replace(context: &Context, inode: InodeId, tags: &Pairs) -> S3Result<()> {
    let client = &context.client;
    let value = encode(tags);
    let replaced = if tags.is_empty() {
        Box::pin(client.remove_xattr_inode(inode, TAGS_XATTR)).await
    } else {
        Box::pin(client.set_xattr_inode(inode, TAGS_XATTR, &value, XattrMode::Set)).await
    };
    match replaced {
        Err(error) if error.code == Code::NoAttribute => Ok(()),
        replaced => replaced.map_err(from_cluster),
    }
}
