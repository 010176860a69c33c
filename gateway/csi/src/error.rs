//! Maps failures to gRPC statuses.

use quarry_common::{Code as Cause, Error, Kind};
use tonic::Code;

/// The status of a call that failed.
#[derive(Debug)]
pub struct Failure(pub Code, pub String);

pub type Result<T> = std::result::Result<T, Failure>;

pub fn invalid(text: impl Into<String>) -> Failure {
    Failure(Code::InvalidArgument, text.into())
}

pub fn not_found(kind: &str, id: &str) -> Failure {
    Failure(
        Code::NotFound,
        format!("{kind} '{}' does not exist", id.escape_debug()),
    )
}

/// Refuses an empty field.
pub fn required<'a>(name: &str, value: &'a str) -> Result<&'a str> {
    match value {
        "" => Err(invalid(format!("{name} is required"))),
        value => Ok(value),
    }
}

/// Turns one kind of error into `None`.
pub fn unless<T>(
    cause: Cause,
    result: quarry_common::Result<T>,
) -> quarry_common::Result<Option<T>> {
    match result {
        Err(error) if error.code == cause => Ok(None),
        other => other.map(Some),
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let code = match error.code {
            Cause::ClusterFull | Cause::QuotaExceeded | Cause::FileQuotaExceeded => {
                Code::ResourceExhausted
            }
            Cause::AccessDenied | Cause::NotPermitted => Code::PermissionDenied,
            Cause::Busy | Cause::NotEmpty => Code::FailedPrecondition,
            Cause::Invalid => Code::InvalidArgument,
            // Another controller got in between.
            Cause::Exists | Cause::NotFound | Cause::Stale => Code::Aborted,
            // With these codes, Kubernetes assumes that the call may have had an effect.
            Cause::UnknownOutcome => Code::Unavailable,
            _ if error.kind() == Kind::Unavailable => Code::Unavailable,
            _ => Code::Internal,
        };
        Failure(code, error.to_string())
    }
}
