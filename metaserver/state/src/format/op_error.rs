//! The error type of state machine operations.

use super::refusal::Refusal;
use quarry_common::Error;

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

/// The result of an operation.
pub type OpResult<T> = Result<T, OpError>;

impl From<Error> for OpError {
    /// Treats the error as a refusal. Code that reads the state must wrap its errors in [`OpError::Broken`] explicitly.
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
