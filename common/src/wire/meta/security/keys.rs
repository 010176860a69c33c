//! Admin requests about the keys that sign capabilities and receipts.

use crate::ids::KeyNumber;
use crate::time::Nanos;
use serde::{Deserialize, Serialize};

/// A request about the keys. Each is answered with a [`KeyStatus`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeysOp {
    /// Reports the keys in use. Open to all users.
    Status,
    /// Starts a rotation, which finishes within seconds.
    Rotate,
}

/// The capability keys in use. The dataservers' receipt keys are replaced together with them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyStatus {
    /// The key that signs new capabilities.
    pub signing: KeyNumber,
    /// Since when it does.
    pub since: Nanos,
    /// The keys that dataservers accept, the oldest first.
    pub accepted: Vec<KeyNumber>,
    /// Whether a rotation is requested or in progress.
    pub rotating: bool,
}
