//! The error type of state machine operations.

use super::refusal::Refusal;
use quarry_common::Error;

/// Why an operation failed. The two cases must stay apart: a refusal is the same on every metaserver and becomes the
/// reply, while a broken state is local and stops the state machine.
#[derive(Debug)]
pub enum OpError {
    /// The operation is refused: the error is its answer.
    Refused(Error),
    /// The state can not be read, or makes no sense.
    Broken(Error),
}

/// What an operation returns.
pub type OpResult<T> = Result<T, OpError>;

impl From<Error> for OpError {
    /// An error of a check. What reads the state makes its own errors [`OpError::Broken`].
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
    /// For readers, which tell their caller either way.
    fn from(error: OpError) -> Error {
        match error {
            OpError::Refused(error) | OpError::Broken(error) => error,
        }
    }
}
