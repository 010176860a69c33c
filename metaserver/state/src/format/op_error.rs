//! The error type of state machine operations.

use super::refusal::Refusal;
use quarry_common::{Code, Error};

/// Why an operation failed. The two cases must stay apart: a refusal is the same on every metaserver and becomes the
/// reply, while a broken state may be local. An unreadable one stops the state machine, and an inconsistent one
/// (`Code::Bug`) rejects the command from feature level 5 on.
#[derive(Debug)]
pub enum OpError {
    /// The operation is refused, and the error is its reply.
    Refused(Error),
    /// The state is unreadable or inconsistent.
    Broken(Error),
}

impl OpError {
    /// A refusal with this code and text.
    pub(crate) fn refused(code: Code, text: impl Into<String>) -> OpError {
        OpError::Refused(Error::new(code, text))
    }
}

/// The result of an operation.
pub type OpResult<T> = Result<T, OpError>;

/// Only for programs that were written against a release. Clippy and this crate's tests are compiled without it, because a
/// bare `?` would turn a failed read of one metaserver into a refusal.
#[cfg(not(any(test, clippy)))]
impl From<Error> for OpError {
    fn from(error: Error) -> OpError {
        OpError::Refused(error)
    }
}

impl From<Refusal> for OpError {
    fn from(refusal: Refusal) -> OpError {
        OpError::Refused(refusal.into())
    }
}

impl From<OpError> for Error {
    /// For reads, which return both kinds of error to their caller.
    fn from(error: OpError) -> Error {
        match error {
            OpError::Refused(error) | OpError::Broken(error) => error,
        }
    }
}
