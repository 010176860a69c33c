//! Admin requests about the encryption of large reads over TCP.

use serde::{Deserialize, Serialize};

/// A request about read encryption. Each is answered with whether it is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadEncryptionOp {
    /// Reports the setting. Open to all users and to dataservers.
    Status,
    /// Changes the setting once, however often the request is sent.
    Set {
        /// A random number that retries of the request share.
        request: u64,
        /// Whether to encrypt.
        on: bool,
    },
}
