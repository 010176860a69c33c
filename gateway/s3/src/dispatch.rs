//! The table of the operations that the gateway implements.

use crate::access::Action;
use crate::context::Context;
use crate::error::printable;
use s3s::{S3, S3Error, S3ErrorCode, S3Request, S3Response, S3Result, dto, s3_error};

/// Passes each operation to its module, with the [`Context`] that the access check has left in the request.
pub(crate) struct Dispatcher;

/// Calls the function that has the operation's name, or the shared one that follows `=`.
macro_rules! call {
    ($module:ident::$method:ident($($argument:expr),*)) => {
        crate::$module::$method($($argument),*)
    };
    ($module:ident::$method:ident($($argument:expr),*) = $shared:ident($($code:literal)?)) => {
        crate::$module::$shared($($argument,)* $($code)?)
    };
}

macro_rules! operations {
    ($(
        $name:ident, $action:ident: $module:ident::$method:ident($input:ident) -> $output:ident
        $(= $shared:ident $arguments:tt)?;
    )*) => {
        /// The operations, and the rights that they need. All others get `NotImplemented`.
        pub(crate) const OPERATIONS: &[(&str, Action)] = &[$((stringify!($name), Action::$action)),*];

        #[async_trait::async_trait]
        impl S3 for Dispatcher {
            $(async fn $method(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                let (context, request) = split_context(request)?;
                let uri = request.uri.clone();
                let result = Box::pin(call!($module::$method(&context, request) $(= $shared $arguments)?)).await;
                result.map_err(printable).inspect_err(|error| log_failure(stringify!($name), uri.path(), &context, error))
            })*
        }
    };
}

operations! {
    CreateBucket, CreateBucket: buckets::create_bucket(CreateBucketInput) -> CreateBucketOutput;
    DeleteBucket, ChangeBucket: buckets::delete_bucket(DeleteBucketInput) -> DeleteBucketOutput;
    GetBucketLocation, Locate: buckets::get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput;
    GetBucketVersioning, Locate: buckets::get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput;
    HeadBucket, HeadBucket: buckets::head_bucket(HeadBucketInput) -> HeadBucketOutput;
    ListBuckets, ListBuckets: buckets::list_buckets(ListBucketsInput) -> ListBucketsOutput;

    ListObjects, List: listing::list_objects(ListObjectsInput) -> ListObjectsOutput;
    ListObjectsV2, List: listing::list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output;
    ListObjectVersions, ListVersions: listing::list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput;

    CopyObject, Put: object::copy_object(CopyObjectInput) -> CopyObjectOutput;
    DeleteObject, Delete: object::delete_object(DeleteObjectInput) -> DeleteObjectOutput;
    DeleteObjects, Delete: object::delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput;
    DeleteObjectTagging, DeleteTags: object::delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput;
    GetObject, Get: object::get_object(GetObjectInput) -> GetObjectOutput;
    GetObjectAttributes, Get: object::get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput;
    GetObjectTagging, GetTags: object::get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput;
    HeadObject, Get: object::head_object(HeadObjectInput) -> HeadObjectOutput;
    PutObject, Put: object::put_object(PutObjectInput) -> PutObjectOutput;
    PutObjectTagging, PutTags: object::put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput;

    AbortMultipartUpload, Abort: multipart::abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput;
    CompleteMultipartUpload, Put: multipart::complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput;
    CreateMultipartUpload, Put: multipart::create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput;
    ListMultipartUploads, ListUploads: multipart::list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput;
    ListParts, ListParts: multipart::list_parts(ListPartsInput) -> ListPartsOutput;
    UploadPart, Put: multipart::upload_part(UploadPartInput) -> UploadPartOutput;
    UploadPartCopy, Put: multipart::upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput;

    GetBucketAcl, ReadSettings: access::get_bucket_acl(GetBucketAclInput) -> GetBucketAclOutput;
    PutBucketAcl, ChangeBucket: access::put_bucket_acl(PutBucketAclInput) -> PutBucketAclOutput;
    GetObjectAcl, GetAcl: access::get_object_acl(GetObjectAclInput) -> GetObjectAclOutput;
    PutObjectAcl, PutAcl: access::put_object_acl(PutObjectAclInput) -> PutObjectAclOutput;

    GetBucketPolicy, ReadSettings: settings::get_bucket_policy(GetBucketPolicyInput) -> GetBucketPolicyOutput;
    PutBucketPolicy, ChangeBucket: settings::put_bucket_policy(PutBucketPolicyInput) -> PutBucketPolicyOutput;
    DeleteBucketPolicy, ChangeBucket: settings::delete_bucket_policy(DeleteBucketPolicyInput) -> DeleteBucketPolicyOutput;
    GetBucketPolicyStatus, ReadSettings: settings::get_bucket_policy_status(GetBucketPolicyStatusInput) -> GetBucketPolicyStatusOutput;
    GetBucketCors, ReadSettings: settings::get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput;
    PutBucketCors, ChangeBucket: settings::put_bucket_cors(PutBucketCorsInput) -> PutBucketCorsOutput;
    DeleteBucketCors, ChangeBucket: settings::delete_bucket_cors(DeleteBucketCorsInput) -> DeleteBucketCorsOutput;
    GetBucketLifecycleConfiguration, ReadSettings:
        settings::get_bucket_lifecycle_configuration(GetBucketLifecycleConfigurationInput) -> GetBucketLifecycleConfigurationOutput;
    PutBucketLifecycleConfiguration, ChangeBucket:
        settings::put_bucket_lifecycle_configuration(PutBucketLifecycleConfigurationInput) -> PutBucketLifecycleConfigurationOutput;
    DeleteBucketLifecycle, ChangeBucket: settings::delete_bucket_lifecycle(DeleteBucketLifecycleInput) -> DeleteBucketLifecycleOutput;
    GetBucketTagging, ReadSettings: settings::get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput;
    PutBucketTagging, ChangeBucket: settings::put_bucket_tagging(PutBucketTaggingInput) -> PutBucketTaggingOutput;
    DeleteBucketTagging, ChangeBucket: settings::delete_bucket_tagging(DeleteBucketTaggingInput) -> DeleteBucketTaggingOutput;
    GetBucketRequestPayment, ReadSettings:
        settings::get_bucket_request_payment(GetBucketRequestPaymentInput) -> GetBucketRequestPaymentOutput;

    GetBucketAccelerateConfiguration, ReadSettings:
        settings::get_bucket_accelerate_configuration(GetBucketAccelerateConfigurationInput) -> GetBucketAccelerateConfigurationOutput
        = empty();
    GetBucketLogging, ReadSettings: settings::get_bucket_logging(GetBucketLoggingInput) -> GetBucketLoggingOutput = empty();
    GetBucketNotificationConfiguration, ReadSettings:
        settings::get_bucket_notification_configuration(GetBucketNotificationConfigurationInput) -> GetBucketNotificationConfigurationOutput
        = empty();
    DeleteBucketEncryption, ChangeBucket:
        settings::delete_bucket_encryption(DeleteBucketEncryptionInput) -> DeleteBucketEncryptionOutput = empty();
    DeleteBucketOwnershipControls, ChangeBucket:
        settings::delete_bucket_ownership_controls(DeleteBucketOwnershipControlsInput) -> DeleteBucketOwnershipControlsOutput = empty();
    DeleteBucketReplication, ChangeBucket:
        settings::delete_bucket_replication(DeleteBucketReplicationInput) -> DeleteBucketReplicationOutput = empty();
    DeleteBucketWebsite, ChangeBucket: settings::delete_bucket_website(DeleteBucketWebsiteInput) -> DeleteBucketWebsiteOutput = empty();
    DeletePublicAccessBlock, ChangeBucket:
        settings::delete_public_access_block(DeletePublicAccessBlockInput) -> DeletePublicAccessBlockOutput = empty();
    ListBucketAnalyticsConfigurations, ReadSettings:
        settings::list_bucket_analytics_configurations(ListBucketAnalyticsConfigurationsInput) -> ListBucketAnalyticsConfigurationsOutput
        = empty();
    ListBucketIntelligentTieringConfigurations, ReadSettings:
        settings::list_bucket_intelligent_tiering_configurations(ListBucketIntelligentTieringConfigurationsInput) -> ListBucketIntelligentTieringConfigurationsOutput
        = empty();
    ListBucketInventoryConfigurations, ReadSettings:
        settings::list_bucket_inventory_configurations(ListBucketInventoryConfigurationsInput) -> ListBucketInventoryConfigurationsOutput
        = empty();
    ListBucketMetricsConfigurations, ReadSettings:
        settings::list_bucket_metrics_configurations(ListBucketMetricsConfigurationsInput) -> ListBucketMetricsConfigurationsOutput
        = empty();

    GetBucketEncryption, ReadSettings:
        settings::get_bucket_encryption(GetBucketEncryptionInput) -> GetBucketEncryptionOutput
        = missing("ServerSideEncryptionConfigurationNotFoundError");
    GetBucketOwnershipControls, ReadSettings:
        settings::get_bucket_ownership_controls(GetBucketOwnershipControlsInput) -> GetBucketOwnershipControlsOutput
        = missing("OwnershipControlsNotFoundError");
    GetBucketReplication, ReadSettings:
        settings::get_bucket_replication(GetBucketReplicationInput) -> GetBucketReplicationOutput
        = missing("ReplicationConfigurationNotFoundError");
    GetBucketWebsite, ReadSettings:
        settings::get_bucket_website(GetBucketWebsiteInput) -> GetBucketWebsiteOutput = missing("NoSuchWebsiteConfiguration");
    GetObjectLockConfiguration, ReadSettings:
        settings::get_object_lock_configuration(GetObjectLockConfigurationInput) -> GetObjectLockConfigurationOutput
        = missing("ObjectLockConfigurationNotFoundError");
    GetPublicAccessBlock, ReadSettings:
        settings::get_public_access_block(GetPublicAccessBlockInput) -> GetPublicAccessBlockOutput
        = missing("NoSuchPublicAccessBlockConfiguration");
    GetObjectLegalHold, GetAcl:
        settings::get_object_legal_hold(GetObjectLegalHoldInput) -> GetObjectLegalHoldOutput = missing("NoSuchObjectLockConfiguration");
    GetObjectRetention, GetAcl:
        settings::get_object_retention(GetObjectRetentionInput) -> GetObjectRetentionOutput = missing("NoSuchObjectLockConfiguration");
    GetBucketAnalyticsConfiguration, ReadSettings:
        settings::get_bucket_analytics_configuration(GetBucketAnalyticsConfigurationInput) -> GetBucketAnalyticsConfigurationOutput
        = missing("NoSuchConfiguration");
    GetBucketIntelligentTieringConfiguration, ReadSettings:
        settings::get_bucket_intelligent_tiering_configuration(GetBucketIntelligentTieringConfigurationInput) -> GetBucketIntelligentTieringConfigurationOutput
        = missing("NoSuchConfiguration");
    GetBucketInventoryConfiguration, ReadSettings:
        settings::get_bucket_inventory_configuration(GetBucketInventoryConfigurationInput) -> GetBucketInventoryConfigurationOutput
        = missing("NoSuchConfiguration");
    GetBucketMetricsConfiguration, ReadSettings:
        settings::get_bucket_metrics_configuration(GetBucketMetricsConfigurationInput) -> GetBucketMetricsConfigurationOutput
        = missing("NoSuchConfiguration");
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
