//! Why a data transfer ends early.

use crate::error::{Class, RemoteError};
use crate::proto::TransferStatus;
use std::io;

pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// The failure of an operation. The connection is closed after either kind.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The client has disconnected or stalled, and gets no reply.
    Connection(io::Error),
    /// The client gets the status, if the protocol still allows it.
    Refused {
        status: TransferStatus,
        message: String,
    },
}

impl Failure {
    pub fn new(status: TransferStatus, message: impl Into<String>) -> Failure {
        let message = message.into();
        Failure::Refused { status, message }
    }

    /// The client has broken the protocol.
    pub fn invalid(message: impl Into<String>) -> Failure {
        Failure::new(TransferStatus::ErrorInvalid, message)
    }

    /// Clients answer this by fetching a new token.
    pub fn bad_token(problem: &str) -> Failure {
        let message = format!("the block token {problem}");
        Failure::new(TransferStatus::ErrorAccessToken, message)
    }

    /// The status to report, if any.
    pub fn status(&self) -> Option<TransferStatus> {
        match self {
            Failure::Connection(_) => None,
            Failure::Refused { status, .. } => Some(*status),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Connection(error)
    }
}

impl From<quarry_common::Error> for Failure {
    fn from(error: quarry_common::Error) -> Failure {
        Failure::new(TransferStatus::Error, error.to_string())
    }
}

impl From<prost::DecodeError> for Failure {
    fn from(error: prost::DecodeError) -> Failure {
        Failure::invalid(error.to_string())
    }
}

impl From<tokio::task::JoinError> for Failure {
    fn from(error: tokio::task::JoinError) -> Failure {
        Failure::new(TransferStatus::Error, error.to_string())
    }
}

impl From<Failure> for RemoteError {
    fn from(failure: Failure) -> RemoteError {
        Class::Io.error(match failure {
            Failure::Connection(error) => error.to_string(),
            Failure::Refused { message, .. } => message,
        })
    }
}
