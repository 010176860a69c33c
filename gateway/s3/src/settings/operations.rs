//! Gets, puts and deletes the policy, the CORS rules, the lifecycle rules and the tags of a bucket.

use super::{Kind, Settings, done, not_configured, read, write};
use crate::access::{CannedAcl, Policy};
use crate::context::Context;
use crate::request::cors;
use crate::{buckets, lifecycle, xml};
use s3s::dto::TransitionDefaultMinimumObjectSize as MinimumSize;
use s3s::{S3Request, S3Response, S3Result, dto, s3_error};

/// Ends a stored lifecycle configuration whose [`MinimumSize`] is not the default. That has no effect without
/// transitions, but Terraform waits until it reads back what it sent. Every release skips a comment.
const SIZE_VARIES: &[u8] = b"<!--varies_by_storage_class-->";

fn minimum_size(stored: &[u8]) -> MinimumSize {
    MinimumSize::from_static(if stored.ends_with(SIZE_VARIES) {
        MinimumSize::VARIES_BY_STORAGE_CLASS
    } else {
        MinimumSize::ALL_STORAGE_CLASSES_128K
    })
}

/// Reads a setting, or fails with `code` if it is not set.
async fn stored(
    context: &Context,
    bucket: &str,
    kind: Kind,
    code: &'static str,
) -> S3Result<Vec<u8>> {
    let attr = buckets::open(context, bucket).await?;
    read(context, &attr, kind)
        .await?
        .ok_or_else(|| not_configured(code))
}

fn parsed<T: for<'a> s3s::xml::Deserialize<'a>>(stored: &[u8]) -> S3Result<T> {
    xml::decode(stored).ok_or_else(|| {
        s3_error!(
            InvalidBucketState,
            "the stored configuration is malformed: put or delete it"
        )
    })
}

pub(crate) async fn get_bucket_policy(
    context: &Context,
    request: S3Request<dto::GetBucketPolicyInput>,
) -> S3Result<S3Response<dto::GetBucketPolicyOutput>> {
    let text = stored(
        context,
        &request.input.bucket,
        Kind::Policy,
        "NoSuchBucketPolicy",
    )
    .await?;
    Ok(S3Response::new(dto::GetBucketPolicyOutput {
        policy: Some(String::from_utf8_lossy(&text).into_owned()),
    }))
}

pub(crate) async fn put_bucket_policy(
    context: &Context,
    request: S3Request<dto::PutBucketPolicyInput>,
) -> S3Result<S3Response<dto::PutBucketPolicyOutput>> {
    let bucket = request.input.bucket;
    let text = request.input.policy.trim_start_matches('\u{feff}');
    Policy::parse(text.as_bytes(), &bucket)?.check_new()?;
    write(context, &bucket, Kind::Policy, text.into())
        .await
        .map(done)
}

pub(crate) async fn delete_bucket_policy(
    context: &Context,
    request: S3Request<dto::DeleteBucketPolicyInput>,
) -> S3Result<S3Response<dto::DeleteBucketPolicyOutput>> {
    write(context, &request.input.bucket, Kind::Policy, Vec::new())
        .await
        .map(done)
}

pub(crate) async fn get_bucket_policy_status(
    context: &Context,
    request: S3Request<dto::GetBucketPolicyStatusInput>,
) -> S3Result<S3Response<dto::GetBucketPolicyStatusOutput>> {
    buckets::open(context, &request.input.bucket).await?;
    let settings = Settings::cached(&context.gateway, &request.input.bucket).await?;
    let is_public = Some(settings.acl != CannedAcl::Private || !settings.policy.is_empty());
    Ok(S3Response::new(dto::GetBucketPolicyStatusOutput {
        policy_status: Some(dto::PolicyStatus { is_public }),
    }))
}

pub(crate) async fn get_bucket_cors(
    context: &Context,
    request: S3Request<dto::GetBucketCorsInput>,
) -> S3Result<S3Response<dto::GetBucketCorsOutput>> {
    let text = stored(
        context,
        &request.input.bucket,
        Kind::Cors,
        "NoSuchCORSConfiguration",
    )
    .await?;
    let cors_rules = Some(parsed::<dto::CORSConfiguration>(&text)?.cors_rules);
    Ok(xml::reply(&dto::GetBucketCorsOutput { cors_rules }))
}

pub(crate) async fn put_bucket_cors(
    context: &Context,
    request: S3Request<dto::PutBucketCorsInput>,
) -> S3Result<S3Response<dto::PutBucketCorsOutput>> {
    let input = request.input;
    cors::check(&input.cors_configuration)?;
    write(
        context,
        &input.bucket,
        Kind::Cors,
        xml::encode(&input.cors_configuration),
    )
    .await
    .map(done)
}

pub(crate) async fn delete_bucket_cors(
    context: &Context,
    request: S3Request<dto::DeleteBucketCorsInput>,
) -> S3Result<S3Response<dto::DeleteBucketCorsOutput>> {
    write(context, &request.input.bucket, Kind::Cors, Vec::new())
        .await
        .map(done)
}

pub(crate) async fn get_bucket_lifecycle_configuration(
    context: &Context,
    request: S3Request<dto::GetBucketLifecycleConfigurationInput>,
) -> S3Result<S3Response<dto::GetBucketLifecycleConfigurationOutput>> {
    let text = stored(
        context,
        &request.input.bucket,
        Kind::Lifecycle,
        "NoSuchLifecycleConfiguration",
    )
    .await?;
    let rules = Some(parsed::<dto::BucketLifecycleConfiguration>(&text)?.rules);
    let mut response = xml::reply(&dto::GetBucketLifecycleConfigurationOutput {
        rules,
        transition_default_minimum_object_size: None,
    });
    response.output.transition_default_minimum_object_size = Some(minimum_size(&text));
    Ok(response)
}

pub(crate) async fn put_bucket_lifecycle_configuration(
    context: &Context,
    request: S3Request<dto::PutBucketLifecycleConfigurationInput>,
) -> S3Result<S3Response<dto::PutBucketLifecycleConfigurationOutput>> {
    let mut configuration = request.input.lifecycle_configuration.unwrap_or_default();
    for rule in &mut configuration.rules {
        rule.id.take_if(|id| id.is_empty());
        rule.id
            .get_or_insert_with(|| format!("{:016x}", rand::random::<u64>()));
    }
    lifecycle::Rule::check_new(&configuration)?;
    let mut text = xml::encode(&configuration);
    let asked = request.input.transition_default_minimum_object_size;
    match asked.as_ref().map(MinimumSize::as_str) {
        None | Some(MinimumSize::ALL_STORAGE_CLASSES_128K) => {}
        Some(MinimumSize::VARIES_BY_STORAGE_CLASS) => text.extend(SIZE_VARIES),
        Some(other) => {
            return Err(s3_error!(
                InvalidArgument,
                "invalid minimum object size {other:?}: expected all_storage_classes_128K or varies_by_storage_class"
            ));
        }
    }
    let output = dto::PutBucketLifecycleConfigurationOutput {
        transition_default_minimum_object_size: Some(minimum_size(&text)),
    };
    write(context, &request.input.bucket, Kind::Lifecycle, text).await?;
    Ok(S3Response::new(output))
}

pub(crate) async fn delete_bucket_lifecycle(
    context: &Context,
    request: S3Request<dto::DeleteBucketLifecycleInput>,
) -> S3Result<S3Response<dto::DeleteBucketLifecycleOutput>> {
    write(context, &request.input.bucket, Kind::Lifecycle, Vec::new())
        .await
        .map(done)
}

pub(crate) async fn get_bucket_tagging(
    context: &Context,
    request: S3Request<dto::GetBucketTaggingInput>,
) -> S3Result<S3Response<dto::GetBucketTaggingOutput>> {
    let text = stored(context, &request.input.bucket, Kind::Tags, "NoSuchTagSet").await?;
    let dto::Tagging { tag_set } = parsed(&text)?;
    Ok(xml::reply(&dto::GetBucketTaggingOutput { tag_set }))
}

pub(crate) async fn put_bucket_tagging(
    context: &Context,
    request: S3Request<dto::PutBucketTaggingInput>,
) -> S3Result<S3Response<dto::PutBucketTaggingOutput>> {
    write(
        context,
        &request.input.bucket,
        Kind::Tags,
        xml::encode(&request.input.tagging),
    )
    .await
    .map(done)
}

/// Stores the tags of a `CreateBucket`, given as canonical `Tag` elements.
pub(crate) async fn tag_new_bucket(context: &Context, bucket: &str, tags: &str) -> S3Result<()> {
    if tags.is_empty() {
        return Ok(());
    }
    let document = format!("<Tagging><TagSet>{tags}</TagSet></Tagging>");
    write(context, bucket, Kind::Tags, document.into()).await
}

pub(crate) async fn delete_bucket_tagging(
    context: &Context,
    request: S3Request<dto::DeleteBucketTaggingInput>,
) -> S3Result<S3Response<dto::DeleteBucketTaggingOutput>> {
    write(context, &request.input.bucket, Kind::Tags, Vec::new())
        .await
        .map(done)
}
