//! Answers queries for the configurations that no bucket has, as S3 does when they are not set.

use super::done;
use crate::access::BucketName;
use crate::context::Context;
use crate::{buckets, error};
use http::{Extensions, StatusCode};
use s3s::dto::{self, Payer};
use s3s::{S3Error, S3Request, S3Response, S3Result};

pub(super) fn not_configured(code: &'static str) -> S3Error {
    error::custom(code, StatusCode::NOT_FOUND, "this configuration is not set")
}

async fn check_bucket(context: &Context, extensions: Extensions) -> S3Result<()> {
    let bucket = extensions.get::<BucketName>().map_or("", |name| &name.0);
    Box::pin(buckets::open(context, bucket)).await.map(drop)
}

/// Answers with an empty document, or confirms a deletion.
pub(crate) async fn empty<I, O: Default>(
    context: &Context,
    request: S3Request<I>,
) -> S3Result<S3Response<O>> {
    check_bucket(context, request.extensions).await.map(done)
}

/// Answers with the error `code`.
pub(crate) async fn missing<I, O>(
    context: &Context,
    request: S3Request<I>,
    code: &'static str,
) -> S3Result<S3Response<O>> {
    check_bucket(context, request.extensions).await?;
    Err(not_configured(code))
}

pub(crate) async fn get_bucket_request_payment(
    context: &Context,
    request: S3Request<dto::GetBucketRequestPaymentInput>,
) -> S3Result<S3Response<dto::GetBucketRequestPaymentOutput>> {
    check_bucket(context, request.extensions).await?;
    Ok(S3Response::new(dto::GetBucketRequestPaymentOutput {
        payer: Some(Payer::from_static(Payer::BUCKET_OWNER)),
    }))
}
