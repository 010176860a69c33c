//! Removes the leading slashes of the keys in a request's head, before any check sees them.

use crate::host::Domains;
use crate::key;
use crate::listing::url_encode;
use http::request::Parts;
use s3s::dto::CopySource;
use s3s::path::S3Path;
use s3s::{S3Error, S3Result, s3_error};

const COPY_SOURCE: &str = "x-amz-copy-source";

/// Makes the key in the path and that of a copy's source [canonical](key::canonical).
pub(super) fn remove(domains: &Domains, head: &mut Parts) -> S3Result<()> {
    if let Some(S3Path::Object { bucket, key }) = domains.locate(head)
        && key::canonical(&key) != &*key
    {
        let key = url_encode(key::canonical(&key));
        let query = head.uri.query().unwrap_or_default();
        let uri = match domains.hosted_bucket(head) {
            Some(_) => format!("/{key}?{query}"),
            None => format!("/{bucket}/{key}?{query}"),
        };
        head.uri = uri.parse().map_err(|_| s3_error!(InvalidURI))?;
    }
    if let Some(value) = head.headers.get_mut(COPY_SOURCE)
        && let Ok(Ok(mut source)) = value.to_str().map(CopySource::parse)
        && let CopySource::Bucket { key, .. } = &mut source
        && key.starts_with('/')
    {
        *key = key::canonical(key).into();
        *value = source
            .format_to_string()
            .parse()
            .map_err(S3Error::internal_error)?;
    }
    Ok(())
}
