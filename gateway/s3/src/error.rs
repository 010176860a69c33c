//! Translates the cluster's errors into S3 errors. Clients retry a status of 500 or 503, and no other.

use http::StatusCode;
use quarry_common::error::{Code, Error, Kind};
use s3s::{S3Error, S3ErrorCode, s3_error};

/// An error with a code that s3s does not know.
pub(crate) fn custom(code: &'static str, status: StatusCode, text: impl Into<String>) -> S3Error {
    let text: String = text.into();
    let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), text);
    error.set_status_code(status);
    error
}

/// Translates an error. `NotFound` is taken to refer to the key.
pub(crate) fn from_cluster(error: Error) -> S3Error {
    let code = match (error.code, error.kind()) {
        (Code::NotFound | Code::Stale, _) => S3ErrorCode::NoSuchKey,
        (Code::AccessDenied | Code::NotPermitted | Code::ReadOnly | Code::WrongRole, _) => {
            S3ErrorCode::AccessDenied
        }
        (Code::Invalid | Code::TooManySymlinks, _) => S3ErrorCode::InvalidArgument,
        (Code::NameTooLong, _) => S3ErrorCode::KeyTooLongError,
        (Code::TooBig | Code::FileTooBig, _) => S3ErrorCode::EntityTooLarge,
        (Code::NotSupported, _) => S3ErrorCode::NotImplemented,
        (Code::NotDirectory | Code::IsDirectory | Code::Exists | Code::NotEmpty, _) => {
            return custom("KeyConflict", StatusCode::CONFLICT, error.text);
        }
        // As in Ceph's gateway. Clients would retry a 507.
        (Code::QuotaExceeded | Code::FileQuotaExceeded, _) => {
            return custom("QuotaExceeded", StatusCode::FORBIDDEN, error.text);
        }
        (Code::ClusterFull, _) | (_, Kind::NoSpace) => {
            let status = StatusCode::INSUFFICIENT_STORAGE;
            return custom("InsufficientStorage", status, error.text);
        }
        (Code::Overloaded | Code::Busy | Code::TooManyOpenFiles | Code::TooManySessions, _) => {
            S3ErrorCode::SlowDown
        }
        // The request may have been applied.
        (Code::UnknownOutcome, _) => S3ErrorCode::InternalError,
        (_, Kind::Retry | Kind::Refresh | Kind::Fenced | Kind::Unavailable) => {
            S3ErrorCode::ServiceUnavailable
        }
        _ => S3ErrorCode::InternalError,
    };
    S3Error::with_message(code, error.text)
}

/// Translates the error of a request for which `NotFound` means that the bucket is missing.
pub(crate) fn in_bucket(error: Error, bucket: &str) -> S3Error {
    match error.code {
        Code::NotFound => no_such_bucket(bucket),
        _ => from_cluster(error),
    }
}

pub(crate) fn no_such_bucket(bucket: &str) -> S3Error {
    s3_error!(NoSuchBucket, "the bucket '{bucket}' does not exist")
}

pub(crate) fn no_such_key() -> S3Error {
    s3_error!(NoSuchKey, "the key does not exist")
}

/// Refuses a feature that the cluster does not offer yet.
pub(crate) fn not_finalized(what: &str) -> S3Error {
    s3_error!(
        NotImplemented,
        "{what} needs feature level 3: an admin can run 'quarry upgrade finalize'"
    )
}

/// Refuses a feature. Ignoring it would break a promise that the client relies on.
pub(crate) fn not_implemented(what: &str) -> S3Error {
    s3_error!(NotImplemented, "{what} is not supported by this gateway")
}

/// Escapes the control characters in an error's message, which can quote a key. s3s would send a 500 instead.
pub(crate) fn printable(mut error: S3Error) -> S3Error {
    let is_refused = |letter: char| letter < ' ' && !matches!(letter, '\t' | '\n' | '\r');
    if let Some(message) = error.message().filter(|text| text.contains(is_refused)) {
        let mut escaped = String::new();
        for letter in message.chars() {
            if is_refused(letter) {
                escaped.extend(letter.escape_unicode());
            } else {
                escaped.push(letter);
            }
        }
        error.set_message(escaped);
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(code: Code) -> u16 {
        let error = from_cluster(Error::new(code, "text"));
        assert_eq!(error.message(), Some("text"));
        error.status_code().unwrap().as_u16()
    }

    #[test]
    fn only_a_missing_entry_is_reported_as_missing() {
        for code in Code::ALL {
            let is_missing = matches!(code, Code::NotFound | Code::Stale);
            assert_eq!(status(*code) == 404, is_missing, "{code:?}");
        }
    }

    #[test]
    fn an_error_that_quotes_a_control_character_keeps_its_status() {
        let error = from_cluster(Error::new(Code::IsDirectory, "/b/a\u{1}"));
        let response = printable(error).to_http_response().unwrap();
        assert_eq!(response.status(), StatusCode::CONFLICT);
    }

    #[test]
    fn outages_are_retried_and_refusals_are_not() {
        for (code, expected) in [
            (Code::Unreachable, 503),
            (Code::SessionLost, 503),
            (Code::OldReceipt, 503),
            (Code::Overloaded, 503),
            (Code::UnknownOutcome, 500),
            (Code::Io, 500),
            (Code::AccessDenied, 403),
            (Code::IsDirectory, 409),
            (Code::ClusterFull, 507),
            (Code::QuotaExceeded, 403),
            (Code::FileQuotaExceeded, 403),
        ] {
            assert_eq!(status(code), expected, "{code:?}");
        }
    }
}
