//! The table of the operations that the gateway implements.

use crate::context::Context;
use s3s::{S3, S3Error, S3ErrorCode, S3Request, S3Response, S3Result, dto, s3_error};

/// Passes each operation to its module, with the [`Context`] that the access check has left in the request.
pub(crate) struct Dispatcher;

macro_rules! operations {
    ($($name:ident: $module:ident::$method:ident($input:ident) -> $output:ident;)*) => {
        /// The names of the operations. All others get `NotImplemented`.
        pub(crate) const OPERATIONS: &[&str] = &[$(stringify!($name)),*];

        #[async_trait::async_trait]
        impl S3 for Dispatcher {
            $(async fn $method(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                let (context, request) = split_context(request)?;
                let uri = request.uri.clone();
                let result = Box::pin(crate::$module::$method(&context, request)).await;
                result.inspect_err(|error| log_failure(stringify!($name), uri.path(), &context, error))
            })*
        }
    };
}

operations! {
    CreateBucket: buckets::create_bucket(CreateBucketInput) -> CreateBucketOutput;
    DeleteBucket: buckets::delete_bucket(DeleteBucketInput) -> DeleteBucketOutput;
    GetBucketLocation: buckets::get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput;
    GetBucketVersioning: buckets::get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput;
    HeadBucket: buckets::head_bucket(HeadBucketInput) -> HeadBucketOutput;
    ListBuckets: buckets::list_buckets(ListBucketsInput) -> ListBucketsOutput;

    ListObjects: listing::list_objects(ListObjectsInput) -> ListObjectsOutput;
    ListObjectsV2: listing::list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output;
    ListObjectVersions: listing::list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput;

    CopyObject: object::copy_object(CopyObjectInput) -> CopyObjectOutput;
    DeleteObject: object::delete_object(DeleteObjectInput) -> DeleteObjectOutput;
    DeleteObjects: object::delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput;
    DeleteObjectTagging: object::delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput;
    GetObject: object::get_object(GetObjectInput) -> GetObjectOutput;
    GetObjectAttributes: object::get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput;
    GetObjectTagging: object::get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput;
    HeadObject: object::head_object(HeadObjectInput) -> HeadObjectOutput;
    PutObject: object::put_object(PutObjectInput) -> PutObjectOutput;
    PutObjectTagging: object::put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput;

    AbortMultipartUpload: multipart::abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput;
    CompleteMultipartUpload: multipart::complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput;
    CreateMultipartUpload: multipart::create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput;
    ListMultipartUploads: multipart::list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput;
    ListParts: multipart::list_parts(ListPartsInput) -> ListPartsOutput;
    UploadPart: multipart::upload_part(UploadPartInput) -> UploadPartOutput;
    UploadPartCopy: multipart::upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput;
}

fn split_context<T>(mut request: S3Request<T>) -> S3Result<(Context, S3Request<T>)> {
    match request.extensions.remove::<Context>() {
        Some(context) => Ok((context, request)),
        None => Err(s3_error!(AccessDenied, "the request is not authenticated")),
    }
}

/// Logs the failures that are not the client's fault.
fn log_failure(operation: &str, path: &str, context: &Context, error: &S3Error) {
    let is_ours = error
        .status_code()
        .is_none_or(|status| status.is_server_error());
    if is_ours && *error.code() != S3ErrorCode::NotImplemented {
        let cause = error.message().unwrap_or(error.code().as_str());
        tracing::warn!(user = %context.user.name, "{operation} {path} failed: {cause}");
    }
}
