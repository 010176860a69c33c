//! Classifies the errors of object stores and words them for the user.
//!
//! `object_store` exposes the HTTP status and the service's error code only in its error text, so they are read from
//! there. The tests against the mock server fail if that text changes.

use super::settings::Workaround;
use crate::repository::PACKS;
use object_store::client::HttpError;
use quarry_common::error::{Code, Error};

/// The kind of request that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Read,
    List,
    Write,
    /// A write on the condition that the object does not exist.
    Create,
    Delete,
}

/// The class of a failure, which decides how the caller reacts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// The same request may succeed later.
    Transient,
    /// The response was not understood. It may have been cut off.
    Unclear,
    NotFound,
    Exists,
    /// The range begins after the end of the object.
    PastEnd,
    /// The object is in an archive class.
    Archived,
    /// The store refuses to delete or replace the object.
    Retained,
    /// The store does not implement the request or one of its headers.
    Unsupported,
    /// The store requires a checksum header, as S3 does with Object Lock.
    NeedsChecksum,
    /// The credentials lack a permission.
    Denied,
    BadCredentials,
    Full,
    /// Any other refusal, with its remedy.
    Permanent(&'static str),
}

/// Service error codes that are transient whatever their HTTP status.
const TRANSIENT_CODES: [&str; 12] = [
    "BadDigest",
    "ConditionalRequestConflict",
    "IncompleteBody",
    "InternalError",
    "OperationAborted",
    "OperationTimedOut",
    "RequestTimeout",
    "ServerBusy",
    "ServiceUnavailable",
    "SlowDown",
    "ThrottlingException",
    "XAmzContentSHA256Mismatch",
];

/// Lowercase words by which the services name a retention lock in an error code or message.
const RETENTION_WORDS: [&str; 8] = [
    "worm",
    "retention",
    "immutab",
    "object lock",
    "objectlock",
    "legal hold",
    "legalhold",
    "objectunderactivehold",
];

/// The instance metadata services, which `object_store` queries when no credentials are configured.
const METADATA_HOSTS: [&str; 2] = ["169.254.169.254", "metadata.google.internal"];

const FIX_REGION: &str = "set AWS_REGION to the bucket's region, and check the endpoint";
const SET_CREDENTIALS: &str = "set for example AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, GOOGLE_SERVICE_ACCOUNT, \
                               or AZURE_STORAGE_ACCOUNT_KEY";

/// A failed attempt.
#[derive(Debug)]
pub struct Failure {
    pub class: Class,
    /// The store's response or the transport error, on one line.
    pub cause: String,
    is_from_store: bool,
}

/// An error response. `status` is 0 for an entry in the response to a bulk delete.
#[derive(Debug, Default, PartialEq, Eq)]
struct Response<'a> {
    status: u16,
    code: &'a str,
    message: &'a str,
}

fn between<'a>(text: &'a str, open: &str, close: &str) -> Option<&'a str> {
    Some(text.split_once(open)?.1.split_once(close)?.0)
}

impl Response<'_> {
    fn parse(text: &str) -> Option<Response<'_>> {
        let mut response = Response::default();
        if let Some((_, rest)) = text.split_once("non-2xx status code: ") {
            response.status = rest.get(..3)?.parse().ok()?;
            // The reason phrase, unless the body has something better.
            response.message = between(rest, " ", ":").unwrap_or_default();
        } else if let Some(code) = between(text, "(code: ", ")") {
            response.message = between(text, ": ", " (code: ").unwrap_or_default();
            response.message = response.message.rsplit(": ").next().unwrap_or_default();
            // Azure gives a status here, and S3 an error code.
            match code.parse() {
                Ok(status) => response.status = status,
                Err(_) => response.code = code,
            }
        } else if !text.contains("returned error response") {
            return None;
        }
        response.code = between(text, "<Code>", "</Code>").unwrap_or(response.code);
        if let Some(message) = between(text, "<Message>", "</Message>") {
            let message = between(message, "<![CDATA[", "]]>").unwrap_or(message);
            response.message = message.lines().next().unwrap_or_default();
        }
        Some(response)
    }

    fn class(&self, operation: Operation) -> Class {
        let words = format!("{} {}", self.code, self.message).to_ascii_lowercase();
        let mentions = |any: &[&str]| any.iter().any(|word| words.contains(word));
        let is_read = matches!(operation, Operation::Read | Operation::List);
        let is_upload = matches!(operation, Operation::Write | Operation::Create);
        match (self.status, self.code) {
            (_, code) if TRANSIENT_CODES.contains(&code) => Class::Transient,
            (_, "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated") => Class::Archived,
            (_, "NoSuchBucket" | "ContainerNotFound") => {
                Class::Permanent("create the bucket, or check its name and the endpoint")
            }
            (_, "RequestTimeTooSkewed") => Class::Permanent("correct this machine's clock"),
            (300..=303 | 305..=399, _) | (_, "AuthorizationHeaderMalformed") => {
                Class::Permanent(FIX_REGION)
            }
            (401, _)
            | (
                _,
                "InvalidAccessKeyId"
                | "SignatureDoesNotMatch"
                | "ExpiredToken"
                | "InvalidToken"
                | "AuthenticationFailed",
            ) => Class::BadCredentials,
            (407, _) => Class::Permanent("give the proxy's user and password in its URL"),
            (507, _) | (_, "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded") => Class::Full,
            (501, _) | (_, "NotImplemented") => Class::Unsupported,
            (408 | 429 | 499..=599, _) => Class::Transient,
            (404, _) | (_, "NoSuchKey") => Class::NotFound,
            (416, _) => Class::PastEnd,
            (304 | 412, _) | (_, "BlobAlreadyExists") => Class::Exists,
            _ if is_upload && mentions(&["content-md5", "contentmd5", "checksum"]) => {
                Class::NeedsChecksum
            }
            _ if operation == Operation::Create && mentions(&["if-none-match", "conditional"]) => {
                Class::Unsupported
            }
            _ if !is_read && mentions(&RETENTION_WORDS) => Class::Retained,
            // A policy that forbids deletion is indistinguishable from a lock.
            (403, _) | (_, "AccessDenied") if operation == Operation::Delete => Class::Retained,
            (403, _) | (_, "AccessDenied") => Class::Denied,
            (409, code) if code.contains("AlreadyExists") => Class::Exists,
            (409, _) => Class::Transient,
            (405, _) => Class::Unsupported,
            (_, "") => Class::Unclear,
            _ => Class::Permanent("check the endpoint and the bucket's settings"),
        }
    }

    fn describe(&self) -> String {
        let status = match self.status {
            0 => String::new(),
            status => status.to_string(),
        };
        let parts = [status.as_str(), self.code];
        let head = parts.join(" ");
        match self.message.trim_end_matches('.') {
            "" => head.trim().to_owned(),
            message => format!("{} ({message})", head.trim()),
        }
    }
}

impl Failure {
    pub fn of(error: &object_store::Error, operation: Operation) -> Failure {
        let first: &(dyn std::error::Error + 'static) = error;
        let chain: Vec<_> = std::iter::successors(Some(first), |error| error.source()).collect();
        let text = error.to_string();
        let root = chain.last().map(ToString::to_string).unwrap_or_default();
        let local = |class, cause| Failure {
            class,
            cause,
            is_from_store: false,
        };
        if METADATA_HOSTS.iter().any(|host| text.contains(host)) {
            let cause = format!(
                "no credentials found in the environment, and the instance metadata service failed ({root}): \
                 {SET_CREDENTIALS}"
            );
            return local(Class::Transient, cause);
        }
        if let Some(response) = Response::parse(&text) {
            let is_about_object = matches!(error, object_store::Error::NotFound { .. });
            let class = match response.class(operation) {
                // A token service can answer 404 too. A prune must not take that for a deleted manifest.
                Class::NotFound if !is_about_object && response.code != "NoSuchKey" => {
                    Class::Unclear
                }
                class => class,
            };
            return Failure {
                class,
                cause: response.describe(),
                // A proxy sends 502 or 503 without a code when it cannot reach the address.
                is_from_store: !response.code.is_empty() || response.status < 500,
            };
        }
        if chain.iter().any(|error| error.is::<HttpError>()) {
            let class = match () {
                () if root.contains("certificate") => Class::Permanent(
                    "check the endpoint's name, or name the CA's certificate file in SSL_CERT_FILE",
                ),
                () if root.contains("scheme is not allowed") => Class::Permanent(
                    "use https, or set AWS_ALLOW_HTTP, AZURE_ALLOW_HTTP or GOOGLE_ALLOW_HTTP to true",
                ),
                () => Class::Transient,
            };
            // The URL shows which endpoint was used. Its query may hold a token.
            let url = text.split(' ').find(|word| word.contains("://"));
            return match url.and_then(|url| url.split('/').nth(2)) {
                Some(host) => local(class, format!("request to {host} failed: {root}")),
                None => local(class, format!("request failed: {root}")),
            };
        }
        let class = match error {
            object_store::Error::NotFound { .. } => Class::NotFound,
            object_store::Error::NotImplemented { .. } => Class::Unsupported,
            _ if root.contains("redirect") => Class::Permanent(FIX_REGION),
            _ => Class::Unclear,
        };
        local(class, text)
    }

    /// Whether the failure proves that the endpoint is an object store.
    pub fn is_from_store(&self) -> bool {
        self.is_from_store
    }

    pub fn is_transient(&self) -> bool {
        self.class == Class::Transient
    }

    /// The changes that may avoid this failure, in the order in which to try them.
    pub fn workarounds(&self, operation: Operation) -> &'static [Workaround] {
        match (self.class, operation) {
            // Stores that predate the newer checksum headers know only Content-MD5.
            (Class::NeedsChecksum, _) => &[Workaround::ContentMd5, Workaround::Sha256],
            (Class::Unsupported, Operation::Delete) => &[Workaround::SingleDeletes],
            _ => &[],
        }
    }

    /// Reclassifies the refusal to replace an existing object.
    pub fn retained(self) -> Failure {
        Failure {
            class: Class::Retained,
            ..self
        }
    }

    /// The final error for the object `name` at `url`.
    pub fn into_error(self, url: &str, name: &str) -> Error {
        let (code, remedy) = match self.class {
            Class::Transient | Class::Unclear => (
                Code::Unreachable,
                "gave up retrying; check the endpoint, the network and the proxy settings",
            ),
            Class::NotFound | Class::PastEnd => (Code::NotFound, "no such object"),
            Class::Exists => (Code::Exists, "already exists"),
            Class::Archived if name.starts_with(PACKS) => (
                Code::NotYet,
                "the pack is in an archive storage class: restore the objects in packs/ with the provider's tools \
                 (such as 'aws s3api restore-object'), wait until they are readable, and run the command again",
            ),
            Class::Archived => (
                Code::NotYet,
                "the object is in an archive storage class: move it back to a readable class, and limit the \
                 lifecycle rule to the repository's packs/ prefix",
            ),
            Class::Retained => (
                Code::Locked,
                "the store refuses to delete or replace it: a later prune tries again; if the bucket has no \
                 retention lock, allow these credentials to delete",
            ),
            Class::Unsupported => (
                Code::Configuration,
                "the store does not support this request: check that the endpoint is the store's API address",
            ),
            Class::NeedsChecksum => (
                Code::Configuration,
                "the store accepts neither MD5 nor SHA-256: set AWS_CHECKSUM_ALGORITHM to crc64nvme, or use a \
                 bucket without a default retention",
            ),
            Class::Denied => (
                Code::AccessDenied,
                "allow these credentials to list the bucket and to read, write and delete its objects",
            ),
            Class::BadCredentials => (
                Code::AccessDenied,
                "the credentials are wrong or have expired: check those in the environment",
            ),
            Class::Full => (
                Code::DiskFull,
                "raise the bucket's quota, or run 'quarry backup prune --now'",
            ),
            Class::Permanent(remedy) => (Code::Configuration, remedy),
        };
        Error::new(code, format!("{url}: {}: {remedy}", self.cause))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_of_azure_gcs_and_minio_are_classified() {
        use Operation::{Create, Delete, Read, Write};
        for (status, code, message, operation, class) in [
            (409, "BlobArchived", "", Read, Class::Archived),
            (409, "BlobAlreadyExists", "", Create, Class::Exists),
            (409, "BlobImmutableDueToPolicy", "", Write, Class::Retained),
            (403, "RetentionPolicyNotMet", "", Write, Class::Retained),
            (
                403,
                "AuthenticationFailed",
                "",
                Delete,
                Class::BadCredentials,
            ),
            (
                400,
                "InvalidRequest",
                "Object is WORM protected",
                Delete,
                Class::Retained,
            ),
            (400, "MissingContentMD5", "", Write, Class::NeedsChecksum),
            (507, "XMinioStorageFull", "", Write, Class::Full),
            (502, "", "Bad Gateway", Read, Class::Transient),
            (400, "", "Bad Request", Read, Class::Unclear),
        ] {
            let response = Response {
                status,
                code,
                message,
            };
            assert_eq!(response.class(operation), class, "{response:?}");
        }
    }

    #[test]
    fn a_404_that_is_not_about_the_object_is_no_missing_object() {
        let error = object_store::Error::Generic {
            store: "token",
            source: "Server returned non-2xx status code: 404 Not Found: ".into(),
        };
        assert_eq!(Failure::of(&error, Operation::Read).class, Class::Unclear);
    }

    #[test]
    fn an_entry_of_an_azure_bulk_delete_is_parsed() {
        let text = "Generic MicrosoftAzure error: Bulk delete request failed for key a: This operation is not \
                    permitted as the blob is immutable due to a policy. (code: 409)";
        let response = Response::parse(text).unwrap();
        assert_eq!(response.status, 409);
        assert_eq!(response.class(Operation::Delete), Class::Retained);
    }
}
