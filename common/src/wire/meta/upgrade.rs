//! Requests about the feature level, and their replies.

use serde::{Deserialize, Serialize};

/// A request about the feature level.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum UpgradeOp {}

/// The reply to a [`UpgradeOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum UpgradeReply {}
