//! Messages about the encryption of checkpoints, and about the chunks that are retained for them.

use super::recovery::CheckpointSchedule;
use crate::time::Nanos;
use serde::{Deserialize, Serialize};

/// The key to which checkpoints are encrypted. Its private half is derived from a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicKey {
    /// The salt of the password's hash.
    pub salt: [u8; 16],
    /// The X25519 public key.
    pub point: [u8; 32],
}

/// An admin's request, from feature level 3 on. Each is answered with a [`Protection`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ProtectionOp {
    /// Changes nothing. Open to all users.
    Status,
    /// Replaces the schedule and the key together.
    Schedule(CheckpointSchedule, Option<PublicKey>),
    /// Stops retaining chunks for the checkpoints from before this time.
    Release(Nanos),
}

/// How the cluster protects its checkpoints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {
    /// The cluster's time.
    pub now: Nanos,
    /// Whether checkpoints are encrypted.
    pub is_encrypted: bool,
    /// The public key of the checkpoints. Only admins get it, because it allows guessing the password offline.
    pub key: Option<PublicKey>,
    /// The old copies of chunks that were rewritten from this time on are retained.
    pub retained_from: Option<Nanos>,
}
