//! Requests about the feature level, and their replies.

use crate::ids::ServerId;
use crate::version::FeatureLevel;
use serde::{Deserialize, Serialize};

/// A request about the feature level.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum UpgradeOp {
    /// Raises the feature level to the newest one that the servers support. For admins. → `Finalized`
    Finalize {
        /// Dataservers that do not block the upgrade if they cannot be reached.
        skip_dataservers: Vec<ServerId>,
    },
}

/// The reply to an [`UpgradeOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum UpgradeReply {
    /// To `Finalize`.
    Finalized(Finalized),
}

/// The result of finalizing an upgrade. The levels are equal if no upgrade was pending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finalized {
    /// The feature level before the request.
    pub from: FeatureLevel,
    /// The feature level after it.
    pub to: FeatureLevel,
}
